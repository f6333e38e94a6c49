//! A link: an automatically reconnecting client for one service at one address.
//!
//! Calls wait in one queue, in the order in which they are first polled. The link's task dials when a call is waiting
//! or after [`Link::open`], and then drives the connection: it delivers all responses that have arrived, sends the
//! queued requests, and flushes once.
//!
//! At most [`IN_FLIGHT_MAX`](crate::wire::frame::IN_FLIGHT_MAX) requests are unanswered. The queue has no limit of its own, because it holds only
//! requests whose callers are still waiting. Dropping a call removes it from the queue. If the request was already
//! sent, its response is ignored.
//!
//! After a failed dial, the link backs off exponentially, up to [`REDIAL_MS_MAX`]. All calls that waited for the dial
//! fail with its error.
//!
//! Callers can treat a refused connection as proof that a process is dead, so the refusal must be recent. A call
//! therefore fails with [`NoListener`](ConnectError::NoListener) only if the refused dial started after the call was
//! queued. A call never gets that error from a dial that started earlier, or by timing out during the backoff.
//!
//! A peer can fail without closing the connection. If a call times out and not even part of a response has arrived since
//! it was queued, the next call dials again, unless the connection was opened only meanwhile. Calls in flight on the old connection can still get their responses on that
//! connection.
//!
//! The peer is not trusted. A response that nobody has asked for, or that is too long for its request, ends the
//! connection before its body is read. The link then backs off as after a failed dial.
//!
//! tarpc's own channel is not used: it makes a span and a timer for each call, which costs more than the rest of the
//! call. `docs/internals/performance-design.md` has the figures.

mod dialed;
mod error;
mod in_flight;
mod progress;

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Message;
use crate::cluster::KnownCluster;
use crate::dial::{ConnectError, connect};
use crate::service::Service;
use crate::sync::{Mutex, MutexGuard};
use crate::wire::DEADLINE_MS_MAX;
use crate::wire::connection::ClientConnection;
use crate::wire::hello::Hello;
use dialed::DialedConnection;
pub use error::CallError;
use progress::Progress;
use quorate_protocol::ids::DiskId;

/// The timeout of one dial, including the hello.
pub const DIAL_TIMEOUT_MS: u64 = 3_000;

/// The initial pause after a failed dial. It doubles with each further failure.
pub const REDIAL_MS_MIN: u64 = 10;

/// The longest pause after a failed dial.
pub const REDIAL_MS_MAX: u64 = 500;

/// The longest pause after a failed dial, for heartbeat links. It is shorter than a heartbeat's timeout, so that each
/// heartbeat to a dead process dials again and detects the failure. Links between servers use this limit too. If a
/// server restarts with an empty disk, the leader must reach it before it creates a new cluster.
pub const REDIAL_HEARTBEAT_MS_MAX: u64 = 50;

/// A takeover does not rely on a connection to a node that has been idle for longer, because a firewall may have dropped it.
pub const ELECTION_IDLE_MAX: Duration = Duration::from_secs(1);

/// The longest timeout of a call.
const TIMEOUT_MAX: Duration = Duration::from_millis(DEADLINE_MS_MAX as u64);

/// Opens the connections of a link, for callers that have several routes to a process.
pub type Dialer<Req, Resp> = Box<
    dyn Fn() -> BoxFuture<'static, Result<ClientConnection<Req, Resp>, ConnectError>> + Send + Sync,
>;

/// A client for one service at one address. Clones share the connection.
pub struct Link<Req, Resp> {
    shared: Arc<LinkInner<Req, Resp>>,
}

/// The state shared by a link's clones, its calls and its task. The task holds only a weak reference, and exits when
/// all clones and calls are dropped.
struct LinkInner<Req, Resp> {
    address: String,
    service: Service,
    dialer: Dialer<Req, Resp>,
    /// The disk id that the peer must have, or zero for any.
    disk_id: DiskId,
    /// Notified when a connection ends.
    broken: Notify,
    state: Mutex<State<Req, Resp>>,
}

struct State<Req, Resp> {
    /// The link's task, which the first call starts.
    task: Option<JoinHandle<()>>,
    /// Wakes the task when a call is queued, or when the last clone of the link is dropped.
    waker: Option<Waker>,
    next_id: u64,
    /// The calls that were not sent yet, by id.
    queue: BTreeMap<u64, QueuedCall<Req, Resp>>,
    /// The error of the last dial, or `None` if it succeeded.
    failed: Option<ConnectError>,
    /// Whether there is a connection whose peer is responsive.
    is_usable: bool,
    /// If set, the next call uses a new connection: see [`Link::reconnect`].
    wants_new_connection: bool,
    /// If set, the link dials even without a call: see [`Link::open`].
    is_opening: bool,
    /// The id of the first call that was queued after the last response on this connection.
    first_unheard: u64,
    progress: Progress,
    abandoned: AbandonedConnections,
}

