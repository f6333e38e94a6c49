//! Calls to the server, the registry of the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::Serial;
use crate::entry_id::{EntryId, Promise};
use crate::events::{ClusterEvent, EVENTS_MAX, Pause, TakeoverReason};
use crate::finding::{FINDINGS_MAX, Finding};
use crate::ids::{ClusterId, DiskId, Epoch, NodeId, ProcessId};
use crate::list;
use crate::rpc::appoint::Announcement;
use crate::rpc::trace::{TraceFetch, TraceReply};
use crate::settings::Settings;
use crate::shard::ShardIdentity;
use crate::time::Timestamp;
use crate::view::{Directory, Members, NODES_MAX, View, node_beside};

/// The calls that the server answers.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Registry {
    /// Registers a node when it starts. Returns its node id and the cluster's state.
    async fn register(registering: RegisterRequest) -> Result<Registered, RegistryError>;
    /// Returns all registered nodes. Anyone may call this.
    async fn nodes() -> Directory;
    /// Returns the coordinator's address to a client. The server responds immediately, even during an election.
    async fn coordinator() -> CoordinatorInfo;
    /// Sent by a member of the active view to report that the coordinator is unresponsive.
    async fn report_coordinator(report: Report) -> Result<(), RegistryError>;
    /// Sent by a proposed or active coordinator to give up its epoch.
    async fn resign(resignation: Resignation) -> Result<(), RegistryError>;
    /// Sent by the active coordinator to propose a view with different members.
    async fn propose_members(proposal: Proposal) -> Result<View, RegistryError>;
    /// Sent by a proposed coordinator that is still reading logs, to restart its activation timeout.
    async fn progress(view: Promise) -> Result<(), RegistryError>;
    /// Sent by a proposed coordinator to activate its view, once a write quorum holds its barrier.
    async fn activate(view: Promise) -> Result<View, RegistryError>;
    /// Sent by the active coordinator every `update_interval`, to report which nodes are alive.
    async fn report_live(live: Live) -> Result<LiveReply, RegistryError>;
    /// Returns the current settings. Anyone may call this.
    async fn settings() -> Result<Settings, RegistryError>;
    /// Sent by an operator to change one setting.
    async fn set(change: SettingChange) -> Result<Settings, RegistryError>;
    /// Sent by an operator to request an action that processes never take on their own.
    async fn admin(command: AdminCommand) -> Result<(), RegistryError>;
    /// Returns the cluster's status as this server sees it. Anyone may call this.
    async fn status() -> ServerStatus;
    /// Sent by a node that has not heard from any coordinator, to fetch an announcement that it might have missed. If
    /// the node was removed, the response is `UnknownNode`, and the node must stop.
    async fn check_in(node: NodeId) -> Result<Announcement, RegistryError>;
    /// Sent by an operator to record a trace of a server that has no node.
    async fn trace(fetch: TraceFetch) -> TraceReply;
    /// Sent by a coordinator once it commits again after a pause, for the record of events.
    async fn report_pause(report: PauseReport) -> Result<(), RegistryError>;
}

/// The maximum number of servers in a registry.
pub const SERVERS_MAX: usize = 16;

/// A node's request to register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRequest {
    pub address: String,
    /// The address for clients outside the cluster's network, if it differs from `address`.
    pub public_address: Option<String>,
    pub disk_id: DiskId,
    /// The id of the calling process. The server uses it to recognize a repeated or delayed registration.
    pub process: ProcessId,
    /// The node's id and the state of its disk, if it was registered before.
    pub identity: Option<Identity>,
    /// The number from [`RegistryError::Prove`]; zero in the first attempt.
    pub proof: u64,
    /// The certificate of the node's machine.
    pub certificate: Option<Serial>,
}

/// The persistent state of a node that registers again.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The node's newest promise. If the server never issued that epoch, the server has lost state and stops.
    pub promised: Promise,
    /// The last entry in the node's durable log.
    pub position: EntryId,
    /// Whether the node already knows that it has lost data, either because its log is damaged or because the server
    /// told it so earlier.
    pub lost_data: bool,
}

/// The response to a registration. A node needs this information before it answers any call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub settings: Settings,
    pub nodes: Directory,
    pub active: Option<View>,
    /// The newest epoch and its coordinator. The node persists this promise before it answers any call.
    pub newest: Promise,
    /// Whether the node lost data that it had acknowledged. If so, the node must persist this flag, and does not count
    /// towards any quorum.
    pub lost_data: bool,
}

