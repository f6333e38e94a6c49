//! Collects each HTTP/2 header block of a client, and has it [rewritten](super::hpack) before hyper sees it.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::frames::{CONTINUATION, HEAD_BYTES, HEADERS, PREFACE};
use super::hpack::{BLOCK_BYTES_MAX, HeaderTable};

/// The maximum frame size that hyper accepts.
const FRAME_BYTES_MAX: usize = 16 << 10;

const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// A connection whose input is filtered.
pub(super) struct Filtered<S> {
    socket: S,
    filter: Filter,
    /// Is told how many bytes the filter holds.
    report: Box<dyn FnMut(usize) + Send>,
}

#[derive(Default)]
struct Filter {
    input: BytesMut,
    output: BytesMut,
    has_begun: bool,
    /// The number of bytes to pass through unchanged. If the connection is not HTTP/2, all bytes pass through.
    passing: usize,
    /// The first frame's head, and the bytes so far, of a block that needs a CONTINUATION.
    unfinished: Option<([u8; HEAD_BYTES], Vec<u8>)>,
    table: HeaderTable,
}

impl<S> Filtered<S> {
    pub(super) fn new(
        socket: S,
        table: HeaderTable,
        report: impl FnMut(usize) + Send + 'static,
    ) -> Self {
        Self { socket, filter: Filter { table, ..Filter::default() }, report: Box::new(report) }
    }
}

impl Filter {
    /// Processes the input until it runs out, or there is enough output. Returns `None` if it violates the protocol.
    fn process(&mut self, wanted_bytes: usize) -> Option<()> {
        while !self.input.is_empty() && self.output.len() < wanted_bytes {
            if self.passing > 0 {
                let count = self.passing.min(self.input.len());
                self.output.extend_from_slice(&self.input[..count]);
                self.input.advance(count);
                self.passing -= count;
            } else if !self.has_begun {
                if self.input.len() < PREFACE.len() && PREFACE.starts_with(&self.input) {
                    break;
                }
                self.has_begun = true;
                self.passing =
                    if self.input.starts_with(PREFACE) { PREFACE.len() } else { usize::MAX };
            } else {
                let Some(&head @ [a, b, c, kind, ..]) = self.input.first_chunk::<HEAD_BYTES>()
                else {
                    break;
                };
                let length = u32::from_be_bytes([0, a, b, c]) as usize;
                if length > FRAME_BYTES_MAX || (kind == CONTINUATION) != self.unfinished.is_some() {
                    return None;
                } else if !matches!(kind, HEADERS | CONTINUATION) {
                    self.passing = HEAD_BYTES + length;
                } else if self.input.len() >= HEAD_BYTES + length {
                    let frame = self.input.split_to(HEAD_BYTES + length);
                    self.take_headers(head, &frame[HEAD_BYTES..])?;
                } else {
                    break;
                }
            }
        }
        Some(())
    }

    fn take_headers(&mut self, head: [u8; HEAD_BYTES], mut payload: &[u8]) -> Option<()> {
        let [_, _, _, kind, flags, stream @ ..] = head;
        let is_last = flags & END_HEADERS != 0;
        if kind == HEADERS {
            let padding = if flags & PADDED == 0 { 0 } else { *payload.split_off_first()? };
            let start = if flags & PRIORITY == 0 { 0 } else { 5 };
            payload = payload.get(start..payload.len().checked_sub(padding.into())?)?;
            if is_last {
                return self.put_block(head, payload);
            }
        }
        let (first, mut block) = self.unfinished.take().unwrap_or((head, Vec::new()));
        if !first.ends_with(&stream) || block.len() + payload.len() > BLOCK_BYTES_MAX {
            return None;
        }
        block.extend_from_slice(payload);
        if is_last {
            return self.put_block(first, &block);
        }
        self.unfinished = Some((first, block));
        Some(())
    }

