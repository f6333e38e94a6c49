//! A listening port, and the handshakes in progress on it. Quorate's own protocol, the etcd API and HTTP all accept
//! connections through this module.
//!
//! A refusal is written to the audit log as soon as it is decided, because the handshake may never finish: the dialer
//! can hang up or stall before it receives the verdict.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};

use crate::admission::audit;
use crate::service::Service;
use crate::tls::{self, Audience, Socket, Tls};
use crate::wire::connection::prepare;
use crate::wire::connection_limit::{ConnectionLimit, ConnectionSlot};
use crate::wire::hello::HELLO_TIMEOUT_MS;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;

/// The maximum number of handshakes in progress. A further connection aborts the oldest handshake, so stalled
/// handshakes cannot lock anyone out.
pub const HANDSHAKES_MAX: usize = 128;

/// The timeout for each step of a handshake.
const STEP_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);

/// The pause after the system failed to accept a connection (out of file descriptors, mostly).
pub(crate) const PAUSE: Duration = Duration::from_millis(50);

/// The grace period during which newer connections cannot abort a TLS handshake. Many clients reconnect at once after a
/// restart, and they should queue instead of aborting one another.
const HANDSHAKE_GRACE: Duration = Duration::from_millis(500);

pub(crate) const REVOKED: &str = "the peer's certificate is revoked";

/// The reason why a connection was not accepted. The port stays open.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct AcceptError {
    why: String,
    /// Set if the dialer is a server of a different cluster that expected one of its own servers at this address.
    /// Contains the dialer's cluster id.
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
        audit::refusal(&Principal::Unauthenticated, &error);
        error
    }
}

impl From<io::Error> for AcceptError {
    fn from(error: io::Error) -> Self {
        Self::from(format!("the connection failed: {error}"))
    }
}

/// A listening port whose handshakes produce a `T`.
///
/// The port accepts connections only while [`accept`](Self::accept) is polled. Dropping this value closes the port and
/// aborts the handshakes.
#[derive(Debug)]
pub struct Port<T> {
    pub(crate) listener: TcpListener,
    handshakes: JoinSet<Result<T, AcceptError>>,
    /// The handles of `handshakes`, oldest first; some may have finished.
    handles: VecDeque<Handshake>,
    /// The minimum age of a handshake before a new connection may abort it.
    grace: Duration,
    /// The end of the pause after a failure. It is stored here because callers often cancel [`accept`](Self::accept).
    resume_at: Instant,
}

#[derive(Debug)]
struct Handshake {
    task: AbortHandle,
    dialer: SocketAddr,
    began: Instant,
}

impl<T: Send + 'static> Port<T> {
    /// Creates a port. While [`HANDSHAKES_MAX`] handshakes are younger than `grace`, new connections wait in the listen
    /// backlog.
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
    /// An error concerns only one connection, so call this function again. The port continues, after a pause if the
    /// operating system failed to accept.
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

    /// Returns the oldest handshake, if the limit on handshakes is reached.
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
    /// The owner of the client's certificate.
    pub principal: Principal,
    /// The client's address.
    pub address: SocketAddr,
    slot: ConnectionSlot,
}

impl Visitor {
    /// Records a request from an authenticated client. Until the first such request, the connection counts as
    /// unauthenticated.
    pub fn acts_as(&self, who: &Principal) {
        self.slot.used_by(who);
    }
}

/// Serves each connection of another protocol in its own task. Once `connections_max` connections are open, a new one
/// evicts an existing one: see [`connection_limit`](crate::wire::connection_limit).
pub async fn serve_each<S: Future<Output = ()> + Send + 'static>(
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
            let (socket, peer) = secure(stream, dialer, tls.as_deref()).await?;
            Ok((socket, peer.ok_or_else(|| AcceptError::audit(dialer, REVOKED))?, dialer))
        }
    };
    loop {
        // An error concerns only one connection. If the connection was refused, the refusal is already in the audit
        // log.
        let Ok((socket, principal, address)) = port.accept(handshake).await else { continue };
        let Some(slot) = limit.take(Service::Unknown, &Principal::Unauthenticated) else {
            continue;
        };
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

/// The first step of a handshake. Starts TLS if it is enabled, and identifies the dialer by its certificate. The
/// principal is `None` if the certificate is revoked.
///
/// # Errors
/// Fails if the dialer is refused, is too slow, or hangs up.
pub(crate) async fn secure(
    stream: TcpStream,
    dialer: impl Display + Copy,
    tls: Option<&Tls>,
) -> Result<(Socket, Option<Principal>), AcceptError> {
    prepare(&stream)?;
    let Some(tls) = tls else { return Ok((Socket::Left(stream), Some(Principal::Unknown))) };
    match in_time(dialer, tls.accept(stream, Audience::Programs)).await? {
        Ok(secured) => Ok(secured),
        Err((error, stream)) => Err(refuse(stream, dialer, tls::explain(&error)).await),
    }
}

/// Ends a connection whose TLS handshake has failed. `why` is `None` if the dialer has hung up.
pub(crate) async fn refuse(
    stream: TcpStream,
    dialer: impl Display,
    why: Option<String>,
) -> AcceptError {
    let refusal = match why {
        Some(why) => AcceptError::audit(dialer, format_args!("the TLS handshake failed: {why}")),
        None => AcceptError::new(dialer, "the peer closed the connection"),
    };
    let _ = timeout(STEP_TIMEOUT, drain(stream)).await;
    refusal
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

/// Reads and discards any further input from a refused dialer. Otherwise a TCP reset could discard the TLS alert that
/// gives the reason.
async fn drain(mut stream: TcpStream) {
    // Fails if the dialer is gone, which does not matter.
    let _ = stream.shutdown().await;
    let mut rest = [0; 1_024];
    while matches!(stream.read(&mut rest).await, Ok(read) if read > 0) {}
}
