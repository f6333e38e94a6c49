//! One connection of a link.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Weak;
use std::task::{Context, Poll};

use futures::Sink;
use tokio::time::Instant;

use super::in_flight::InFlight;
use super::{CallError, LinkInner, QueuedCall};
use crate::wire::connection::ClientConnection;
use crate::wire::frame::{FrameError, Head, IN_FLIGHT_MAX};
use crate::wire::{Call, DEADLINE_MS_MAX, Reply};
use crate::{ConnectError, Message};

/// An open connection and the calls on it.
pub(super) struct DialedConnection<Req, Resp> {
    connection: ClientConnection<Req, Resp>,
    address: String,
    /// The unanswered requests, at most [`IN_FLIGHT_MAX`].
    in_flight: InFlight<Resp>,
    /// The number of responses received.
    received: u64,
    /// Whether the peer has served a call, and has sent nothing invalid.
    has_served: bool,
    /// Why the peer has last refused a call.
    refusal: Option<String>,
}

impl<Req: Message, Resp: Message> DialedConnection<Req, Resp> {
    pub(super) fn new(connection: ClientConnection<Req, Resp>, address: String) -> Self {
        Self {
            connection,
            address,
            in_flight: InFlight::new(),
            received: 0,
            has_served: false,
            refusal: None,
        }
    }

    /// Runs the link's calls until the connection ends, or until the peer is unresponsive while a call waits to be
    /// sent. Returns whether the peer has served a call, and has sent nothing invalid.
    pub(super) async fn run(mut self, link: &Weak<LinkInner<Req, Resp>>) -> bool {
        self.carry(link).await;
        if let Some(shared) = link.upgrade() {
            let mut state = shared.state();
            state.is_usable = false;
            // This is the error of the calls that time out before the next dial.
            if let Some(why) = self.refusal.take().filter(|_| !self.has_served) {
                state.failed = Some(ConnectError::Busy(format!(
                    "{} has refused the request: {why}",
                    self.address
                )));
            }
            drop(state);
            shared.broken.notify_one();
        }
        let has_served = self.has_served;
        if !self.in_flight.is_empty() {
            // The peer is unresponsive, but the outstanding responses may still arrive.
            tokio::spawn(async move { self.carry(&Weak::new()).await });
        }
        has_served
    }

    async fn carry(&mut self, link: &Weak<LinkInner<Req, Resp>>) {
        if let Err(error) = poll_fn(|cx| self.poll(link, cx)).await {
            self.in_flight.end_all(Some(&CallError::lost(&self.address, error.to_string())));
            self.has_served &= !self.connection.has_invalid_input;
        }
    }

    /// Delivers all responses, sends the queued requests, and flushes once. Returns `Ready` when the connection has
    /// ended, or when the peer is unresponsive while a call is queued. If the link no longer exists, closes the
    /// connection once no caller is waiting.
    fn poll(
        &mut self,
        link: &Weak<LinkInner<Req, Resp>>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<(), FrameError>> {
        let before = self.received;
        let buffered = self.connection.input().len();
        let mut reached = 0;
        let mut is_confirmed = false;
        // Read responses first, because they free capacity for requests.
        while let Poll::Ready(frame) =
            self.connection.poll_frame(cx, |bytes| self.in_flight.length_max(bytes))?
        {
            if frame.is_none() {
                self.in_flight.end_all(None);
                return Poll::Ready(Ok(()));
            }
            let head = Head::of(self.connection.input());
            self.deliver(head)?;
            reached = head.map_or(reached, |head| head.id.max(reached));
            is_confirmed |= head.is_some_and(Head::is_arriving);
        }
        if let Some(shared) = link.upgrade() {
            let mut state = shared.state();
            if self.received > before || self.connection.input().len() > buffered {
                state.progress.heard(!self.connection.input().is_empty());
                state.progress.reached = state.progress.reached.max(reached);
                state.progress.is_transferring |= is_confirmed;
                state.first_unheard = state.next_id;
                state.is_usable = true;
            }
            let is_replaced = !state.is_usable || state.wants_new_connection;
            if is_replaced && !state.queue.is_empty() {
                return Poll::Ready(Ok(()));
            }
            drop(state);
            self.send_all(&shared, cx)?;
        } else if !self.in_flight.poll_has_caller(cx) {
            self.in_flight.forget_abandoned();
            return Pin::new(&mut self.connection).poll_close(cx);
        }
        // If the socket buffer is full, the task is woken when it has space again.
        let _ = Pin::new(&mut self.connection).poll_flush(cx)?;
        Poll::Pending
    }

    /// Passes the response that has arrived to its caller.
    fn deliver(&mut self, head: Option<Head>) -> Result<(), FrameError> {
        self.received += 1;
        let caller = self.in_flight.take(head);
        let Some(caller) = caller.map_err(|error| self.connection.reject_input(error))? else {
            self.has_served = true;
            return self.connection.skip_frame();
        };
        let (outcome, result) = match self.connection.decode_frame() {
            Ok(Reply::Done { body, .. }) => (Ok(body), Ok(())),
            Ok(Reply::Failed { detail, .. }) => (Err(self.refusal.insert(detail).clone()), Ok(())),
            Ok(Reply::Arriving { .. }) => unreachable!("a confirmation has no caller"),
            Err(error) => (Err(error.to_string()), Err(error)),
        };
        self.has_served |= outcome.is_ok();
        // Fails if the caller has stopped waiting.
        let _ = caller.send(outcome.map_err(|why| CallError::lost(&self.address, why)));
        result
    }

    /// Writes queued requests to the output buffer while there is capacity.
    fn send_all(
        &mut self,
        shared: &LinkInner<Req, Resp>,
        cx: &mut Context<'_>,
    ) -> Result<(), FrameError> {
        self.in_flight.forget_abandoned();
        loop {
            let has_room = self.in_flight.len() < IN_FLIGHT_MAX
                && Pin::new(&mut self.connection).poll_ready(cx)?.is_ready();
            let mut state = shared.state();
            let next = if has_room { state.queue.pop_first() } else { None };
            let Some((id, QueuedCall { request, deadline, timeout_min, caller })) = next else {
                state.waker = Some(cx.waker().clone());
                return Ok(());
            };
            drop(state);
            let left =
                deadline.saturating_duration_since(Instant::now()).max(timeout_min).as_millis();
            let deadline_ms = u32::try_from(left).unwrap_or(DEADLINE_MS_MAX);
            let response_bytes_max = request.response_bytes_max();
            let call = Call::Request { id, deadline_ms, body: request };
            let before = self.connection.unsent_bytes();
            match Pin::new(&mut self.connection).start_send(call) {
                Ok(()) => {
                    let bytes = self.connection.unsent_bytes() - before;
                    self.in_flight.insert(id, caller, bytes, response_bytes_max);
                }
                // Nothing was written to the buffer.
                Err(error) => drop(caller.send(Err(CallError::Unsendable(error)))),
            }
        }
    }
}
