//! The server side of a connection: passes requests to an inbox, and sends the responses.
//!
//! Processes handle requests in batches, and respond in any order, at any time and from any thread. tarpc's server is
//! unsuitable, because it runs a task for each request and cancels the task when the client disconnects, whereas
//! Quorate never cancels work that has started. It is also slow (see [`link`](crate::dial::link)).
//!
//! Each request gets exactly one response, even if its caller is no longer waiting. Callers ignore responses that they
//! do not need. A large response that is ready only after the deadline is replaced by a short error.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::{Sink, Stream};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::mpsc;

use crate::Message;
use crate::admission::account::Account;
use crate::admission::audit::Origin;
use crate::admission::budget::{Budget, Held};
use crate::admission::limits::SHORT_BYTES_MAX;
use crate::admission::table::{Rivals, Slot};
use crate::wire::connection::ServerConnection;
use crate::wire::frame::{FrameError, Head, IN_FLIGHT_MAX};
use crate::wire::{CONFIRMED_BYTES_MIN, Call, DEADLINE_MS_MAX, Reply};

/// The maximum number of responses sent before yielding to the socket and other tasks. This is half of Tokio's
/// cooperative budget for a task.
const ANSWERS_PER_TURN_MAX: usize = 64;

/// The shortest time between two confirmations of a slow request's progress.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

/// Sends the response to one request, from any thread and at any time. If the responder is dropped unused, the client
/// gets an error.
pub struct Responder<Resp> {
    id: u64,
    request_bytes: u32,
    /// The charge for the request. It lasts until the response is sent, even if the connection ends first.
    request: Option<Held>,
    deadline: Instant,
    answers: Arc<ReplyQueue<Resp>>,
    is_used: bool,
}

/// The responses in transit from the responders to the connection.
pub(crate) struct ReplyQueue<Resp> {
    /// For a connection, this channel never holds more than [`IN_FLIGHT_MAX`] responses.
    pub(crate) sender: mpsc::UnboundedSender<QueuedReply<Resp>>,
    /// Limits the total size of the queued responses.
    pub(crate) budget: Arc<Budget>,
    /// The account of which `budget` is a part, if the caller is a client.
    pub(crate) account: Option<Arc<Account>>,
    pub(crate) rivals: Option<Rivals>,
    pub(crate) origin: Origin,
}

impl<Resp> ReplyQueue<Resp> {
    fn has_room(&self) -> bool {
        // Other connections may leave this one no room. It then gets one long response at a time.
        let is_due = || self.rivals.is_some() || self.account_has_room();
        self.budget.has_room() || (self.budget.held() == 0 && is_due())
    }

    fn account_has_room(&self) -> bool {
        self.account.as_ref().is_some_and(|account| account.has_room_for_response())
    }

    fn hold(&self, bytes: usize) -> Held {
        if let Some(rivals) = &self.rivals
            && !self.account_has_room()
        {
            rivals.evict_slowest_reader();
        }
        self.budget.hold(bytes)
    }
}

pub(crate) struct QueuedReply<Resp> {
    pub(crate) id: u64,
    /// The time at which the client stops waiting.
    deadline: Instant,
    _request: Option<Held>,
    /// The reservation for the encoded length of `body`, if the response is long.
    long: Option<Held>,
    /// Whether the connection closes after this response.
    is_last: bool,
    /// `None` if the request was dropped.
    pub(crate) body: Option<Resp>,
}

impl<Resp: Serialize> Responder<Resp> {
    /// Answers the request. If too many earlier answers are still unread, the client gets an error instead.
    pub fn send(mut self, answer: Resp) {
        // Measuring the size is cheap, because it does not read the contents of byte strings. Ignore an error: encoding
        // will fail in the same way, and will report it.
        let bytes = postcard::serialized_size(&answer).unwrap_or_default();
        if bytes <= SHORT_BYTES_MAX {
            self.put(Some(answer), None, false);
        } else if self.answers.has_room() {
            let held = self.answers.hold(bytes);
            self.put(Some(answer), Some(held), false);
        }
        // If the budget is exhausted, `drop` sends an error instead of the response.
    }

    /// Sends a short response. The connection then accepts no further requests, and closes once the outstanding
    /// requests are answered.
    pub fn send_and_close(mut self, answer: Resp) {
        self.put(Some(answer), None, true);
    }
}

