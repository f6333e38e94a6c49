//! The messages between seats.

use quorate_protocol::ids::{ClusterId, DiskId};
use serde::{Deserialize, Serialize};

use super::record::{Accepted, Ballot, Step};
use crate::core::state::State;

/// What one seat asks of another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Who are you, and which leader do you follow? With the disk of the asker, and the servers that it
    /// is to found a registry with, if it has none.
    Poll(DiskId, Vec<String>),
    /// Take part in this ballot of the asker, and in none that is older.
    Promise(Ballot),
    /// From the leader: store this newest state. Without a state, because the seat has it already, it only
    /// asks whether it still leads.
    Accept(Step, Option<Box<State>>),
    /// From a server without a seat to the leader: take me in. With its disk and its address.
    Join(DiskId, String),
}

/// The answer to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// To `Poll`.
    PeerStatus(PeerStatus),
    /// To `Promise`, with the newest state that it was given.
    Promised(Option<Box<Accepted>>),
    /// To `Accept` and `Join`. The leader may ignore a `Join`.
    Done,
    /// It has promised this newer ballot.
    Refused(Ballot),
    /// Another disk than the one asked for is here.
    OtherDisk,
}

/// The answer to [`PeerRequest::Poll`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// Its disk.
    pub disk_id: DiskId,
    /// The cluster it belongs to; none if it is empty.
    pub cluster: Option<ClusterId>,
    /// The ballot and the address of the leader that it follows, if there is one.
    pub leader: Option<(Ballot, Option<String>)>,
    /// Whether the asker has a seat in the state that the answering seat holds.
    pub has_seat: bool,
    /// The step of that state.
    pub step: Step,
    /// Whether a node runs beside it.
    pub has_node: bool,
}
