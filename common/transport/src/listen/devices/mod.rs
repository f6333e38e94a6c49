//! A port for devices: many slow clients, which may support only TLS 1.2 and may be idle for a long time.
//!
//! A microcontroller needs seconds for a TLS handshake, and a whole fleet reconnects at once after an outage. Unlike
//! the other [ports](crate::listen::port), this port therefore allows thousands of handshakes, for a long time each. Here a
//! *handshake* is everything from accepting the connection until the device has logged in.
//!
//! * `slots`: limits the handshakes and the connections, and chooses which one to evict.
//! * `turns`: shares the thread between TLS handshakes and everything else.
//! * `certificate`: a certificate for this port alone. `authority`: client certificates from a separate authority.

mod slots;
mod turns;
mod certificate;
mod authority;

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::access::Principal;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

pub use self::authority::Issuer;
pub use self::certificate::{CertificateFileError, CertificateFiles, PortCertificate, Reload};
pub use self::slots::{CONNECTIONS_MAX, HANDSHAKES_MAX};
use self::slots::{Slot, Slots, Source};
use self::turns::Turns;
use crate::listen::port::{AcceptError, PAUSE, REVOKED, refuse};
use crate::tls::{self, Audience, Socket, Tls};
use crate::wire::connection::prepare;

/// The timeout for a device's TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// The idle time before the first TCP keepalive probe to a device. It is long because a device may sleep to save its
/// battery.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30 * 60);

/// The number of connections that are accepted before other tasks may run. Evicted connections close their sockets
/// only then.
const ACCEPTS_PER_TURN: usize = 64;

/// The certificate that a device port presents.
#[derive(Clone, Debug)]
pub enum DeviceTls {
    /// The machine's certificate from the cluster's authority.
    Cluster(Arc<Tls>),
    Own(Arc<PortCertificate>),
}

/// A connection after its TLS handshake, if the port uses TLS.
struct Secured {
    socket: Socket,
    principal: Principal,
    issuer: Option<Issuer>,
}

impl DeviceTls {
    /// Starts TLS, and identifies the device by its certificate. On an error, returns the socket and the reason, which
    /// is `None` if the device has hung up.
    async fn accept(&self, stream: TcpStream) -> Result<Secured, (TcpStream, Option<String>)> {
        let cluster = match self {
            Self::Own(own) => return own.accept(stream).await,
            Self::Cluster(cluster) => cluster,
        };
        match cluster.accept(stream, Audience::Devices).await {
            Ok((socket, Some(principal))) => {
                let issuer = (principal != Principal::Unauthenticated).then_some(Issuer::Cluster);
                Ok(Secured { socket, principal, issuer })
            }
            Ok((socket, None)) => Err((tls::into_tcp(socket), Some(REVOKED.to_owned()))),
            Err((error, stream)) => Err((stream, tls::explain(&error))),
        }
    }
}

/// The other end of a connection to a device port.
#[derive(Debug)]
pub struct DeviceVisitor {
    /// The owner of the device's certificate.
    pub principal: Principal,
    /// `None` if no certificate identifies the device.
    pub issuer: Option<Issuer>,
    pub address: SocketAddr,
    slot: Slot,
}

impl DeviceVisitor {
    /// Ends the handshake. From now on the connection counts against this user instead of its source address, and no
    /// unauthenticated client can evict it.
    pub fn acts_as(&self, who: &Principal) {
        self.slot.log_in(who);
    }
}

/// The state that the connections of one port share.
struct DevicePort<F> {
    tls: Option<DeviceTls>,
    turns: Turns,
    serve: F,
}

/// Serves each device in its own task. The port uses at most about `sockets_max` file descriptors, for handshakes and
/// connections together.
pub async fn serve_devices<S: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<DeviceTls>,
    sockets_max: usize,
    serve: impl Fn(Socket, Arc<DeviceVisitor>) -> S + Send + Sync + 'static,
) -> Infallible {
    // If this fails, the port keeps its shorter backlog. The operating system may also shorten it silently.
    let _ = SockRef::from(&listener).listen(HANDSHAKES_MAX as i32);
    let slots = Slots::new(sockets_max);
    let port = Arc::new(DevicePort { tls, turns: Turns::new(), serve });
    loop {
        for _ in 0..ACCEPTS_PER_TURN {
            let Ok((stream, address)) = listener.accept().await else {
                sleep(PAUSE).await;
                continue;
            };
            let Some((slot, evicted)) = slots.take(address, Instant::now()) else { continue };
            let port = port.clone();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = evicted => {}
                    () = port.serve(stream, address, slot) => {}
                }
            });
        }
        tokio::task::yield_now().await;
    }
}

impl<S: Future<Output = ()>, F: Fn(Socket, Arc<DeviceVisitor>) -> S> DevicePort<F> {
    async fn serve(&self, stream: TcpStream, address: SocketAddr, slot: Slot) {
        // Box the handshake, because it is large and this task may live for months.
        let serving = match Box::pin(self.secure(stream, address)).await {
            Ok(Secured { socket, principal, issuer }) => {
                (self.serve)(socket, Arc::new(DeviceVisitor { principal, issuer, address, slot }))
            }
            // A refusal is already in the audit log.
            Err(_) => return,
        };
        serving.await;
    }

    /// Configures the socket, and starts TLS if it is enabled.
    async fn secure(&self, stream: TcpStream, address: SocketAddr) -> Result<Secured, AcceptError> {
        prepare(&stream)?;
        let probes =
            TcpKeepalive::new().with_time(KEEPALIVE_IDLE).with_interval(KEEPALIVE_IDLE / 30);
        SockRef::from(&stream).set_tcp_keepalive(&probes)?;
        let Some(tls) = &self.tls else {
            let socket = Socket::Left(stream);
            return Ok(Secured { socket, principal: Principal::Unknown, issuer: None });
        };
        let handshake = self.turns.run(Source::of(address), tls.accept(stream));
        match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(secured)) => Ok(secured),
            Ok(Err((stream, why))) => Err(refuse(stream, address, why).await),
            Err(_) => {
                let seconds = HANDSHAKE_TIMEOUT.as_secs();
                let why = format!("the TLS handshake did not finish within {seconds} s");
                Err(AcceptError::audit(address, why))
            }
        }
    }
}
