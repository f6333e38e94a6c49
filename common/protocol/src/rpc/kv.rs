//! Calls from clients to nodes.

use serde::{Deserialize, Serialize};

use crate::access::{Denial, Principal, Rights, Serial};
use crate::command::{
    Answer, CURSORS_MAX, Command, CommandError, CursorInfo, KeyChange, RANGES_MAX, Range, Txn,
    WatchPosition, WatchScope,
};
use crate::entry::Token;
use crate::entry_id::{EntryId, Promise};
use crate::ids::{
    ClusterId, DiskId, Fingerprint, Incarnation, Index, LeaseId, NodeId, Revision, ShardId,
};
use crate::list;
use crate::metrics::Metrics;
use crate::record::Key;
use crate::rpc::registry::{CoordinatorInfo, SERVERS_MAX};
use crate::rpc::shard_recovery::{ShardStatus, StewardQuery, StewardReply};
use crate::settings::{REVOKED_MAX, Settings};
use crate::shard::Tenure;
use crate::since::Since;
use crate::time::{Millis, Timestamp};
use crate::view::{Directory, Members, NODES_MAX, View};

/// The calls that nodes answer for clients.
///
/// A gateway names in `user` on whose behalf it calls. From anybody but a machine that is ignored.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Kv {
    /// Reads keys, on any node. For a majority read, the node calls the coordinator.
    async fn read(read: Read, user: Option<Principal>) -> ReadReply;
    /// Changes the state. Coordinator only.
    async fn change(change: Change, user: Option<Principal>) -> ChangeReply;
    /// Waits for changes in a range, on any node.
    async fn watch(watch: Watch, user: Option<Principal>) -> WatchReply;
    /// Returns the remaining time of a lease, and restarts it if `renew`. Coordinator only. A shard that does not own
    /// `key`, a key of the lease, refuses.
    async fn keep_alive(
        lease: LeaseId,
        key: Option<Key>,
        renew: bool,
        user: Option<Principal>,
    ) -> KeepAliveReply;
    /// Lists one lease, or all of the user's. Coordinator only.
    async fn leases(lease: Option<LeaseId>, user: Option<Principal>) -> LeasesReply;
    /// Returns the revision that the state had at a time, on any node. It fails if the history does not reach that far.
    async fn revision_at(time: Timestamp) -> Result<Result<Revision, CommandError>, Refused>;
    /// Returns the newest committed index, which new tokens need as `born`. Coordinator only.
    async fn committed() -> Result<Index, Refused>;
    /// Returns the coordinator as far as this node knows, for clients that cannot reach the server.
    async fn coordinator() -> CoordinatorInfo;
    /// Returns the node's status. Like `coordinator`, it needs neither a login nor a state.
    async fn status() -> Box<NodeStatus>;
    /// Returns the node's measurements. They contain keys, so all but administrators get empty ones.
    async fn metrics(user: Option<Principal>) -> Box<Metrics>;
    /// Lists the cursors that the user may change, on any node.
    async fn cursors(user: Option<Principal>) -> Result<Cursors, Refused>;
    /// Tells a gateway what some users may do, on any node. For administrators only.
    async fn rights(of: Principals) -> Result<RightsReply, Refused>;
    /// Returns the settings as far as this node knows them, for clients that cannot reach the server.
    async fn settings() -> Box<Settings>;
    /// Describes this shard, on any node. `None` if the cluster was never sharded.
    async fn shard(user: Option<Principal>) -> Result<Option<Box<ShardStatus>>, Refused>;
    /// Holds back new writes for this long, unless there was a pause lately; zero ends one. So a reader of several shards
    /// finds a quiet moment. Nothing relies on it. Returns whether writes are held back. Coordinator only.
    async fn pause(time: Millis, user: Option<Principal>) -> Result<bool, Refused>;
    /// From the steward of this process. Coordinator only.
    async fn steward(query: StewardQuery) -> Result<StewardReply, Refused>;
}

/// The answer to a request for cursors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursors(
    #[serde(deserialize_with = "list::at_most::<_, _, { 2 * CURSORS_MAX }>")] pub Vec<CursorInfo>,
);

/// The most users in a request for rights.
pub const PRINCIPALS_MAX: usize = 256;

/// Whose rights a gateway asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Principals(
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")] pub Vec<Principal>,
);

