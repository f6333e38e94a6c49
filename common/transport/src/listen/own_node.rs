//! In-process calls from a gateway to the node of its own process, without a socket.
//!
//! Calls behave as they do on a connection, with a limit on unread responses, and the caller counts as a
//! machine. The node also publishes its [`Standing`] here, so that a gateway does not have to poll for it.
//!
//! Unlike a connection, this path does not limit the number of unanswered calls. Each user's
//! [account](crate::admission::account) does.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use quorate_protocol::access::Principal;
use quorate_protocol::command::Txn;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId, Revision, ShardId};
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, NodeStatus, Refused};
use quorate_protocol::rpc::recovery::AppliedRevision;
use quorate_protocol::settings::Settings;
use quorate_protocol::view::{Directory, View};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::admission::account::Account;
use crate::admission::audit::Origin;
use crate::admission::budget::{Budget, Held};
use crate::admission::limits::limits;
use crate::dial::ConnectError;
use crate::dial::link::CallError;
use crate::listen::serve::{QueuedReply, ReplyQueue, Responder};
use crate::progress::ThreadProgress;
use crate::sync::essential;

/// The maximum number of calls, and of responses, that are forwarded in one batch.
const BATCH_MAX: usize = 1_024;

/// A handle to the node of this process. Clones refer to the same node.
#[derive(Clone)]
pub struct OwnNode(Arc<OwnNodeInner>);

struct OwnNodeInner {
    /// The address at which other processes reach the node.
    address: String,
    /// `None` until the node runs.
    inbox: RwLock<Option<Inbox>>,
    standing: watch::Sender<Standing>,
    revision: AtomicU64,
    /// The epoch of the entry with that revision. It is written first, so a reader never sees an earlier one.
    epoch: AtomicU64,
    status_hooks: RwLock<Vec<StatusHook>>,
    /// `None` unless a layer serves reads of several shards.
    shard_reads: RwLock<Option<mpsc::Sender<ShardsReadCall>>>,
    progress: ThreadProgress,
}

/// A client's call of `read_shards`, which the node passes to the layer that can reach the other shards.
#[derive(Debug)]
pub struct ShardsReadCall {
    pub txn: Txn,
    pub who: Principal,
    pub responder: Responder<KvResponse>,
    /// The call's charge, if a gateway has made it.
    pub charge: Option<(Arc<Account>, Held)>,
}

impl ShardsReadCall {
    /// Makes the client read the shards itself.
    pub fn decline(self, why: &str) {
        self.responder.send(KvResponse::ReadShards(Err(Refused::Invalid { why: why.to_owned() })));
    }
}

type Inbox = Box<dyn Fn(FromGateway) + Send + Sync>;
type StatusHook = Box<dyn Fn(&mut NodeStatus) + Send + Sync>;

/// A message from a gateway to its node.
#[derive(Debug)]
pub enum FromGateway {
    Call(KvRequest, Responder<KvResponse>),
    /// The coordinator has reported that this entry is committed. The node may apply it without waiting for the next
    /// append.
    Committed(EntryId),
}

/// The status that a node publishes to the gateways of its process: its id, the view, and whether its state is current.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The node's id, once it has one. This may be an observer's id.
    pub node: Option<NodeId>,
    /// The newest active view that the node knows.
    pub view: Option<View>,
    pub nodes: Directory,
    pub settings: Settings,
    /// Whether the node has caught up at least once since it started. If so, it answers stale reads.
    pub has_caught_up: bool,
    /// Whether the node follows a coordinator that has a majority, and has a recent state.
    pub is_current: bool,
    /// Whether the node has heard from no majority for longer than a failover takes. Requests would only time out.
    pub is_cut_off: bool,
    /// The shard id, if the node's cluster is a shard.
    pub shard: Option<ShardId>,
    /// The periods of the node's state, if it has caught up and its cluster has predecessors. Recent ones may be missing.
    pub periods: Vec<Period>,
}

