//! Serves one connection to the HTTP port or the etcd port. Only the etcd port speaks HTTP/2, which gRPC needs.
//!
//! Every request is charged here, before its task starts, and every response is charged until it is written.
//!
//! * `output`: charges a response, and ends a stream whose client has stopped reading.
//! * `socket`: does the same for a whole connection, and shares the thread between connections.
//! * `frames`: counts what makes an HTTP/2 connection grow.
//! * `filter` and `hpack`: rewrite the headers of HTTP/2 requests, so that they keep no buffers alive.

mod output;
mod socket;
mod frames;
mod filter;
mod hpack;

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Incoming};
use hyper::header::{CONNECTION, HeaderValue};
use hyper::service::service_fn;
use hyper::{Request, Response, Version};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use quorate_transport::admission::account::{Urgency, accounts};
use quorate_transport::admission::budget::Budget;
use quorate_transport::admission::limits::{
    DATA_GROWTH_BYTES, GATEWAY_REQUEST_BYTES, REFUSAL_BYTES, STREAM_GROWTH_BYTES, limits,
};
use quorate_transport::listen::port::Visitor;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::filter::Filtered;
use self::frames::Frames;
use self::hpack::HeaderTable;
use self::output::{Charge, Output, SLICE_BYTES, until_unread};
use self::socket::{ReadTurn, Socket};
use crate::logins::{Arrival, Logins};
use crate::ticket::Credentials;

/// A new connection to a port with an idle timeout must send a request within this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a closing connection has to finish a request that has just arrived.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of calls that a client can cancel before the gateway reads them. The gateway closes a connection
/// that exceeds the limit. The limit is high because, after a pause of this process, all calls that timed out during
/// the pause arrive at once.
const CANCELLED_MAX: usize = 1_024;

/// The h2 crate keeps a stream that was cancelled while it waited for the connection's window. After this many unsent
/// pieces, the client is told to use a new connection for its next requests. After as many requests more, it is evicted.
const ABANDONED_MAX: usize = 1_024;

/// What a gateway says about a request from its head alone.
#[derive(Debug)]
pub struct Head {
    pub credentials: Credentials,
    pub urgency: Urgency,
    /// The memory that the request uses beyond that of a typical request.
    pub extra_bytes: usize,
}

pub type ResponseFuture<B> = Pin<Box<dyn Future<Output = Response<B>> + Send>>;

/// The protocol of one port.
pub trait Protocol: Send + Sync + 'static {
    type Body: Body<Data = Bytes, Error: std::error::Error + Send + Sync> + Send + Unpin + 'static;

    /// A connection is closed after between one and two times this long without a request.
    const IDLE_TIMEOUT: Option<Duration>;

    fn configure(server: auto::Builder<Executor>) -> auto::Builder<Executor>;

    fn logins(&self) -> &Logins;

    fn describe(request: &Request<Incoming>) -> Head;

    /// Returns the response to a request for which its account has no room.
    fn refuse(&self, request: &Request<Incoming>) -> Response<Self::Body>;

    fn respond(
        self: Arc<Self>,
        request: Request<Incoming>,
        arrival: Arrival,
    ) -> ResponseFuture<Self::Body>;
}

/// Runs each HTTP/2 stream of one connection in a task of its own.
#[derive(Clone, Debug)]
pub struct Executor(Arc<Visitor>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        if !self.0.slot.is_evicted() {
            tokio::spawn(until_unread(stream));
        }
    }
}

