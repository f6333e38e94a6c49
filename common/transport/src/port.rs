//! A listening port, and the handshakes in progress on it. Our own protocol, etcd's and HTTP all accept through it.
//!
//! A refusal goes to the audit log as soon as it is decided. The handshake may never end: the dialer can hang up or
//! stall before it has heard the verdict.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use crate::audit;
use crate::connection::prepare;
use crate::connection_limit::{ConnectionLimit, ConnectionSlot};
use crate::hello::HELLO_TIMEOUT_MS;
use crate::service::Service;
use crate::tls::{self, Audience, Socket, Tls};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;

/// The most handshakes in progress. The next connection aborts the oldest, so silent ones cannot lock anybody out.
pub const HANDSHAKES_MAX: usize = 128;

/// How long each step of a handshake may take.
const STEP_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);

/// The pause after the system failed to accept a connection (out of file descriptors, mostly).
const PAUSE: Duration = Duration::from_millis(50);

/// How long a TLS handshake is safe from newer connections. Many clients reconnect at once after a restart, and they
/// should queue instead of aborting one another.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(500);

/// A device may sleep to save its battery. The system asks whether it is still there only after so long a silence.
const DEVICE_IDLE: Duration = Duration::from_secs(30 * 60);

pub(crate) const REVOKED: &str = "the peer's certificate is revoked";

/// Why a connection was not accepted. The port stays open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct AcceptError {
    why: String,
    /// The dialer is a server of this other cluster, and expected one of its own at this address.
    pub called_by: Option<ClusterId>,
}

impl From<String> for AcceptError {
    fn from(why: String) -> Self {
        Self { why, called_by: None }
    }
}

impl AcceptError {
    /// A failure that does not belong in the audit log, such as a port scan or a peer of another version.
    pub(crate) fn new(dialer: impl Display, why: impl Display) -> Self {
        Self::from(format!("rejected a connection from {dialer}: {why}"))
    }

    /// Writes a refusal to the audit log, and returns it.
    pub(crate) fn audit(dialer: impl Display, why: impl Display) -> Self {
        let error = Self::new(dialer, why);
        audit::refusal(&Principal::Stranger, &error);
        error
    }
}

impl From<io::Error> for AcceptError {
    fn from(error: io::Error) -> Self {
        Self::from(format!("the connection failed: {error}"))
    }
}

/// A listening port whose handshakes end in a `T`.
///
/// It accepts connections only while [`accept`](Self::accept) is polled. Dropping it closes the port and aborts the
/// handshakes.
#[derive(Debug)]
pub struct Port<T> {
    pub(crate) listener: TcpListener,
    handshakes: JoinSet<Result<T, AcceptError>>,
    /// The handles of `handshakes`, oldest first; some may have finished.
    handles: VecDeque<Handshake>,
    /// How old a handshake must be before a new connection may abort it.
    grace: Duration,
    /// When the pause after a failure ends. Kept here because callers often drop [`accept`](Self::accept).
    resume_at: Instant,
}

#[derive(Debug)]
struct Handshake {
    task: AbortHandle,
    dialer: SocketAddr,
    began: Instant,
}

impl<T: Send + 'static> Port<T> {
    /// While [`HANDSHAKES_MAX`] handshakes are younger than `grace`, new connections wait in the system's queue.
    #[must_use]
    pub fn new(listener: TcpListener, grace: Duration) -> Self {
        let handshakes = JoinSet::new();
        let handles = VecDeque::new();
        let resume_at = Instant::now();
        Self { listener, handshakes, handles, grace, resume_at }
    }

    /// Starts `handshake` for each new connection, and returns the outcome of the next one that ends. Cancel-safe.
    ///
    /// # Errors
    /// Why one connection failed. Call again: the port goes on, after a pause if the system needs it.
    pub async fn accept<H>(
        &mut self,
        handshake: impl Fn(TcpStream, SocketAddr) -> H,
    ) -> Result<T, AcceptError>
    where
        H: Future<Output = Result<T, AcceptError>> + Send + 'static,
    {
        loop {
            let began = self.oldest_if_full().map(|oldest| oldest.began);
            let at = began.map_or(self.resume_at, |began| self.resume_at.max(began + self.grace));
            let connection = async {
                sleep_until(at).await;
                self.listener.accept().await
            };
            tokio::select! {
                Some(done) = self.handshakes.join_next() => {
                    // An aborted handshake has no outcome.
                    if let Ok(outcome) = done { return outcome }
                }
                incoming = connection => match incoming {
                    Ok((stream, dialer)) => {
                        self.make_room();
                        let task = self.handshakes.spawn(handshake(stream, dialer));
                        self.handles.push_back(Handshake { task, dialer, began: Instant::now() });
                    }
                    Err(error) => {
                        self.resume_at = Instant::now() + PAUSE;
                        return Err(AcceptError::from(format!(
                            "temporarily unable to accept connections: {error}; if this persists, \
                             raise the open file limit"
                        )));
                    }
                },
            }
        }
    }

    /// The oldest handshake, if there is no room for another.
    fn oldest_if_full(&mut self) -> Option<&Handshake> {
        self.handles.retain(|handshake| !handshake.task.is_finished());
        self.handles.front().filter(|_| self.handles.len() >= HANDSHAKES_MAX)
    }

    fn make_room(&mut self) {
        if let Some(oldest) = self.oldest_if_full() {
            oldest.task.abort();
            AcceptError::audit(oldest.dialer, "too many handshakes are in progress");
            self.handles.pop_front();
        }
    }
}