/// The addresses of the coordinator and the other nodes, for clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorInfo {
    /// The active coordinator, if there is one.
    pub coordinator: Option<(NodeId, String)>,
    /// The newest epoch that the answering process knows.
    pub epoch: Epoch,
    /// An election or activation is in progress; ask again soon.
    pub electing: bool,
    /// All nodes. Clients ask these nodes if the server is unreachable.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub nodes: Vec<(NodeId, String)>,
}

impl CoordinatorInfo {
    /// Replaces the node addresses with the public addresses, for clients outside the cluster's network.
    pub fn use_public_addresses(&mut self, nodes: &Directory) {
        for (node, address) in self.coordinator.iter_mut().chain(&mut self.nodes) {
            nodes.use_public_addresses(*node, address);
        }
    }
}

/// A node's report that the coordinator is unresponsive, with its vote for the next coordinator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The epoch of the unresponsive coordinator. The report is ignored unless this is the newest epoch.
    pub epoch: Epoch,
    pub reporter: NodeId,
    /// The reporter's vote: the lowest id among the nodes that it considers alive and whose logs are at most one batch
    /// behind the most advanced log.
    pub vote: NodeId,
}

/// A coordinator gives up its epoch. It is elected again only if there is no other candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resignation {
    pub epoch: Epoch,
    pub node: NodeId,
    pub reason: TakeoverReason,
}

impl Resignation {
    /// Whether the coordinator resigns because it is about to stop.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        use TakeoverReason::{Drained, Removed, Stopping};
        matches!(self.reason, Drained | Removed | Stopping)
    }
}

/// A pause of writes that a coordinator has measured. The report is repeated until the server answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PauseReport {
    /// The sender, and the epoch in which writes continued.
    pub claim: Promise,
    /// Whether the pause ended with the start of that epoch.
    pub began_epoch: bool,
    /// `None` if the sender has seen only the end of the pause.
    pub pause: Option<Pause>,
    /// When the pause ended, by the sender's clock. An age would not include the delay of the report.
    pub ended_at: Timestamp,
}

/// The active coordinator's proposal to change the members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub epoch: Epoch,
    pub coordinator: NodeId,
    pub members: Members,
    /// The members that are removed because they were unresponsive. Only the coordinator itself uses this field.
    pub evicted: Members,
    /// Those of them that still send heartbeats.
    pub stalled: Members,
}

/// A report on live nodes. `claim` is the sender and its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    pub claim: Promise,
    /// Each live node with its new floor. The floor is the last entry that the node acknowledged as durable, capped at
    /// the last committed entry.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub positions: Vec<(NodeId, EntryId)>,
    /// The identity to keep in [`Settings::shard`], if the coordinator's state is that of a shard.
    pub shard: Option<ShardIdentity>,
    /// When the sender last saw the cluster work, by its clock, for the record of events.
    pub worked_at: Option<Timestamp>,
}

/// The server's answer to a report on live nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LiveReply {
    pub settings: Settings,
    pub nodes: Directory,
    /// The newest epoch and its coordinator. If that is not the caller, the caller is deposed or soon will be.
    pub newest: Promise,
}

/// One setting to change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    pub name: String,
    /// The new value, as the operator typed it.
    pub value: String,
}

/// An action that only an operator can request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminCommand {
    /// Replace a machine that is permanently lost. `old` and `new` are the addresses of the two machines' servers.
    ReplaceServer { old: String, new: String },
    /// Move the coordinator role away from `node`, preferably to `to` if that node is eligible.
    DrainNode { node: NodeId, to: Option<NodeId> },
    /// Revoke a certificate of a machine, or of root.
    Revoke { serial: Serial },
    /// Make the server at this address a registry member. That server must be running and asking to join.
    AddServer { address: String },
    /// Permanently remove a machine: its registry member, if it has one, and its nodes.
    RemoveMachine { server: Option<String>, nodes: Members },
    /// Take the settings of the first shard. That shard's coordinator sends this too.
    CopySettings(Box<Settings>),
}

