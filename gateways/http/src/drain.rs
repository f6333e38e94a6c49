//! Reads the rest of an HTTP/2 body that trickles in after its request was refused.
//!
//! HTTP/2 counts the small frames that nobody reads, and closes the connection after a few thousand. That would end
//! the client's other requests.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, SizeHint};
use quorate_gateway::Ticket;
use quorate_protocol::command::COMMAND_BYTES_MAX;
use quorate_transport::admission::limits::UNREAD_TIMEOUT;
use tokio::time::timeout;

/// Frames of this size or more do not count against their connection.
const FREE_FRAME_BYTES: usize = 256;

/// A client that pauses for longer has no frames under way.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A body that is read even if it is dropped, for as long as its frames are small.
pub(crate) struct DrainOnDrop {
    pub(crate) body: Body,
    /// The request stays charged until then.
    pub(crate) ticket: Arc<Ticket>,
}

impl hyper::body::Body for DrainOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if self.body.is_end_stream() {
            return;
        }
        let (body, ticket) = (std::mem::take(&mut self.body), self.ticket.clone());
        tokio::spawn(async move {
            // A client can hold its charge for this long anyway, by not reading the response.
            let _ = timeout(UNREAD_TIMEOUT, drain(body)).await;
            drop(ticket);
        });
    }
}

async fn drain(mut body: Body) {
    let mut total = 0;
    while let Ok(Some(Ok(frame))) = timeout(SILENCE_MAX, body.frame()).await {
        let bytes = frame.data_ref().map_or(0, Bytes::len);
        total += bytes;
        if bytes >= FREE_FRAME_BYTES || total > COMMAND_BYTES_MAX {
            return;
        }
    }
}
