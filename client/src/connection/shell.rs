//! The shell: one task that runs the core with a clock and the links.

use std::collections::HashMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{AbortHandle, Abortable, BoxFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use quorate_protocol::entry::Token;
use quorate_protocol::rpc::kv::KvRequest;
use quorate_protocol::time::Moment;
use quorate_transport::dial::link::AbandonedConnections;
use quorate_transport::sync::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, Sleep, sleep_until};
use tracing::{Span, debug_span};

use super::core::{Address, CallId, Core, Effect, Event, Outcome, Request, RequestId};
use super::links::{Links, NodeLink};
use crate::error::Error;

/// The maximum number of orders, and of call outcomes, that are handled before the shell yields to other tasks.
const TURN_EVENTS_MAX: usize = 256;

/// A message from a caller.
#[derive(Debug)]
pub(super) enum Order {
    Begin { id: RequestId, request: Box<Request>, deadline: Instant, reply: Reply },
    Cancel(RequestId),
}

type Reply = oneshot::Sender<Result<Outcome, Error>>;

pub(super) struct Shell {
    core: Arc<Mutex<Core>>,
    links: Arc<Links>,
    orders: mpsc::UnboundedReceiver<Order>,
    /// The instant that corresponds to time zero in the core.
    started: Instant,
    callers: HashMap<RequestId, OpenRequest>,
    /// The calls, probes and coordinator queries in flight. Abandoned ones finish without an event.
    in_flight: FuturesUnordered<BoxFuture<'static, Option<Event>>>,
    timer: Pin<Box<Sleep>>,
    /// The time for which `timer` is set.
    timer_at: Option<Moment>,
    /// A buffer that is reused to avoid allocations.
    effects: Vec<Effect>,
}

/// A request in progress.
struct OpenRequest {
    reply: Reply,
    calls: Vec<Call>,
    /// The last token sent for this request.
    token: Option<Token>,
    /// The request's span in a trace.
    span: Option<Span>,
}

struct Call {
    id: CallId,
    link: NodeLink,
    /// The link's counts when the call was made or last checked.
    abandoned: AbandonedConnections,
    abort: AbortHandle,
}

impl Shell {
    pub(super) fn new(
        core: Arc<Mutex<Core>>,
        links: Arc<Links>,
        orders: mpsc::UnboundedReceiver<Order>,
    ) -> Self {
        let started = Instant::now();
        Self {
            core,
            links,
            orders,
            started,
            callers: HashMap::new(),
            in_flight: FuturesUnordered::new(),
            timer: Box::pin(sleep_until(started)),
            timer_at: None,
            effects: Vec::new(),
        }
    }

    /// Runs until the last handle is dropped.
    pub(super) async fn run(mut self) {
        self.step(Event::Timer);
        // Opt out of Tokio's cooperative budget. With it, each turn would poll all ready calls but let only a few of
        // them finish.
        tokio::task::unconstrained(poll_fn(|cx| self.poll(cx))).await;
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut orders = 0;
        while orders < TURN_EVENTS_MAX
            && let Poll::Ready(order) = self.orders.poll_recv(cx)
        {
            let Some(order) = order else { return Poll::Ready(()) };
            self.take_order(order);
            orders += 1;
        }
        let mut outcomes = 0;
        while outcomes < TURN_EVENTS_MAX
            && let Poll::Ready(Some(event)) = self.in_flight.poll_next_unpin(cx)
        {
            if let Some(event) = event {
                self.step(event);
            }
            outcomes += 1;
        }
        let is_due = self.poll_timer(cx).is_ready();
        if is_due {
            self.step(Event::Timer);
        }
        if is_due || orders == TURN_EVENTS_MAX || outcomes == TURN_EVENTS_MAX {
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let Some(next) = self.core.lock().next_timer() else { return Poll::Pending };
        if self.timer_at.is_none_or(|at| next < at) {
            self.timer_at = Some(next);
            let at = self.instant(next);
            self.timer.as_mut().reset(at);
        }
        self.timer.poll_unpin(cx).map(|()| self.timer_at = None)
    }

    fn take_order(&mut self, order: Order) {
        match order {
            Order::Begin { id, request, deadline, reply } => {
                self.callers
                    .insert(id, OpenRequest { reply, calls: Vec::new(), token: None, span: None });
                self.step(Event::Begin { id, request: *request, deadline: self.moment(deadline) });
            }
            Order::Cancel(id) => self.step(Event::Cancel(id)),
        }
    }

    fn step(&mut self, event: Event) {
        if let Event::Answered(call, _) = &event {
            self.forget_call(*call);
        }
        let is_discovery = matches!(event, Event::Found(..));
        let mut effects = std::mem::take(&mut self.effects);
        let mut core = self.core.lock();
        core.step(self.moment(Instant::now()), event, &mut effects);
        if is_discovery {
            self.links.learn(core.nodes().iter().map(|(node, address)| (*node, &**address)));
        }
        drop(core);
        for effect in effects.drain(..) {
            self.carry_out(effect);
        }
        self.effects = effects;
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Call { call, to, request, deadline } => self.call(call, &to, request, deadline),
            Effect::Abandon(call) => {
                if let Some(call) = self.forget_call(call) {
                    call.abort.abort();
                }
            }
            Effect::Check(address) => self.check(address),
            Effect::SuspectRelay(address) => self.links.suspect_relay(&address),
            Effect::Find { to, is_node, deadline } => {
                let links = Arc::clone(&self.links);
                let deadline = self.instant(deadline);
                self.in_flight.push(Box::pin(async move {
                    let found = links.find(&to, is_node, deadline).await;
                    Some(Event::Found(to, found))
                }));
            }
            Effect::Identify(cluster) => self.links.set_cluster(cluster),
            Effect::Finish(id, outcome) => {
                if let Ok(Outcome::Applied((entry_id, _, by), _)) = &outcome
                    && let Some(own) = self.links.own_node()
                {
                    own.note_committed(*entry_id, *by);
                }
                let caller = self.callers.remove(&id).expect("a request finishes once");
                drop(caller.span);
                // Fails if the caller no longer waits.
                let _ = caller.reply.send(outcome);
            }
        }
    }

