//! The rule for slow transfers: a call fails only when it makes no progress.
//!
//! A call makes progress while its request is on its way and the peer confirms or answers earlier bytes, and while any
//! response is arriving. Answers to later calls do not count, so a call that the peer keeps waiting still times out.

use tokio::time::Instant;

/// The signs of progress on a link.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The highest call id that the peer has confirmed or answered.
    pub(super) reached: u64,
    /// When anything last arrived.
    heard_at: Option<Instant>,
    /// When a part of a long response last arrived.
    received_at: Option<Instant>,
    /// Whether a part of a long request or response has arrived since this was last cleared.
    pub(super) is_transferring: bool,
}

impl Progress {
    /// Records that something has arrived. `is_part` says that the rest of a response is still missing.
    pub(super) fn heard(&mut self, is_part: bool) {
        self.heard_at = Some(Instant::now());
        if is_part {
            self.received_at = self.heard_at;
            self.is_transferring = true;
        }
    }

    /// Returns the time of a call's last progress.
    pub(super) fn last(&self, was_on_its_way: bool) -> Option<Instant> {
        if was_on_its_way { self.heard_at } else { self.received_at }
    }
}
