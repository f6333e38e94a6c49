//! Calls from clients to nodes.

mod lists;
mod status;

use serde::{Deserialize, Serialize};

pub use self::lists::{
    CursorCounts, Cursors, PRINCIPALS_MAX, PermissionsReply, Principals, QUOTA_PAGE_MAX, QuotaPage,
    WhoAmI,
};
pub use self::status::{
    ArchiveStatus, DeviceCounts, NodeStatus, OBSERVERS_MAX, ObserverReport, Role, Servers,
    StateMemory,
};
use crate::access::{Denial, Principal};
use crate::command::{
    Answer, Command, CommandError, KeyChange, RANGES_MAX, Range, Txn, TxnResult, WatchPosition,
    WatchScope,
};
use crate::entry::Token;
use crate::entry_id::EntryId;
use crate::ids::{Fingerprint, Index, LeaseId, NodeId, Revision, ShardId};
use crate::list;
use crate::metrics::Metrics;
use crate::record::Key;
use crate::rpc::registry::CoordinatorInfo;
use crate::rpc::shard_recovery::{RecoveryQuery, RecoveryReply, ShardStatus};
use crate::rpc::trace::{TraceFetch, TraceReply};
use crate::settings::Settings;
use crate::shard::Tenure;
use crate::time::{Millis, Timestamp};
use crate::view::{Directory, Members, NODES_MAX};

/// The calls that nodes answer for clients.
///
/// A gateway sets `user` to the principal on whose behalf it calls. The parameter is ignored unless the caller is a
/// machine.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Kv {
    /// Reads keys, on any node. For a linearizable read, the node calls the coordinator.
    async fn read(read: Read, user: Option<Principal>) -> ReadReply;
    /// Changes the state. Coordinator only.
    async fn change(change: Change, user: Option<Principal>) -> ChangeReply;
    /// Waits for changes in a range, on any node.
    async fn watch(watch: Watch, user: Option<Principal>) -> WatchReply;
    /// Returns the remaining time of a lease, and renews the lease if `renew` is set. Coordinator only. `key` is a key
    /// of the lease; a shard that does not own that key refuses the call.
    async fn keep_alive(
        lease: LeaseId,
        key: Option<Key>,
        renew: bool,
        user: Option<Principal>,
    ) -> KeepAliveReply;
    /// Lists one lease, or all of the user's leases. Coordinator only.
    async fn leases(lease: Option<LeaseId>, user: Option<Principal>) -> LeasesReply;
    /// Returns the revision that the state had at a given time, on any node. Fails if the history does not reach back
    /// that far.
    async fn revision_at(time: Timestamp) -> Result<Result<Revision, CommandError>, Refused>;
    /// Returns the newest committed index, which new tokens use as their start index. Coordinator only.
    async fn committed() -> Result<Index, Refused>;
    /// Returns the coordinator as far as this node knows, for clients that cannot reach the server.
    async fn coordinator() -> CoordinatorInfo;
    /// Returns the node's status. Like `coordinator`, this call works without a login, and even if the node has no
    /// state.
    async fn status() -> Box<NodeStatus>;
    /// Returns the node's metrics. Callers other than administrators get empty metrics, because the metrics contain
    /// keys.
    async fn metrics(user: Option<Principal>) -> Box<Metrics>;
    /// Lists the cursors that the user is allowed to change. Any node answers this call.
    async fn cursors(user: Option<Principal>) -> Result<Cursors, Refused>;
    /// Returns the permissions of the given users to a gateway, on any node. For administrators only.
    async fn permissions(of: Principals) -> Result<PermissionsReply, Refused>;
    /// Returns the settings as far as this node knows them, for clients that cannot reach the server.
    async fn settings() -> Box<Settings>;
    /// Describes this shard, on any node. `None` if the cluster was never sharded.
    async fn shard(user: Option<Principal>) -> Result<Option<Box<ShardStatus>>, Refused>;
    /// Pauses new writes for `time`, unless there was a recent pause. A time of zero ends the pause. This helps a
    /// reader of several shards find a moment without writes, but correctness does not depend on it. Returns whether
    /// writes are paused. Coordinator only.
    async fn pause(time: Millis, user: Option<Principal>) -> Result<bool, Refused>;
    /// Answers a query from this process's shard recovery task. Coordinator only.
    async fn shard_recovery(query: RecoveryQuery) -> Result<RecoveryReply, Refused>;
    /// Returns the usage of the first [`QUOTA_PAGE_MAX`] quotas that overlap `keys`, on any node. For administrators
    /// only. Since protocol version 22.
    async fn quotas(keys: Range, user: Option<Principal>) -> Result<QuotaPage, Refused>;
    /// Runs a linearizable read of several shards for the caller, who may be too far away to find a moment without
    /// writes. After a refusal, the caller reads the shards itself. Since protocol version 22.
    async fn read_shards(txn: Txn, user: Option<Principal>) -> Result<Box<ShardsRead>, Refused>;
    /// Describes the caller, on any node.
    async fn whoami(user: Option<Principal>) -> Result<Box<WhoAmI>, Refused>;
    /// Records a trace of this process. For administrators only.
    async fn trace(fetch: TraceFetch, user: Option<Principal>) -> TraceReply;
}

