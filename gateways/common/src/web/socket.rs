//! A gateway's socket: it fails if the client stops reading, and shares the thread with the other connections.
//! While its output is blocked, it also limits the new HTTP/2 streams that it reads.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use quorate_transport::admission::limits::{UNREAD_TIMEOUT, limits};
use quorate_transport::listen::port::Pause;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::frames::Frames;

/// A client whose output is backed up may open this many HTTP/2 streams, and another one for each `STREAM_BYTES` that it
/// reads. The library queues an answer even for a stream that no account has seen, or that was cancelled.
const BLOCKED_STREAMS_MAX: usize = 1_024;
const STREAM_BYTES: usize = 256;

/// Is told the frames so far, and the number of streams whose answers may wait for the socket.
type OnFrames = Box<dyn FnMut(&Frames, usize) + Send>;

/// The input that a connection may still read before the other tasks run.
///
/// The socket cannot tell by itself when they have run, because HTTP/2 polls it again for each request that it accepts.
#[derive(Clone, Default)]
pub(super) struct ReadTurn(Arc<AtomicUsize>);

impl ReadTurn {
    /// Runs a connection to its end, with a new turn each time that its task is polled.
    pub(super) async fn run(&self, mut connection: Pin<&mut impl Future>) {
        poll_fn(|cx| {
            self.0.store(limits().read_turn_bytes, Ordering::Relaxed);
            connection.as_mut().poll(cx).map(drop)
        })
        .await;
    }
}

pub(super) struct Socket<S> {
    inner: S,
    turn: ReadTurn,
    pause: Arc<Pause>,
    /// The timer that runs while the socket accepts no output.
    write_timeout: Option<Pin<Box<Sleep>>>,
    frames: Frames,
    on_frames: OnFrames,
    /// The output that the client must read for the streams that it has opened while the socket was blocked.
    owed_bytes: usize,
    is_blocked: bool,
}

impl<S: Unpin> Socket<S> {
    pub(super) fn new(inner: S, turn: ReadTurn, pause: Arc<Pause>, on_frames: OnFrames) -> Self {
        Self {
            inner,
            turn,
            pause,
            write_timeout: None,
            frames: Frames::default(),
            on_frames,
            owed_bytes: 0,
            is_blocked: false,
        }
    }

    fn set_blocked(&mut self, is_blocked: bool, cx: &Context<'_>) {
        if std::mem::replace(&mut self.is_blocked, is_blocked) && !is_blocked {
            // A read may have stopped without waiting for the socket.
            cx.waker().wake_by_ref();
        }
    }

    fn note_read(&mut self, bytes: &[u8]) {
        let before = self.frames.streams;
        if self.frames.note_read(bytes) {
            (self.on_frames)(&self.frames, self.owed_bytes / STREAM_BYTES);
            self.owed_bytes += (self.frames.streams - before) * STREAM_BYTES;
        }
    }

    fn note_written(&mut self, slices: &[io::IoSlice<'_>], written: usize) -> usize {
        let mut left = written;
        for slice in slices {
            let part = &slice[..left.min(slice.len())];
            self.frames.note_written(part);
            left -= part.len();
        }
        self.owed_bytes = self.owed_bytes.saturating_sub(written);
        written
    }

    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.inner), cx);
        self.set_blocked(written.is_pending(), cx);
        if written.is_ready() {
            self.write_timeout = None;
            return written;
        }
        ready!(
            self.write_timeout
                .get_or_insert_with(|| Box::pin(sleep(UNREAD_TIMEOUT)))
                .as_mut()
                .poll(cx)
        );
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.pause.poll_end(cx));
        if !self.is_blocked {
            self.owed_bytes = 0;
        } else if self.owed_bytes >= BLOCKED_STREAMS_MAX * STREAM_BYTES {
            return Poll::Pending;
        }
        // HTTP/2 would otherwise read thousands of requests before the first one is charged.
        let left = self.turn.0.load(Ordering::Relaxed);
        if left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if left == limits().read_turn_bytes {
            self.frames.unread_data = 0;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.min(buffer.remaining())));
        let read = Pin::new(&mut self.inner).poll_read(cx, &mut part);
        let bytes = part.filled().len();
        self.note_read(part.filled());
        buffer.advance(bytes);
        self.turn.0.store(left - bytes, Ordering::Relaxed);
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(cx, |inner, cx| inner.poll_write(cx, bytes))
            .map_ok(|it| self.note_written(&[io::IoSlice::new(bytes)], it))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(cx, |inner, cx| inner.poll_write_vectored(cx, slices))
            .map_ok(|it| self.note_written(slices, it))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush that succeeds does not stop the timer: without TLS, it does nothing.
        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
        self.set_blocked(flushed.is_pending(), cx);
        match flushed {
            Poll::Ready(outcome) => Poll::Ready(outcome),
            Poll::Pending => self.poll_output(cx, |_, _| Poll::Pending),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, AsyncWrite::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;
    use crate::web::frames::{HEADERS, PREFACE, frame};

    #[tokio::test]
    async fn new_streams_wait_while_output_is_backed_up_but_bodies_do_not() {
        let start = [PREFACE, &frame(0, 1, 1).repeat(5_000)].concat();
        let mut input = start.clone();
        input.extend((1..5_000).flat_map(|stream| frame(HEADERS, stream, 1)));
        let (mut client, output) = tokio::io::duplex(STREAM_BYTES);
        let turn = ReadTurn(Arc::new(usize::MAX.into()));
        let mut socket = Socket::new(
            tokio::io::join(&input[..], output),
            turn,
            Arc::default(),
            Box::new(|_, _| {}),
        );
        let cx = &mut Context::from_waker(Waker::noop());
        let mut buffer = [0; STREAM_BYTES];
        for wanted in [start.len() + 10 * BLOCKED_STREAMS_MAX - 1, 10, 10] {
            while Pin::new(&mut socket).poll_write(cx, &buffer).is_ready() {}
            let read_byte = |_: &&u8| {
                Pin::new(&mut socket).poll_read(cx, &mut ReadBuf::new(&mut [0])).is_ready()
            };
            assert_eq!(input.iter().take_while(read_byte).count(), wanted);
            assert!(Pin::new(&mut client).poll_read(cx, &mut ReadBuf::new(&mut buffer)).is_ready());
        }
    }

    #[tokio::test]
    async fn a_task_reads_one_turn_of_input_however_often_it_polls() {
        let (input, turn) = (vec![7; 1 << 20], ReadTurn::default());
        let mut socket = Socket::new(&input[..], turn.clone(), Arc::default(), Box::new(|_, _| {}));
        let reading = std::pin::pin!(async {
            let mut buffer = vec![0; 1 << 20];
            for _ in 0..2 {
                let mut read = ReadBuf::new(&mut buffer);
                for _ in 0..5 {
                    let _ = Pin::new(&mut socket)
                        .poll_read(&mut Context::from_waker(Waker::noop()), &mut read);
                }
                assert_eq!(read.filled().len(), limits().read_turn_bytes);
                tokio::task::yield_now().await;
            }
        });
        turn.run(reading).await;
    }
}
