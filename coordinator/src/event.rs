//! The inputs of a coordinator, and what it reads of its own replica.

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

/// Identifies a call to this node until it is answered. The shell chooses it, below `1 << 63`. This node's calls to
/// itself have the higher ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CallId(pub u64);

/// Identifies one append, so that a late answer is not mistaken for the answer to a later one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Sequence(pub u64);

/// One input. The shell passes on everything that is ready, and then [`Event::Drained`]. Only then are batches and read
/// rounds sent.
///
/// A missing `answer` means that the call failed or timed out. `epoch` is the one in which the question was asked, and
/// `deadline` is when the caller stops waiting.
#[derive(Clone, Debug)]
pub enum Event {
    /// From the server: coordinate this view.
    Appointed(Box<Appointment>),
    /// From a client: change the state. Answered by [`Effect::Reply`](super::effect::Effect::Reply).
    Change { call: CallId, author: Author, change: Change, deadline: Moment },
    /// A request whose answer a majority must confirm.
    Query { call: CallId, query: Query, deadline: Moment },
    /// A node's answer to `prepare`.
    Prepared { from: NodeId, epoch: Epoch, answer: Option<Result<Prepared, ReplicaRefused>> },
    /// A node's answer to an append.
    Appended { from: NodeId, sequence: Sequence, epoch: Epoch, answer: Option<Appended> },
    /// The winner's answer to `pull`.
    Pulled { from: NodeId, epoch: Epoch, answer: Option<Pulled> },
    /// Our own replica's state copy is complete, or was given up.
    Copied { done: bool },
    /// A node has fetched another page of our state.
    CopiesFromUs { node: NodeId },
    /// Our own state has applied more.
    Applied {
        through: EntryId,
        /// The result of each request among the entries, in order.
        replies: Vec<EntryApplied>,
    },
    /// The server's answer to this request.
    ServerAnswered(RegistryRequest, Option<Box<RegistryResponse>>),
    /// From a node, this one included: another one is silent.
    Reported(NodeReport),
    /// From the heartbeats: a node is about to stop, or no longer is.
    Leaving { node: NodeId, leaving: bool },
    /// This process was asked to stop.
    Stop,
    /// Everything that was ready has been handed over.
    Drained,
    /// Time has passed.
    Tick,
}

/// What came of an entry with a request.
#[derive(Clone, Debug)]
pub struct EntryApplied {
    pub entry_id: EntryId,
    pub reply: ChangeReply,
    /// What applying it has [cost](Store::entry_cost).
    pub cost: u64,
}

/// A request that is answered once a majority has confirmed that nothing newer is committed elsewhere.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Query {
    /// From a client: read this. It changes nothing.
    Read(Principal, Txn),
    /// From a client: how long does a lease live? `renew` gives it its full time again.
    KeepAlive { who: Principal, lease: LeaseId, key: Option<Key>, renew: bool },
    /// From a node that answers reads itself: what does a majority hold? Answered by
    /// [`Effect::Confirm`](super::effect::Effect::Confirm). If the node may count in a quorum, it says what it had
    /// promised when it asked.
    Confirm(Option<(NodeId, Promise)>),
}

/// What the coordinator reads of its own replica.
#[derive(Debug)]
pub struct OwnReplica<'a> {
    /// Its state, unless that is missing.
    pub store: Option<&'a Store>,
    /// Up to where the state is complete.
    pub applied: EntryId,
    /// Its log.
    pub log: &'a EpochIndex,
    /// The newest promise, durable or about to be. Once it is to another coordinator, our own
    /// replica no longer counts for us.
    pub promised: Promise,
    /// Whether the log has room for another batch.
    pub has_room: bool,
    /// How large the state may become.
    pub state_bytes_max: u64,
    /// The newest version of the rules that it can apply.
    pub rules_known: u32,
    /// The time of day on its machine.
    pub time: Timestamp,
}

impl OwnReplica<'_> {
    /// The fingerprint of the state. `None`: it is damaged.
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        let store = self.store.filter(|store| !store.is_damaged())?;
        store.fingerprint_at(store.applied().index)
    }

    /// The size of the state and its limit, if it is full. The history does not count: it is dropped to make room.
    pub(super) fn is_full(&self) -> Option<(u64, u64)> {
        let bytes = self.store.map_or(0, Store::live_bytes) as u64;
        (bytes > self.state_bytes_max).then_some((bytes, self.state_bytes_max))
    }
}
