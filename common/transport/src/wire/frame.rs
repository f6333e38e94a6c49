//! Frames: the messages on a connection after the hello.
//!
//! ```text
//! frame:  length u32 LE | flags u8 | [stamp length u16 LE | stamp] | payload
//! ```
//!
//! The length covers everything after the length field, and is checked before memory is allocated. Flag 1 means that a
//! trace stamp ([`quorate_traces::Stamp`]) precedes the payload. Traced processes write and read the stamp; other
//! processes skip it. Any other flag is an error. The payload is one [`wire`](crate::wire) message, encoded with
//! postcard.

use std::fmt::Display;
use std::io;

use bytes::{Buf, BufMut, BytesMut};
use quorate_protocol::exact;
use quorate_traces::Stamp;
use quorate_traces::stamp::STAMP_BYTES_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum length of a frame, excluding the length field. Batches of entries have their own, much lower limit.
pub const FRAME_BYTES_MAX: usize = 32 << 20;

/// The maximum number of requests in flight on one connection. The dialer queues further calls. If a dialer sends more,
/// the acceptor stops reading.
pub const IN_FLIGHT_MAX: usize = 4_096;

const LENGTH_BYTES: usize = 4;
const FLAG_STAMPED: u8 = 1;
const STAMP_LENGTH_BYTES: usize = 2;

/// The call id of a reply ends within this many bytes from the start of its frame.
pub(crate) const REPLY_HEAD_BYTES_MAX: usize = STAMP_BYTES_MAX + 32;

/// The reason why a connection ended, or why one message could not be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FrameError(pub(crate) String);

impl FrameError {
    fn too_long(length: usize, length_max: usize) -> Self {
        Self(format!(
            "the frame has {length} bytes or more, and the limit is {length_max}; send less \
             data in one message"
        ))
    }

    pub(crate) fn bad(what: impl Display) -> Self {
        Self(format!(
            "the peer sent an invalid frame ({what}); check that both ends run compatible releases"
        ))
    }
}

impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> Self {
        Self(format!("the connection failed: {error}"))
    }
}

/// Appends one frame to `buffer`. Encoding in place copies `Bytes` in the message only once. On an error the
/// buffer is unchanged.
///
/// # Errors
/// Fails if the message is too long, or if its types cannot be encoded.
pub fn encode<M: Serialize>(
    message: &M,
    stamp: Option<&Stamp>,
    buffer: &mut BytesMut,
) -> Result<(), FrameError> {
    let start = buffer.len();
    buffer.put_u32_le(0);
    let encoded = put_message(message, stamp, buffer);
    let length = buffer.len() - start - LENGTH_BYTES;
    let error = match encoded {
        Ok(()) if length <= FRAME_BYTES_MAX => {
            let length = u32::try_from(length).expect("just checked").to_le_bytes();
            buffer[start..start + LENGTH_BYTES].copy_from_slice(&length);
            return Ok(());
        }
        Ok(()) => FrameError::too_long(length, FRAME_BYTES_MAX),
        Err(error) => FrameError(format!("the message cannot be encoded: {error}")),
    };
    buffer.truncate(start);
    Err(error)
}

/// Appends the part of a frame after the length: the flags, the stamp if there is one, and the message.
fn put_message<M: Serialize>(
    message: &M,
    stamp: Option<&Stamp>,
    buffer: &mut BytesMut,
) -> Result<(), exact::EncodeError> {
    match stamp.map(postcard::to_vec).transpose()? {
        None => buffer.put_u8(0),
        Some(stamp) => {
            buffer.put_u8(FLAG_STAMPED);
            buffer.put_u16_le(u16::try_from(stamp.len()).expect("a stamp is shorter than that"));
            buffer.put_slice(&stamp);
        }
    }
    exact::append(message, buffer)
}