/// The answer to a request for rights.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RightsReply {
    /// The revision of the state that answers.
    pub revision: Revision,
    /// In the order of the request.
    #[serde(deserialize_with = "list::at_most::<_, _, PRINCIPALS_MAX>")]
    pub rights: Vec<Result<Rights, Denial>>,
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    /// Linearizable, and confirmed by a majority.
    #[default]
    Majority,
    /// As `Majority`, but any node answers from its own state after the coordinator has confirmed it.
    /// So read throughput grows with the number of nodes.
    Nearby,
    /// Committed but possibly stale. Any node answers at once.
    Weak,
}

/// A read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// What to read. It must not contain writes.
    pub txn: Txn,
    pub level: Level,
    /// The revision that the node must have applied before it answers; zero for any.
    pub at_least: Revision,
}

impl Read {
    /// A linearizable read.
    #[must_use]
    pub fn majority(txn: Txn) -> Self {
        Self { txn, level: Level::Majority, at_least: Revision(0) }
    }

    /// A read of one node's current state.
    #[must_use]
    pub fn weak(txn: Txn) -> Self {
        Self { level: Level::Weak, ..Self::majority(txn) }
    }

    /// Why no state would answer it, if so.
    #[must_use]
    pub fn validation_error(&self) -> Option<Refused> {
        let changes = (!self.txn.is_read())
            .then(|| "a read cannot change keys; send the transaction as a change".to_owned());
        changes.or_else(|| self.txn.validation_error()).map(|why| Refused::Invalid { why })
    }
}

/// The answer to a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReadReply {
    /// The result.
    Served {
        answer: Answer,
        /// The last entry that the node had applied.
        applied: EntryId,
        /// The answering node.
        by: NodeId,
        /// For a weak read, how long ago the node last knew that it had everything committed. May be [`AGE_UNKNOWN`].
        heard_ms_ago: Option<u64>,
        /// Empty for a weak read.
        agreement: Agreement,
    },
    Refused(Refused),
}

/// The age of a weak read at an observer that has started from its checkpoint, and has not caught up since.
pub const AGE_UNKNOWN: Millis = Millis(u64::MAX);

/// The members that confirmed a read. A read does not wait for more than a majority, so slower members are in neither
/// list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreement {
    /// The members that had the same fingerprint, the coordinator included.
    pub agreed: Members,
    /// The members that had another.
    pub outvoted: Members,
    /// How many members the view has.
    pub members: u32,
}

/// A command with a token that stays the same through all retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub token: Token,
    pub command: Command,
}

/// The answer to a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeReply {
    /// The entry is committed. The command itself may have failed: see `answer`.
    Applied { entry_id: EntryId, answer: Answer },
    /// This attempt was not applied. An earlier attempt may have been.
    Refused(Refused),
    /// The outcome is unknown. Retrying with the same token is safe.
    Unknown,
    /// The session or its answer was dropped, so the outcome can no longer be found out. A new token needs the current
    /// index as `born`.
    Expired { now: Index },
}

/// Asks for the changes since a position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub range: Range,
    /// The position up to which the watcher has all changes.
    pub after: WatchPosition,
    /// Whether to return the previous items as well.
    pub previous: bool,
    /// For a reader that keeps up with the node, such as a gateway's feed. It is answered at each new revision, even
    /// without a change in its range. And it gets compacted changes, as long as the node has not freed them.
    pub eager: bool,
    pub scope: WatchScope,
    /// The watcher knows which parts of the range this shard has owned up to this revision. `None`: it does not care.
    pub tenures_seen: Option<Revision>,
}

/// The answer to a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WatchReply {
    /// The changes in the range from `after` to `up_to`. Empty if the call timed out.
    Changes {
        #[serde(deserialize_with = "list::at_most::<_, _, { crate::command::ITEMS_MAX }>")]
        changes: Vec<KeyChange>,
        /// The position for the next call.
        up_to: WatchPosition,
        /// No user or role has changed between this revision and `up_to`.
        access_changed: Revision,
    },
    /// The node no longer has the history after that position. Read the range, then watch from there.
    Compacted { oldest: Revision },
    /// The node refused.
    Refused(Refused),
    /// A part of the range has come to this shard or left it. Nothing has changed in it up to `up_to`.
    Tenures {
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        tenures: Vec<(Range, Tenure)>,
        up_to: WatchPosition,
    },
}