/// Counts the connections that a link has stopped using. Calls in flight on them may never get a response, and the link
/// no longer notices if such a connection dies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AbandonedConnections {
    /// The peer was unresponsive while a call waited.
    pub dead: u64,
    /// The caller asked for a new connection: see [`Link::reconnect`].
    pub replaced: u64,
}

struct QueuedCall<Req, Resp> {
    request: Req,
    deadline: Instant,
    /// The time that the peer gets, however long the call was queued.
    timeout_min: Duration,
    caller: ResponseSender<Resp>,
}

type ResponseSender<Resp> = oneshot::Sender<Result<Resp, CallError>>;

impl<Req: Message, Resp: Message> Link<Req, Resp> {
    /// Creates a link to `service` at `address`, accepting any disk id. The link dials on the first call.
    ///
    /// # Panics
    /// Panics if `service` is a peer service. Use [`to_disk`](Self::to_disk) for those.
    #[must_use]
    pub fn new(address: impl Into<String>, service: Service, cluster: KnownCluster) -> Self {
        assert!(!service.is_for_peers(), "a peer is named by its disk");
        Self::to_disk(DiskId::default(), address, service, cluster)
    }

    /// A link to `service` of the process with this disk. If another process answers at `address`, all calls fail with
    /// [`OtherDisk`](ConnectError::OtherDisk).
    #[must_use]
    pub fn to_disk(
        disk_id: DiskId,
        address: impl Into<String>,
        service: Service,
        cluster: KnownCluster,
    ) -> Self {
        let address: String = address.into();
        let to = address.clone();
        let dialer: Dialer<Req, Resp> = Box::new(move || {
            let address = to.clone();
            let cluster = cluster.clone();
            Box::pin(async move {
                let hello = Hello::new(service, cluster.id()).with_disk(disk_id);
                connect(&address, hello, &cluster, Duration::from_millis(DIAL_TIMEOUT_MS)).await
            })
        });
        Self::build(address, service, disk_id, dialer)
    }

    /// Creates a link whose connections come from `dialer`. Error messages identify the process by `address`.
    #[must_use]
    pub fn with_dialer(address: String, service: Service, dialer: Dialer<Req, Resp>) -> Self {
        Self::build(address, service, DiskId::default(), dialer)
    }

    fn build(
        address: String,
        service: Service,
        disk_id: DiskId,
        dialer: Dialer<Req, Resp>,
    ) -> Self {
        let state = State {
            task: None,
            waker: None,
            next_id: 0,
            queue: BTreeMap::new(),
            failed: None,
            is_usable: false,
            wants_new_connection: false,
            is_opening: false,
            first_unheard: 0,
            progress: Progress::default(),
            abandoned: AbandonedConnections::default(),
        };
        let broken = Notify::new();
        let state = Mutex::new(state);
        Self { shared: Arc::new(LinkInner { address, service, dialer, disk_id, broken, state }) }
    }

