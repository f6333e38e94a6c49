//! The socket below TLS.
//!
//! rustls keeps up to 64 KiB of an unfinished handshake message, even after the handshake, and has no setting for that. So
//! this socket limits the input that produces no data.

use std::io::{Error, ErrorKind, IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::SystemTime;

use quorate_protocol::access::Serial;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::rustls;

use super::revocations::Revocations;
use crate::sync::Mutex;

/// The input that is allowed between two pieces of data: the largest record, and a few short messages of TLS itself.
const RECORD_BYTES: usize = 20 << 10;

/// The further input that is allowed before the first data, mostly for the peer's certificates.
const HANDSHAKE_BYTES: usize = 12 << 10;

/// The size of one read. The read that completes a record may add this much to the next one's allowance.
const READ_BYTES: usize = 8 << 10;

/// A TCP stream that writes a single TLS record with `send`. rustls always requests `writev`, which takes a slower path
/// through the kernel's file layer.
#[derive(Debug)]
pub(crate) struct RecordStream {
    pub(crate) tcp: TcpStream,
    /// A second handle to the socket, used to close the connection when the peer's certificate is revoked.
    pub(crate) handle: Option<Arc<socket2::Socket>>,
    /// The expiry time of the peer's user certificate. Reads and writes fail after this time.
    pub(crate) expires: Option<SystemTime>,
    /// Reads and writes also fail once this serial is in this list.
    pub(super) revocable: Option<(Serial, Arc<Mutex<Revocations>>)>,
    /// The input that may still be read before TLS has to produce data.
    allowed_bytes: usize,
}

impl RecordStream {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        let allowed_bytes = HANDSHAKE_BYTES + RECORD_BYTES;
        Self { tcp, handle: None, expires: None, revocable: None, allowed_bytes }
    }

    pub(super) fn allow_next_record(&mut self) {
        self.allowed_bytes = RECORD_BYTES;
    }

    fn check_certificate(&self) -> Result<()> {
        let abort = |why| Err(Error::new(ErrorKind::ConnectionAborted, why));
        if self.expires.is_some_and(|at| SystemTime::now() > at) {
            return abort("the peer's certificate has expired");
        }
        match &self.revocable {
            Some((serial, list)) if list.lock().serials.contains(serial) => {
                abort("the peer's certificate is revoked")
            }
            _ => Ok(()),
        }
    }

    fn tcp(self: Pin<&mut Self>) -> Pin<&mut TcpStream> {
        Pin::new(&mut self.get_mut().tcp)
    }
}

impl AsyncRead for RecordStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        self.check_certificate()?;
        if self.allowed_bytes == 0 {
            let why = "the peer's TLS messages are too long; use a shorter certificate chain";
            let error = rustls::Error::General(why.to_owned());
            return Poll::Ready(Err(Error::new(ErrorKind::InvalidData, error)));
        }
        let room = to.remaining().min(READ_BYTES).min(self.allowed_bytes);
        let mut part = ReadBuf::new(to.initialize_unfilled_to(room));
        ready!(self.as_mut().tcp().poll_read(cx, &mut part))?;
        let count = part.filled().len();
        to.advance(count);
        self.allowed_bytes -= count;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RecordStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<Result<usize>> {
        self.check_certificate()?;
        self.tcp().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        records: &[IoSlice<'_>],
    ) -> Poll<Result<usize>> {
        self.check_certificate()?;
        match records {
            [record] => self.poll_write(cx, record),
            _ => self.tcp().poll_write_vectored(cx, records),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.tcp().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<()>> {
        self.tcp().poll_shutdown(cx)
    }
}
