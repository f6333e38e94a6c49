//! Shares slow work fairly. Each owner has only a few places in the queue, so a flood from one owner delays the others
//! by at most those places.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::budget::PerKey;
use super::owner::Owner;

/// A queue for work of which only a few pieces may run at once.
#[derive(Debug)]
pub struct Turns<K = Owner> {
    of_all: Arc<Semaphore>,
    of_owner: PerKey<K, Semaphore>,
    owner_max: usize,
}

/// The permission to run one piece of work. Never hold it while waiting for a client.
#[derive(Debug)]
pub struct Turn {
    _permits: [OwnedSemaphorePermit; 2],
}

impl<K: Ord + Clone> Turns<K> {
    /// Creates a queue that runs `running_max` pieces at once, and has `owner_max` places for each owner.
    #[must_use]
    pub fn new(running_max: usize, owner_max: usize) -> Self {
        Self {
            of_all: Arc::new(Semaphore::new(running_max)),
            of_owner: PerKey::default(),
            owner_max,
        }
    }

    pub async fn take(&self, owner: K) -> Turn {
        let own = acquire(self.of_owner.get(owner, || Semaphore::new(self.owner_max))).await;
        Turn { _permits: [own, acquire(Arc::clone(&self.of_all)).await] }
    }

    /// Runs `work` on another thread, in its turn. If the caller gives up while it waits, the work is never started.
    pub async fn run_blocking<T: Send + 'static>(
        &self,
        owner: K,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        let turn = self.take(owner).await;
        // The thread holds the turn, because it continues even if the caller gives up.
        match tokio::task::spawn_blocking(move || (work(), turn).0).await {
            Ok(result) => result,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Runs a TLS handshake on this thread, and waits for a turn before each poll. Holds no turn while the handshake
    /// waits for its peer.
    ///
    /// One poll can take a millisecond, and thousands of handshakes can become ready at once. Without turns, the runtime
    /// would run them all before any task that becomes ready later.
    pub(crate) async fn run_in_steps<T>(&self, owner: K, handshake: impl Future<Output = T>) -> T {
        // The handshake has its own waker, so that a wake-up is not lost while this task waits for something else.
        let ready = Arc::new(Ready(Notify::new()));
        let waker = Waker::from(ready.clone());
        let mut handshake = pin!(handshake);
        loop {
            let turn = self.take(owner.clone()).await;
            let polled = handshake.as_mut().poll(&mut Context::from_waker(&waker));
            // Keep the turn until the other tasks have run.
            tokio::task::yield_now().await;
            drop(turn);
            match polled {
                Poll::Ready(outcome) => return outcome,
                Poll::Pending => ready.0.notified().await,
            }
        }
    }
}

async fn acquire(permits: Arc<Semaphore>) -> OwnedSemaphorePermit {
    permits.acquire_owned().await.expect("it is never closed")
}

struct Ready(Notify);

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn a_burst_of_handshakes_delays_neither_other_tasks_nor_other_sources() {
        const STEPS_MAX: usize = 8;
        let turns = Arc::new(Turns::new(STEPS_MAX, STEPS_MAX));
        let steps = Arc::new(AtomicUsize::new(0));
        let start = |source: u8| {
            let turns = turns.clone();
            let steps = steps.clone();
            let step = async move { steps.fetch_add(1, Ordering::Relaxed) };
            tokio::spawn(async move { turns.run_in_steps(source, step).await })
        };
        let burst: Vec<_> = (0..1_000).map(|_| start(1)).collect();
        let counted = steps.clone();
        let other_task = tokio::spawn(async move { counted.load(Ordering::Relaxed) });
        let other_source = start(2);
        assert!(other_task.await.unwrap() <= 3 * STEPS_MAX);
        assert!(other_source.await.unwrap() <= 3 * STEPS_MAX);
        futures::future::try_join_all(burst).await.unwrap();
    }
}
