//! The outputs of the core.

use quorate_protocol::ids::ClusterId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::appoint::{Announcement, Appointment};
use quorate_protocol::rpc::registry::RegistryResponse;

use super::event::{CallId, SurveyId, Ticket};
use super::state::State;

/// An action that the core requests. Effects must be performed in the given order.
#[derive(Clone, Debug)]
pub enum Effect {
    /// Make this whole state durable, then send `Persisted` with the ticket. A newer snapshot includes every older one,
    /// so the shell may skip all but the newest. If the write fails, the process must exit, because the contents of the
    /// disk are unknown.
    Persist(Ticket, Box<State>),
    /// Respond to a call. The state that the response depends on is already durable.
    Reply(CallId, Box<RegistryResponse>),
    /// Ask each of these nodes, at its address, for its identity and position. Send one `SurveyAnswer`
    /// for each, after `RegistryMember::node_timeout` at the latest. A survey reveals no decision, so it does not wait
    /// for the disk.
    Survey(SurveyId, Vec<(NodeId, String)>),
    /// Appoint the node at this address as coordinator, then send `AppointAnswer`. The proposal is already durable.
    Appoint(NodeId, String, Box<Appointment>),
    /// Send the views and the directory to these nodes, at their addresses. Delivery is best effort, with no response.
    /// A node that misses the announcement learns its contents from heartbeats.
    Announce(Vec<(NodeId, String)>, Box<Announcement>),
    /// Stop the server and report the reason. No further effects follow.
    Stop(StopReason),
}

/// The reason why the server stops itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StopReason {
    /// This server has founded a cluster at an address that belongs to another cluster.
    #[error(
        "this machine runs its own cluster, but cluster {0} expects one of its servers at this \
         address. If this machine has lost its disk, move its data directory aside and start it with \
         all machines in --cluster; only that directory has what was written to it meanwhile. If it \
         has left that cluster, run `quorate machine remove` on that cluster"
    )]
    SecondCluster(ClusterId),
    /// Another process knows an epoch or a node id that this registry never issued. This means that the
    /// registry's state was lost or restored from an old copy. If the server continued, it could issue an epoch or a
    /// node id twice.
    #[error("another process reported {0}: {LOST}")]
    LostState(String),
}

const LOST: &str = "the server's state was lost or restored from an old copy. Never start a \
    server from a copy. Move this server's own directory aside, and start it again. Unless the other \
    servers are a majority, then run `quorate recover`: see docs/runbooks/recover.md";
