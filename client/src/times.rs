//! Tells where the time of a change went.

use std::cell::Cell;
use std::fmt::Display;
use std::time::{Duration, Instant};

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::Timing;

tokio::task_local! {
    static SLOWEST: Cell<Option<Times>>;
}

/// The times of one change.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    total: Duration,
    timing: Timing,
    coordinator: NodeId,
}

/// Runs `work`, and also returns the times of the slowest change that it has made.
pub fn timed<T>(work: impl Future<Output = T>) -> impl Future<Output = (T, Option<Times>)> {
    SLOWEST
        .scope(Cell::new(None), futures::FutureExt::map(work, |it| (it, SLOWEST.with(Cell::get))))
}

/// Reads the clock only inside [`timed`].
pub(crate) fn begin() -> Option<Instant> {
    SLOWEST.try_with(|_| Instant::now()).ok()
}

pub(crate) fn note(began: Option<Instant>, timing: Timing, coordinator: NodeId) {
    let Some(total) = began.map(|it| it.elapsed()) else { return };
    let keep = |it: &Cell<Option<Times>>| {
        it.set(it.get().filter(|it| it.total > total).or(Some(Times {
            total,
            timing,
            coordinator,
        })));
    };
    // This fails only if the change has been moved out of `timed`.
    let _ = SLOWEST.try_with(keep);
}

impl Times {
    /// Adds the time that the client needed to connect before the change.
    #[must_use]
    pub fn after(self, connecting: Duration) -> Self {
        Self { total: self.total + connecting, ..self }
    }

    /// Returns the value of the HTTP header `Server-Timing`.
    #[must_use]
    pub fn header(&self) -> String {
        let [network, queue, majority, apply] = self.parts_ms();
        let disk = ms(self.timing.disk_us);
        format!(
            "network;dur={network:.2}, queue;dur={queue:.2}, disk;dur={disk:.2}, majority;dur={majority:.2};desc=\"{}\", apply;dur={apply:.2}",
            self.timing.completed_by()
        )
    }

    fn parts_ms(&self) -> [f64; 4] {
        let [queue, majority, apply] =
            [self.timing.queue_us, self.timing.majority_us, self.timing.apply_us].map(ms);
        [
            (self.total.as_secs_f64() * 1e3 - queue - majority - apply).max(0.0),
            queue,
            majority,
            apply,
        ]
    }

    /// Describes the times, and names the longest wait. `slowest` is the address that delayed connecting, with the delay.
    #[must_use]
    pub fn describe(&self, slowest: Option<(impl Display, Duration)>) -> String {
        let [network, queue, majority, apply] = self.parts_ms();
        let cause = match slowest.filter(|(_, late)| *late > self.total / 2) {
            Some((address, _)) => {
                format!("the machine {address}, while looking for the coordinator")
            }
            None if network >= queue + majority + apply => {
                "reaching the coordinator: connecting, retries, or a failover that `quorate events` shows".to_owned()
            }
            None => self.timing.longest_wait(self.coordinator),
        };
        let total = self.total.as_secs_f64() * 1e3;
        format!("took {total:.1} ms: network {network:.1}, {}\nlongest wait: {cause}", self.timing)
    }
}

fn ms(us: u32) -> f64 {
    f64::from(us) / 1e3
}
