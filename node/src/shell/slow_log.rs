//! Limits the log lines about slow requests and slow disk writes.

use std::time::{Duration, Instant};

/// A request or a disk write that takes this long is slow.
pub(super) const SLOW: Duration = Duration::from_millis(100);

/// Within this time after a line, only something that took twice as long gets another.
const QUIET_FOR: Duration = Duration::from_secs(10);

/// The allowance for one kind of line.
#[derive(Default)]
pub(super) struct SlowLog {
    /// When the last line was written, and the duration in it.
    last: Option<(Instant, Duration)>,
    left_out: u64,
}

impl SlowLog {
    /// Counts something slow. If it gets a line, returns the number of those before it that got none.
    pub(super) fn take(&mut self, now: Instant, took: Duration) -> Option<u64> {
        if self.last.is_some_and(|(at, logged)| now < at + QUIET_FOR && took < logged * 2) {
            self.left_out += 1;
            return None;
        }
        self.last = Some((now, took));
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_few_lines_and_hides_no_much_longer_stall() {
        let mut log = SlowLog::default();
        let now = Instant::now();
        assert_eq!((0..1_000).filter_map(|_| log.take(now, SLOW)).count(), 1);
        assert_eq!(log.take(now, SLOW * 5), Some(999));
        assert_eq!(log.take(now, SLOW * 6), None);
        assert_eq!(log.take(now + QUIET_FOR, SLOW), Some(1));
    }
}