impl<Resp> Responder<Resp> {
    pub(crate) fn new(
        id: u64,
        (request_bytes, request): (usize, Option<Held>),
        deadline: Instant,
        answers: &Arc<ReplyQueue<Resp>>,
    ) -> Self {
        let request_bytes = request_bytes.try_into().unwrap_or(u32::MAX);
        Self { id, request_bytes, request, deadline, answers: Arc::clone(answers), is_used: false }
    }

    /// Returns the time at which the client stops waiting.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns the approximate memory use of the request.
    #[must_use]
    pub fn request_bytes(&self) -> usize {
        self.request_bytes as usize
    }

    /// Returns whether there is capacity for a long response. If not, drop the responder instead of preparing the
    /// response.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.answers.has_room()
    }

    /// Returns the other end of the request's connection.
    #[must_use]
    pub fn origin(&self) -> &Origin {
        &self.answers.origin
    }

    fn put(&mut self, body: Option<Resp>, long: Option<Held>, is_last: bool) {
        self.is_used = true;
        let Self { id, deadline, .. } = *self;
        let answer =
            QueuedReply { id, deadline, _request: self.request.take(), long, is_last, body };
        // Fails if the connection has ended.
        let _ = self.answers.sender.send(answer);
    }
}

impl<Resp> Drop for Responder<Resp> {
    fn drop(&mut self) {
        if !self.is_used {
            self.put(None, None, false);
        }
    }
}

impl<Resp> fmt::Debug for Responder<Resp> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Responder").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Serves one connection until the client closes it or it fails. Each request goes to `inbox`, with the [`Responder`]
/// for its answer. `inbox` runs on the connection's task and must not block.
///
/// Reading stops while
/// * [`IN_FLIGHT_MAX`] requests are unanswered,
/// * the client does not read its answers, or
/// * the connection's [account](crate::admission::account) has no room.
///
/// When the connection ends, requests continue and their answers are dropped.
///
/// # Errors
/// Fails with the reason if the connection ends, unless the client closed it.
pub async fn serve_channel<Req, Resp, S>(
    mut connection: ServerConnection<Req, Resp, S>,
    inbox: impl FnMut(Req, Responder<Resp>),
) -> Result<(), FrameError>
where
    Req: Message,
    Resp: Message,
    S: AsyncRead + AsyncWrite + Unpin,
{
    let (sender, answered) = mpsc::unbounded_channel();
    let dialer = &mut connection.dialer;
    let answers = Arc::new(ReplyQueue {
        sender,
        budget: Arc::clone(&dialer.responses),
        account: dialer.account.clone(),
        rivals: dialer.rivals.take(),
        origin: dialer.origin,
    });
    let mut served = ServedConnection {
        connection,
        inbox,
        answers,
        answered,
        unanswered: 0,
        in_output: None,
        is_closing: false,
        confirmed: None,
    };
    poll_fn(|cx| served.poll(cx)).await
}

/// One connection being served.
struct ServedConnection<Req, Resp, S, F> {
    connection: ServerConnection<Req, Resp, S>,
    inbox: F,
    answers: Arc<ReplyQueue<Resp>>,
    answered: mpsc::UnboundedReceiver<QueuedReply<Resp>>,
    /// The number of requests whose response is not in the output buffer yet. At most [`IN_FLIGHT_MAX`].
    unanswered: usize,
    /// The reservation for the last response, if that response is long and may still be in the output buffer.
    in_output: Option<Held>,
    /// If set, the connection accepts no further requests.
    is_closing: bool,
    /// The id of the last incomplete request, its confirmed bytes, and when it began or was last confirmed.
    confirmed: Option<(u64, usize, Instant)>,
}

/// The state of a connection's output buffer.
enum OutputBuffer {
    HasSpace,
    Full,
}

