//! A gateway's socket: it fails if the client stops reading, and shares the thread with the other connections.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use quorate_transport::admission::limits::{UNREAD_TIMEOUT, limits};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

pub(super) struct Socket<S> {
    inner: S,
    /// The input since the connection last waited.
    read_bytes: usize,
    /// The timer that runs while the socket accepts no output.
    write_timeout: Option<Pin<Box<Sleep>>>,
}

impl<S: Unpin> Socket<S> {
    pub(super) fn new(inner: S) -> Self {
        Self { inner, read_bytes: 0, write_timeout: None }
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
        let left = limits().read_turn_bytes.saturating_sub(self.read_bytes);
        if left == 0 {
            self.read_bytes = 0;
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut part = ReadBuf::new(buffer.initialize_unfilled_to(left.min(buffer.remaining())));
        let read = Pin::new(&mut self.inner).poll_read(cx, &mut part);
        let bytes = part.filled().len();
        buffer.advance(bytes);
        self.read_bytes = if read.is_ready() { self.read_bytes + bytes } else { 0 };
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
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn one_read_takes_at_most_one_turn_of_input() {
        let input = vec![7; 1 << 20];
        let mut socket = Socket::new(&input[..]);
        assert_eq!(socket.read(&mut vec![0; 1 << 20]).await.unwrap(), limits().read_turn_bytes);
    }
}
