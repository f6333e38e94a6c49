//! Calls to the server, the registry of the cluster.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::access::Serial;
use crate::entry_id::{EntryId, Promise};
use crate::ids::{ClusterId, DiskId, Epoch, Incarnation, NodeId, ProcessId};
use crate::list;
use crate::rpc::appoint::Announcement;
use crate::settings::{REVOKED_MAX, Settings};
use crate::view::{Directory, Members, NODES_MAX, Registration, View, node_beside};

/// The calls that the server answers.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Registry {
    /// From a node, when it starts. Returns its node id and the cluster's state.
    async fn register(registering: RegisterRequest) -> Result<Registered, RegistryError>;
    /// From anyone: all registered nodes.
    async fn nodes() -> Directory;
    /// From a client: where the coordinator is. Answers at once, even during an election.
    async fn coordinator() -> CoordinatorInfo;
    /// From a member of the active view: the coordinator is silent.
    async fn report_coordinator(report: Report) -> Result<(), RegistryError>;
    /// From a proposed or active coordinator: it gives up its epoch.
    async fn resign(resignation: Resignation) -> Result<(), RegistryError>;
    /// From the active coordinator: proposes a view with other members.
    async fn propose_members(proposal: Proposal) -> Result<View, RegistryError>;
    /// From a proposed coordinator that is still reading logs: restarts its activation timeout.
    async fn progress(view: Promise) -> Result<(), RegistryError>;
    /// From a proposed coordinator once a write quorum holds its barrier: activates its view.
    async fn activate(view: Promise) -> Result<View, RegistryError>;
    /// From the active coordinator, every `update_interval`: which nodes are alive.
    async fn report_live(live: Live) -> Result<LiveReply, RegistryError>;
    /// From anyone: the current settings.
    async fn settings() -> Result<Settings, RegistryError>;
    /// From an operator: changes one setting.
    async fn set(change: SettingChange) -> Result<Settings, RegistryError>;
    /// From an operator: an action that processes never take on their own.
    async fn admin(command: AdminCommand) -> Result<(), RegistryError>;
    /// From anyone: the server's view of the cluster.
    async fn status() -> ServerStatus;
    /// From a node that no coordinator talks to. It may have missed an announcement. If it was removed, the answer is
    /// `UnknownNode`, and it must stop.
    async fn check_in(node: NodeId) -> Result<Announcement, RegistryError>;
}

/// The most servers of a registry.
pub const SERVERS_MAX: usize = 16;

/// A node's request to register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegisterRequest {
    pub address: String,
    /// The address for clients outside the cluster's network, if they need another one.
    pub public_address: Option<String>,
    pub disk_id: DiskId,
    /// This process. The server uses it to recognize a repeated or delayed registration.
    pub process: ProcessId,
    /// The node's id and the state of its disk, if it was registered before.
    pub identity: Option<Identity>,
    /// The number from [`RegistryError::Prove`]; zero in the first attempt.
    pub proof: u64,
    /// The certificate of its machine.
    pub certificate: Option<Serial>,
}

/// What a returning node still has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The incarnation of its data.
    pub incarnation: Incarnation,
    /// Its newest promise. If the server never issued that epoch, the server has lost state and stops.
    pub promised: Promise,
    /// The last entry of its durable log.
    pub position: EntryId,
    /// Whether the node itself knows that it lost data: its log is damaged, or it was marked before.
    pub lost_data: bool,
}

/// What a node must know before it answers any call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registered {
    pub cluster: ClusterId,
    pub node: NodeId,
    pub settings: Settings,
    pub nodes: Directory,
    /// The cluster's incarnation. A node of another one must copy the whole state before it counts.
    pub incarnation: Incarnation,
    pub active: Option<View>,
    /// The newest epoch and its coordinator. The node persists this promise before it answers any call.
    pub newest: Promise,
    /// The node lost data that it had acknowledged. It must persist the mark, and counts in no quorum.
    pub lost_data: bool,
}

/// Where a client finds the coordinator and the other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoordinatorInfo {
    /// The active coordinator, if there is one.
    pub coordinator: Option<(NodeId, String)>,
    /// The newest epoch that the answering process knows.
    pub epoch: Epoch,
    /// An election or activation is in progress; ask again soon.
    pub electing: bool,
    /// All nodes: clients ask them if the server is unreachable.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub nodes: Vec<(NodeId, String)>,
}