    /// Returns the address that this link dials.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.shared.address
    }

    /// Returns how many connections the link has stopped using so far.
    #[must_use]
    pub fn abandoned_connections(&self) -> AbandonedConnections {
        self.shared.state().abandoned
    }

    /// Connects now, so that a later call need not wait for it. Does nothing after a failed dial, because another failure
    /// would lengthen the backoff.
    pub fn open(&self) {
        let mut state = self.shared.state();
        if !state.is_usable && state.failed.is_none() {
            state.is_opening = true;
            self.shared.wake_task(state);
        }
    }

    /// Sends later calls over a new connection. Calls in flight still get their answers on the old one.
    pub fn reconnect(&self) {
        let mut state = self.shared.state();
        if state.is_usable && !state.wants_new_connection {
            state.abandoned.replaced += 1;
        }
        state.wants_new_connection = true;
    }

    /// Returns the disk id that the peer must have, or zero for any.
    #[must_use]
    pub fn disk_id(&self) -> DiskId {
        self.shared.disk_id
    }

    /// Sends a request and waits for its answer, for at most `timeout` (and at most [`DEADLINE_MS_MAX`]). The time
    /// counts from the first poll, which must be in a tokio runtime. The call borrows nothing and can be spawned.
    ///
    /// Dropping the call does not stop its execution at the other end.
    ///
    /// # Errors
    /// [`CallError`] indicates whether the request may have been executed.
    pub fn call(
        &self,
        request: Req,
        timeout: Duration,
    ) -> impl Future<Output = Result<Resp, CallError>> + Send + 'static + use<Req, Resp> {
        self.run::<false>(request, timeout)
    }

    /// Like [`call`](Self::call), but the timeout counts from the call's last progress. A long request or response
    /// can therefore cross a slow network.
    ///
    /// # Errors
    /// As for `call`.
    pub fn transfer(
        &self,
        request: Req,
        timeout: Duration,
    ) -> impl Future<Output = Result<Resp, CallError>> + Send + 'static + use<Req, Resp> {
        self.run::<true>(request, timeout)
    }

    fn run<const IS_TRANSFER: bool>(
        &self,
        request: Req,
        timeout: Duration,
    ) -> impl Future<Output = Result<Resp, CallError>> + Send + 'static + use<Req, Resp, IS_TRANSFER>
    {
        let shared = Arc::clone(&self.shared);
        async move {
            let timeout = timeout.min(TIMEOUT_MAX);
            let mut deadline = Instant::now() + timeout;
            let (caller, mut answer) = oneshot::channel();
            let method = method_of(&request);
            let timeout_min = if IS_TRANSFER { timeout } else { Duration::ZERO };
            let call = shared.enqueue(QueuedCall { request, deadline, timeout_min, caller });
            let mut is_on_its_way = true;
            let answer = loop {
                let answer = timeout_at(deadline, &mut answer).await;
                if answer.is_ok() || !IS_TRANSFER {
                    break answer;
                }
                let progress = &shared.state().progress;
                match progress.last(is_on_its_way).map(|at| at + timeout) {
                    Some(later) if later > Instant::now() => deadline = later,
                    _ => break answer,
                }
                is_on_its_way = progress.reached <= call.id;
            };
            match answer {
                // Reject a response to a different method, because a generated client would panic on it.
                Ok(Ok(Ok(response))) if method_of(&response) != method => {
                    let why = "the response belongs to a different call; check that both ends run \
                         compatible releases";
                    Err(CallError::lost(&shared.address, why))
                }
                Ok(Ok(outcome)) => outcome,
                Ok(Err(_)) => Err(CallError::lost(&shared.address, "the connection was closed")),
                Err(_) => Err(call.time_out(timeout)),
            }
        }
    }

    /// Returns whether a part of a long request or response has arrived since the previous call.
    #[must_use]
    pub fn take_progress(&self) -> bool {
        std::mem::take(&mut self.shared.state().progress.is_transferring)
    }

    /// Whether the last dial has failed, so that the next one may wait for a backoff.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.shared.state().failed.is_some()
    }

    /// Waits until a connection ends. Returns immediately if one has ended since the previous call. A broken connection
    /// does not prove that the peer is dead, but is a reason to check.
    pub async fn broken(&self) {
        self.shared.broken.notified().await;
    }
}

impl<Req, Resp> LinkInner<Req, Resp> {
    fn state(&self) -> MutexGuard<'_, State<Req, Resp>> {
        // No code panics while holding this lock, so the state is never left half updated.
        self.state.lock()
    }
}

impl<Req: Message, Resp: Message> LinkInner<Req, Resp> {
    fn enqueue(self: &Arc<Self>, call: QueuedCall<Req, Resp>) -> WaitingCall<'_, Req, Resp> {
        let mut state = self.state();
        let id = state.next_id;
        state.next_id += 1;
        state.queue.insert(id, call);
        self.wake_task(state);
        WaitingCall { shared: self, id }
    }

    fn wake_task(self: &Arc<Self>, mut state: MutexGuard<'_, State<Req, Resp>>) {
        if state.task.as_ref().is_none_or(JoinHandle::is_finished) {
            state.task = Some(tokio::spawn(run(Arc::downgrade(self))));
        }
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Dials the peer. If the dial fails, the calls that waited for it fail too.
    async fn dial(&self) -> Option<DialedConnection<Req, Resp>> {
        let next_id = self.state().next_id;
        let dialed = (self.dialer)().await;
        let mut state = self.state();
        state.is_opening = false;
        match dialed {
            Ok(connection) => {
                state.failed = None;
                state.is_usable = true;
                state.wants_new_connection = false;
                // The calls so far have spent their time waiting for this connection, so their timeouts say nothing about it.
                state.first_unheard = state.next_id;
                Some(DialedConnection::new(connection, self.address.clone()))
            }
            Err(why) => {
                let is_proof = matches!(why, ConnectError::NoListener { .. });
                let first_kept = if is_proof { next_id } else { state.next_id };
                let kept = state.queue.split_off(&first_kept);
                for call in std::mem::replace(&mut state.queue, kept).into_values() {
                    let _ = call.caller.send(Err(why.clone().into()));
                }
                state.failed = Some(why);
                None
            }
        }
    }
}