/// The consistency of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    /// Includes every acknowledged write. A majority confirms the state that answers.
    #[default]
    Linearizable,
    /// Committed but possibly stale. Any node answers at once.
    Stale,
}

/// A read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Read {
    /// The transaction to run. It must not contain writes.
    pub txn: Txn,
    pub level: Level,
    /// Lets any node answer a linearizable read from its own state, once the coordinator has confirmed that state.
    /// Otherwise, other nodes refer the client to the coordinator.
    pub nearby: bool,
    /// The revision that the node must have applied before it answers; zero for any.
    pub at_least: Revision,
    /// The shard that the read is meant for, if the client knows that the cluster is a shard.
    pub shard: Option<ShardId>,
}

impl Read {
    /// A linearizable read.
    #[must_use]
    pub fn linearizable(txn: Txn) -> Self {
        Self { txn, level: Level::Linearizable, nearby: false, at_least: Revision(0), shard: None }
    }

    /// A read of one node's current state.
    #[must_use]
    pub fn stale(txn: Txn) -> Self {
        Self { level: Level::Stale, ..Self::linearizable(txn) }
    }

    /// Returns a validation error if the read is invalid. Every node uses only this check. The limits on keys apply to
    /// changes, so a key that is too long is simply not found.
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
        /// For a stale read, the time since the node last knew that it had all committed entries. May be
        /// [`AGE_UNKNOWN`].
        heard_ms_ago: Option<u64>,
        /// The members that confirmed the read. Empty for a stale read.
        agreement: Agreement,
    },
    Refused(Refused),
}

/// The result of a read of several shards. The fields other than `cut` are those of [`ReadReply::Served`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardsRead {
    pub result: TxnResult,
    pub applied: EntryId,
    pub by: NodeId,
    pub agreement: Agreement,
    /// The shard and the revision at which each range was read.
    #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
    pub cut: Vec<(Range, ShardId, Revision)>,
}

/// The age that an observer reports for a stale read if it has started from its checkpoint and has not caught up yet.
pub const AGE_UNKNOWN: Millis = Millis(u64::MAX);

/// The members that took part in confirming a read. A read waits only for a majority, so slower members appear in
/// neither list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreement {
    /// The members that had the same fingerprint, the coordinator included.
    pub agreed: Members,
    /// The members that had a different fingerprint.
    pub outvoted: Members,
    /// The number of members in the view.
    pub members: u32,
}

/// A command with a token that stays the same through all retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    pub token: Token,
    pub command: Command,
    /// The shard that the change is meant for, if the client knows that the cluster is a shard.
    pub shard: Option<ShardId>,
}

impl Change {
    /// A change that names no shard.
    #[must_use]
    pub fn new(token: Token, command: Command) -> Self {
        Self { token, command, shard: None }
    }
}

/// The answer to a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeReply {
    /// The entry is committed. The command itself may have failed: see `answer`.
    Applied { entry_id: EntryId, answer: Answer, timing: Timing },
    /// This attempt was not applied. An earlier attempt may have been.
    Refused(Refused),
    /// The outcome is unknown. Retrying with the same token is safe.
    Unknown,
    /// The session or the stored result was evicted, so the outcome can no longer be determined. A new token must use
    /// the current index as its start index.
    Expired { now: Index },
}

