//! Streaming calls, which have any number of requests and responses.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use quorate_transport::admission::budget::Budget;
use tokio::sync::mpsc;

use crate::body::{Frames, decode};
use crate::frame::{MESSAGE_BYTES_MAX, frame};
use crate::response::{Encoding, counted};
use crate::status::{Code, Status};

/// The maximum number of queued pieces per stream. When the queue is full, the method waits for the client.
pub(crate) const PIECES_QUEUED_MAX: usize = 2;

/// The maximum size of one JSON response in a stream. Building one takes several times its size in memory.
const JSON_BYTES_MAX: usize = 32 << 20;

/// The requests of a stream.
pub(crate) struct Requests<Req> {
    frames: Frames,
    of: PhantomData<fn() -> Req>,
}

impl<Req: Message + Default> Requests<Req> {
    pub(crate) fn new(frames: Frames) -> Self {
        Self { frames, of: PhantomData }
    }

    /// Returns the next request, or `None` at the end of the stream. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<Req>, Status> {
        self.frames.next().await?.map(decode).transpose()
    }
}

/// Sends the responses of a stream. After a send fails, the method must return.
pub(crate) struct Replies<Resp> {
    sender: mpsc::Sender<Result<Bytes, Status>>,
    encoding: Encoding,
    budget: Arc<Budget>,
    of: PhantomData<fn(Resp)>,
}

impl<Resp: Message> Replies<Resp> {
    pub(crate) fn new(
        sender: mpsc::Sender<Result<Bytes, Status>>,
        encoding: Encoding,
        budget: Arc<Budget>,
    ) -> Self {
        Self { sender, encoding, budget, of: PhantomData }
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
        if self.takes_parts() { MESSAGE_BYTES_MAX } else { JSON_BYTES_MAX }
    }

    /// Queues responses that are encoded already, each with its prefix.
    pub(crate) async fn send_frames(&self, frames: Bytes) -> Result<(), Status> {
        let piece = counted(self.encoding.stream_messages(frames), &self.budget)?;
        let sent = self.sender.send(Ok(piece)).await;
        sent.map_err(|_| Status::new(Code::Unavailable, "the client has disconnected"))
    }
}