impl<Req, Resp> Drop for LinkInner<Req, Resp> {
    /// Ends the task.
    fn drop(&mut self) {
        if let Some(waker) = self.state().waker.take() {
            waker.wake();
        }
    }
}

/// A call whose caller is still waiting. Dropping this value removes the call from the queue.
struct WaitingCall<'a, Req, Resp> {
    shared: &'a LinkInner<Req, Resp>,
    id: u64,
}

impl<Req, Resp> WaitingCall<'_, Req, Resp> {
    /// Ends the call after its timeout.
    fn time_out(&self, timeout: Duration) -> CallError {
        let address = self.shared.address.clone();
        let after_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        let mut state = self.shared.state();
        if state.is_usable && self.id >= state.first_unheard {
            state.is_usable = false;
            state.abandoned.dead += 1;
            // Wake the task, so that it dials again for any other queued calls.
            if let Some(waker) = state.waker.take() {
                waker.wake();
            }
        }
        // Remove the call under the same lock, so that a call reported as not sent is never sent later.
        if state.queue.remove(&self.id).is_none() {
            return CallError::TimedOut { address, after_ms };
        }
        CallError::from(match &state.failed {
            // An older `NoListener` error proves nothing for this call, so include it only as text.
            Some(why @ ConnectError::NoListener { .. }) => ConnectError::Failed(why.to_string()),
            Some(why) => why.clone(),
            None => ConnectError::timed_out(&address, after_ms),
        })
    }
}

impl<Req, Resp> Drop for WaitingCall<'_, Req, Resp> {
    fn drop(&mut self) {
        self.shared.state().queue.remove(&self.id);
    }
}

/// Returns the index of the method that a request or a response belongs to. tarpc generates both as enums with the
/// methods in the same order, and postcard writes the variant index first.
fn method_of(message: &impl Message) -> u8 {
    let mut first = [0];
    // Only the first byte is needed, so ignore the error for a buffer that is too small.
    let _ = postcard::to_slice(message, &mut first);
    first[0]
}

/// The background task of a link. It exits when all clones of the link and all calls have been dropped.
async fn run<Req: Message, Resp: Message>(link: Weak<LinkInner<Req, Resp>>) {
    let mut failures = 0_u32;
    while let Some(shared) = poll_fn(|cx| poll_queue(&link, cx)).await {
        let redial_ms_max = match shared.service {
            Service::Heartbeat | Service::RegistryMember => REDIAL_HEARTBEAT_MS_MAX,
            _ => REDIAL_MS_MAX,
        };
        let dialed = shared.dial().await;
        drop(shared);
        // A peer that hangs up before it has served a call counts as a failed dial. Otherwise the link would redial it without a
        // pause.
        if let Some(connection) = dialed
            && connection.run(&link).await
        {
            failures = 0;
            continue;
        }
        let pause_ms = (REDIAL_MS_MIN << failures).min(redial_ms_max);
        failures = (failures + 1).min(16);
        sleep(Duration::from_millis(pause_ms)).await;
    }
}

/// Returns `Ready` when the link must dial, or `Ready(None)` when all clones of the link and all calls have been dropped.
fn poll_queue<Req, Resp>(
    link: &Weak<LinkInner<Req, Resp>>,
    cx: &Context<'_>,
) -> Poll<Option<Arc<LinkInner<Req, Resp>>>> {
    let Some(shared) = link.upgrade() else { return Poll::Ready(None) };
    let mut state = shared.state();
    if state.queue.is_empty() && !state.is_opening {
        state.waker = Some(cx.waker().clone());
        return Poll::Pending;
    }
    drop(state);
    Poll::Ready(Some(shared))
}

impl<Req, Resp> Clone for Link<Req, Resp> {
    fn clone(&self) -> Self {
        Self { shared: Arc::clone(&self.shared) }
    }
}

impl<Req, Resp> fmt::Debug for Link<Req, Resp> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link")
            .field("address", &self.shared.address)
            .field("service", &self.shared.service)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