/// Removes and decodes the first frame in `buffer`, if it is complete. `Ok(Err(n))` means that at least `n` more bytes
/// are needed. Also stores the frame's stamp in `stamp`, if given.
///
/// # Errors
/// Fails if the frame is invalid.
pub fn decode<M: DeserializeOwned>(
    buffer: &mut BytesMut,
    stamp: Option<&mut Option<Stamp>>,
) -> Result<Result<M, usize>, FrameError> {
    let end = end_of_first(buffer, FRAME_BYTES_MAX)?;
    let Some(frame) = buffer.get(LENGTH_BYTES..end) else { return Ok(Err(end - buffer.len())) };
    let (stamped, payload) = split(frame)?;
    let message = decode_payload(payload)?;
    if let Some(stamp) = stamp {
        // An unreadable stamp is ignored: tracing must not break connections.
        *stamp = postcard::from_bytes(stamped).ok();
    }
    buffer.advance(end);
    Ok(Ok(message))
}

/// Returns the offset at which the first frame in `buffer` ends. While the length field is incomplete, returns the end of
/// that field.
pub(crate) fn end_of_first(buffer: &[u8], length_max: usize) -> Result<usize, FrameError> {
    let length = buffer.first_chunk().map_or(0, |length| u32::from_le_bytes(*length) as usize);
    if length > length_max {
        return Err(FrameError::too_long(length, length_max));
    }
    Ok(LENGTH_BYTES + length)
}

/// The start of a [`Call`](crate::wire::Call) or a [`Reply`](crate::wire::Reply).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Head {
    variant: u32,
    pub(crate) id: u64,
}

impl Head {
    /// Reads the head of the first frame, without decoding its body. Returns `None` if it has not arrived, or is malformed.
    pub(crate) fn of(buffer: &[u8]) -> Option<Self> {
        let end = end_of_first(buffer, FRAME_BYTES_MAX).ok()?.min(buffer.len());
        let (_, payload) = split(buffer.get(LENGTH_BYTES..end)?).ok()?;
        let ((variant, id), _) = postcard::take_from_bytes(payload).ok()?;
        Some(Self { variant, id })
    }

    /// Whether a reply is [`Arriving`](crate::wire::Reply::Arriving).
    pub(crate) fn is_arriving(self) -> bool {
        self.variant == 2
    }
}

/// Splits a frame into its stamp, empty if it has none, and its payload.
fn split(frame: &[u8]) -> Result<(&[u8], &[u8]), FrameError> {
    let (&flags, rest) = frame.split_first().ok_or_else(|| FrameError::bad("it is empty"))?;
    match flags {
        0 => Ok((&[], rest)),
        FLAG_STAMPED => {
            let (length, rest) = rest
                .split_first_chunk::<STAMP_LENGTH_BYTES>()
                .ok_or_else(|| FrameError::bad("its trace stamp is missing"))?;
            let length = usize::from(u16::from_le_bytes(*length));
            if length > STAMP_BYTES_MAX {
                return Err(FrameError::bad("its trace stamp is too long"));
            }
            rest.split_at_checked(length)
                .ok_or_else(|| FrameError::bad("its trace stamp is truncated"))
        }
        _ => Err(FrameError::bad(format_args!("unknown flags {flags:#04x}"))),
    }
}

