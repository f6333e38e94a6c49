//! Makes TLS handshakes take turns on their thread.
//!
//! One step of a handshake can take a millisecond of processor time, and thousands of handshakes can become ready at
//! once. The runtime would run them all before any task that becomes ready later, and so stall the connected devices
//! for seconds. Instead only a few steps run in each round of the runtime, and source addresses share these steps.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use tokio::sync::{Notify, Semaphore};

use super::slots::Source;
use crate::admission::budget::PerKey;

/// The number of steps in one round of the runtime. One source can also have only this many steps in the shared queue.
const STEPS_MAX: usize = 8;

#[derive(Debug)]
pub(super) struct Turns {
    of_all: Semaphore,
    of_source: PerKey<Source, Semaphore>,
}

impl Turns {
    pub(super) fn new() -> Self {
        Self { of_all: Semaphore::new(STEPS_MAX), of_source: PerKey::default() }
    }

    /// Runs `handshake`, and waits for a turn before each poll. Holds no turn while the handshake waits for its peer.
    pub(super) async fn run<T>(&self, source: Source, handshake: impl Future<Output = T>) -> T {
        let of_source = self.of_source.get(source, || Semaphore::new(STEPS_MAX));
        // The handshake has its own waker, so that a wake-up is not lost while this task waits for something else.
        let ready = Arc::new(Ready(Notify::new()));
        let waker = Waker::from(ready.clone());
        let mut handshake = pin!(handshake);
        loop {
            let turn = (of_source.acquire().await, self.of_all.acquire().await);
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
        let turns = Arc::new(Turns::new());
        let steps = Arc::new(AtomicUsize::new(0));
        let start = |host: u8| {
            let turns = turns.clone();
            let steps = steps.clone();
            let step = async move { steps.fetch_add(1, Ordering::Relaxed) };
            let source = Source::of(([10, 0, 0, host], 1).into());
            tokio::spawn(async move { turns.run(source, step).await })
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
