//! The steps of the protocol.

use super::state::{Disk, Entry, Epoch};
use crate::Set;

/// One atomic step. Responses and commits have no action: they happen as early as possible, after every step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    // The registry.
    /// A new node gets the next id.
    Join,
    /// The registry responds to a starting node. If a response is lost, this happens again.
    Register {
        node: usize,
    },
    /// The registry learns that a node has lost data.
    Mark {
        node: usize,
    },
    /// The registry records a node's floor.
    ReportFloor {
        node: usize,
        floor: Entry,
    },
    /// The registry proposes a view, after an election or for a membership change. The cluster has `size` machines.
    Propose {
        coordinator: usize,
        members: Set,
        size: usize,
    },
    /// The registry uses up an epoch that no coordinator will get.
    SkipEpoch,
    /// The registry gives up its proposal. The coordinator may not know, and continue.
    Withdraw,
    Activate {
        epoch: Epoch,
    },

    /// The coordinator has enough promises, and creates its barrier after `base`.
    Open {
        epoch: Epoch,
        base: Entry,
    },
    /// The coordinator of an activated view creates the entries up to `last`.
    Order {
        last: Entry,
    },

    // A node.
    /// The node's process is replaced by a new one.
    Restart {
        node: usize,
    },
    /// The node persists the response to its registration.
    Resume {
        node: usize,
    },
    Promise {
        node: usize,
        epoch: Epoch,
    },
    /// The node stores its coordinator's log up to `last`, and drops the entries that conflict with it. For a
    /// coordinator that has no barrier yet, this is a pull.
    Append {
        node: usize,
        last: Entry,
    },
    /// The node receives a snapshot.
    Copy {
        node: usize,
        snapshot: Entry,
    },
    /// The node records that it has lost data.
    MarkSelf {
        node: usize,
    },
    /// The node clears its mark, because it has learned of the active view `epoch`.
    Unmark {
        node: usize,
        epoch: Epoch,
    },
    /// The node applies an entry. This changes nothing here, but the entry must be committed (INV-6).
    Apply {
        entry: Entry,
    },

    // Faults.
    /// A starting node finds other contents on its disk. Either the log has noticed the damage and marked the node, or
    /// the log ends below the node's floor. The protocol does not tolerate a loss that neither check can detect.
    LoseData {
        node: usize,
        found: Disk,
    },
    /// A node's disk is replaced by an empty one.
    Wipe {
        node: usize,
    },
}