impl OwnNode {
    /// Creates the handle for a node that is not running yet.
    #[must_use]
    pub fn new(address: String, progress: ThreadProgress) -> Self {
        Self(Arc::new(OwnNodeInner {
            address,
            inbox: RwLock::default(),
            standing: watch::Sender::default(),
            revision: AtomicU64::new(0),
            epoch: AtomicU64::new(0),
            status_hooks: RwLock::default(),
            shard_reads: RwLock::default(),
            progress,
        }))
    }

    /// Returns the address at which other processes reach the node.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// Returns the heartbeats of all threads of this machine.
    #[must_use]
    pub fn progress(&self) -> &ThreadProgress {
        &self.0.progress
    }

    /// Subscribes to the status that the node publishes.
    #[must_use]
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.0.standing.subscribe()
    }

    /// Calls `look` with the status that the node has published. `look` must not block.
    pub fn with_standing<T>(&self, look: impl FnOnce(&Standing) -> T) -> T {
        look(&self.0.standing.borrow())
    }

    /// Returns the most recently published revision of the node's state.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.0.revision.load(Ordering::Acquire))
    }

    /// Like [`revision`](Self::revision), with its epoch.
    #[must_use]
    pub fn applied(&self) -> AppliedRevision {
        let revision = self.revision();
        AppliedRevision { epoch: Epoch(self.0.epoch.load(Ordering::Relaxed)), revision }
    }

    /// Lets a gateway or a layer fill in its own fields of every status that the node reports. `hook` runs on the
    /// node's thread, so it must not block.
    pub fn add_status_hook(&self, hook: impl Fn(&mut NodeStatus) + Send + Sync + 'static) {
        self.0.status_hooks.write().push(Box::new(hook));
    }

    /// The node calls this before it reports its status.
    pub fn run_status_hooks(&self, status: &mut NodeStatus) {
        for hook in self.0.status_hooks.read().iter() {
            hook(status);
        }
    }

    /// Returns the calls of `read_shards` that arrive from now on. Calls beyond `waiting_max` are declined.
    #[must_use]
    pub fn serve_shard_reads(&self, waiting_max: usize) -> mpsc::Receiver<ShardsReadCall> {
        let (sender, calls) = mpsc::channel(waiting_max);
        *self.0.shard_reads.write() = Some(sender);
        calls
    }

    /// The node calls this for each call of `read_shards`.
    pub fn read_shards(&self, call: ShardsReadCall) {
        let declined = match &*self.0.shard_reads.read() {
            Some(sender) => sender.try_send(call).err().map(mpsc::error::TrySendError::into_inner),
            None => Some(call),
        };
        if let Some(call) = declined {
            call.decline("this process cannot read other shards now");
        }
    }

    fn inbox(&self) -> RwLockReadGuard<'_, Option<Inbox>> {
        self.0.inbox.read()
    }

    /// Creates a link to the node for the tasks of the current runtime.
    #[must_use]
    pub fn link(&self) -> OwnLink {
        let (queue, queued) = mpsc::unbounded_channel();
        tokio::spawn(essential(
            "the link from a gateway to its node",
            forward(self.clone(), queued),
        ));
        OwnLink { node: self.clone(), queue }
    }
}

/// A link to the node of this process. Clones share one task, which forwards calls and responses in batches, because
/// waking another thread takes a system call.
#[derive(Clone, Debug)]
pub struct OwnLink {
    node: OwnNode,
    /// The calls to forward. The task drains this queue in each turn of the runtime.
    queue: mpsc::UnboundedSender<Queued>,
}

enum Queued {
    Call(KvRequest, Instant, ReplySender),
    Committed(EntryId),
}

type ReplySender = oneshot::Sender<QueuedReply<KvResponse>>;

impl OwnLink {
    #[must_use]
    pub fn node(&self) -> &OwnNode {
        &self.node
    }