fn decode_payload<M: DeserializeOwned>(payload: &[u8]) -> Result<M, FrameError> {
    match postcard::take_from_bytes(payload) {
        Ok((message, [])) => Ok(message),
        Ok((_, rest)) => {
            Err(FrameError::bad(format_args!("{} bytes after the message", rest.len())))
        }
        Err(error) => Err(FrameError::bad(format_args!("it cannot be decoded: {error:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use serde::Deserialize;

    use super::*;

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    struct Note {
        number: u64,
        body: Bytes,
    }

    fn note(number: u64, body: &[u8]) -> Note {
        Note { number, body: Bytes::copy_from_slice(body) }
    }

    fn frames(notes: &[Note]) -> BytesMut {
        let mut buffer = BytesMut::new();
        for note in notes {
            encode(note, None, &mut buffer).unwrap();
        }
        buffer
    }

    #[test]
    fn the_layout_is_as_documented() {
        let expected = [&[5, 0, 0, 0][..], &[0], &[7], &[2, b'h', b'i']].concat();
        assert_eq!(frames(&[note(7, b"hi")])[..], expected);
    }

    #[test]
    fn a_stamp_is_returned_on_request() {
        let host = quorate_traces::Host::new("node-1.2").unwrap();
        let mut clock = quorate_traces::VectorClock::new();
        clock.tick(&host);
        let stamp = Stamp::of(&host, &clock).unwrap();
        let mut buffer = BytesMut::new();
        encode(&note(7, b"hi"), Some(&stamp), &mut buffer).unwrap();
        encode(&note(8, b""), None, &mut buffer).unwrap();
        let mut skipped = buffer.clone();
        assert_eq!(decode(&mut skipped, None), Ok(Ok(note(7, b"hi"))));

        let mut taken = None;
        assert_eq!(decode(&mut buffer, Some(&mut taken)), Ok(Ok(note(7, b"hi"))));
        assert_eq!(taken, Some(stamp));
        assert_eq!(decode(&mut buffer, Some(&mut taken)), Ok(Ok(note(8, b""))));
        assert_eq!(taken, None);
    }

    #[test]
    fn an_unreadable_stamp_is_ignored() {
        let stamped = [&[10, 0, 0, 0][..], &[1], &[3, 0], b"???", &[7], &[2, b'h', b'i']].concat();
        let mut buffer = BytesMut::from(&stamped[..]);
        let mut stamp = None;
        assert_eq!(decode(&mut buffer, Some(&mut stamp)), Ok(Ok(note(7, b"hi"))));
        assert_eq!((buffer.len(), stamp), (0, None));
    }

    #[test]
    fn bad_frames_say_what_is_wrong() {
        let cases: [(&[u8], &str); 7] = [
            (&[0, 0, 0, 0], "it is empty"),
            (&[1, 0, 0, 0, 1], "stamp is missing"),
            (&[3, 0, 0, 0, 1, 9, 0], "stamp is truncated"),
            (&[3, 0, 0, 0, 1, 255, 255], "stamp is too long"),
            (&[2, 0, 0, 0, 2, 0], "unknown flags 0x02"),
            (&[4, 0, 0, 0, 0, 7, 0, 1], "1 bytes after the message"),
            (&[4, 0, 0, 0, 0, 7, 200, 1], "an invalid frame"),
        ];
        for (bytes, expected) in cases {
            let error = decode::<Note>(&mut BytesMut::from(bytes), None).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_length_is_checked_before_the_frame_arrives() {
        for length in [FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
            let mut buffer = BytesMut::from(&length.to_le_bytes()[..]);
            let error = decode::<Note>(&mut buffer, None).unwrap_err();
            assert_eq!(error, FrameError::too_long(length as usize, FRAME_BYTES_MAX));
        }
        let mut buffer = BytesMut::from(&(FRAME_BYTES_MAX as u32).to_le_bytes()[..]);
        assert_eq!(decode::<Note>(&mut buffer, None), Ok(Err(FRAME_BYTES_MAX)));
    }

    #[test]
    fn a_message_over_the_bound_leaves_the_buffer_as_it_was() {
        let mut buffer = frames(&[note(1, b"before")]);
        let whole = buffer.clone();
        let large = note(2, &vec![0; FRAME_BYTES_MAX]);
        let error = encode(&large, None, &mut buffer).unwrap_err();
        assert!(error.to_string().contains("send less data in one message"), "{error}");
        assert_eq!(buffer, whole);
    }

    proptest! {
        #[test]
        fn messages_survive_any_split_of_the_bytes(
            bodies in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..50), 0..8),
            piece_bytes in 1usize..40,
        ) {
            let notes: Vec<_> =
                bodies.iter().enumerate().map(|(n, body)| note(n as u64, body)).collect();
            let mut buffer = BytesMut::new();
            let mut out = Vec::new();
            for piece in frames(&notes).chunks(piece_bytes) {
                buffer.put_slice(piece);
                while let Ok(note) = decode::<Note>(&mut buffer, None).unwrap() {
                    out.push(note);
                }
            }
            prop_assert_eq!(out, notes);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn garbage_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            let mut buffer = BytesMut::from(&bytes[..]);
            while let Ok(Ok(_)) = decode::<Note>(&mut buffer, None) {}
            // Again, with a valid length field.
            let mut framed = BytesMut::from(&(bytes.len() as u32).to_le_bytes()[..]);
            framed.put_slice(&bytes);
            let _ = decode::<Note>(&mut framed, None);
        }
    }
}