/// Where the coordinator spent the time of a change. Its shell fills this in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// From the arrival until the change was ordered.
    pub queue_us: u32,
    /// From then until a majority had it on disk.
    pub majority_us: u32,
    /// The part of that time in which the coordinator's own disk was writing.
    pub disk_us: u32,
    /// From then until the reply.
    pub apply_us: u32,
    /// The member that completed the majority. Zero if an earlier attempt had committed the change.
    pub last: NodeId,
}

impl Timing {
    /// Names the member that completed the majority.
    #[must_use]
    pub fn completed_by(&self) -> String {
        match self.last {
            NodeId(0) => "an earlier attempt".to_owned(),
            node => node.to_string(),
        }
    }

    /// Names what the change has waited for longest at this coordinator.
    #[must_use]
    pub fn longest_wait(&self, coordinator: NodeId) -> String {
        let Self { queue_us, majority_us, disk_us, apply_us, last } = *self;
        if apply_us > queue_us.saturating_add(majority_us) {
            format!("applying entries on {coordinator}")
        // Behind one slow batch, a change waits about as long as for its own.
        } else if queue_us / 2 > majority_us {
            format!("other requests in the queue of {coordinator}")
        } else if last == coordinator {
            format!("the disk of {coordinator}")
        } else if disk_us == majority_us {
            format!("the member {last}, and the disk of {coordinator} was no faster")
        } else if disk_us > majority_us / 2 {
            format!("the disk of {coordinator}, and {last} was no faster")
        } else {
            format!("the member {last}, its disk or its network")
        }
    }
}

/// Formats the times in milliseconds.
impl std::fmt::Display for Timing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [queue, majority, disk, apply] =
            [self.queue_us, self.majority_us, self.disk_us, self.apply_us]
                .map(|us| f64::from(us) / 1e3);
        let last = self.completed_by();
        write!(
            f,
            "queue {queue:.1}, majority {majority:.1} (own disk {disk:.1}, completed by {last}), apply {apply:.1}"
        )
    }
}

/// Asks for the changes since a position.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub range: Range,
    /// The position up to which the watcher has all changes.
    pub after: WatchPosition,
    /// Whether to return the previous items as well.
    pub previous: bool,
    /// Set by a reader that keeps up with the node, such as a gateway's feed. The node then responds at each new
    /// revision, even if nothing changed in the range. It also returns compacted changes that it has not freed yet.
    pub eager: bool,
    pub scope: WatchScope,
    /// The revision up to which the watcher knows which parts of the range this shard has owned. `None` if the watcher
    /// does not track ownership.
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
    /// The node no longer has the history after the requested position. The client should read the range, then watch
    /// from the revision of that read.
    Compacted { oldest: Revision },
    /// The node refused.
    Refused(Refused),
    /// Part of the range has moved to or from this shard. There are no key changes in the range up to position `up_to`.
    Tenures {
        #[serde(deserialize_with = "list::at_most::<_, _, RANGES_MAX>")]
        tenures: Vec<(Range, Tenure)>,
        up_to: WatchPosition,
    },
}

/// The answer to a keepalive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeepAliveReply {
    /// The lease stays valid for `ttl`, counted from when the call was sent.
    Alive { ttl: Millis },
    /// The lease does not exist, or is about to expire or be revoked.
    Gone,
    /// The node refused.
    Refused(Refused),
    /// This shard does not serve the key that the call specifies.
    Failed(CommandError),
}

/// The answer to a request for leases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeasesReply {
    /// The requested leases that exist.
    Leases(#[serde(deserialize_with = "list::at_most::<_, _, LEASES_MAX>")] Vec<LeaseInfo>),
    Refused(Refused),
}

/// The maximum number of leases in one response.
pub const LEASES_MAX: usize = 10_000;

/// The maximum number of keys per lease in a response.
pub const LEASE_KEYS_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseInfo {
    pub lease: LeaseId,
    /// The time that the lease stays valid without a keepalive.
    pub ttl: Millis,
    /// The user who was granted the lease. Filled in only if the request was for this one lease, and the caller may use it.
    pub owner: Option<crate::access::Name>,
    /// The lease's keys that the caller may read. Filled in only if the request was for this one lease.
    #[serde(deserialize_with = "list::at_most::<_, _, LEASE_KEYS_MAX>")]
    pub keys: Vec<Key>,
}