/// The answer to a keepalive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeepAliveReply {
    /// The lease lives for this long, counted from when the call was sent.
    Alive { ttl: Millis },
    /// There is no such lease, or it is about to end.
    Gone,
    /// The node refused.
    Refused(Refused),
    /// This shard does not serve the key that the call names.
    Failed(CommandError),
}

/// The answer to a request for leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeasesReply {
    /// The requested leases that exist.
    Leases(#[serde(deserialize_with = "list::at_most::<_, _, LEASES_MAX>")] Vec<LeaseInfo>),
    Refused(Refused),
}

/// The most leases in one answer.
pub const LEASES_MAX: usize = 10_000;

/// The most keys of a lease in an answer.
pub const LEASE_KEYS_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    pub lease: LeaseId,
    /// How long it lives without a keepalive.
    pub ttl: Millis,
    /// Those of its keys that the caller may read, if only this lease was asked for.
    #[serde(deserialize_with = "list::at_most::<_, _, LEASE_KEYS_MAX>")]
    pub keys: Vec<Key>,
}

impl KvRequest {
    /// Takes out on whose behalf it is made.
    pub fn take_user(&mut self) -> Option<Principal> {
        match self {
            Self::Read { user, .. }
            | Self::Change { user, .. }
            | Self::Watch { user, .. }
            | Self::KeepAlive { user, .. }
            | Self::Leases { user, .. }
            | Self::Cursors { user }
            | Self::Shard { user }
            | Self::Pause { user, .. }
            | Self::Metrics { user } => user.take(),
            _ => None,
        }
    }

    /// Whether only the coordinator can answer it. An observer forwards these.
    #[must_use]
    pub fn needs_coordinator(&self) -> bool {
        matches!(
            self,
            Self::Change { .. }
                | Self::KeepAlive { .. }
                | Self::Leases { .. }
                | Self::Committed {}
                | Self::Pause { .. }
        )
    }

    /// About how much memory it takes when it is decoded, besides its keys and values.
    #[must_use]
    pub fn overhead(&self) -> usize {
        match self {
            Self::Read { read, .. } => read.txn.overhead(),
            Self::Change { change, .. } => change.command.overhead(),
            _ => 0,
        }
    }

    /// Builds the refusal of this call. `None` for calls that are always answered.
    #[must_use]
    pub fn refusal(&self, why: Refused) -> Option<KvResponse> {
        Some(match self {
            Self::Read { .. } => KvResponse::Read(ReadReply::Refused(why)),
            Self::Change { .. } => KvResponse::Change(ChangeReply::Refused(why)),
            Self::Watch { .. } => KvResponse::Watch(WatchReply::Refused(why)),
            Self::KeepAlive { .. } => KvResponse::KeepAlive(KeepAliveReply::Refused(why)),
            Self::Leases { .. } => KvResponse::Leases(LeasesReply::Refused(why)),
            Self::RevisionAt { .. } => KvResponse::RevisionAt(Err(why)),
            Self::Cursors { .. } => KvResponse::Cursors(Err(why)),
            Self::Rights { .. } => KvResponse::Rights(Err(why)),
            Self::Shard { .. } => KvResponse::Shard(Err(why)),
            Self::Pause { .. } => KvResponse::Pause(Err(why)),
            Self::Steward { .. } => KvResponse::Steward(Err(why)),
            Self::Committed {} => KvResponse::Committed(Err(why)),
            Self::Coordinator {} | Self::Status {} | Self::Settings {} | Self::Metrics { .. } => {
                return None;
            }
        })
    }
}

impl KvResponse {
    /// Why the node refused the request, if it did.
    #[must_use]
    pub fn refused(&self) -> Option<&Refused> {
        match self {
            Self::Read(ReadReply::Refused(why))
            | Self::Change(ChangeReply::Refused(why))
            | Self::Watch(WatchReply::Refused(why))
            | Self::KeepAlive(KeepAliveReply::Refused(why))
            | Self::Leases(LeasesReply::Refused(why))
            | Self::RevisionAt(Err(why))
            | Self::Cursors(Err(why))
            | Self::Rights(Err(why))
            | Self::Shard(Err(why))
            | Self::Pause(Err(why))
            | Self::Steward(Err(why))
            | Self::Committed(Err(why)) => Some(why),
            _ => None,
        }
    }