impl CoordinatorInfo {
    /// Replaces the addresses by those for clients outside the cluster's network.
    pub fn use_public_addresses(&mut self, nodes: &Directory) {
        for (node, address) in self.coordinator.iter_mut().chain(&mut self.nodes) {
            nodes.use_public_addresses(*node, address);
        }
    }
}

/// A node's report that the coordinator is silent, with its vote for the next one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The epoch of the silent coordinator. The report is ignored unless this is the newest one.
    pub epoch: Epoch,
    pub reporter: NodeId,
    /// The lowest node id that the reporter believes alive and within one batch of the best position.
    pub vote: NodeId,
}

/// A coordinator gives up its epoch. It is elected again only if there is no other candidate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resignation {
    pub epoch: Epoch,
    pub node: NodeId,
    /// Whether it resigns because it is about to stop.
    pub leaving: bool,
}

/// The active coordinator proposes other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub epoch: Epoch,
    pub coordinator: NodeId,
    pub members: Members,
    /// Removed members that were silent. Only the coordinator itself uses them.
    pub evicted: Members,
}

/// A report on live nodes. `claim` is the sender and its epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Live {
    pub claim: Promise,
    /// Each live node with its new floor: the last entry that it acknowledged as durable, or the last
    /// committed one if that is lower.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub positions: Vec<(NodeId, EntryId)>,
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
    /// Its new value, as typed.
    pub value: String,
}

/// An action that only an operator can request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AdminCommand {
    /// Continue with the data of one node and give up the rest. Ignored if the incarnation is no longer this one.
    AbandonData { incarnation: Incarnation },
    /// Replace a machine that is gone for good. Both are given by the addresses of their servers.
    ReplaceServer { old: String, new: String },
    /// Build a new registry from the existing nodes, after the servers' disks were lost.
    Rebuild {
        cluster: ClusterId,
        incarnation: Incarnation,
        /// The newest epoch that any node promised.
        epoch: Epoch,
        #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
        nodes: Vec<(NodeId, Registration)>,
        /// The revoked certificates that any node knows of.
        #[serde(deserialize_with = "list::at_most::<_, _, REVOKED_MAX>")]
        revoked: Vec<Serial>,
    },
    /// Let another node coordinate in place of this one: `to`, if that can.
    DrainNode { node: NodeId, to: Option<NodeId> },
    /// Revoke a certificate of a machine, or of root.
    Revoke { serial: Serial },
    /// Give a seat to the server at this address, which runs and asks for one.
    AddServer { address: String },
    /// Remove a machine for good: the seat of its server, if it has one, and its nodes.
    RemoveMachine { server: Option<String>, nodes: Members },
}

/// For the audit log.
impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AbandonData { .. } => f.write_str("abandon data"),
            Self::ReplaceServer { old, new } => write!(f, "replace machine {old:?} with {new:?}"),
            Self::Rebuild { .. } => f.write_str("rebuild the registry"),
            Self::DrainNode { node, to: None } => write!(f, "drain {node}"),
            Self::DrainNode { node, to: Some(to) } => write!(f, "hand over from {node} to {to}"),
            Self::Revoke { serial } => write!(f, "revoke certificate {serial}"),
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

/// Why the server refused a call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RegistryError {
    #[error(
        "this is cluster {mine}, but the node's data belongs to cluster {theirs}; connect the \
         node to its own cluster, or start it with an empty directory"
    )]
    OtherCluster { mine: ClusterId, theirs: ClusterId },
    /// The node is known, but its process is new, and must register again with this number to prove that it runs. A
    /// delayed call from a dead process has an old position, which would look like a loss of data.
    #[error("register again with proof {proof}, to show that this process is still running")]
    Prove { proof: u64 },
    #[error(
        "{node} is registered with disk {bound}, not {offered}; start the node with an empty \
         directory to join as a new node"
    )]
    OtherDisk { node: NodeId, bound: DiskId, offered: DiskId },
    #[error(
        "{node} is not in the registry: it was removed, or the registry was rebuilt without it; \
         empty the node's data directory to join as a new node"
    )]
    UnknownNode { node: NodeId },
    /// The call must name the current epoch, and names another.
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
        /// Whether the call needs a machine certificate. Otherwise the administrator may make it.
        for_machines: bool,
    },
    #[error("{why}")]
    BadCommand { why: String },
    #[error("{why}")]
    BadSetting { why: String },
    /// This server is not the leader. Nothing was done.
    #[error("this server does not lead the registry{}", .leader.as_ref().map_or_else(String::new, |at| format!("; the leader is at {at}")))]
    NotLeading { leader: Option<String> },
    /// The server met an epoch that it never issued. It has lost state, and stops.
    #[error(
        "this server never issued epoch {epoch}, so its state was lost or restored from an old \
         copy; restore the newest copy of the server's data directory"
    )]
    LostState { epoch: Epoch },
}

