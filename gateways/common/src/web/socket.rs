//! A gateway's socket: it fails if the client stops reading, and shares the thread with the other connections.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};

use quorate_transport::admission::limits::{UNREAD_TIMEOUT, limits};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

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
    /// The timer that runs while the socket accepts no output.
    write_timeout: Option<Pin<Box<Sleep>>>,
}

impl<S: Unpin> Socket<S> {
    pub(super) fn new(inner: S, turn: ReadTurn) -> Self {
        Self { inner, turn, write_timeout: None }
    }

    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        write: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let written = write(Pin::new(&mut self.inner), cx);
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
        // HTTP/2 would otherwise read thousands of requests before the first one is charged.
        let left = self.turn.0.load(Ordering::Relaxed);
        if left == 0 {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.min(buffer.remaining())));
        let read = Pin::new(&mut self.inner).poll_read(cx, &mut part);
        let bytes = part.filled().len();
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
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_output(cx, |inner, cx| inner.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A flush that succeeds does not stop the timer: without TLS, it does nothing.
        let flushed = Pin::new(&mut self.inner).poll_flush(cx);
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

    #[tokio::test]
    async fn a_task_reads_one_turn_of_input_however_often_it_polls() {
        let (input, turn) = (vec![7; 1 << 20], ReadTurn::default());
        let mut socket = Socket::new(&input[..], turn.clone());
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