    fn put_block(
        &mut self,
        [_, _, _, _, flags, stream @ ..]: [u8; HEAD_BYTES],
        block: &[u8],
    ) -> Option<()> {
        let block = self.table.rewrite(block)?;
        let (mut rest, mut kind, mut flags) = (&block[..], HEADERS, flags & END_STREAM);
        while kind == HEADERS || !rest.is_empty() {
            let part = rest.split_off(..rest.len().min(FRAME_BYTES_MAX))?;
            let [_, a, b, c] = (part.len() as u32).to_be_bytes();
            flags |= if rest.is_empty() { END_HEADERS } else { 0 };
            for bytes in [&[a, b, c, kind, flags][..], &stream, part] {
                self.output.extend_from_slice(bytes);
            }
            (kind, flags) = (CONTINUATION, 0);
        }
        Some(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Filtered<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, filter, report } = self.get_mut();
        let start = buffer.filled().len();
        filter.process(buffer.remaining()).ok_or(io::ErrorKind::InvalidData)?;
        if filter.output.is_empty() {
            // An idle connection keeps no buffers.
            filter.output = BytesMut::new();
            if filter.input.is_empty() {
                filter.input = BytesMut::new();
            }
            let unfinished = filter.unfinished.as_ref().map_or(0, |(_, block)| block.capacity());
            report(unfinished + filter.input.len() + filter.table.bytes);
            ready!(Pin::new(socket).poll_read(cx, buffer))?;
            let read = &buffer.filled()[start..];
            if read.len() <= filter.passing {
                filter.passing -= read.len();
                return Poll::Ready(Ok(()));
            }
            filter.input.extend_from_slice(read);
            filter.output.reserve(2 * read.len());
            buffer.set_filled(start);
            filter.process(buffer.remaining()).ok_or(io::ErrorKind::InvalidData)?;
        }
        if filter.output.is_empty() {
            // Input without output does not use up the connection's turn, so let the other tasks run.
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let count = filter.output.len().min(buffer.remaining());
        buffer.put_slice(&filter.output[..count]);
        filter.output.advance(count);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Filtered<S> {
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
        let [_, a, b, c] = (payload.len() as u32).to_be_bytes();
        [&[a, b, c, kind, flags, 0, 0, 0, 1], payload].concat()
    }

    fn filtered(input: &[u8], read_bytes: usize) -> Option<BytesMut> {
        let mut filter = Filter::default();
        for read in input.chunks(read_bytes) {
            filter.input.extend_from_slice(read);
            filter.process(usize::MAX)?;
        }
        Some(filter.output)
    }

    #[test]
    fn only_the_header_blocks_change_however_the_input_is_cut() {
        let data = frame(0, 0, b"\x44\x02/a");
        let first = frame(HEADERS, PADDED | PRIORITY | END_STREAM, b"\x02\0\0\0\0\0\x44\x02/\0\0");
        let input =
            [PREFACE, &data, &first, &frame(CONTINUATION, END_HEADERS, b"a"), &data].concat();
        let whole = frame(HEADERS, END_HEADERS | END_STREAM, b"\x04\x02/a");
        for read_bytes in 1..100 {
            assert_eq!(
                filtered(&input, read_bytes).unwrap(),
                [PREFACE, &data, &whole, &data].concat()
            );
        }
    }

    #[test]
    fn a_long_block_is_divided_and_an_endless_one_refused() {
        let full = [0x82; FRAME_BYTES_MAX];
        let start = [PREFACE, &frame(HEADERS, END_STREAM, &full)].concat();
        let long = [&start[..], &frame(CONTINUATION, END_HEADERS, &full)].concat();
        assert_eq!(filtered(&long, 1_000).unwrap(), long);
        for rest in [frame(CONTINUATION, 0, &full).repeat(4), frame(0, 0, b"")] {
            assert_eq!(filtered(&[&start[..], &rest].concat(), 1_000), None);
        }
    }

    #[test]
    fn http_1_passes_at_once() {
        assert_eq!(filtered(b"POST /", 1).unwrap(), b"POST /"[..]);
    }

    #[test]
    fn random_headers_stay_one_frame() {
        let mut rng = SeededRng::new(1);
        for _ in 0..100_000 {
            let bytes = [0, 1, 2, 3, 0x3f, 0x41, 0x7f, 0x83, 0xff];
            let payload: Vec<_> = (0..rng.below(12)).map(|_| *rng.pick(&bytes).unwrap()).collect();
            let input =
                [PREFACE, &frame(HEADERS, rng.next_u64() as u8 | END_HEADERS, &payload)].concat();
            let Some(output) = filtered(&input, 100) else { continue };
            let output = &output[PREFACE.len()..];
            assert_eq!(usize::from(output[2]), output.len() - HEAD_BYTES, "{payload:?}");
        }
    }
}
