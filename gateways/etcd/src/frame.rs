//! gRPC's frame around a message.

use bytes::{BufMut as _, Bytes, BytesMut};
use prost::Message;

/// Before each message: whether it is compressed, and its length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// Encodes a message, with its prefix.
pub(crate) fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("answers are far shorter"));
    message.encode(&mut bytes).expect("there is room for it");
    bytes.freeze()
}