/// Formats the command for the audit log.
impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ReplaceServer { old, new } => write!(f, "replace machine {old:?} with {new:?}"),
            Self::DrainNode { node, to: None } => write!(f, "drain {node}"),
            Self::DrainNode { node, to: Some(to) } => write!(f, "hand over from {node} to {to}"),
            Self::Revoke { serial } => write!(f, "revoke certificate {serial}"),
            Self::CopySettings(_) => f.write_str("copy the settings of the first shard"),
            Self::AddServer { address } => write!(f, "add machine {address:?}"),
            Self::RemoveMachine { server: Some(at), nodes } => {
                write!(f, "remove machine {at:?}, {nodes}")
            }
            Self::RemoveMachine { server: None, nodes } => write!(f, "remove {nodes}"),
        }
    }
}

fn how_to_get_access(for_machines: bool) -> &'static str {
    match for_machines {
        true => "this request requires a machine certificate",
        false => {
            "the servers do not accept passwords, so use --tls DIR with the certificate of root \
             or of a machine"
        }
    }
}

/// The reason why the server refused a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RegistryError {
    #[error(
        "this is cluster {mine}, but the node's data belongs to cluster {theirs}; connect the \
         node to its own cluster, or move its directory aside"
    )]
    OtherCluster { mine: ClusterId, theirs: ClusterId },
    /// A known node is registering from a new process. The process must register again with this number, to prove that
    /// it is still running. Without this check, a delayed call from a dead process could report an old log position,
    /// which would look like data loss.
    #[error("register again with proof {proof}, to show that this process is still running")]
    Prove { proof: u64 },
    #[error(
        "{node} is registered with disk {bound}, not {offered}; move the node's directory \
         aside to join as a new node"
    )]
    OtherDisk { node: NodeId, bound: DiskId, offered: DiskId },
    #[error(
        "{node} was removed from the registry; move the node's directory aside to join as a new node"
    )]
    UnknownNode { node: NodeId },
    /// The call requires the current epoch, but specified a different one.
    #[error("epoch {epoch} is outdated; the newest epoch is {newest}")]
    Stale { epoch: Epoch, newest: Promise },
    /// Another proposal is pending; try again later.
    #[error("another view is being activated")]
    Pending,
    #[error("{why}")]
    BadProposal { why: String },
    #[error("permission denied for {who}; {}", how_to_get_access(*.for_machines))]
    Denied {
        who: String,
        /// Whether the call needs a machine certificate. If false, the administrator is also allowed to make the call.
        for_machines: bool,
    },
    #[error("{why}")]
    BadCommand { why: String },
    #[error("{why}")]
    BadSetting { why: String },
    /// This server is not the leader. Nothing was done.
    #[error("this server does not lead the registry{}", .leader.as_ref().map_or_else(String::new, |at| format!("; the leader is at {at}")))]
    NotLeading { leader: Option<String> },
    /// The server encountered an epoch that it never issued. This means that it has lost state, so it stops.
    #[error(
        "this server never issued epoch {epoch}, so its state was lost or restored from an old \
         copy; see docs/runbooks/recover.md"
    )]
    LostState { epoch: Epoch },
}

/// A server's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    pub cluster: ClusterId,
    pub active: Option<View>,
    pub proposed: Option<View>,
    /// The nodes that currently report the coordinator as unresponsive.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub reporters: Vec<NodeId>,
    pub nodes: Directory,
    /// For each node, the time since the server last heard from it.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub heard_ms_ago: Vec<(NodeId, u64)>,
    /// A description of what the server is waiting for, if anything.
    pub waiting_for: Option<String>,
    /// Whether this server is the leader. The status from any other server may be out of date.
    pub leads: bool,
    /// The address of this server.
    pub address: String,
    /// All servers that should be registry members.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub servers: Vec<RegistryMemberStatus>,
    /// The `--cluster` list of this server.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub listed: Vec<String>,
    /// Whether this server is a trial, which founds a cluster by itself whenever its disk is empty.
    pub is_trial: bool,
    /// The servers that are running and asking the leader to join the registry, but have not been added.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub applicants: Vec<String>,
    /// The record of events, oldest first.
    #[serde(deserialize_with = "list::at_most::<_, _, EVENTS_MAX>")]
    pub events: Vec<ClusterEvent>,
    /// The number of machines with data.
    pub size: u32,
    /// The number of machines that store every write.
    pub copies: u32,
    /// Addresses of servers, with their `--zone`. A server reports only its own.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub zones: Vec<(String, String)>,
    /// Addresses of servers, with the problems of their processes. A server reports only its own.
    #[serde(deserialize_with = "list::at_most::<_, _, FINDINGS_MAX>")]
    pub findings: Vec<(String, Finding)>,
}