    /// Replaces the addresses by those for clients outside the cluster's network.
    pub fn use_public_addresses(&mut self, nodes: &Directory) {
        match self {
            Self::Coordinator(found) => found.use_public_addresses(nodes),
            Self::Read(ReadReply::Refused(why))
            | Self::Change(ChangeReply::Refused(why))
            | Self::Watch(WatchReply::Refused(why))
            | Self::KeepAlive(KeepAliveReply::Refused(why))
            | Self::Leases(LeasesReply::Refused(why))
            | Self::Pause(Err(why))
            | Self::Committed(Err(why)) => {
                if let Refused::NotCoordinator { hint: Some((node, address)) } = why {
                    nodes.use_public_addresses(*node, address);
                }
            }
            _ => {}
        }
    }
}

/// Why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
// The derived functions are inherent ones. The module `protocol_21` implements the traits with them.
#[serde(remote = "Self")]
pub enum Refused {
    /// This node does not coordinate. Ask the one in `hint`, or ask the server again.
    #[error("this node is not the coordinator{}", .hint.as_ref().map(|(node, at)| format!("; try {node} at {at}")).unwrap_or_default())]
    NotCoordinator { hint: Option<(NodeId, String)> },
    /// The coordinator is taking over, or lacks a majority. Try again.
    #[error("the coordinator is not accepting requests yet")]
    NotServing,
    /// Too many requests are waiting, or too costly ones. Try again.
    #[error("too many requests are waiting")]
    Busy,
    /// The request is invalid; retrying does not help.
    #[error("{why}")]
    Invalid { why: String },
    #[error(transparent)]
    Denied(#[from] Denial),
    /// The state has reached its memory limit. Deletes still work.
    #[error(
        "the store is full: it uses {bytes} MiB, and the limit is {max} MiB; delete some keys, or \
         raise state_bytes_max if every machine has enough memory"
    )]
    Full { bytes: u64, max: u64 },
    /// No majority of the members holds the same state.
    #[error("no majority of the nodes agrees on the state: {}", list_holders(.holders))]
    NoMajority {
        #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
        holders: Vec<(NodeId, Option<Fingerprint>)>,
    },
    /// This node's state is damaged and is being replaced.
    #[error("this node's state is damaged and is being replaced")]
    Damaged,
    /// This node's state may be old, so it lets no watch wait. Ask another node.
    #[error("this node has no contact with a coordinator, or is still catching up")]
    Behind,
    /// This observer has no answer from the coordinator. Try again.
    #[error("this observer cannot reach the coordinator; reads with --level weak still work")]
    CutOff,
    /// A value is longer than `value_bytes_max`, or does not match `value_pattern`; retrying does not help.
    #[error("{why}")]
    InvalidValue { why: String, is_too_large: bool },
}

impl Refused {
    /// Whether the request itself is at fault, so that neither a retry nor another node can help.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::Invalid { .. } | Self::InvalidValue { .. })
    }
}

fn list_holders(holders: &[(NodeId, Option<Fingerprint>)]) -> String {
    let texts = holders.iter().map(|(node, holds)| match holds {
        Some(fingerprint) => format!("{node} has {}", &fingerprint.to_string()[..8]),
        None => format!("{node} reported no fingerprint"),
    });
    texts.collect::<Vec<_>>().join(", ")
}

/// A node's role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    /// It has not registered yet.
    #[default]
    Joining,
    /// It is registered, but counts in no quorum.
    Learner,
    /// It counts in quorums.
    Member,
    /// It was appointed, but does not serve yet.
    TakingOver,
    /// It coordinates.
    Coordinator,
    /// It is no node: it follows one, and has no vote.
    Observer,
}

