//! The socket above TLS.

use std::io::{Error, IoSlice, Result};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncBufRead as _, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use super::record_stream::RecordStream;

/// A TLS connection after its handshake. It tells its [`RecordStream`] whenever the input has produced data.
#[derive(Debug)]
pub struct Session {
    pub(super) stream: TlsStream<RecordStream>,
    /// An error that came after some data. The next read returns it.
    failure: Option<Error>,
}

impl Session {
    pub(crate) fn new(stream: impl Into<TlsStream<RecordStream>>) -> Box<Self> {
        Box::new(Self { stream: stream.into(), failure: None })
    }

    fn stream(&mut self) -> Pin<&mut TlsStream<RecordStream>> {
        Pin::new(&mut self.stream)
    }
}

impl AsyncRead for Session {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        let mut has_data = false;
        while self.failure.is_none() && to.remaining() > 0 {
            match self.stream().poll_fill_buf(cx) {
                Poll::Pending if !has_data => return Poll::Pending,
                Poll::Pending | Poll::Ready(Ok([])) => break,
                Poll::Ready(Ok(data)) => {
                    let count = data.len().min(to.remaining());
                    to.put_slice(&data[..count]);
                    self.stream().consume(count);
                    self.stream.get_mut().0.allow_next_record();
                    has_data = true;
                }
                Poll::Ready(Err(error)) => self.failure = Some(error),
            }
        }
        Poll::Ready(self.failure.take_if(|_| !has_data).map_or(Ok(()), Err))
    }
}

impl AsyncWrite for Session {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<Result<usize>> {
        self.stream().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.stream().poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.stream().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.stream().poll_shutdown(cx)
    }
}