/// One registry member, as another server sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryMemberStatus {
    pub address: String,
    /// Whether a server responds at this address.
    pub heard: bool,
    /// Whether this server votes in the registry and has the registry on its disk. A server whose disk was wiped
    /// already responds, but cannot vote yet.
    pub votes: bool,
}

impl ServerStatus {
    /// Returns the address of the registry member that runs on the same machine as this node.
    #[must_use]
    pub fn server_beside(&self, node_address: &str) -> Option<String> {
        let mut servers = self.servers.iter().map(|member| &member.address);
        servers.find(|server| node_beside(server).is_some_and(|it| it == node_address)).cloned()
    }

    /// Returns whether the registry has no leader, as far as this server knows. This relies on a follower setting
    /// `waiting_for` only when it has no leader.
    #[must_use]
    pub fn is_leaderless(&self) -> bool {
        !self.leads && self.waiting_for.is_some()
    }
}

/// The authority that a call needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Authority {
    /// Every client that can connect.
    Anyone,
    /// Processes of the cluster.
    Machine,
    /// With TLS: processes of the cluster, and root when authenticated by certificate. The registry has no user
    /// database.
    Administrator,
}

/// A function that builds the refusal response for one kind of call.
pub type Refusal = fn(RegistryError) -> RegistryResponse;

impl RegistryRequest {
    /// The authority that this call needs.
    #[must_use]
    pub fn required_authority(&self) -> Authority {
        match self {
            Self::Nodes {} | Self::Coordinator {} | Self::Settings {} | Self::Status {} => {
                Authority::Anyone
            }
            Self::Set { .. } | Self::Admin { .. } | Self::Trace { .. } => Authority::Administrator,
            _ => Authority::Machine,
        }
    }

    /// Returns the function that builds a refusal for this call. Returns `None` for calls that are never refused,
    /// because every server answers them from its own, possibly stale, state.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        use RegistryResponse as Answer;
        Some(match self {
            Self::Nodes {} | Self::Coordinator {} | Self::Status {} => return None,
            Self::Register { .. } => |why| Answer::Register(Err(why)),
            Self::ReportCoordinator { .. } => |why| Answer::ReportCoordinator(Err(why)),
            Self::Resign { .. } => |why| Answer::Resign(Err(why)),
            Self::ProposeMembers { .. } => |why| Answer::ProposeMembers(Err(why)),
            Self::Progress { .. } => |why| Answer::Progress(Err(why)),
            Self::Activate { .. } => |why| Answer::Activate(Err(why)),
            Self::ReportLive { .. } => |why| Answer::ReportLive(Err(why)),
            Self::ReportPause { .. } => |why| Answer::ReportPause(Err(why)),
            Self::Settings {} => |why| Answer::Settings(Err(why)),
            Self::Set { .. } => |why| Answer::Set(Err(why)),
            Self::Admin { .. } => |why| Answer::Admin(Err(why)),
            Self::Trace { .. } => |why| Answer::Trace(TraceReply::Refused(why.to_string())),
            Self::CheckIn { .. } => |why| Answer::CheckIn(Err(why)),
        })
    }
}

impl RegistryResponse {
    /// Returns the reason, if the call was refused.
    #[must_use]
    pub fn error(&self) -> Option<&RegistryError> {
        match self {
            Self::Register(Err(why)) => Some(why),
            Self::ReportCoordinator(Err(why))
            | Self::Resign(Err(why))
            | Self::Progress(Err(why))
            | Self::ReportPause(Err(why))
            | Self::Admin(Err(why)) => Some(why),
            Self::ProposeMembers(Err(why)) | Self::Activate(Err(why)) => Some(why),
            Self::ReportLive(Err(why)) | Self::CheckIn(Err(why)) => Some(why),
            Self::Settings(Err(why)) | Self::Set(Err(why)) => Some(why),
            _ => None,
        }
    }

    /// Returns whether this response is from a server that is not the leader.
    #[must_use]
    pub fn is_not_leading(&self) -> bool {
        matches!(self.error(), Some(RegistryError::NotLeading { .. }))
    }
}
