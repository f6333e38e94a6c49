//! The schedule of a load at a fixed rate.
//!
//! Requests are due at even intervals, and any free worker takes the next one. If all workers are waiting for
//! responses, the request is sent late. Its latency still counts from when it was due, so a stall shows in every
//! request that it delays (this avoids coordinated omission).
//!
//! Tokio's timers have a resolution of one millisecond, which is longer than most responses take, so a `timerfd` wakes
//! the workers instead. The timer is armed only while a worker is waiting, to leave processor time to the store.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

/// The shortest timer interval. There is a minimum because each wake-up takes processor time from the store. At high
/// rates a request can start this much late, and the delay counts in its latency.
const TIMER_MIN: Duration = Duration::from_micros(200);

#[derive(Debug)]
pub(crate) struct RateLimit {
    began: Instant,
    interval: Duration,
    taken: AtomicU64,
    /// Notified when a worker begins to wait.
    worker_waits: Notify,
    /// The notifiers that wake workers when their requests are due, one per worker. The index is the request number
    /// modulo the number of workers.
    wakeups: Vec<Notify>,
}

impl RateLimit {
    pub(crate) fn new(per_second: u32, workers: usize) -> Self {
        let interval = Duration::from_secs(1) / per_second.max(1);
        let wakeups = (0..workers).map(|_| Notify::new()).collect();
        Self {
            began: Instant::now(),
            interval,
            taken: AtomicU64::new(0),
            worker_waits: Notify::new(),
            wakeups,
        }
    }

    /// Assigns the next request to the caller, and returns its number.
    pub(crate) fn take(&self) -> u64 {
        self.taken.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the time at which a request is due.
    pub(crate) fn due(&self, request: u64) -> Instant {
        self.began + Duration::from_nanos(nanos(self.interval) * request)
    }

    /// Waits until a request is due. Can return early, so the caller must check the time again.
    pub(crate) async fn wait(&self, request: u64) {
        self.worker_waits.notify_one();
        self.wakeup(request).notified().await;
    }

    fn wakeup(&self, request: u64) -> &Notify {
        let at = request % self.wakeups.len() as u64;
        &self.wakeups[usize::try_from(at).expect("less than a length")]
    }

    /// Wakes the workers when their requests are due. Reports how late each wake-up was.
    pub(crate) async fn run(&self, report_delay: impl Fn(Duration)) -> Result<()> {
        let timer = Timer::new()?;
        let mut next = 0;
        loop {
            let due = nanos(self.began.elapsed()) / nanos(self.interval);
            // After a pause, one wake-up per worker is enough.
            for request in next..=due.min(next + self.wakeups.len() as u64) {
                self.wakeup(request).notify_one();
            }
            next = next.max(due + 1);
            // No worker waits for the next request yet.
            if self.taken.load(Ordering::Relaxed) <= next {
                self.worker_waits.notified().await;
                continue;
            }
            timer.wait((self.due(next) - Instant::now()).max(TIMER_MIN)).await?;
            report_delay(self.due(next).elapsed());
        }
    }

    /// Wakes all workers at the end of the load.
    pub(crate) fn wake_all(&self) {
        self.wakeups.iter().for_each(Notify::notify_one);
    }
}

pub(crate) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// A `timerfd`.
struct Timer(AsyncFd<OwnedFd>);

impl Timer {
    fn new() -> Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        #[expect(
            deprecated,
            reason = "its replacement is unsafe; this is sound for a timer that owns its handle"
        )]
        Ok(Self(AsyncFd::with_interest(timer, Interest::READABLE)?))
    }

    async fn wait(&self, time: Duration) -> Result<()> {
        let once = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec {
                tv_sec: i64::try_from(time.as_secs())?,
                tv_nsec: time.subsec_nanos().into(),
            },
        };
        timerfd_settime(self.0.get_ref(), TimerfdTimerFlags::empty(), &once)?;
        loop {
            let mut ready = self.0.readable().await?;
            let mut times = [0; 8];
            if let Ok(read) = ready.try_io(|timer| Ok(rustix::io::read(timer, &mut times)?)) {
                read?;
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_due_at_even_intervals() {
        let pace = RateLimit::new(1_000, 4);
        let due = || (pace.due(pace.take()) - pace.began).as_millis();
        assert_eq!([due(), due(), due(), due(), due(), due()], [0, 1, 2, 3, 4, 5]);
    }
}