/// The other end of a connection to a gateway.
#[derive(Debug)]
pub struct Visitor {
    /// The owner of its certificate.
    pub principal: Principal,
    /// Where it connects from.
    pub address: SocketAddr,
    slot: ConnectionSlot,
}

impl Visitor {
    /// Notes a request of somebody who was let in. Until then, the connection counts as a stranger's.
    pub fn acts_as(&self, who: &Principal) {
        self.slot.used_by(who);
    }
}

/// Serves each connection of another protocol in its own task. With `connections_max` open, a new one takes the place
/// of another: see [`connection_limit`](crate::connection_limit).
pub async fn serve_each<S: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    connections_max: usize,
    serve: impl Fn(Socket, Arc<Visitor>) -> S,
) -> Infallible {
    serve_audience(Audience::Programs, listener, tls, connections_max, serve).await
}

/// As [`serve_each`], for devices: they may have only TLS 1.2, and may be silent for long.
pub async fn serve_devices<S: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    connections_max: usize,
    serve: impl Fn(Socket, Arc<Visitor>) -> S,
) -> Infallible {
    serve_audience(Audience::Devices, listener, tls, connections_max, serve).await
}

async fn serve_audience<S: Future<Output = ()> + Send + 'static>(
    audience: Audience,
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
    connections_max: usize,
    serve: impl Fn(Socket, Arc<Visitor>) -> S,
) -> Infallible {
    let limit = ConnectionLimit::new(connections_max, true);
    let mut port = Port::new(listener, HANDSHAKE_GRACE);
    let handshake = |stream, dialer| {
        let tls = tls.clone();
        async move {
            let (socket, peer) = secure(stream, dialer, tls.as_deref(), audience).await?;
            Ok((socket, peer.ok_or_else(|| AcceptError::audit(dialer, REVOKED))?, dialer))
        }
    };
    loop {
        // An error concerns one connection. If that was refused, it is in the audit log already.
        let Ok((socket, principal, address)) = port.accept(handshake).await else { continue };
        let Some(slot) = limit.take(Service::Unknown, &Principal::Stranger) else { continue };
        let visitor = Arc::new(Visitor { principal, address, slot });
        let serving = serve(socket, visitor.clone());
        tokio::spawn(async move {
            let evicted =
                poll_fn(
                    |cx| if visitor.slot.is_evicted(cx) { Poll::Ready(()) } else { Poll::Pending },
                );
            tokio::select! {
                () = serving => {}
                () = evicted => {}
            }
        });
    }
}

/// The first step of a handshake: starts TLS if it is on, and identifies the dialer by its certificate: `None`
/// if that is revoked.
///
/// # Errors
/// If the dialer is refused, is too slow, or hangs up.
pub(crate) async fn secure(
    stream: TcpStream,
    dialer: impl Display + Copy,
    tls: Option<&Tls>,
    audience: Audience,
) -> Result<(Socket, Option<Principal>), AcceptError> {
    prepare(&stream)?;
    if audience == Audience::Devices {
        let probes = TcpKeepalive::new().with_time(DEVICE_IDLE).with_interval(DEVICE_IDLE / 30);
        SockRef::from(&stream).set_tcp_keepalive(&probes)?;
    }
    let Some(tls) = tls else { return Ok((Socket::Left(stream), Some(Principal::Unknown))) };
    let (error, stream) = match in_time(dialer, tls.accept(stream, audience)).await? {
        Ok(secured) => return Ok(secured),
        Err(failed) => failed,
    };
    let refusal = match tls::explain(&error) {
        Some(why) => AcceptError::audit(dialer, format_args!("the TLS handshake failed: {why}")),
        None => AcceptError::new(dialer, "the peer closed the connection"),
    };
    let _ = timeout(STEP_TIMEOUT, drain(stream)).await;
    Err(refusal)
}

/// Limits the time of one step of a handshake.
pub(crate) async fn in_time<T>(
    dialer: impl Display,
    step: impl Future<Output = T>,
) -> Result<T, AcceptError> {
    let late = |_| {
        AcceptError::audit(
            dialer,
            format!("the peer sent no handshake within {HELLO_TIMEOUT_MS} ms"),
        )
    };
    timeout(STEP_TIMEOUT, step).await.map_err(late)
}

/// Reads what a refused dialer still sends. Otherwise a TCP reset could destroy the alert that tells it why.
async fn drain(mut stream: TcpStream) {
    // Fails if the dialer is gone, which does not matter.
    let _ = stream.shutdown().await;
    let mut rest = [0; 1_024];
    while matches!(stream.read(&mut rest).await, Ok(read) if read > 0) {}
}
