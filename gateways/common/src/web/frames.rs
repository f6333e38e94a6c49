//! Counts the frames that make an HTTP/2 connection grow.
//!
//! The h2 crate keeps tables of streams and frames, and buffers for headers, and never shrinks them. They outlive the requests that
//! were charged, and also hold streams that never became a request. The crate does not tell their size, so it is estimated
//! from the frames.

use std::time::Duration;

use tokio::time::Instant;

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub(super) const HEAD_BYTES: usize = 9;

const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const CONTINUATION: u8 = 9;

/// The time for which the h2 crate remembers a stream that it has reset.
const RESET_LASTS: Duration = Duration::from_secs(5);

/// Finds the heads of the frames in one direction.
#[derive(Default)]
struct Heads {
    /// The part of the next head that has arrived.
    head: Vec<u8>,
    /// The number of bytes before that head.
    rest: usize,
}

impl Heads {
    fn next(&mut self, bytes: &mut &[u8]) -> Option<[u8; HEAD_BYTES]> {
        let skipped = bytes.len().min(self.rest);
        self.rest -= skipped;
        *bytes = &bytes[skipped..];
        self.head.extend(bytes.split_off(..bytes.len().min(HEAD_BYTES - self.head.len()))?);
        let head @ [a, b, c, ..] = *self.head.first_chunk::<HEAD_BYTES>()?;
        self.head.clear();
        self.rest = u32::from_be_bytes([0, a, b, c]) as usize;
        Some(head)
    }
}

/// The frames of one connection so far.
#[derive(Default)]
pub(super) struct Frames {
    /// `None` until the first bytes have arrived.
    is_http2: Option<bool>,
    input: Heads,
    output: Heads,
    last_stream: u32,
    /// The number of streams that the client has opened.
    pub(super) streams: usize,
    /// The size of the last header block.
    block_bytes: usize,
    pub(super) largest_block_bytes: usize,
    /// The number of DATA frames in this turn. They wait in the h2 crate until the tasks of their requests run.
    pub(super) unread_data: usize,
    /// The numbers of streams that were reset in the previous period and in the current one.
    resets: [usize; 2],
    period_ends: Option<Instant>,
}

impl Frames {
    /// Returns whether the input has any frame of a request.
    pub(super) fn note_read(&mut self, mut bytes: &[u8]) -> bool {
        let mut has_requests = false;
        while self.is_http2 != Some(false)
            && let Some(head @ [_, _, _, kind, _, a, b, c, d]) = self.input.next(&mut bytes)
        {
            if self.is_http2.is_none() {
                self.is_http2 = Some(PREFACE.starts_with(&head));
                self.input.rest = PREFACE.len() - HEAD_BYTES;
            } else if kind == DATA {
                self.unread_data += 1;
                has_requests = true;
            } else if matches!(kind, HEADERS | CONTINUATION) {
                // The highest bit is reserved.
                let stream = u32::from_be_bytes([a & 0x7f, b, c, d]);
                self.streams += usize::from(stream > self.last_stream);
                self.last_stream = self.last_stream.max(stream);
                self.block_bytes =
                    self.input.rest + if kind == HEADERS { 0 } else { self.block_bytes };
                self.largest_block_bytes = self.largest_block_bytes.max(self.block_bytes);
                has_requests = true;
            }
        }
        self.forget_old_resets();
        has_requests
    }

    fn forget_old_resets(&mut self) {
        while let Some(end) = self.period_ends.take_if(|end| Instant::now() >= *end) {
            self.period_ends = (self.resets[1] > 0).then(|| end + RESET_LASTS);
            self.resets = [self.resets[1], 0];
        }
    }

    pub(super) fn note_written(&mut self, mut bytes: &[u8]) {
        while self.is_http2 == Some(true)
            && let Some([_, _, _, kind, ..]) = self.output.next(&mut bytes)
        {
            if kind == RST_STREAM {
                self.forget_old_resets();
                self.period_ends.get_or_insert_with(|| Instant::now() + RESET_LASTS);
                self.resets[1] += 1;
            }
        }
    }

    /// Returns at least the number of streams that this side has reset, and still remembers.
    pub(super) fn recent_resets(&self) -> usize {
        self.resets.iter().sum()
    }
}

#[cfg(test)]
pub(super) fn frame(kind: u8, stream: u32, length: u8) -> Vec<u8> {
    [&[0, 0, length, kind, 0][..], &stream.to_be_bytes(), &vec![1; length.into()]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailers_and_continuations_open_no_stream_however_the_input_is_divided() {
        let input = [
            PREFACE,
            &frame(HEADERS, 1, 20),
            &frame(CONTINUATION, 1, 30),
            &frame(HEADERS, 3, 0),
            &frame(HEADERS, 1, 40),
        ]
        .concat();
        for size in 1..input.len() {
            let mut frames = Frames::default();
            for part in input.chunks(size) {
                frames.note_read(part);
            }
            assert_eq!((frames.streams, frames.largest_block_bytes), (2, 50));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn old_resets_are_forgotten() {
        let mut frames = Frames::default();
        frames.note_read(PREFACE);
        for (new, recent) in [(100, 100), (10, 110), (1, 11)] {
            frames.note_written(&frame(RST_STREAM, 1, 4).repeat(new));
            assert_eq!(frames.recent_resets(), recent);
            tokio::time::advance(RESET_LASTS).await;
        }
        tokio::time::advance(RESET_LASTS).await;
        frames.note_read(&frame(HEADERS, 1, 0));
        assert_eq!(frames.recent_resets(), 0);
    }
}
