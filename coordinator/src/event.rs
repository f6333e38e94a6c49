//! The inputs of a coordinator, and the data that it reads from its own replica.

use quorate_protocol::access::{Author, Principal};
use quorate_protocol::command::Txn;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::epoch_index::EpochIndex;
use quorate_protocol::ids::{Epoch, Fingerprint, LeaseId, NodeId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::appoint::Appointment;
use quorate_protocol::rpc::kv::{Change, ChangeReply};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::{Appended, NodeReport, Prepared, Pulled};
use quorate_protocol::time::{Moment, Timestamp};
use quorate_store::Store;

/// Identifies a call to this node until the call is answered. The shell assigns ids below `1 << 63`. Higher ids are for
/// this node's calls to itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies one append, so that a late answer is not mistaken for the answer to a later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence(pub u64);

/// An input to the coordinator. The shell delivers all ready events, followed by [`Event::Drained`]. Batches and read
/// rounds are sent only at that point.
///
/// A missing `answer` means that the call failed or timed out. `epoch` is the epoch in which the call was made, and
/// `deadline` is when the caller stops waiting.
#[derive(Clone, Debug)]
pub enum Event {
    /// From the server: coordinate this view.
    Appointed(Box<Appointment>),
    /// From a client: change the state. Answered by [`Effect::Reply`](super::effect::Effect::Reply).
    Change { call: CallId, author: Author, change: Change, deadline: Moment },
    /// A request whose result a majority must confirm.
    Query { call: CallId, query: Query, deadline: Moment },
    /// A node's response to `prepare`.
    Prepared { from: NodeId, epoch: Epoch, answer: Option<Result<Prepared, ReplicaRefused>> },
    /// A node's response to an append.
    Appended { from: NodeId, sequence: Sequence, epoch: Epoch, answer: Option<Appended> },
    /// The response to `pull`, from the node with the most up-to-date log.
    Pulled { from: NodeId, epoch: Epoch, answer: Option<Pulled> },
    /// The snapshot transfer to the local replica has completed or was abandoned.
    Copied { done: bool },
    /// More bytes of a long append, pull or snapshot have crossed the link to this node.
    Transferring { node: NodeId },
    /// The local state has applied more entries, or another slice of the entry after `through`.
    Applied {
        through: EntryId,
        /// The result of each request among the entries, in order.
        replies: Vec<EntryApplied>,
    },
    /// The server's response to the given request.
    ServerAnswered(RegistryRequest, Option<Box<RegistryResponse>>),
    /// From any node, including this one: a report that another node is silent.
    Reported(NodeReport),
    /// From the heartbeats: a node is about to stop, or is no longer about to stop.
    Leaving { node: NodeId, leaving: bool },
    /// This process was asked to stop.
    Stop,
    /// The shell has delivered all ready events.
    Drained,
    /// Time has passed.
    Tick,
}

/// The result of applying an entry that carries a request.
#[derive(Clone, Debug)]
pub struct EntryApplied {
    pub entry_id: EntryId,
    pub reply: ChangeReply,
    /// The [cost](Store::entry_cost) of applying the entry.
    pub cost: u64,
}

/// A read-only request. The coordinator answers it once a majority has confirmed that no other coordinator has
/// committed newer entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// From a client: a read-only transaction.
    Read(Principal, Txn),
    /// From a client: get the remaining time of a lease.
    KeepAlive(KeepAlive),
    /// From a node that serves reads itself: get the entry and fingerprint that a majority holds. Answered by
    /// [`Effect::Confirm`](super::effect::Effect::Confirm). If the sender can count towards a quorum, the query
    /// contains the sender's id and its promise at the time of sending.
    Confirm(Option<(NodeId, Promise)>),
}

/// A request for the remaining time of a lease. `renew` first resets the lease to its full TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepAlive {
    pub who: Principal,
    pub lease: LeaseId,
    pub key: Option<Key>,
    pub renew: bool,
}

/// The data that the coordinator reads from its own replica.
#[derive(Debug)]
pub struct OwnReplica<'a> {
    /// The replica's state, or `None` if the state is missing.
    pub store: Option<&'a Store>,
    /// The last entry that the state has applied.
    pub applied: EntryId,
    /// The index of the replica's log.
    pub log: &'a EpochIndex,
    /// The newest promise, durable or about to become durable. Once the replica has promised to follow another
    /// coordinator, it no longer counts towards this coordinator's quorums.
    pub promised: Promise,
    /// Whether the log has space for another batch.
    pub has_room: bool,
    /// The maximum size of the state.
    pub state_bytes_max: u64,
    /// The newest state machine version that the replica supports.
    pub supported_version: u32,
    /// The wall-clock time on this machine.
    pub time: Timestamp,
}

impl OwnReplica<'_> {
    /// Returns the fingerprint of the state, or `None` if the state is missing or corrupt.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        let store = self.store.filter(|store| !store.is_damaged())?;
        store.fingerprint_at(store.applied().index)
    }

    /// Returns the size of the state and its limit, if the state is full. The history does not count, because it is
    /// compacted to free space.
    pub(super) fn is_full(&self) -> Option<(u64, u64)> {
        let bytes = self.store.map_or(0, Store::live_bytes) as u64;
        (bytes > self.state_bytes_max).then_some((bytes, self.state_bytes_max))
    }
}