/// A server's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerStatus {
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    pub active: Option<View>,
    pub proposed: Option<View>,
    /// The nodes that currently report the coordinator as silent.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub reporters: Vec<NodeId>,
    pub nodes: Directory,
    /// For each node, the time since it was last heard.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub heard_ms_ago: Vec<(NodeId, u64)>,
    /// What the server is waiting for, if anything, as text.
    pub waiting_for: Option<String>,
    /// Whether this server leads. The status of other servers may be out of date.
    pub leads: bool,
    /// The address of this server.
    pub address: String,
    /// All servers that should have a seat.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub servers: Vec<SeatStatus>,
    /// The `--cluster` list of this server.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub listed: Vec<String>,
    /// The servers that run and ask the leader for a seat, but were not added.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub applicants: Vec<String>,
    /// The number of machines with data.
    pub size: u32,
    /// On how many of them every write is.
    pub copies: u32,
    /// Addresses of servers, with their `--zone`. A server reports only its own.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub zones: Vec<(String, String)>,
}

/// One server of the registry, as another one sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeatStatus {
    pub address: String,
    /// A server answers there.
    pub heard: bool,
    /// That server has its seat, and the registry on its disk. One with an emptied disk answers before it votes.
    pub votes: bool,
}

impl ServerStatus {
    /// The address of the server with a seat on the machine of this node.
    #[must_use]
    pub fn seat_beside(&self, node_address: &str) -> Option<String> {
        let mut servers = self.servers.iter().map(|seat| &seat.address);
        servers.find(|server| node_beside(server).is_some_and(|it| it == node_address)).cloned()
    }

    /// Whether no server leads, as far as this one knows. A follower whose leader is there waits for nothing.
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
    /// With TLS: those, and root by its certificate. The registry knows no users.
    Administrator,
}

/// Builds the answer that refuses one kind of call.
pub type Refusal = fn(RegistryError) -> RegistryResponse;

impl RegistryRequest {
    /// The authority that this call needs.
    #[must_use]
    pub fn required_authority(&self) -> Authority {
        match self {
            Self::Nodes {} | Self::Coordinator {} | Self::Settings {} | Self::Status {} => {
                Authority::Anyone
            }
            Self::Set { .. } | Self::Admin { .. } => Authority::Administrator,
            _ => Authority::Machine,
        }
    }

    /// Builds the refusal of this call. `None` for calls that every server answers from its own
    /// state, however old.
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
            Self::Settings {} => |why| Answer::Settings(Err(why)),
            Self::Set { .. } => |why| Answer::Set(Err(why)),
            Self::Admin { .. } => |why| Answer::Admin(Err(why)),
            Self::CheckIn { .. } => |why| Answer::CheckIn(Err(why)),
        })
    }
}

impl RegistryResponse {
    /// Why the call was refused, if it was.
    #[must_use]
    pub fn error(&self) -> Option<&RegistryError> {
        match self {
            Self::Register(Err(why)) => Some(why),
            Self::ReportCoordinator(Err(why))
            | Self::Resign(Err(why))
            | Self::Progress(Err(why))
            | Self::Admin(Err(why)) => Some(why),
            Self::ProposeMembers(Err(why)) | Self::Activate(Err(why)) => Some(why),
            Self::ReportLive(Err(why)) | Self::CheckIn(Err(why)) => Some(why),
            Self::Settings(Err(why)) | Self::Set(Err(why)) => Some(why),
            _ => None,
        }
    }

    /// Whether this answer is from a server that does not lead.
    #[must_use]
    pub fn is_not_leading(&self) -> bool {
        matches!(self.error(), Some(RegistryError::NotLeading { .. }))
    }
}
