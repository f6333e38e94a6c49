//! The way from a gateway to the node of its own process, without a socket.
//!
//! Calls are the same as on a connection, with the same bound on unread answers, and the caller counts as a machine. The
//! node also publishes its [`Standing`] here, so that a gateway need not ask for it.
//!
//! Unlike a connection, it does not limit the unanswered calls. The gateway and the node do that for each user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard};
use postcard::ser_flavors::Size;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse, NodeStatus};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::{Directory, View};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::budget::Budget;
use crate::connection_limit::QUEUED_ANSWER_BYTES_MAX;
use crate::dial::ConnectError;
use crate::link::CallError;
use crate::progress::ThreadProgress;
use crate::serve::{QueuedReply, ReplyQueue, Responder};
use crate::sync::essential;

/// The most calls, and the most answers, that are passed on at once.
const BATCH_MAX: usize = 1_024;

/// The node of this process. Clones are the same node.
#[derive(Clone)]
pub struct OwnNode(Arc<Shared>);

struct Shared {
    /// The address at which others reach it.
    address: String,
    /// `None` until the node runs.
    inbox: RwLock<Option<Inbox>>,
    standing: watch::Sender<Standing>,
    revision: AtomicU64,
    status_hooks: RwLock<Vec<StatusHook>>,
    progress: ThreadProgress,
}

type Inbox = Box<dyn Fn(FromGateway) + Send + Sync>;
type StatusHook = Box<dyn Fn(&mut NodeStatus) + Send + Sync>;

/// What a gateway sends to its node.
#[derive(Debug)]
pub enum FromGateway {
    Call(KvRequest, Responder<KvResponse>),
    /// The coordinator has answered that this entry is committed. The node may apply it without waiting for the next
    /// append.
    Committed(EntryId),
}

/// What a node knows of its place in the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// Its id, once it has one. It may be that of an observer.
    pub node: Option<NodeId>,
    /// The newest active view that it knows.
    pub view: Option<View>,
    pub nodes: Directory,
    pub settings: Settings,
    /// Its state has been complete since it started, so it answers weak reads.
    pub has_caught_up: bool,
    /// It follows a coordinator that has a majority, and its state is recent.
    pub is_current: bool,
    /// Which shard its state is, if it is one.
    pub shard: Option<ShardId>,
}

impl OwnNode {
    /// A node that does not run yet.
    #[must_use]
    pub fn new(address: String, progress: ThreadProgress) -> Self {
        Self(Arc::new(Shared {
            address,
            inbox: RwLock::default(),
            standing: watch::Sender::default(),
            revision: AtomicU64::new(0),
            status_hooks: RwLock::default(),
            progress,
        }))
    }

    /// The address at which others reach it.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.0.address
    }

    /// The heartbeats of all threads of its machine.
    #[must_use]
    pub fn progress(&self) -> &ThreadProgress {
        &self.0.progress
    }

    /// The node's standing, and its changes.
    #[must_use]
    pub fn standing(&self) -> watch::Receiver<Standing> {
        self.0.standing.subscribe()
    }

    /// Looks at the node's standing. `look` must not block.
    pub fn with_standing<T>(&self, look: impl FnOnce(&Standing) -> T) -> T {
        look(&self.0.standing.borrow())
    }

    /// The revision of the node's state, a moment ago.
    #[must_use]
    pub fn revision(&self) -> Revision {
        Revision(self.0.revision.load(Ordering::Relaxed))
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

    fn inbox(&self) -> RwLockReadGuard<'_, Option<Inbox>> {
        self.0.inbox.read()
    }

    /// A link for the tasks of the current runtime.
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

/// Calls to the node of this process. Clones share a task, which passes on calls and answers in batches: waking another
/// thread takes a system call.
#[derive(Clone, Debug)]
pub struct OwnLink {
    node: OwnNode,
    /// The task empties it in each turn of the runtime.
    queue: mpsc::UnboundedSender<Queued>,
}

enum Queued {
    Call(KvRequest, Instant, Caller),
    Committed(EntryId),
}

type Caller = oneshot::Sender<QueuedReply<KvResponse>>;

impl OwnLink {
    #[must_use]
    pub fn node(&self) -> &OwnNode {
        &self.node
    }

    /// Calls the node, and waits at most `timeout` for its answer.
    ///
    /// # Errors
    /// [`CallError`] tells whether the request may have been executed.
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
        // If the task is gone, so is `caller`.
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

    /// Passes on that a coordinator has committed an entry.
    pub fn note_committed(&self, entry_id: EntryId, by: NodeId) {
        if self.node.with_standing(|it| it.node != Some(by)) {
            // This fails only when the runtime ends.
            let _ = self.queue.send(Queued::Committed(entry_id));
        }
    }
}

/// Runs until the last clone of the link is dropped.
async fn forward(node: OwnNode, mut queued: mpsc::UnboundedReceiver<Queued>) {
    let (sender, mut answered) = mpsc::unbounded_channel();
    let budget = Arc::new(Budget::new(QUEUED_ANSWER_BYTES_MAX));
    let answers = Arc::new(ReplyQueue { sender, budget });
    // A responder always answers, if only with an error, so each caller is removed again.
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
                    let encoded = postcard::serialize_with_flavor(&request, Size::default());
                    let bytes = encoded.unwrap_or_default() + request.overhead();
                    let responder = Responder::new(next_id, bytes, deadline.into_std(), &answers);
                    batch.push(FromGateway::Call(request, responder));
                }
            }
        }
        if let Some(inbox) = &*node.inbox() {
            committed.map(FromGateway::Committed).into_iter().chain(batch).for_each(inbox);
        }
        for reply in replies.drain(..) {
            if let Some(caller) = callers.remove(&reply.id) {
                // It may have given up.
                drop(caller.send(reply));
            }
        }
    }
}

// The node's side.
impl OwnNode {
    /// From now on, messages go to `inbox`, which must not block.
    pub fn open(&self, inbox: impl Fn(FromGateway) + Send + Sync + 'static) {
        *self.0.inbox.write() = Some(Box::new(inbox));
    }

    /// The node has ended, or begins again with what is on its disk.
    pub fn close(&self) {
        *self.0.inbox.write() = None;
        self.0.standing.send_modify(|it| (it.has_caught_up, it.is_current) = (false, false));
    }

    pub fn set_standing(&self, standing: Standing) {
        self.0.standing.send_replace(standing);
    }

    pub fn set_revision(&self, revision: Revision) {
        self.0.revision.store(revision.0, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for OwnNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("OwnNode").field(&self.0.address).finish()
    }
}
