//! Reads the messages in a request body, and accounts for their memory while they arrive.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Buf as _, Bytes, BytesMut};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use prost::Message;
use prost_reflect::MethodDescriptor;
use quorate_gateway::Ticket;
use quorate_transport::admission::limits::{
    GATEWAY_REQUEST_BYTES, SHARED_UPLOAD_WAIT_MAX, UPLOAD_WAIT_MAX,
};

use crate::frame::PREFIX_BYTES;
use crate::status::{Code, Status, bad_request};
use crate::{errors, gateway};

/// Reads the messages in the body of a request.
pub(crate) struct Frames {
    body: Incoming,
    /// Whether the body is JSON over HTTP/1, which can stay unread.
    can_wait: bool,
    /// The method's descriptor, if the body is JSON and has not been read yet.
    json: Option<MethodDescriptor>,
    /// The bytes that have been received but not yet returned as messages.
    bytes: BytesMut,
    message_bytes_max: usize,
    ticket: Arc<Ticket>,
    /// The size of the messages that have been returned, and still wait in a queue.
    pub(crate) queued_bytes: Option<Arc<AtomicUsize>>,
}

impl Frames {
    pub(crate) fn new(
        (body, is_http_1): (Incoming, bool),
        json: Option<MethodDescriptor>,
        message_bytes_max: usize,
        ticket: Arc<Ticket>,
    ) -> Self {
        Self {
            body,
            can_wait: is_http_1 && json.is_some(),
            json,
            bytes: BytesMut::new(),
            message_bytes_max,
            ticket,
            queued_bytes: None,
        }
    }

    /// Returns the next message, or `None` at the end of the body.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.json.is_some() {
            while self.bytes.len() <= self.message_bytes_max && self.read().await? {}
            if self.bytes.len() > self.message_bytes_max {
                return Err(errors::too_large());
            }
        }
        if let Some(method) = self.json.take() {
            self.bytes = gateway::decode(&method, &self.bytes)?;
        }
        let mut has_waited = false;
        loop {
            if let Some((prefix, rest)) = self.bytes.split_first_chunk::<PREFIX_BYTES>() {
                let [compressed, length @ ..] = *prefix;
                let length = u32::from_be_bytes(length) as usize;
                if compressed != 0 {
                    return Err(Status::new(
                        Code::Unimplemented,
                        "compressed requests are not supported",
                    ));
                }
                if length > self.message_bytes_max {
                    return Err(errors::too_large());
                }
                if rest.len() >= length {
                    self.bytes.advance(PREFIX_BYTES);
                    let message = self.bytes.split_to(length).freeze();
                    // A short rest would keep the whole buffer alive, but is charged only for its length.
                    if self.bytes.len() < length {
                        self.bytes = self.bytes[..].into();
                    }
                    return Ok(Some(message));
                }
                if self.queued_bytes.is_none() && !std::mem::replace(&mut has_waited, true) {
                    Box::pin(self.wait_for_room(length)).await?;
                    continue;
                }
            }
            if !self.read().await? {
                // Without this check, a truncated request would run as an empty request.
                return if self.bytes.is_empty() {
                    Ok(None)
                } else {
                    Err(bad_request(&"the request body ends in the middle of a message"))
                };
            }
        }
    }

    /// Lets a long gRPC message wait for room, if its connection carries no other request that would have to wait too.
    async fn wait_for_room(&mut self, length: usize) -> Result<(), Status> {
        let ticket = self.ticket.clone();
        if ticket.visitor.slot.requests() == 1 {
            // After the timeout, the message gets whatever room is left.
            self.read_during(pin!(ticket.reserve_body(0, Some(length), SHARED_UPLOAD_WAIT_MAX)))
                .await?;
        }
        Ok(())
    }

    /// Reads the body for as long as `waiting` takes. Each unread HTTP/2 frame would keep an uncharged buffer alive. If the
    /// body is long, and alone on its connection, no further frames are received meanwhile.
    pub(crate) async fn read_during<T>(
        &mut self,
        mut waiting: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, Status> {
        let mut has_more = !self.can_wait;
        let visitor = self.ticket.visitor.clone();
        let mut paused = None;
        loop {
            if self.bytes.len() > GATEWAY_REQUEST_BYTES && visitor.slot.requests() == 1 {
                paused.get_or_insert_with(|| visitor.pause.begin());
            }
            tokio::select! {
                biased;
                outcome = &mut waiting => return Ok(outcome),
                read = self.read(), if has_more => has_more = read?,
            }
        }
    }

    /// Reads more of the body. Returns `false` at the end of the body.
    async fn read(&mut self) -> Result<bool, Status> {
        if self.can_wait {
            let rest = self.body.size_hint().exact().and_then(|it| usize::try_from(it).ok());
            let rest = rest.filter(|it| *it <= self.message_bytes_max);
            if !self.ticket.reserve_body(self.bytes.len(), rest, UPLOAD_WAIT_MAX).await {
                return Err(errors::too_many_requests());
            }
        }
        let Some(frame) = self.body.frame().await else {
            let is_stream = self.queued_bytes.is_some();
            // A stream may last for days, so it must not keep the room of uploads.
            if self.ticket.end_body(if is_stream { 0 } else { self.bytes.len() }) && is_stream {
                self.hold(self.bytes.len())?;
            }
            return Ok(false);
        };
        let frame = frame.map_err(|why| Status::new(Code::Unknown, why.to_string()))?;
        if let Ok(data) = frame.into_data() {
            let queued = self.queued_bytes.as_ref().map_or(0, |it| it.load(Ordering::Relaxed));
            self.hold(queued + self.bytes.len() + data.len())?;
            if self.bytes.is_empty() {
                // Avoids a copy: most requests arrive in one piece.
                self.bytes = data.into();
            } else {
                self.bytes.extend_from_slice(&data);
            }
        }
        Ok(true)
    }

    /// Charges the call for `bytes` bytes of messages.
    pub(crate) fn hold(&self, bytes: usize) -> Result<(), Status> {
        if self.ticket.hold_body(bytes) { Ok(()) } else { Err(errors::too_many_requests()) }
    }
}

pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(|why| bad_request(&why))
}
