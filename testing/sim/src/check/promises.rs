//! Checks that a node's promised epoch never decreases, even across a crash. The only exception is corruption that the
//! log detects, in which case the node must be marked as having lost data.

use quorate_node::log::Meta;
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::NodeId;

use super::FirstViolation;

#[derive(Debug, Default)]
pub(crate) struct Promises {
    pub(super) wrong: FirstViolation,
}

impl Promises {
    /// Compares a node's promise before and after it wrote to its log.
    pub(crate) fn kept(&mut self, node: NodeId, before: Promise, now: Promise) {
        let kept = now == before || now.epoch > before.epoch;
        self.wrong.unless(kept, || format!("{node} promised {before}, and then {now}"));
    }

    /// Compares the promise that a node's previous process left in the log with the one found after the restart.
    pub(crate) fn found(&mut self, host: &str, left: &Meta, found: &Meta) {
        let kept = found.promised.epoch >= left.promised.epoch || found.lost_data;
        self.wrong.unless(kept, || {
            format!("{host} had promised {}, and restarts with {}", left.promised, found.promised)
        });
    }
}
