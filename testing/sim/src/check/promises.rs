//! A node's promises never go back, not even over a crash. A node may only lose one to damage that its log noticed,
//! and is marked then.

use quorate_node::log::Meta;
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::NodeId;

use super::FirstViolation;

#[derive(Debug, Default)]
pub(crate) struct Promises {
    pub(super) wrong: FirstViolation,
}

impl Promises {
    /// A node wrote its log: compares the promise before and after.
    pub(crate) fn kept(&mut self, node: NodeId, before: Promise, now: Promise) {
        let kept = now == before || now.epoch > before.epoch;
        self.wrong.unless(kept, || format!("{node} promised {before}, and then {now}"));
    }

    /// A node restarted: compares the log that its last process left with the one it found.
    pub(crate) fn found(&mut self, host: &str, left: &Meta, found: &Meta) {
        let kept = found.promised.epoch >= left.promised.epoch || found.lost_data;
        self.wrong.unless(kept, || {
            format!("{host} had promised {}, and restarts with {}", left.promised, found.promised)
        });
    }
}
