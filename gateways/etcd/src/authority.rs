//! Replaces the `:authority` header of HTTP/2 requests before hyper sees it.
//!
//! Old Go clients send an authority that is not a host name, such as `#initially=[http://10.0.0.1:2379]`, and hyper
//! would reset their streams. The gateway does not use the authority, so this filter replaces each one with `x`.
//!
//! The client and the server each keep a table of recent headers (HPACK), and the replacement does not break those
//! tables. The new value is never longer than the client's value, so the server's table still contains every entry of
//! the client's table, at the same position.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

const FRAME_HEAD_BYTES: usize = 9;

/// The maximum frame size that hyper accepts.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// The type of a HEADERS frame, and the flags that insert fields before the header block.
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// The position of `:authority` in HPACK's static table.
const AUTHORITY: usize = 1;

/// The string `x`, with its length.
const REPLACEMENT: &[u8] = b"\x01x";

/// A connection whose input is filtered.
pub(crate) struct WithoutAuthority<S> {
    socket: S,
    filter: Filter,
}

#[derive(Default)]
struct Filter {
    /// Input that has not been processed yet. Between reads, this buffer holds less than one frame.
    input: BytesMut,
    output: BytesMut,
    has_begun: bool,
    /// The number of bytes to pass through unchanged. If the connection is not HTTP/2, all bytes pass through.
    passing: usize,
}

impl<S> WithoutAuthority<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self { socket, filter: Filter::default() }
    }
}

impl Filter {
    fn take(&mut self, bytes: &[u8]) {
        self.input.extend_from_slice(bytes);
        while !self.input.is_empty() {
            if self.passing > 0 {
                let count = self.passing.min(self.input.len());
                self.output.extend_from_slice(&self.input[..count]);
                self.input.advance(count);
                self.passing -= count;
            } else if !self.has_begun {
                if self.input.len() < PREFACE.len() && PREFACE.starts_with(&self.input) {
                    return;
                }
                self.has_begun = true;
                self.passing =
                    if self.input.starts_with(PREFACE) { PREFACE.len() } else { usize::MAX };
            } else {
                let Some(&[a, b, c, kind, ..]) = self.input.first_chunk::<FRAME_HEAD_BYTES>()
                else {
                    return;
                };
                let length = u32::from_be_bytes([0, a, b, c]) as usize;
                self.passing = FRAME_HEAD_BYTES + length;
                if kind == HEADERS && length <= FRAME_BYTES_MAX {
                    let Some(frame) = self.input.get(..self.passing) else {
                        return self.passing = 0;
                    };
                    if let Some(value) = find_authority(frame) {
                        let length = (length - value.len() + REPLACEMENT.len()) as u32;
                        self.output.extend_from_slice(&length.to_be_bytes()[1..]);
                        self.output.extend_from_slice(&frame[3..value.start]);
                        self.output.extend_from_slice(REPLACEMENT);
                        self.input.advance(value.end);
                        self.passing -= value.end;
                    }
                }
            }
        }
    }
}

/// Returns the position of a non-empty literal `:authority` value in a HEADERS frame.
fn find_authority(frame: &[u8]) -> Option<Range<usize>> {
    let flags = frame[4];
    let mut rest = &frame[FRAME_HEAD_BYTES..];
    let padding = if flags & PADDED == 0 { 0 } else { usize::from(*rest.split_off_first()?) };
    let end = frame.len().checked_sub(padding)?;
    rest.split_off(rest.len().checked_sub(padding)?..)?;
    rest.split_off(..if flags & PRIORITY == 0 { 0 } else { 5 })?;
    loop {
        let name = match rest.first()? {
            // An indexed header, or a table size update.
            first @ (0x80.. | 0x20..0x40) => {
                take_number(&mut rest, if *first >= 0x80 { 7 } else { 5 })?;
                continue;
            }
            0x40.. => take_number(&mut rest, 6)?,
            _ => take_number(&mut rest, 4)?,
        };
        if name == 0 {
            take_string(&mut rest)?;
        }
        let start = end - rest.len();
        let value = take_string(&mut rest)?;
        if name == AUTHORITY {
            return (!value.is_empty()).then_some(start..end - rest.len());
        }
    }
}

/// Reads an HPACK integer that starts in the low `bits` bits of a byte.
fn take_number(rest: &mut &[u8], bits: u32) -> Option<usize> {
    let most = (1 << bits) - 1;
    let mut number = usize::from(*rest.split_off_first()?) & most;
    if number < most {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = *rest.split_off_first()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(rest, 7)?;
    rest.split_off(..length)
}

impl<S: AsyncRead + Unpin> AsyncRead for WithoutAuthority<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, filter } = self.get_mut();
        let start = buffer.filled().len();
        while filter.output.is_empty() {
            ready!(Pin::new(&mut *socket).poll_read(cx, buffer))?;
            let read = &buffer.filled()[start..];
            if read.len() <= filter.passing {
                filter.passing -= read.len();
                return Poll::Ready(Ok(()));
            }
            filter.take(read);
            buffer.set_filled(start);
        }
        let count = filter.output.len().min(buffer.remaining());
        buffer.put_slice(&filter.output[..count]);
        filter.output.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WithoutAuthority<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::seeded::SeededRng;

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn filtered(input: &[u8], read_bytes: usize) -> BytesMut {
        let mut filter = Filter::default();
        input.chunks(read_bytes).for_each(|read| filter.take(read));
        filter.output
    }

    #[test]
    fn only_the_authority_changes_however_the_input_is_cut() {
        let connection = |authority: &[u8]| {
            let block = [b"\x83\x86\x44\x02/a\x40\x01n\x01\x41\x41", authority, b"\xbe"].concat();
            let padded = [b"\x02\0\0\0\0\0", &block[..], b"\0\0"].concat();
            let data = frame(0, 0, b"\x41\x03abc");
            let headers = [frame(HEADERS, 4, &block), frame(HEADERS, PADDED | PRIORITY, &padded)];
            [PREFACE, &data, &headers.concat(), &data].concat()
        };
        for read_bytes in 1..100 {
            let output = filtered(&connection(b"\x0b#initially="), read_bytes);
            assert_eq!(output, connection(REPLACEMENT), "{read_bytes}");
        }
    }

    #[test]
    fn http_1_passes_at_once() {
        assert_eq!(filtered(b"POST /", 1), b"POST /"[..]);
    }

    #[test]
    fn random_headers_stay_one_frame() {
        let mut rng = SeededRng::new(1);
        for _ in 0..100_000 {
            let bytes = [0, 1, 2, 3, 0x3f, 0x41, 0x7f, 0x83, 0xff];
            let payload: Vec<_> = (0..rng.below(12)).map(|_| *rng.pick(&bytes).unwrap()).collect();
            let input = [PREFACE, &frame(HEADERS, rng.next_u64() as u8, &payload)].concat();
            let output = &filtered(&input, 100)[PREFACE.len()..];
            assert_eq!(usize::from(output[2]), output.len() - FRAME_HEAD_BYTES, "{payload:?}");
        }
    }
}
