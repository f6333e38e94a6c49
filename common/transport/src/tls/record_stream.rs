//! The socket below TLS.

use std::io::{Error, ErrorKind, IoSlice, Result};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::SystemTime;

use quorate_protocol::access::Serial;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::revocations::Revocations;
use crate::sync::Mutex;

/// A TCP stream that writes a single TLS record with `send`. rustls always requests `writev`, which takes a slower path
/// through the kernel's file layer.
#[derive(Debug)]
pub struct RecordStream {
    pub(crate) tcp: TcpStream,
    /// A second handle to the socket, used to close the connection when the peer's certificate is revoked.
    pub(crate) handle: Option<Arc<socket2::Socket>>,
    /// The expiry time of the peer's user certificate. Reads and writes fail after this time.
    pub(crate) expires: Option<SystemTime>,
    /// Reads and writes also fail once this serial is in this list.
    pub(super) revocable: Option<(Serial, Arc<Mutex<Revocations>>)>,
}

impl RecordStream {
    pub(crate) fn new(tcp: TcpStream) -> Self {
        Self { tcp, handle: None, expires: None, revocable: None }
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
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<Result<()>> {
        self.check_certificate()?;
        self.tcp().poll_read(cx, to)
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
