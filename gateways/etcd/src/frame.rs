//! gRPC message framing.

use bytes::{Bytes, BytesMut};
use futures::stream::BoxStream;
use prost::Message;

use crate::status::Status;

/// The length of the prefix before each message, which holds a compression flag and the message length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The maximum message size that gRPC libraries accept.
pub(crate) const MESSAGE_BYTES_MAX: usize = i32::MAX as usize;

pub(crate) type Pieces = BoxStream<'static, Result<Bytes, Status>>;

/// A response, with its prefix.
pub(crate) enum Framed {
    Whole(Bytes),
    /// A message of `bytes` bytes, sent in pieces. Each piece is produced when the client is ready to receive it.
    Pieces {
        bytes: usize,
        pieces: Pieces,
    },
}

impl<M: Message> From<M> for Framed {
    fn from(message: M) -> Self {
        Self::Whole(frame(&message))
    }
}

pub(crate) fn prefix(length: usize) -> [u8; PREFIX_BYTES] {
    let [a, b, c, d] = u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes();
    [0, a, b, c, d]
}

/// Encodes a message, with its prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.extend_from_slice(&prefix(length));
    message.encode(&mut bytes).expect("there is room for it");
    bytes.freeze()
}

/// Splits a concatenation of complete frames.
pub(crate) fn split(mut frames: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let [_, length @ ..] = *frames.first_chunk::<PREFIX_BYTES>()?;
        Some(frames.split_to(PREFIX_BYTES + u32::from_be_bytes(length) as usize))
    })
}