    /// Calls the node, and waits at most `timeout` for its answer.
    ///
    /// # Errors
    /// [`CallError`] indicates whether the request may have been executed.
    pub async fn call(
        &self,
        request: KvRequest,
        timeout: Duration,
    ) -> Result<KvResponse, CallError> {
        let address = self.node.address();
        let deadline = Instant::now() + timeout;
        if self.node.inbox().is_none() {
            let why = "the node of this machine is starting".to_owned();
            return Err(ConnectError::Failed(why).into());
        }
        let (caller, answer) = oneshot::channel();
        // If the task has exited, `caller` is dropped, and the wait below fails.
        let _ = self.queue.send(Queued::Call(request, deadline, caller));
        match timeout_at(deadline, answer).await {
            Ok(reply) => (reply.ok().and_then(|reply| reply.body))
                .ok_or_else(|| CallError::lost(address, "the request was dropped")),
            Err(_) => {
                let after_ms = timeout.as_millis() as u64;
                Err(CallError::TimedOut { address: address.to_owned(), after_ms })
            }
        }
    }

    /// Notifies the node that the coordinator `by` has committed an entry.
    pub fn note_committed(&self, entry_id: EntryId, by: NodeId) {
        if self.node.with_standing(|it| it.node != Some(by)) {
            // This fails only when the runtime is shutting down.
            let _ = self.queue.send(Queued::Committed(entry_id));
        }
    }
}

/// Runs until the last clone of the link is dropped.
async fn forward(node: OwnNode, mut queued: mpsc::UnboundedReceiver<Queued>) {
    let (sender, mut answered) = mpsc::unbounded_channel();
    let budget = Arc::new(Budget::new(limits().user_bytes));
    let answers = Arc::new(ReplyQueue {
        sender,
        budget,
        account: None,
        rivals: None,
        origin: Origin::default(),
    });
    // A responder always replies, if only with an error, so every caller is eventually removed from this map.
    let mut callers = BTreeMap::new();
    let mut next_id = 0;
    let mut requests = Vec::new();
    let mut replies = Vec::new();
    loop {
        tokio::select! {
            count = queued.recv_many(&mut requests, BATCH_MAX) => if count == 0 { return },
            _ = answered.recv_many(&mut replies, BATCH_MAX) => {}
        }
        let mut batch = Vec::with_capacity(requests.len());
        let mut committed = None;
        for queued in requests.drain(..) {
            match queued {
                Queued::Committed(entry_id) => committed = committed.max(Some(entry_id)),
                Queued::Call(request, deadline, caller) => {
                    next_id += 1;
                    callers.insert(next_id, caller);
                    let encoded = postcard::serialized_size(&request);
                    let bytes = encoded.unwrap_or_default() + request.overhead();
                    let responder =
                        Responder::new(next_id, (bytes, None), deadline.into_std(), &answers);
                    batch.push(FromGateway::Call(request, responder));
                }
            }
        }
        if let Some(inbox) = &*node.inbox() {
            committed.map(FromGateway::Committed).into_iter().chain(batch).for_each(inbox);
        }
        for reply in replies.drain(..) {
            if let Some(caller) = callers.remove(&reply.id) {
                // The caller may have stopped waiting.
                drop(caller.send(reply));
            }
        }
    }
}

// The methods that the node calls.
impl OwnNode {
    /// Delivers all further messages to `inbox`, which must not block.
    pub fn open(&self, inbox: impl Fn(FromGateway) + Send + Sync + 'static) {
        *self.0.inbox.write() = Some(Box::new(inbox));
    }

    /// Stops delivering messages. The node calls this when it exits, or when it restarts from the data on its disk.
    pub fn close(&self) {
        *self.0.inbox.write() = None;
        self.0.standing.send_modify(|it| (it.has_caught_up, it.is_current) = (false, false));
    }

    pub fn set_standing(&self, standing: Standing) {
        self.0.standing.send_replace(standing);
    }

    pub fn set_applied(&self, AppliedRevision { epoch, revision }: AppliedRevision) {
        self.0.epoch.store(epoch.0, Ordering::Relaxed);
        self.0.revision.store(revision.0, Ordering::Release);
    }
}

impl std::fmt::Debug for OwnNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OwnNode").field(&self.0.address).finish()
    }
}
