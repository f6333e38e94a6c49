//! A port for devices: many slow clients, which may support only TLS 1.2 and may be idle for a long time.
//!
//! A microcontroller needs seconds for a TLS handshake, and a whole fleet reconnects at once after an outage. Unlike
//! the other [ports](crate::listen::port), this port therefore allows a long time for each handshake. Here a
//! *handshake* is everything from accepting the connection until the device has logged in.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::access::Principal;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::certificate::{PortTls, Secured};
use super::port::{AcceptError, Port, Visitor, prepare_accepted, refuse};
use crate::admission::audit::Origin;
use crate::admission::limits::DEVICE_PORT;
use crate::admission::owner::SourceAddress;
use crate::admission::turns::Turns;
use crate::tls::{Audience, Socket};

/// The timeout for a device's TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = DEVICE_PORT.grace;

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
    prepare_accepted(&stream)?;
    let probes = TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 30);
    SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    let Some(tls) = tls else {
        return Ok(Secured::by_cluster(Socket::Left(stream), Principal::Unknown));
    };
    let handshake =
        turns.run_in_steps(SourceAddress::of(device.ip()), tls.accept(stream, Audience::Devices));
    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(secured)) => Ok(secured),
        Ok(Err((stream, why))) => Err(refuse(stream, device, why).await),
        Err(_) => {
            let seconds = HANDSHAKE_TIMEOUT.as_secs();
            let why = format!("the TLS handshake did not finish within {seconds} s");
            Err(AcceptError::audit(device, why))
        }
    }
}
