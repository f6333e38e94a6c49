//! The messages between registry members.

use quorate_protocol::ids::{ClusterId, DiskId};
use serde::{Deserialize, Serialize};

use super::record::{Accepted, Ballot, Step};
use crate::core::state::State;

/// A request from one registry member to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Asks for the receiver's identity and its leader. Carries the sender's disk id, and whether the sender knows a
    /// registry that has had a leader.
    Poll(DiskId, bool),
    /// Asks the receiver to promise the sender's ballot, and to take part in no older ballot.
    Promise(Ballot),
    /// From the leader: store this newest state. If the receiver already has the state, it is omitted, and the request
    /// only checks that the sender is still the leader.
    Accept(Step, Option<Box<State>>),
    /// From a server to the leader: a request to join the registry. Carries the server's disk id and address.
    Join(DiskId, String),
}

/// The response to a [`PeerRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The response to `Poll`.
    PeerStatus(PeerStatus),
    /// The response to `Promise`, with the newest state that the responder has accepted.
    Promised(Option<Box<Accepted>>),
    /// The response to `Accept` and `Join`. The leader may ignore a `Join`.
    Done,
    /// The responder has promised this newer ballot.
    Refused(Ballot),
    /// The responder has a different disk than the one that the request was for.
    OtherDisk,
}

/// The response to [`PeerRequest::Poll`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStatus {
    /// The responder's disk id.
    pub disk_id: DiskId,
    /// The responder's cluster, or `None` if the responder is empty.
    pub cluster: Option<ClusterId>,
    /// The ballot and the address of the leader that the responder follows, if there is one.
    pub leader: Option<(Ballot, Option<String>)>,
    /// Whether the responder's state lists the sender as a registry member.
    pub is_registry_member: bool,
    /// The step of the responder's state.
    pub step: Step,
}