/// A node's status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its cluster, once it is registered.
    pub cluster: Option<ClusterId>,
    /// Its id, once it is registered.
    pub node: Option<NodeId>,
    /// The name of its data directory.
    pub disk_id: DiskId,
    /// The incarnation of its data.
    pub incarnation: Incarnation,
    pub role: Role,
    /// The newest active view it knows.
    pub view: Option<View>,
    pub promised: Promise,
    /// The last entry of its durable log.
    pub position: EntryId,
    pub applied: EntryId,
    pub revision: Revision,
    /// The last entry in a checkpoint on disk.
    pub durable_applied: EntryId,
    /// It lost data that it had acknowledged.
    pub lost_data: bool,
    /// Its state is missing or differs from the majority's, and is being replaced.
    pub needs_copy: bool,
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub suspects: Vec<NodeId>,
    /// How many keys its state holds.
    pub keys: u64,
    /// About how many bytes of memory its state takes.
    pub state_bytes: u64,
    /// The part of that for keys and leases. The history is dropped to make room, and sessions have a limit of their own.
    pub live_bytes: u64,
    /// What takes that memory.
    pub memory: StateMemory,
    /// Whether access control is on in its state.
    pub access_is_on: bool,
    /// The version of the rules in its state; zero without a state.
    pub rules: u32,
    /// The newest version that its program knows.
    pub rules_known: u32,
    /// The limit of the state. While `live_bytes` exceeds it, writes are refused.
    pub state_bytes_max: u64,
    /// How many bytes its log takes.
    pub log_bytes: u64,
    pub pid: u32,
    /// How many seconds its certificate is still valid, if it has one.
    pub certificate_valid_s: Option<u64>,
    /// The serial of that certificate.
    pub certificate: Option<Serial>,
    /// The revoked certificates that it knows of.
    #[serde(deserialize_with = "list::at_most::<_, _, REVOKED_MAX>")]
    pub revoked: Vec<Serial>,
    /// The port of its etcd API, if it serves one.
    pub etcd_port: Option<u16>,
    /// The port of its MQTT gateway, if it has one.
    pub mqtt_port: Option<u16>,
    /// What that gateway knows. `None` before the first device of the cluster, and while it cannot serve.
    pub devices: Option<DeviceCounts>,
    pub cursors: CursorCounts,
    /// The limit of its history.
    pub history_bytes_max: u64,
    /// It hears no serving coordinator, so its state may be old.
    pub is_behind: bool,
    /// The version of its program, such as `1.0.0`.
    pub version: String,
    /// The observers that follow this node, or did lately. An observer names itself.
    #[serde(deserialize_with = "list::at_most::<_, _, OBSERVERS_MAX>")]
    pub observers: Vec<ObserverReport>,
    /// Which shard this is, if the cluster is one.
    pub shard: Option<ShardId>,
    /// The servers in its configuration, for an operator who has only the address of a node.
    #[serde(with = "Since::<22>")]
    pub servers: Servers,
}

/// Addresses of servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Servers(
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")] pub Vec<String>,
);

/// The most observers that one node keeps reports of.
pub const OBSERVERS_MAX: usize = 256;

/// What an observer says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObserverReport {
    pub observer: NodeId,
    /// The address for its clients.
    pub address: String,
    /// The node that it follows, or tries to.
    pub source: Option<NodeId>,
    pub revision: Revision,
    /// How old its state may be, if it knows.
    pub age: Option<Millis>,
    /// The newest version of the rules that its program knows.
    pub rules_known: u32,
    /// Why it does not follow, if it does not.
    pub problem: Option<String>,
    /// How old this report is.
    pub heard_ago: Millis,
}

/// The state of a gateway for devices. It names nobody, because a status needs no login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceCounts {
    /// The connections of this gateway.
    pub online: u64,
    /// The sessions of all gateways, online or not.
    pub sessions: u64,
    pub log_messages: u64,
    pub log_bytes: u64,
    pub log_bytes_max: u64,
    /// How many messages the log has lost for its size or their age.
    pub cut: u64,
}

/// The cursors of a state, up to a second ago. Their names need a login.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CursorCounts {
    pub all: u32,
    /// Those that hold more than half of what the history may take, and have lost nothing yet.
    pub far_behind: u32,
    /// Those that have lost changes.
    pub lost: u32,
}

impl CursorCounts {
    #[must_use]
    pub fn of(cursors: &[CursorInfo], history_bytes_max: u64) -> Self {
        let mut counts = Self::default();
        for cursor in cursors {
            counts.all += 1;
            counts.far_behind += u32::from(cursor.is_far_behind(history_bytes_max));
            counts.lost += u32::from(cursor.lost_through.is_some());
        }
        counts
    }
}

/// About how many bytes each part of a state takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateMemory {
    /// With users and roles.
    pub keys: u64,
    pub history: u64,
    /// With the answers that are kept for retries.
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
    /// Days until its certificate expires.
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
