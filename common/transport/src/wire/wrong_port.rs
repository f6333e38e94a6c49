//! Tells a client of Quorate's own protocol that it has dialed the port of a gateway.
//!
//! A gateway responds to a hello with `QUOR` and the four letters of its protocol, and closes the connection. A gateway
//! port without TLS sends the same response to the start of a TLS handshake. This tells the client that the failure is
//! not caused by overload, so the client probes the port again without TLS.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::wire::hello::MAGIC;

/// The first bytes of a TLS handshake. No gateway protocol starts with these bytes.
const TLS_START: &[u8] = &[22, 3];

/// The name of a gateway's protocol. In lower case, it is also the option that sets the port.
pub type Protocol = [u8; 4];

/// Describes the kind of port whose response to a hello starts with these bytes, if the kind is known.
pub(crate) fn identify(start: [u8; 8]) -> Option<String> {
    match start {
        [b'Q', b'U', b'O', b'R', name @ ..] if name.iter().all(u8::is_ascii_alphabetic) => {
            let name = String::from_utf8_lossy(&name);
            Some(format!("Quorate's {name} port (--{})", name.to_lowercase()))
        }
        // The second pattern is the first frame that an HTTP/2 server sends.
        [b'H', b'T', b'T', b'P', b'/', ..] | [0, 0, _, 4, 0, 0, 0, 0] => {
            Some("an HTTP or gRPC port, such as an etcd or dashboard port".to_owned())
        }
        _ => None,
    }
}

/// Wraps a connection to a gateway. If the connection starts with a Quorate hello, the guard responds to the hello, and
/// the gateway's first read fails.
#[derive(Debug)]
pub struct HelloGuard<S> {
    socket: S,
    /// `None` after the first read.
    protocol: Option<Protocol>,
}

impl<S> HelloGuard<S> {
    pub fn new(socket: S, protocol: Protocol) -> Self {
        Self { socket, protocol: Some(protocol) }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for HelloGuard<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(cx, buffer))?;
        let start = &buffer.filled()[before..];
        let is_hello = start.starts_with(MAGIC) || start.starts_with(TLS_START);
        let Some(protocol) = self.protocol.take().filter(|_| is_hello) else {
            return Poll::Ready(Ok(()));
        };
        buffer.set_filled(before);
        // Polling once is enough, because a hello arrives in one piece and a new connection has buffer space for the
        // response. Read the rest of the hello, because closing with unread bytes sends a reset, which could discard
        // the response.
        let mut socket = Pin::new(&mut self.socket);
        let _ = socket.as_mut().poll_read(cx, &mut ReadBuf::new(&mut [0; 4_096]));
        let _ = socket.as_mut().poll_write(cx, [*b"QUOR", protocol].as_flattened());
        let _ = socket.poll_flush(cx);
        Poll::Ready(Err(io::Error::other(
            "a client of Quorate's native protocol connected to this port",
        )))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HelloGuard<S> {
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
        slices: &[IoSlice<'_>],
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn only_a_hello_at_the_start_is_answered() {
        let (mut client, socket) = duplex(64);
        let mut guard = HelloGuard::new(socket, *b"HTTP");
        let mut bytes = [0; 8];
        for sent in [b"anything", MAGIC] {
            client.write_all(sent).await.unwrap();
            guard.read_exact(&mut bytes).await.unwrap();
            assert_eq!(&bytes, sent);
        }

        for start in [MAGIC, TLS_START] {
            let (mut client, socket) = duplex(64);
            client.write_all(start).await.unwrap();
            HelloGuard::new(socket, *b"HTTP").read_exact(&mut bytes).await.unwrap_err();
            client.read_exact(&mut bytes).await.unwrap();
            assert_eq!(identify(bytes).unwrap(), "Quorate's HTTP port (--http)");
        }
    }

    #[test]
    fn other_servers_of_http_are_recognised() {
        assert!(identify(*b"HTTP/1.1").is_some());
        assert!(identify([0, 0, 6, 4, 0, 0, 0, 0]).is_some());
        assert_eq!(identify(*b"SSH-2.0-"), None);
    }
}
