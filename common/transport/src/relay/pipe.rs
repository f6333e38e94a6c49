//! Copies bytes between two sockets, until one of them closes.

use std::io::{self, ErrorKind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;

/// The maximum number of bytes that a connection buffers in each direction. An idle connection has no buffer.
const BUFFER_BYTES: usize = 16 << 10;

/// The time that one side has to read the remaining bytes after the other side has closed. It is short because a
/// connection that its target has evicted still occupies the relay during this time.
const LINGER: Duration = Duration::from_millis(100);

/// The interval at which a socket with unread input is checked for closure.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Copies bytes in both directions. Returns when either side has closed, even if the other side is not reading.
pub(super) async fn join(client: &TcpStream, target: &TcpStream, copied: &AtomicU64) {
    let linger = async |socket| {
        closed(socket).await;
        sleep(LINGER).await;
    };
    tokio::select! {
        biased;
        () = copy(target, client, copied) => {}
        () = copy(client, target, copied) => {}
        () = linger(target) => {}
        () = linger(client) => {}
    }
}

/// Waits until the peer has closed or reset the connection, without reading any data.
pub(super) async fn closed(socket: &TcpStream) {
    while socket.ready(Interest::READABLE).await.is_ok_and(|ready| !ready.is_read_closed()) {
        sleep(CHECK_INTERVAL).await;
    }
}

async fn copy(from: &TcpStream, to: &TcpStream, copied: &AtomicU64) {
    while from.readable().await.is_ok() {
        let mut buffer = Vec::with_capacity(BUFFER_BYTES);
        match from.try_read_buf(&mut buffer) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Ok(0) | Err(_) => return,
            Ok(bytes) => copied.fetch_add(bytes as u64, Ordering::Relaxed),
        };
        if write_all(to, &buffer).await.is_err() {
            // The side that failed may have sent a final response, so give the other direction time to copy it.
            return sleep(LINGER).await;
        }
        // Yield to the runtime, so that one fast connection cannot starve other connections. Waiting for readiness does
        // not yield by itself.
        consume_budget().await;
    }
}

async fn write_all(to: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match to.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == ErrorKind::WouldBlock => to.writable().await?,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