    fn call(&mut self, id: CallId, to: &Address, request: KvRequest, deadline: Moment) {
        let link = self.links.node(to);
        let deadline = self.instant(deadline);
        let caller = self.callers.get_mut(&id.request).expect("only a request makes calls");
        if let KvRequest::Change { change, .. } = &request
            && caller.token.replace(change.token) != Some(change.token)
        {
            caller.span = None;
        }
        if caller.span.is_none() {
            caller.span = span_of(&request);
        }
        let (abort, registration) = AbortHandle::new_pair();
        let abandoned = link.abandoned_connections();
        caller.calls.push(Call { id, link: link.clone(), abandoned, abort });
        let links = Arc::clone(&self.links);
        let call = async move {
            let timeout = deadline.saturating_duration_since(Instant::now());
            Event::Answered(id, links.call(&link, request, timeout).await)
        };
        self.in_flight.push(Box::pin(Abortable::new(call, registration).map(Result::ok)));
    }

    fn forget_call(&mut self, id: CallId) -> Option<Call> {
        let calls = &mut self.callers.get_mut(&id.request)?.calls;
        Some(calls.swap_remove(calls.iter().position(|call| call.id == id)?))
    }

    /// Reports the calls whose connection the link has abandoned, and probes the current connection.
    fn check(&mut self, address: Address) {
        let calls = self.callers.values_mut().flat_map(|caller| &mut caller.calls);
        for call in calls.filter(|call| call.link.address() == &*address) {
            let now = call.link.abandoned_connections();
            let event = match std::mem::replace(&mut call.abandoned, now) {
                before if before.dead != now.dead => Event::Stalled(call.id),
                before if before.replaced != now.replaced => Event::Rerouted(call.id),
                _ => continue,
            };
            self.in_flight.push(Box::pin(std::future::ready(Some(event))));
        }
        if let Some(probe) = self.links.probe(&address) {
            let event = |is_reachable: bool| (!is_reachable).then(|| Event::Unreachable(address));
            self.in_flight.push(Box::pin(probe.map(event)));
        }
    }

    fn moment(&self, instant: Instant) -> Moment {
        let micros = instant.saturating_duration_since(self.started).as_micros();
        Moment(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    fn instant(&self, moment: Moment) -> Instant {
        self.started + Duration::from_micros(moment.0)
    }
}

impl Drop for Shell {
    /// Fails all pending requests. The shell's runtime may shut down while callers are waiting on another runtime.
    fn drop(&mut self) {
        for (_, caller) in self.callers.drain() {
            let _ = caller.reply.send(Err(stopped(caller.token)));
        }
    }
}

/// Returns the error for a request whose shell has stopped. `sent` is the token of a change that may be in flight.
pub(super) fn stopped(sent: Option<Token>) -> Error {
    let why = "the client has stopped, because the Tokio runtime that created it has shut down";
    match sent {
        Some(token) => Error::Unknown { token: token.into(), why: why.to_owned() },
        None => Error::unavailable(why),
    }
}

fn span_of(request: &KvRequest) -> Option<Span> {
    match request {
        KvRequest::Change { change, .. } => Some(debug_span!(
            parent: None,
            "client request",
            call = "change",
            key = %change.command.first_key().unwrap_or_default(),
            request = %change.token.id(),
        )),
        KvRequest::Read { read, .. } => Some(debug_span!(
            parent: None,
            "client request",
            call = "read",
            key = %read.txn.first_key().unwrap_or_default(),
        )),
        _ => None,
    }
}
