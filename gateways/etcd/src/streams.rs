//! Streaming calls, which have any number of requests and responses.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use prost::Message;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::limits;
use tokio::sync::mpsc;

use crate::body::{Frames, decode};
use crate::caller::EtcdCaller;
use crate::frame::{MESSAGE_BYTES_MAX, frame};
use crate::response::Encoding;
use crate::status::{Code, Status};

/// The maximum number of queued pieces per stream. When the queue is full, the method waits for the client.
pub(crate) const PIECES_QUEUED_MAX: usize = 2;

/// The approximate memory of a queued request, without its message.
const QUEUED_REQUEST_BYTES: usize = 128;

/// The requests of a stream.
pub(crate) struct Requests<Req> {
    queue: mpsc::UnboundedReceiver<Bytes>,
    /// The size of the queued requests, for which the call is charged.
    queued_bytes: Arc<AtomicUsize>,
    of: PhantomData<fn() -> Req>,
}

impl<Req: Message + Default> Requests<Req> {
    /// Returns the requests, and the future that reads them. That future completes only with an error.
    ///
    /// Requests are read even while the method waits for its client. Unread, they would fill the window of their
    /// connection, which the client's other calls share.
    pub(crate) fn new(frames: Frames) -> (Self, impl Future<Output = Status> + use<Req>) {
        let (sender, queue) = mpsc::unbounded_channel();
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let reading = read_all(frames, sender, queued_bytes.clone());
        (Self { queue, queued_bytes, of: PhantomData }, reading)
    }

    /// Returns the next request, or `None` at the end of the stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Req>, Status> {
        let Some(message) = self.queue.recv().await else { return Ok(None) };
        self.queued_bytes.fetch_sub(QUEUED_REQUEST_BYTES + message.len(), Ordering::Relaxed);
        decode(message).map(Some)
    }
}

async fn read_all(
    mut frames: Frames,
    sender: mpsc::UnboundedSender<Bytes>,
    queued_bytes: Arc<AtomicUsize>,
) -> Status {
    frames.queued_bytes = Some(queued_bytes.clone());
    loop {
        match frames.next().await {
            Ok(Some(message)) => {
                queued_bytes.fetch_add(QUEUED_REQUEST_BYTES + message.len(), Ordering::Relaxed);
                // Copy the message, because it would keep a whole read buffer alive. Sending fails if the method takes
                // no more requests.
                let _ = sender.send(Bytes::copy_from_slice(&message));
            }
            Ok(None) => break,
            Err(status) => return status,
        }
    }
    drop((frames, sender));
    std::future::pending().await
}

/// A piece of a response, with its charge.
pub(crate) type Piece = Result<(Bytes, Held), Status>;

/// Sends the responses of a stream. After a send fails, the method must return.
pub(crate) struct Replies<Resp> {
    sender: mpsc::Sender<Piece>,
    encoding: Encoding,
    caller: Arc<EtcdCaller>,
    of: PhantomData<fn(Resp)>,
}

impl<Resp: Message> Replies<Resp> {
    pub(crate) fn new(
        sender: mpsc::Sender<Piece>,
        encoding: Encoding,
        caller: Arc<EtcdCaller>,
    ) -> Self {
        Self { sender, encoding, caller, of: PhantomData }
    }

    /// Queues a response. Waits while the queue is full.
    pub(crate) async fn send(&self, response: &Resp) -> Result<(), Status> {
        self.send_frames(frame(response)).await
    }

    /// Returns whether [`send_frames`](Self::send_frames) accepts partial frames. JSON needs complete frames.
    pub(crate) fn takes_parts(&self) -> bool {
        matches!(self.encoding, Encoding::Protobuf)
    }

    /// Returns the maximum size of a response.
    pub(crate) fn message_bytes_max(&self) -> usize {
        // Building JSON takes several times its size in memory.
        if self.takes_parts() { MESSAGE_BYTES_MAX } else { limits().user_bytes / 2 }
    }

    /// Queues responses that are encoded already, each with its prefix.
    pub(crate) async fn send_frames(&self, frames: Bytes) -> Result<(), Status> {
        if !self.takes_parts() {
            self.caller.wait_to_convert(frames.len()).await;
        }
        let piece = self.encoding.stream_messages(frames);
        let held = match &self.caller.ticket {
            Some(ticket) => ticket.hold_response(piece.len()),
            None => self.caller.account.responses.hold(piece.len()),
        };
        let sent = self.sender.send(Ok((piece, held))).await;
        sent.map_err(|_| Status::new(Code::Unavailable, "the client has disconnected"))
    }
}