impl<Req, Resp, S, F> ServedConnection<Req, Resp, S, F>
where
    Req: Message,
    Resp: Message,
    S: AsyncRead + AsyncWrite + Unpin,
    F: FnMut(Req, Responder<Resp>),
{
    /// Sends all responses that are ready, reads all requests that have arrived, and flushes once. Returns `Ready` when
    /// the client has closed the connection, which it does only when it expects no more responses.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        if self.slot().is_some_and(|slot| slot.poll_evicted(cx).is_ready()) {
            let why = "the connection was closed to free a slot for another connection";
            return Poll::Ready(Err(FrameError(why.to_owned())));
        }
        match self.send_answers(cx)? {
            OutputBuffer::Full => self.connection.pause_reading(),
            OutputBuffer::HasSpace => {
                if self.read_requests(cx)?.is_ready() {
                    return Poll::Ready(Ok(()));
                }
                self.confirm_progress()?;
            }
        }
        // If the socket is full, the task is woken when it has space again.
        ready!(Pin::new(&mut self.connection).poll_flush(cx)?);
        if self.is_closing && self.unanswered == 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Tells the dialer that a slow request is still arriving.
    fn confirm_progress(&mut self) -> Result<(), FrameError> {
        let input = self.connection.input();
        let Some(Head { id, .. }) = Head::of(input) else { return Ok(()) };
        match self.confirmed.filter(|(known, ..)| *known == id) {
            None => self.confirmed = Some((id, 0, Instant::now())),
            Some((_, bytes, at)) => {
                if input.len() >= bytes + CONFIRMED_BYTES_MIN && at.elapsed() >= CONFIRM_INTERVAL {
                    self.confirmed = Some((id, input.len(), Instant::now()));
                    Pin::new(&mut self.connection).start_send(Reply::Arriving { id })?;
                }
            }
        }
        Ok(())
    }

    /// Writes answers to the output buffer.
    fn send_answers(&mut self, cx: &mut Context<'_>) -> Result<OutputBuffer, FrameError> {
        let mut sent = 0;
        let buffer = loop {
            if Pin::new(&mut self.connection).poll_ready(cx)?.is_pending() {
                break OutputBuffer::Full;
            }
            self.in_output = None;
            if sent == ANSWERS_PER_TURN_MAX {
                cx.waker().wake_by_ref();
                break OutputBuffer::HasSpace;
            }
            let Poll::Ready(Some(answer)) = self.answered.poll_recv(cx) else {
                break OutputBuffer::HasSpace;
            };
            sent += 1;
            self.send(answer)?;
        };
        self.unanswered -= sent;
        if sent > 0
            && let Some(slot) = self.slot()
        {
            slot.end_requests(sent);
        }
        Ok(buffer)
    }

    /// An answer that cannot be encoded fails its own request, not the connection.
    fn send(&mut self, answer: QueuedReply<Resp>) -> Result<(), FrameError> {
        let QueuedReply { id, deadline, long, is_last, body, .. } = answer;
        self.is_closing |= is_last;
        // After the deadline the client no longer waits, so a long answer would only delay the next ones.
        let body = body.filter(|_| long.is_none() || Instant::now() < deadline);
        self.in_output = long;
        let mut connection = Pin::new(&mut self.connection);
        let detail = match body {
            None => {
                "the request was dropped without a response; it may or may not have been applied"
                    .into()
            }
            Some(body) => match connection.as_mut().start_send(Reply::Done { id, body }) {
                Ok(()) => return Ok(()),
                Err(error) => format!("the response could not be sent: {error}"),
            },
        };
        connection.start_send(Reply::Failed { id, detail })
    }

    fn slot(&self) -> Option<&Slot> {
        self.connection.dialer.slot.as_ref()
    }

    /// Reads all requests that have arrived. Ready at the end of the input.
    fn read_requests(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), FrameError>> {
        loop {
            let is_full = self.is_closing || self.unanswered >= IN_FLIGHT_MAX;
            if is_full || self.connection.dialer.poll_room(cx).is_pending() {
                self.connection.pause_reading();
                return Poll::Pending;
            }
            match ready!(Pin::new(&mut self.connection).poll_next(cx)?) {
                Some(Call::Request { id, deadline_ms, body }) => {
                    if let Err(full) = self.connection.dialer.check_place(body.is_urgent()) {
                        self.is_closing = true;
                        let detail = format!("{full}; see `quorate status`");
                        Pin::new(&mut self.connection).start_send(Reply::Failed { id, detail })?;
                    } else {
                        self.accept(id, deadline_ms, body);
                    }
                }
                None => return Poll::Ready(Ok(())),
            }
        }
    }

    /// Passes a request to the inbox.
    fn accept(&mut self, id: u64, deadline_ms: u32, request: Req) {
        let timeout = Duration::from_millis(deadline_ms.min(DEADLINE_MS_MAX).into());
        let bytes = SHORT_BYTES_MAX.max(self.connection.last_frame_bytes + request.overhead());
        let held = self.connection.dialer.hold_request(bytes);
        self.unanswered += 1;
        if let Some(slot) = self.slot() {
            slot.begin_requests(1);
        }
        let deadline = Instant::now() + timeout;
        (self.inbox)(request, Responder::new(id, (bytes, Some(held)), deadline, &self.answers));
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;
    use std::rc::Rc;

    use bytes::{Bytes, BytesMut};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    use super::*;
    use crate::admission::limits::CONNECTION_BYTES_MAX;
    use crate::service::Service;
    use crate::wire::frame::{self, FRAME_BYTES_MAX};
    use crate::wire::hello::Hello;
    use quorate_protocol::ids::ClusterId;

    type Inbox = Rc<RefCell<Vec<(Bytes, Responder<Bytes>)>>>;
    type Serving = Pin<Box<dyn Future<Output = Result<(), FrameError>>>>;

    /// Creates a connection that buffers this many bytes. Returns the client's end, the inbox of received requests, and
    /// the server's end.
    fn connect(bytes: usize) -> (DuplexStream, Inbox, Serving) {
        let (client, stream) = duplex(bytes);
        let inbox = Inbox::default();
        let hello = Hello::new(Service::Kv, ClusterId(1));
        let connection = ServerConnection::new(stream, hello);
        let arrived = Rc::clone(&inbox);
        let arrive = move |request, responder| arrived.borrow_mut().push((request, responder));
        (client, inbox, Box::pin(serve_channel(connection, arrive)))
    }

    fn requests(ids: std::ops::Range<u64>, body: &[u8]) -> BytesMut {
        let body = Bytes::copy_from_slice(body);
        calls(ids.map(|id| Call::Request { id, deadline_ms: u32::MAX, body: body.clone() }))
    }

    fn calls(calls: impl IntoIterator<Item = Call<Bytes>>) -> BytesMut {
        let mut frames = BytesMut::new();
        for call in calls {
            frame::encode(&call, None, &mut frames).unwrap();
        }
        frames
    }

    /// Polls the connection until it can make no further progress.
    async fn settle(serving: &mut Serving) {
        for _ in 0..1000 {
            assert!(futures::poll!(serving.as_mut()).is_pending());
            tokio::task::yield_now().await;
        }
    }

    async fn read_answer(client: &mut DuplexStream) -> Reply<Bytes> {
        let length = client.read_u32_le().await.unwrap();
        let mut frame = BytesMut::from(&length.to_le_bytes()[..]);
        frame.resize(4 + length as usize, 0);
        client.read_exact(&mut frame[4..]).await.unwrap();
        frame::decode(&mut frame, None).unwrap().unwrap()
    }

    #[tokio::test]
    async fn a_late_answer_is_replaced_by_a_short_error() {
        let (mut client, inbox, mut serving) = connect(1 << 16);
        let late = Call::Request { id: 1, deadline_ms: 0, body: Bytes::new() };
        client.write_all(&calls([late])).await.unwrap();
        settle(&mut serving).await;
        let (_, responder) = inbox.borrow_mut().pop().unwrap();
        responder.send(Bytes::from(vec![0; SHORT_BYTES_MAX + 1]));
        settle(&mut serving).await;
        assert!(matches!(read_answer(&mut client).await, Reply::Failed { id: 1, .. }));
    }

    #[tokio::test]
    async fn requests_over_the_bound_wait_unread() {
        let more = 10;
        let (mut client, inbox, mut serving) = connect(1 << 20);
        client.write_all(&requests(0..(IN_FLIGHT_MAX + more) as u64, b"")).await.unwrap();
        settle(&mut serving).await;
        assert_eq!(inbox.borrow().len(), IN_FLIGHT_MAX);

        // Each response frees capacity for one request.
        let answered = inbox.borrow_mut().split_off(IN_FLIGHT_MAX - 3);
        for (_, responder) in answered {
            responder.send(Bytes::new());
        }
        settle(&mut serving).await;
        assert_eq!(inbox.borrow().len(), IN_FLIGHT_MAX);
    }

    #[tokio::test]
    async fn large_requests_are_bounded_by_their_bytes() {
        let body = vec![0; 1 << 20];
        let (mut client, inbox, mut serving) = connect(4 << 20);
        let fits = CONNECTION_BYTES_MAX / body.len();
        let mut sending = pin!(async {
            for id in 0..2 * fits as u64 {
                client.write_all(&requests(id..id + 1, &body)).await.unwrap();
            }
        });
        for _ in 0..10_000 {
            assert!(futures::poll!(serving.as_mut()).is_pending());
            assert!(futures::poll!(sending.as_mut()).is_pending());
            tokio::task::yield_now().await;
        }
        // The frame that is being read counts too.
        assert_eq!(inbox.borrow().len() + 1, fits);
    }

    #[tokio::test]
    async fn reading_stops_while_a_client_reads_no_answers() {
        let body = Bytes::from(vec![0; 100_000]);
        let (mut client, inbox, mut serving) = connect(1024);
        let mut id = 0;
        loop {
            let frame = requests(id..id + 1, b"");
            if futures::poll!(pin!(client.write_all(&frame))).is_pending() {
                break;
            }
            id += 1;
            assert!(id < 1000, "nothing holds it back");
            settle(&mut serving).await;
            for (_, responder) in inbox.take() {
                responder.send(body.clone());
            }
        }
    }

    #[tokio::test]
    async fn answers_over_the_bound_are_replaced_by_errors() {
        let body = Bytes::from(vec![0; 1 << 20]);
        let more = 10;
        let asked = CONNECTION_BYTES_MAX / body.len() + more;
        let (mut client, inbox, mut serving) = connect(1024);
        let asking = requests(0..asked as u64, b"");
        let mut sending = pin!(client.write_all(&asking));
        while inbox.borrow().len() < asked {
            assert!(futures::poll!(serving.as_mut()).is_pending());
            let _ = futures::poll!(sending.as_mut());
        }
        for (n, (_, responder)) in inbox.take().into_iter().enumerate() {
            assert_eq!(responder.has_room(), n * body.len() < CONNECTION_BYTES_MAX);
            responder.send(body.clone());
        }
        let mut dropped = 0;
        let reading = async {
            for _ in 0..asked {
                let answer = read_answer(&mut client).await;
                dropped += usize::from(matches!(answer, Reply::Failed { .. }));
            }
            // The limit applies only to responses that are still queued, and not to the total that was ever sent.
            client.write_all(&requests(asked as u64..asked as u64 + 1, b"")).await.unwrap();
            while inbox.borrow().is_empty() {
                tokio::task::yield_now().await;
            }
            inbox.borrow_mut().pop().unwrap().1.send(body.clone());
            let answer = Reply::Done { id: asked as u64, body: body.clone() };
            assert_eq!(read_answer(&mut client).await, answer);
        };
        tokio::select! {
            ended = serving => panic!("{ended:?}"),
            () = reading => {}
        }
        assert!((more..=more + 1).contains(&dropped), "{dropped} of {asked} were dropped");
    }

    #[tokio::test]
    async fn each_request_gets_one_answer_even_if_it_is_dropped() {
        let (mut client, inbox, mut serving) = connect(1 << 16);
        client.write_all(&requests(1..3, b"")).await.unwrap();
        settle(&mut serving).await;
        let mut taken = inbox.take();
        drop(taken.pop());
        let (body, responder) = taken.pop().unwrap();
        responder.send(body);
        settle(&mut serving).await;
        assert!(matches!(read_answer(&mut client).await, Reply::Failed { id: 2, .. }));
        assert_eq!(read_answer(&mut client).await, Reply::Done { id: 1, body: Bytes::new() });

        client.write_all(&requests(3..4, b"")).await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(serving.await, Ok(()), "nobody waits for the answer");
        assert_eq!(inbox.borrow().len(), 1);
    }

    #[tokio::test]
    async fn a_hostile_deadline_is_clamped() {
        let (mut client, inbox, mut serving) = connect(1 << 16);
        client.write_all(&requests(1..2, b"")).await.unwrap();
        settle(&mut serving).await;
        let latest = Instant::now() + Duration::from_millis(DEADLINE_MS_MAX.into());
        assert!(inbox.borrow()[0].1.deadline() <= latest);
    }

    #[tokio::test]
    async fn an_answer_that_cannot_be_encoded_fails_its_own_request() {
        let (mut client, inbox, mut serving) = connect(1 << 16);
        client.write_all(&requests(1..3, b"")).await.unwrap();
        settle(&mut serving).await;
        let long = Bytes::from(vec![0; FRAME_BYTES_MAX]);
        for ((_, responder), body) in inbox.borrow_mut().drain(..).zip([long, Bytes::new()]) {
            responder.send(body);
        }
        settle(&mut serving).await;
        let Reply::Failed { id: 1, detail, .. } = read_answer(&mut client).await else {
            panic!("it was sent")
        };
        assert!(detail.contains("could not be sent"), "{detail}");
        assert_eq!(read_answer(&mut client).await, Reply::Done { id: 2, body: Bytes::new() });
    }

    #[tokio::test]
    async fn answers_outlive_the_connection_harmlessly() {
        let (mut client, inbox, mut serving) = connect(1 << 16);
        client.write_all(&requests(1..2, b"")).await.unwrap();
        client.write_all(&[1, 0]).await.unwrap();
        drop(client);
        assert!(serving.as_mut().await.is_err());
        for (_, responder) in inbox.take() {
            responder.send(Bytes::new());
        }
    }
}
