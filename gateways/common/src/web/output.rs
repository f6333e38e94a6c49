//! Charges a response until it is written, and ends a stream whose client has stopped reading.
//!
//! hyper asks for the next piece of a body only when the client has room for it. A piece that stays the last one for
//! [`UNREAD_TIMEOUT`] therefore shows a client that does not read. Dropping the task that sends the body then resets
//! that one stream of an HTTP/2 connection, whose other streams may belong to other users. If other responses wait for
//! the room that the piece holds, [`CONTESTED_TIMEOUT`] is enough.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderValue, VARY};
use hyper::{Response, Version};
use quorate_transport::admission::account::Account;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::{
    CONTESTED_TIMEOUT, GATEWAY_REQUEST_BYTES, UNREAD_TIMEOUT,
};
use tokio::time::{Instant, sleep};

use crate::ticket::Ticket;

/// The maximum size of a piece. A client that reads less than this in [`UNREAD_TIMEOUT`] counts as stopped.
pub(super) const SLICE_BYTES: usize = 32 << 10;

thread_local! {
    /// The last thing that a body has done during the current poll of [`until_unread`].
    static LAST: Cell<Progress> = const { Cell::new(Progress::None) };
}

enum Progress {
    None,
    /// The account pays for the piece, unless that is short.
    HandedOut(Option<Arc<Account>>),
    /// The body has ended, or waits for its own source.
    NothingUnread,
}

/// Runs a task that sends bodies, and drops it if its client stops reading.
pub(super) async fn until_unread(sending: impl Future<Output = ()>) {
    let mut sending = pin!(sending);
    let mut unread = None;
    poll_fn(|cx| {
        LAST.set(Progress::None);
        if sending.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }
        match LAST.replace(Progress::None) {
            Progress::None => {}
            Progress::HandedOut(payer) => {
                unread = Some((Box::pin(sleep(CONTESTED_TIMEOUT)), Instant::now(), payer));
            }
            Progress::NothingUnread => unread = None,
        }
        let Some((timer, since, payer)) = &mut unread else { return Poll::Pending };
        loop {
            ready!(timer.as_mut().poll(cx));
            if since.elapsed() >= UNREAD_TIMEOUT || payer.as_ref().is_some_and(|it| it.is_awaited())
            {
                return Poll::Ready(());
            }
            timer.as_mut().reset(Instant::now() + CONTESTED_TIMEOUT / 5);
        }
    })
    .await;
}

/// The charge that a response keeps until it is written.
#[derive(Clone, Debug)]
pub(super) enum Charge {
    Request(Arc<Ticket>),
    Refusal(#[expect(dead_code, reason = "it is only held")] Arc<Held>),
}

impl Charge {
    pub(super) fn has_read_body(&self) -> bool {
        matches!(self, Self::Request(ticket) if ticket.has_read_body.load(Relaxed))
    }

    /// Returns the ticket that pays for a piece. The charge for the request covers a short one.
    fn payer_of(&self, bytes: &Bytes) -> Option<&Ticket> {
        match self {
            Self::Request(ticket) if bytes.len() > GATEWAY_REQUEST_BYTES / 2 => Some(ticket),
            _ => None,
        }
    }

    fn attach_to(&self, bytes: Bytes) -> Bytes {
        let held = self.payer_of(&bytes).map(|ticket| ticket.hold_response(bytes.len()));
        Bytes::from_owner(Charged { bytes, _charge: self.clone(), _held: held })
    }
}

struct Charged {
    bytes: Bytes,
    _charge: Charge,
    _held: Option<Held>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A piece of a body.
pub(super) struct Piece {
    bytes: Bytes,
    /// Counts the pieces of the connection that were dropped unsent.
    abandoned: Arc<AtomicUsize>,
}

impl Buf for Piece {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        if self.has_remaining() {
            self.abandoned.fetch_add(1, Relaxed);
        }
    }
}

/// The body of a response.
pub(super) struct Output<B> {
    body: B,
    /// The part of the body's last frame that has not been handed out.
    rest: Bytes,
    charge: Charge,
    abandoned: Arc<AtomicUsize>,
}

impl<B: Body> Output<B> {
    fn piece(&self, bytes: Bytes) -> Piece {
        Piece { bytes, abandoned: self.abandoned.clone() }
    }

    pub(super) fn of(
        mut response: Response<B>,
        version: Version,
        charge: Charge,
        abandoned: Arc<AtomicUsize>,
    ) -> Response<Self> {
        if version == Version::HTTP_2 && response.body().is_end_stream() {
            // The head can wait in the connection long after its task has ended, so a header must carry the charge.
            // The connection keeps no sensitive value for later responses.
            let headers = response.headers_mut();
            let name = if headers.contains_key(CONTENT_TYPE) { CONTENT_TYPE } else { VARY };
            let value = headers.get(&name).map_or(&b"*"[..], HeaderValue::as_bytes);
            let value = charge.attach_to(Bytes::copy_from_slice(value));
            let mut value = HeaderValue::from_maybe_shared(value).expect("it was a header value");
            value.set_sensitive(true);
            headers.insert(name, value);
        }
        response.map(|body| Self { body, rest: Bytes::new(), charge, abandoned })
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Output<B> {
    type Data = Piece;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Piece>, B::Error>>> {
        if self.rest.is_empty() {
            LAST.set(Progress::NothingUnread);
            match ready!(Pin::new(&mut self.body).poll_frame(cx)).map(|it| it.map(Frame::into_data))
            {
                Some(Ok(Ok(bytes))) => self.rest = self.charge.attach_to(bytes),
                Some(Ok(Err(trailers))) => {
                    return Poll::Ready(Some(Ok(trailers.map_data(|it| self.piece(it)))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => return Poll::Ready(None),
            }
        }
        LAST.set(Progress::HandedOut(self.charge.payer_of(&self.rest).map(Ticket::account)));
        let piece = match self.rest.len() {
            ..=SLICE_BYTES => std::mem::take(&mut self.rest),
            _ => self.rest.split_to(SLICE_BYTES),
        };
        Poll::Ready(Some(Ok(Frame::data(self.piece(piece)))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::new, |bytes| {
            SizeHint::with_exact(bytes + self.rest.len() as u64)
        })
    }
}

impl<B> Drop for Output<B> {
    fn drop(&mut self) {
        LAST.set(Progress::NothingUnread);
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt as _, Full};
    use quorate_transport::admission::budget::Budget;

    use super::*;

    /// Reads a body of three pieces with this pause after each, and returns how many it got.
    async fn read_with(pause: std::time::Duration) -> usize {
        let charge = Charge::Refusal(Arc::new(Arc::new(Budget::new(1)).hold(1)));
        let response = Response::new(Full::new(Bytes::from(vec![0; 3 * SLICE_BYTES])));
        let mut body = Output::of(response, Version::HTTP_2, charge, Arc::default()).into_body();
        let mut pieces = 0;
        until_unread(async {
            while body.frame().await.is_some() {
                pieces += 1;
                sleep(pause).await;
            }
            // A stream that has nothing to send can wait for any time.
            sleep(10 * UNREAD_TIMEOUT).await;
            pieces += 1;
        })
        .await;
        pieces
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_ends_only_if_its_reader_has_stopped() {
        assert_eq!(read_with(UNREAD_TIMEOUT / 10 * 9).await, 4);
        let began = Instant::now();
        assert_eq!(read_with(2 * UNREAD_TIMEOUT).await, 1);
        assert_eq!(began.elapsed(), UNREAD_TIMEOUT);
    }
}