impl KvRequest {
    /// Removes and returns the principal on whose behalf the request is made.
    pub fn take_user(&mut self) -> Option<Principal> {
        match self {
            Self::Read { user, .. }
            | Self::Change { user, .. }
            | Self::Watch { user, .. }
            | Self::KeepAlive { user, .. }
            | Self::Leases { user, .. }
            | Self::Cursors { user }
            | Self::Quotas { user, .. }
            | Self::ReadShards { user, .. }
            | Self::Shard { user }
            | Self::Whoami { user }
            | Self::Trace { user, .. }
            | Self::Pause { user, .. }
            | Self::Metrics { user } => user.take(),
            _ => None,
        }
    }

    /// Returns whether only the coordinator can answer this request. An observer forwards such requests.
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

    /// Returns the approximate memory use of the decoded request, excluding its keys and values.
    #[must_use]
    pub fn overhead(&self) -> usize {
        match self {
            Self::Read { read, .. } => read.txn.overhead(),
            Self::Change { change, .. } => change.command.overhead(),
            Self::ReadShards { txn, .. } => txn.overhead(),
            _ => 0,
        }
    }

    /// Builds the response that refuses this call. Returns `None` for calls that cannot be refused.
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
            Self::Whoami { .. } => KvResponse::Whoami(Err(why)),
            Self::Quotas { .. } => KvResponse::Quotas(Err(why)),
            Self::ReadShards { .. } => KvResponse::ReadShards(Err(why)),
            Self::Permissions { .. } => KvResponse::Permissions(Err(why)),
            Self::Shard { .. } => KvResponse::Shard(Err(why)),
            Self::Pause { .. } => KvResponse::Pause(Err(why)),
            Self::ShardRecovery { .. } => KvResponse::ShardRecovery(Err(why)),
            Self::Trace { .. } => KvResponse::Trace(TraceReply::Later),
            Self::Committed {} => KvResponse::Committed(Err(why)),
            Self::Coordinator {} | Self::Status {} | Self::Settings {} | Self::Metrics { .. } => {
                return None;
            }
        })
    }
}

impl KvResponse {
    /// Returns the reason, if the node refused the request.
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
            | Self::Quotas(Err(why))
            | Self::Whoami(Err(why))
            | Self::ReadShards(Err(why))
            | Self::Permissions(Err(why))
            | Self::Shard(Err(why))
            | Self::Pause(Err(why))
            | Self::ShardRecovery(Err(why))
            | Self::Committed(Err(why)) => Some(why),
            _ => None,
        }
    }

    /// Replaces the node addresses with the public addresses, for clients outside the cluster's network.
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

/// The reason why a request was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refused {
    /// This node is not the coordinator. Ask the node in `hint`, or ask the server again.
    #[error("this node is not the coordinator{}", .hint.as_ref().map(|(node, at)| format!("; try {node} at {at}")).unwrap_or_default())]
    NotCoordinator { hint: Option<(NodeId, String)> },
    /// The coordinator is taking over, or lacks a majority. Try again.
    #[error("the coordinator is not accepting requests yet")]
    NotServing,
    /// Too many requests are waiting, or they are too expensive. Try again.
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
    /// This node refuses to hold a watch open, because its state might be stale. Ask another node.
    #[error("this node has no contact with a coordinator, or is still catching up")]
    Behind,
    /// This observer has no answer from the coordinator. Try again.
    #[error("this observer cannot reach the coordinator; reads with --level stale still work")]
    CutOff,
    /// A value is longer than `value_bytes_max`, or does not match `value_pattern`; retrying does not help.
    #[error("{why}")]
    InvalidValue { why: String, is_too_large: bool },
    /// The request is meant for a shard, but this node's state is not that shard's. Try again.
    #[error("this cluster should be {0}, but has not joined yet or has lost its data")]
    NotShard(ShardId),
    /// This shard prepares no transaction whose deciding shard it cannot reach. Start a new attempt.
    #[error("{from} cannot reach {to}, which decides this transaction; see `quorate status`")]
    NoLink { from: ShardId, to: ShardId },
    /// This shard does not prepare the transaction now, in favour of other requests. Abort it, and start a new attempt.
    #[error("the shard is holding back cross-shard transactions for other requests; try again")]
    PrepareLater,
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
