//! The status that a node or an observer reports about itself.

use serde::{Deserialize, Serialize};

use super::lists::CursorCounts;
use crate::access::Serial;
use crate::entry_id::{EntryId, Promise};
use crate::finding::{FINDINGS_MAX, Finding};
use crate::ids::{ClusterId, DiskId, NodeId, Revision, ShardId};
use crate::list;
use crate::rpc::registry::SERVERS_MAX;
use crate::settings::REVOKED_MAX;
use crate::time::Millis;
use crate::view::{NODES_MAX, View};

/// A node's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// The node has not registered yet.
    #[default]
    Joining,
    /// The node is registered, but does not count towards any quorum.
    Learner,
    /// The node counts towards quorums.
    Member,
    /// The node was appointed coordinator, but is not active yet.
    TakingOver,
    /// The node is the active coordinator.
    Coordinator,
    /// The process is an observer: it follows a node and has no vote.
    Observer,
}

/// A node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// The node's cluster, once the node is registered.
    pub cluster: Option<ClusterId>,
    /// The node's id, once the node is registered.
    pub node: Option<NodeId>,
    /// The id of the node's data directory.
    pub disk_id: DiskId,
    pub role: Role,
    /// The newest active view that the node knows.
    pub view: Option<View>,
    pub promised: Promise,
    /// The last entry in the node's durable log.
    pub position: EntryId,
    pub applied: EntryId,
    pub revision: Revision,
    /// The last entry in a checkpoint on disk.
    pub durable_applied: EntryId,
    /// The revision of the last purge for which the node has rewritten its files.
    pub purged: Revision,
    /// Whether the node lost data that it had acknowledged.
    pub lost_data: bool,
    /// Whether the node's state is being replaced because it is missing or differs from the majority's.
    pub needs_snapshot: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub suspects: Vec<NodeId>,
    /// Whether the node's calls to the servers fail, so that it can neither vote nor become the coordinator.
    pub has_lost_servers: bool,
    /// The number of keys in the node's state.
    pub keys: u64,
    /// Whether the state has nothing but what a new cluster starts with.
    pub is_empty: bool,
    /// The approximate memory use of the node's state.
    pub state_bytes: u64,
    /// The part of `state_bytes` that keys and leases use. The history is excluded because it can be dropped to free
    /// space. Sessions are excluded because they have their own limit.
    pub live_bytes: u64,
    /// A breakdown of the state's memory use.
    pub memory: StateMemory,
    /// Whether access control is on in the node's state.
    pub access_is_on: bool,
    /// The state machine version of the node's state. Zero if the node has no state.
    pub state_machine_version: u32,
    /// The newest state machine version that the node's program supports.
    pub supported_version: u32,
    /// The size limit of the state. Writes are refused while `live_bytes` exceeds it.
    pub state_bytes_max: u64,
    /// The size of the node's log.
    pub log_bytes: u64,
    pub pid: u32,
    /// The number of seconds until the node's certificate expires, if it has one.
    pub certificate_valid_s: Option<u64>,
    /// The serial of the node's certificate.
    pub certificate: Option<Serial>,
    /// The revoked certificates that the node knows of.
    #[serde(deserialize_with = "list::at_most::<_, _, REVOKED_MAX>")]
    pub revoked: Vec<Serial>,
    /// The port of the node's etcd API, if it serves one.
    pub etcd_port: Option<u16>,
    /// The port of the node's MQTT gateway, if it has one.
    pub mqtt_port: Option<u16>,
    /// The device counts of the node's gateway. `None` until the first device connects to the cluster, and while the gateway is
    /// unavailable.
    pub devices: Option<DeviceCounts>,
    pub cursors: CursorCounts,
    /// The size limit of the node's history.
    pub history_bytes_max: u64,
    /// Whether the node is out of contact with an active coordinator, so that its state may be stale.
    pub is_behind: bool,
    /// The version of the node's program, such as `1.0.0`.
    pub version: String,
    /// The observers that follow this node, or did so recently. An observer lists itself here.
    #[serde(deserialize_with = "list::at_most::<_, _, OBSERVERS_MAX>")]
    pub observers: Vec<ObserverReport>,
    /// The shard id, if the cluster is a shard.
    pub shard: Option<ShardId>,
    /// The servers in the node's configuration, for an operator who has only the address of a node.
    pub servers: Servers,
    /// Whether the cluster is a shard that has lost data, and serves no keys until an operator resumes it.
    pub is_suspended: bool,
    /// The machine's clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// The problems that the node's process knows of.
    #[serde(deserialize_with = "list::at_most::<_, _, FINDINGS_MAX>")]
    pub findings: Vec<Finding>,
    /// `None` if the machine has no archive.
    pub archive: Option<ArchiveStatus>,
}

/// The archive of one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveStatus {
    pub address: String,
    /// Tells the machine's key from other keys. Zero without encryption, and `None` if the key cannot be read.
    pub key_id: Option<u32>,
    /// Tells the directory of a `file://` archive from other directories with the same path.
    pub directory_id: Option<u64>,
    /// The archive may lack the writes of this last period. `None` unless this machine uploads, and has reached
    /// the archive since it became the coordinator.
    pub lag: Option<Millis>,
}

/// Addresses of servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Servers(
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")] pub Vec<String>,
);

/// The maximum number of observers whose reports one node keeps.
pub const OBSERVERS_MAX: usize = 256;

/// The status that an observer reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObserverReport {
    pub observer: NodeId,
    /// The address at which the observer accepts clients.
    pub address: String,
    /// The node that the observer follows, or is trying to follow.
    pub source: Option<NodeId>,
    pub revision: Revision,
    /// An upper bound on the age of the observer's state, if known.
    pub age: Option<Millis>,
    /// The newest state machine version that the observer's program supports.
    pub supported_version: u32,
    /// The reason why the observer is not following a node. `None` while it is following one.
    pub problem: Option<String>,
    /// The names of the observer's retired data, and whether the cluster is known to contain each.
    #[serde(
        deserialize_with = "list::at_most::<_, _, { crate::rpc::recovery::Retired::SHOWN_MAX }>"
    )]
    pub retired: Vec<(String, bool)>,
    /// The age of this report.
    pub heard_ago: Millis,
}

/// The status of a device gateway. It contains only counts and no names, because status requests need no login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceCounts {
    /// The number of connections to this gateway.
    pub online: u64,
    /// The number of sessions on all gateways, whether online or not.
    pub sessions: u64,
    pub log_messages: u64,
    pub log_bytes: u64,
    pub log_bytes_max: u64,
    /// The number of messages that the message log has dropped because of its size limit or their age.
    pub cut: u64,
}

/// The approximate memory use of each part of a state, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMemory {
    /// The size of the keys, including users and roles.
    pub keys: u64,
    pub history: u64,
    /// The size of the sessions, including the results that are kept for retries.
    pub sessions: u64,
    pub leases: u64,
}

impl StateMemory {
    /// Each part with its name.
    #[must_use]
    pub fn parts(self) -> [(&'static str, u64); 4] {
        let Self { keys, history, sessions, leases } = self;
        [("keys", keys), ("history", history), ("sessions", sessions), ("leases", leases)]
    }
}

impl NodeStatus {
    /// Returns the number of days until the node's certificate expires.
    #[must_use]
    pub fn certificate_days(&self) -> Option<u64> {
        Some(self.certificate_valid_s? / (24 * 3_600))
    }

    /// Whether the state is full, so that this node would refuse writes as coordinator.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.live_bytes > self.state_bytes_max
    }
}
