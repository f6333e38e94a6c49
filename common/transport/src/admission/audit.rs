//! The audit log of refusals. It is rate limited, because otherwise any client could fill the disk by causing refusals.
//!
//! Unauthenticated clients share one allowance, and users share another. Lines beyond an allowance are dropped, and the
//! next line that is written reports how many.

use std::fmt::Display;
use std::time::{Duration, Instant};

use quorate_protocol::access::{AUDIT, Principal};

use crate::sync::Mutex;

/// The number of lines that may be written in a burst, and the interval between further lines.
const BURST: u32 = 500;
const INTERVAL: Duration = Duration::from_millis(100);

/// The maximum length of a line. Longer lines are truncated.
const LINE_CHARS_MAX: usize = 400;

struct LogAllowance {
    /// The time at which the allowance will be fully replenished.
    full_at: Option<Instant>,
    left_out: u64,
}

/// One allowance for unauthenticated clients, and one for users.
static ALLOWANCES: [Mutex<LogAllowance>; 2] = [const { Mutex::new(LogAllowance::FULL) }; 2];

/// Logs that `who` was refused something.
pub fn refusal(who: &Principal, what: impl Display) {
    let allowance = &ALLOWANCES[usize::from(who.name().is_some())];
    let taken = allowance.lock().take(Instant::now());
    let Some(left_out) = taken else { return };
    let line: String = what.to_string().chars().take(LINE_CHARS_MAX).collect();
    match left_out {
        0 => tracing::warn!(target: AUDIT, "{line}"),
        _ => tracing::warn!(target: AUDIT, left_out, "{line}"),
    }
}

impl LogAllowance {
    const FULL: Self = Self { full_at: None, left_out: 0 };

    /// Takes one line from the allowance. Returns the number of lines dropped before this one, or `None` if this line
    /// must be dropped too.
    fn take(&mut self, now: Instant) -> Option<u64> {
        let full_at = self.full_at.map_or(now, |at| at.max(now));
        if full_at >= now + INTERVAL * BURST {
            self.left_out += 1;
            return None;
        }
        self.full_at = Some(full_at + INTERVAL);
        Some(std::mem::take(&mut self.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_the_allowance_are_counted() {
        let mut allowance = LogAllowance::FULL;
        let now = Instant::now();
        let written = (0..BURST + 70).filter_map(|_| allowance.take(now)).count();
        assert_eq!(written, BURST as usize);
        assert_eq!(allowance.take(now + INTERVAL), Some(70));
        assert_eq!(allowance.take(now + INTERVAL), None);
    }
}
