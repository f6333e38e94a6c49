//! A port for devices: many slow clients, which may support only TLS 1.2 and may be idle for a long time.
//!
//! A microcontroller needs seconds for a TLS handshake, and a whole fleet reconnects at once after an outage. Unlike
//! the other [ports](crate::listen::port), this port therefore gives a handshake a grace that lasts until its timeout.
//! Here a *handshake* is everything from accepting the connection until the device has logged in.

use std::sync::Arc;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};

use super::certificate::{PortTls, Secured};
use super::port::{AcceptError, Port, Visitor, secure_visitor};
use crate::admission::audit::Origin;
use crate::admission::limits::DEVICE_PORT;
use crate::admission::owner::SourceAddress;
use crate::admission::turns::Turns;
use crate::tls::{Audience, Socket};

/// The idle time before the first TCP keepalive probe to a device. It is long because a device may sleep to save its
/// battery.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30 * 60);

/// Serves each device in its own task.
pub async fn serve_devices<S: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<PortTls>,
    serve: impl Fn(Socket, Arc<Visitor>) -> S + Send + Sync + 'static,
) -> ! {
    let handshake = |stream, device, turns| secure(stream, device, tls.clone(), turns);
    Port::new(listener, &DEVICE_PORT).serve(handshake, serve).await
}

/// Configures the socket, and starts TLS if it is enabled.
async fn secure(
    stream: TcpStream,
    device: Origin,
    tls: Option<PortTls>,
    turns: Arc<Turns<SourceAddress>>,
) -> Result<Secured, AcceptError> {
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 30);
    SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    secure_visitor(stream, device, tls.map(|tls| (tls, Audience::Devices)), turns).await
}
