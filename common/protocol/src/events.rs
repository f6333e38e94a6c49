//! Cluster events: the registry's record of takeovers, changes of the members, and pauses of writes.
//!
//! The record is for people. No decision depends on it.

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, NodeId};
use crate::list;
use crate::time::{Millis, Timestamp};
use crate::view::{Members, NODES_MAX};

/// The number of events that the registry keeps. A new one replaces the oldest.
pub const EVENTS_MAX: usize = 64;

/// One entry of the record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// When the view became active or the pause ended, by the clock of the registry's leader.
    pub at: Timestamp,
    /// The view that was active afterwards.
    pub epoch: Epoch,
    pub kind: EventKind,
    /// Of several events of one new view, only the first has the pause.
    pub pause: Option<Pause>,
    /// How often this has happened in a row, and when it first did. A stall keeps its longest pause.
    pub times: u32,
    pub first_at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    /// The first view of a cluster became active.
    Start { coordinator: NodeId, members: Members },
    /// An election has ended. The winner may be the previous coordinator.
    Takeover {
        from: NodeId,
        to: NodeId,
        reason: TakeoverReason,
        /// Each voter, with its vote.
        #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
        votes: Vec<(NodeId, NodeId)>,
        /// The members that have restarted since the cluster last worked.
        restarted: Members,
        /// Whether those are all members.
        is_full_restart: bool,
    },
    /// A node is no longer a member.
    Leave { node: NodeId, reason: LeaveReason },
    /// A node has become a member.
    Join { node: NodeId, was_member: bool },
    /// Writes paused, and continued in the same view.
    Stall { coordinator: NodeId },
}

/// The reason why a coordinator's epoch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TakeoverReason {
    /// The members reported it, or it did not complete a change of the members.
    Silent,
    /// The members reported it, but it answered the server in the election.
    OutOfContact,
    Restarted,
    Drained,
    Stopping,
    /// An operator removed its machine.
    Removed,
    /// It resigned after its process had not run for a while.
    Frozen,
    /// Its own log did not respond.
    DiskStalled,
    /// It could not commit or confirm anything.
    Stuck,
    /// Its state was corrupt, or differed from the majority's.
    Damaged,
}

/// The reason why a node is not in a new view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaveReason {
    Silent,
    /// It sent heartbeats, but acknowledged no entries.
    Stalled,
    LostData,
    /// An operator removed its machine.
    Removed,
    /// Its machine runs a new node.
    Replaced,
}

/// A time in which the cluster committed no write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    pub length: Millis,
    /// Whether the pause may have been much shorter, because no running node has measured it.
    pub is_bound: bool,
    /// The members that did not respond while too few were left for a majority. Empty if that is not known.
    pub absent: Members,
}
