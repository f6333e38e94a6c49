//! Measures how slow the servers are.
//!
//! A promise and a write each wait for a disk. If the disks of a majority are slower than `suspect_after`, fixed timeouts
//! would end every campaign before it can succeed. A server therefore extends its timeouts while its own writes or the
//! responses of its peers are slow. Silence extends nothing.

use quorate_protocol::time::{Millis, Moment};

/// The number of writes that a timeout allows for. A campaign needs two in a row, and a third may be in progress.
const WRITES_ALLOWED: u64 = 3;

/// The maximum extension of a timeout, so that a server with a hung disk still notices the loss of its leader.
const ALLOWANCE_MAX: Millis = Millis(15_000);

#[derive(Debug, Default)]
pub(super) struct Delays {
    /// The start of the local write in progress.
    saving_since: Option<Moment>,
    /// The allowance for the slowest recent write or response, and the time at which it ends.
    recent: (Millis, Moment),
}

fn allowance_for(took: Millis) -> Millis {
    took.times(WRITES_ALLOWED).min(ALLOWANCE_MAX)
}

impl Delays {
    pub(super) fn saving(&mut self, now: Moment) {
        self.saving_since.get_or_insert(now);
    }

    /// Records the end of a local write. Unless `is_idle`, the next write starts now.
    pub(super) fn saved(&mut self, now: Moment, is_idle: bool) {
        if let Some(since) = self.saving_since {
            self.note(since, now);
        }
        self.saving_since = (!is_idle).then_some(now);
    }

    /// Records a write or a request that has ended. It counts only for as long as the allowance that it causes, so a
    /// single stall does not delay a later failover.
    pub(super) fn note(&mut self, since: Moment, now: Moment) {
        let allowance = allowance_for(now.since(since));
        if now + allowance >= self.recent.1 {
            self.recent = (allowance, now + allowance);
        }
    }

    /// Returns the time to add to a timeout.
    pub(super) fn allowance(&self, now: Moment) -> Millis {
        let (recent, until) = self.recent;
        let current = self.saving_since.map(|since| allowance_for(now.since(since)));
        (now < until).then_some(recent).max(current).unwrap_or_default()
    }
}