/// Serves a connection until it ends.
pub async fn serve<P: Protocol>(
    protocol: Arc<P>,
    socket: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    visitor: Arc<Visitor>,
) {
    let mut server = auto::Builder::new(Executor(visitor.clone()));
    // Without `writev`, hyper would copy each response into a buffer that counts against no account.
    server.http1().writev(true);
    server
        .http2()
        .max_concurrent_streams(limits().etcd_streams)
        .max_send_buf_size(4 * SLICE_BYTES)
        .max_pending_accept_reset_streams(CANCELLED_MAX);
    let server = P::configure(server);
    let refusals = accounts().refusals.part(usize::MAX);
    let abandoned = Arc::new(AtomicUsize::new(0));
    let (must_renew, late_requests) = (Notify::new(), AtomicUsize::new(0));
    let was_used = AtomicBool::new(false);
    let served = Arc::new(AtomicUsize::new(0));
    let service = service_fn(|request: Request<Incoming>| {
        served.fetch_add(1, Ordering::Relaxed);
        was_used.store(true, Ordering::Relaxed);
        if abandoned.load(Ordering::Relaxed) > ABANDONED_MAX {
            match late_requests.fetch_add(1, Ordering::Relaxed) {
                0 => must_renew.notify_one(),
                ABANDONED_MAX => visitor.slot.evict(),
                _ => {}
            }
        }
        let version = request.version();
        let has_body = version < Version::HTTP_2 && !request.body().is_end_stream();
        let (charge, responding) = match admit(&*protocol, &visitor, &request) {
            Some(arrival) => (
                Charge::Request(arrival.ticket.clone()),
                protocol.clone().respond(request, arrival),
            ),
            None => {
                // The client keeps sending requests, but does not read their refusals.
                if refusals.held() > 0 && !refusals.has_room() {
                    visitor.slot.evict();
                }
                let refusal: ResponseFuture<_> =
                    Box::pin(std::future::ready(protocol.refuse(&request)));
                (Charge::Refusal(Arc::new(refusals.hold(REFUSAL_BYTES))), refusal)
            }
        };
        let abandoned = abandoned.clone();
        async move {
            let response = finish(responding, version, has_body, &charge).await;
            Ok::<_, !>(Output::of(response, version, charge, abandoned))
        }
    });
    let turn = ReadTurn::default();
    let on_frames =
        report_growth(visitor.clone(), refusals.clone(), served.clone(), abandoned.clone());
    let socket = Filtered::new(socket, HeaderTable::default(), report_peak(visitor.clone()));
    let socket =
        TokioIo::new(Socket::new(socket, turn.clone(), visitor.pause.clone(), Box::new(on_frames)));
    let mut serving = pin!(server.serve_connection(socket, service));
    let idle = async {
        let Some(idle_timeout) = P::IDLE_TIMEOUT else { return std::future::pending().await };
        sleep(FIRST_REQUEST_TIMEOUT).await;
        while was_used.swap(!visitor.slot.is_idle(), Ordering::Relaxed) {
            sleep(idle_timeout).await;
        }
    };
    let mut idle = pin!(idle);
    loop {
        // A broken connection is normal: the client reconnects.
        tokio::select! {
            () = until_unread(turn.run(serving.as_mut())) => return,
            () = must_renew.notified() => serving.as_mut().graceful_shutdown(),
            () = &mut idle => break,
        }
    }
    serving.as_mut().graceful_shutdown();
    let _ = timeout(CLOSE_TIMEOUT, until_unread(turn.run(serving))).await;
}

/// Waits for a response, and prepares its connection for the next request.
async fn finish<B>(
    mut responding: ResponseFuture<B>,
    version: Version,
    has_body: bool,
    charge: &Charge,
) -> Response<B> {
    let mut response = match poll_fn(|cx| Poll::Ready(responding.as_mut().poll(cx))).await {
        Poll::Pending => responding.await,
        // Pipelined requests that never wait would otherwise all run before those of other connections.
        Poll::Ready(response) if version < Version::HTTP_2 => {
            tokio::task::yield_now().await;
            response
        }
        Poll::Ready(response) => response,
    };
    // A connection with an unread body may have to close. Unless the response says so, a proxy sends the next
    // request of another user on it, which then fails.
    if has_body && !charge.has_read_body() {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// Charges a request to its account. Returns `None` if the account has no room.
fn admit<P: Protocol>(
    protocol: &P,
    visitor: &Arc<Visitor>,
    request: &Request<Incoming>,
) -> Option<Arrival> {
    let Head { credentials, urgency, extra_bytes } = P::describe(request);
    let bytes = GATEWAY_REQUEST_BYTES + head_bytes(request) + extra_bytes;
    protocol.logins().admit(visitor, credentials, (bytes, urgency))
}

/// Returns a function that tells the port's table how much an HTTP/2 connection has grown.
fn report_growth(
    visitor: Arc<Visitor>,
    refusals: Arc<Budget>,
    served: Arc<AtomicUsize>,
    abandoned: Arc<AtomicUsize>,
) -> impl FnMut(&Frames, usize) {
    let (mut most_streams, mut most_data, mut report) = (0, 0, report_peak(visitor.clone()));
    move |frames, blocked| {
        let unserved = frames.streams.saturating_sub(served.load(Ordering::Relaxed));
        let running = visitor.slot.requests() + refusals.held() / REFUSAL_BYTES;
        // The h2 crate remembers at most this many.
        let reset = frames.recent_resets().min(2 * limits().etcd_streams as usize);
        let ended = reset + blocked + abandoned.load(Ordering::Relaxed);
        most_streams = most_streams.max(unserved + running + ended);
        most_data = most_data.max(frames.unread_data);
        let tables = most_streams * STREAM_GROWTH_BYTES + most_data * DATA_GROWTH_BYTES;
        // A header block is in memory both encoded and decoded.
        report(tables + 2 * frames.largest_block_bytes);
    }
}

/// Returns a function that makes a connection grow by the largest size that it is called with.
fn report_peak(visitor: Arc<Visitor>) -> impl FnMut(usize) {
    let mut peak = 0;
    move |bytes| {
        if bytes > peak {
            visitor.slot.grow_by(bytes - peak);
            peak = bytes;
        }
    }
}

fn head_bytes(request: &Request<Incoming>) -> usize {
    // Each header also has an entry in the map.
    let headers =
        request.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 64);
    headers.sum::<usize>() + request.uri().path_and_query().map_or(0, |it| it.as_str().len())
}
