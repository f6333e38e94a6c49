//! A listening port. Every protocol accepts its connections through this module.
//!
//! A refusal is written to the audit log as soon as it is decided, because the handshake may never finish: the dialer
//! can hang up or stall before it receives the verdict.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until, timeout};

use super::certificate::{Issuer, PortTls, Secured};
use crate::admission::audit::{self, Origin};
use crate::admission::budget::Budget;
use crate::admission::limits::{HANDSHAKE_TIMEOUT, PortKind};
use crate::admission::owner::SourceAddress;
use crate::admission::table::{Slot, Table, pool};
use crate::admission::turns::Turns;
use crate::tls::socket::certificate_of;
use crate::tls::{self, Audience, Socket, Tls};
use crate::wire::connection::prepare;
use crate::wire::hello::HELLO_TIMEOUT_MS;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;

/// The number of steps of TLS handshakes that run in one round of the runtime.
const STEPS_MAX: usize = 8;

/// The number of connections that are accepted before other tasks may run. Evicted connections close their sockets
/// only then.
const ACCEPTS_PER_TURN: u32 = 64;

/// The number of clients that can wait to be accepted.
const BACKLOG: i32 = 8_192;

/// The timeout for each step of a handshake in Quorate's own protocol.
const STEP_TIMEOUT: Duration = Duration::from_millis(HELLO_TIMEOUT_MS);

/// The pause after the system failed to accept a connection (out of file descriptors, mostly).
const PAUSE: Duration = Duration::from_millis(50);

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
    pub(crate) fn new(dialer: Origin, why: impl Display) -> Self {
        Self::from(format!("rejected a connection from {dialer}: {why}"))
    }

    /// Writes a refusal to the audit log, and returns it.
    pub(crate) fn audit(dialer: Origin, why: impl Display) -> Self {
        let what = format_args!("rejected a connection: {why}");
        audit::refusal(&dialer, &Principal::Unauthenticated, what);
        Self::new(dialer, why)
    }
}

impl From<io::Error> for AcceptError {
    fn from(error: io::Error) -> Self {
        Self::from(format!("the connection failed: {error}"))
    }
}

/// A listening socket, and the table of its connections.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) listener: TcpListener,
    pub(crate) table: Arc<Table>,
    kind: &'static PortKind,
    /// The turns of the TLS handshakes.
    pub(crate) turns: Arc<Turns<SourceAddress>>,
    accepted_in_turn: u32,
    /// The end of the pause after a failure. It is stored here because callers often cancel [`accept`](Self::accept).
    resume_at: Option<Instant>,
}

impl Port {
    pub(crate) fn new(listener: TcpListener, kind: &'static PortKind) -> Self {
        // If this fails, the port keeps its shorter backlog. The operating system may also shorten it silently.
        let _ = socket2::SockRef::from(&listener).listen(BACKLOG);
        let turns = Arc::new(Turns::new(STEPS_MAX, STEPS_MAX));
        Self {
            listener,
            table: Arc::clone(pool()),
            kind,
            turns,
            accepted_in_turn: 0,
            resume_at: None,
        }
    }

    /// Waits for the next connection that gets a slot. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the operating system fails to accept. The next call continues after a pause.
    pub(crate) async fn accept(&mut self) -> Result<(TcpStream, Origin, Slot), AcceptError> {
        if let Some(at) = self.resume_at {
            sleep_until(at).await;
            self.resume_at = None;
        }
        loop {
            if self.accepted_in_turn == ACCEPTS_PER_TURN {
                tokio::task::yield_now().await;
                self.accepted_in_turn = 0;
            }
            let (stream, address) = self.listener.accept().await.map_err(|error| {
                self.resume_at = Some(Instant::now() + PAUSE);
                format!(
                    "temporarily unable to accept connections: {error}; if this persists, raise the \
                     open file limit"
                )
            })?;
            self.accepted_in_turn += 1;
            let origin = Origin::at(address);
            if let Ok(slot) = self.table.take(origin, self.kind, std::time::Instant::now()) {
                return Ok((stream, origin, slot));
            }
        }
    }

    /// Serves each connection in its own task, until it ends or is evicted. `secure` performs the TLS handshake.
    pub(crate) async fn serve<Securing, Serving>(
        mut self,
        secure: impl Fn(TcpStream, Origin, Arc<Turns<SourceAddress>>) -> Securing,
        serve: impl Fn(Socket, Arc<Visitor>) -> Serving + Send + Sync + 'static,
    ) -> !
    where
        Securing: Future<Output = Result<Secured, AcceptError>> + Send + 'static,
        Serving: Future<Output = ()> + Send + 'static,
    {
        let serve = Arc::new(serve);
        loop {
            let Ok((stream, origin, slot)) = self.accept().await else { continue };
            // Box the handshake, because it is large and the task may live for months.
            let securing = Box::pin(secure(stream, origin, Arc::clone(&self.turns)));
            let serve = Arc::clone(&serve);
            let evicted = slot.evicted();
            tokio::spawn(async move {
                let connection = async {
                    let serving = match securing.await {
                        Ok(Secured { socket, principal, issuer }) => {
                            // The audit log must show the serial that a revocation is compared with.
                            let certificate =
                                principal.certificate().or_else(|| certificate_of(&socket));
                            let origin = Origin { certificate, ..origin };
                            serve(
                                socket,
                                Arc::new(Visitor {
                                    principal,
                                    issuer,
                                    origin,
                                    slot,
                                    spare: Arc::new(Budget::new(1)),
                                    first_watch: Arc::new(Budget::new(1)),
                                    pause: Arc::default(),
                                }),
                            )
                        }
                        // A refusal is already in the audit log.
                        Err(_) => return,
                    };
                    serving.await;
                };
                tokio::select! {
                    biased;
                    () = evicted => {}
                    () = connection => {}
                }
            });
        }
    }
}

/// Stops the reading of a connection, so that its input waits in the network instead of in memory.
#[derive(Debug, Default)]
pub struct Pause {
    is_on: AtomicBool,
    reader: AtomicWaker,
}

/// Ends a [`Pause`] when it is dropped.
#[derive(Debug)]
pub struct Paused<'a>(&'a Pause);

impl Pause {
    #[must_use]
    pub fn begin(&self) -> Paused<'_> {
        self.is_on.store(true, Ordering::SeqCst);
        Paused(self)
    }

    /// Returns `Ready` if the connection may be read.
    pub fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        if !self.is_on.load(Ordering::SeqCst) {
            return Poll::Ready(());
        }
        self.reader.register(cx.waker());
        if self.is_on.load(Ordering::SeqCst) { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl Drop for Paused<'_> {
    fn drop(&mut self) {
        self.0.is_on.store(false, Ordering::SeqCst);
        self.0.reader.wake();
    }
}

/// The other end of a connection to a gateway.
#[derive(Debug)]
pub struct Visitor {
    /// The owner of the client's certificate.
    pub principal: Principal,
    /// `None` if no certificate identifies the client.
    pub issuer: Option<Issuer>,
    pub origin: Origin,
    /// The connection counts as a handshake until the gateway calls [`Slot::log_in`].
    pub slot: Slot,
    /// Room for one request whose source address has none. So no flood refuses a health check or a first login.
    pub spare: Arc<Budget>,
    /// Held by the one watch that the charge for the connection includes.
    pub first_watch: Arc<Budget>,
    /// An upload that waits for room can stop the reading of its connection.
    pub pause: Arc<Pause>,
}

/// Serves each connection of another protocol in its own task.
pub async fn serve_each<S: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<(PortTls, Audience)>,
    kind: &'static PortKind,
    serve: impl Fn(Socket, Arc<Visitor>) -> S + Send + Sync + 'static,
) -> ! {
    let handshake = |stream, dialer, turns| secure_visitor(stream, dialer, tls.clone(), turns);
    Port::new(listener, kind).serve(handshake, serve).await
}

/// Configures the socket of a gateway's client, and starts TLS if it is enabled.
pub(crate) async fn secure_visitor(
    stream: TcpStream,
    dialer: Origin,
    tls: Option<(PortTls, Audience)>,
    turns: Arc<Turns<SourceAddress>>,
) -> Result<Secured, AcceptError> {
    prepare_accepted(&stream)?;
    let Some((tls, audience)) = tls else {
        return Ok(Secured::by_cluster(Socket::Left(stream), Principal::Unknown));
    };
    let handshake =
        turns.run_in_steps(SourceAddress::of(dialer.ip()), tls.accept(stream, audience));
    match timeout(HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(secured)) => Ok(secured),
        Ok(Err((stream, why))) => Err(refuse(stream, dialer, why).await),
        Err(_) => {
            let seconds = HANDSHAKE_TIMEOUT.as_secs();
            let why = format!("the TLS handshake did not finish within {seconds} s");
            Err(AcceptError::audit(dialer, why))
        }
    }
}

/// Sets the options of an accepted socket.
fn prepare_accepted(stream: &TcpStream) -> io::Result<()> {
    // The kernel would otherwise buffer megabytes for a client that does not read, which count against a container.
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream)
        .set_tcp_notsent_lowat(crate::admission::limits::UNSENT_BYTES_MAX)?;
    prepare(stream)
}

/// The first step of a handshake. Starts TLS if it is enabled, and identifies the dialer by its certificate. The
/// principal is `None` if the certificate is revoked.
///
/// # Errors
/// Fails if the dialer is refused, is too slow, or hangs up.
pub(crate) async fn secure(
    stream: TcpStream,
    dialer: Origin,
    tls: Option<&Tls>,
    turns: &Turns<SourceAddress>,
) -> Result<(Socket, Option<Principal>), AcceptError> {
    prepare_accepted(&stream)?;
    let Some(tls) = tls else { return Ok((Socket::Left(stream), Some(Principal::Unknown))) };
    let handshake =
        turns.run_in_steps(SourceAddress::of(dialer.ip()), tls.accept(stream, Audience::Programs));
    match in_time(dialer, handshake).await? {
        Ok(secured) => Ok(secured),
        Err((error, stream)) => Err(refuse(stream, dialer, tls::explain(&error)).await),
    }
}

/// Ends a connection whose TLS handshake has failed. `why` is `None` if the dialer has hung up.
async fn refuse(stream: TcpStream, dialer: Origin, why: Option<String>) -> AcceptError {
    let refusal = match why {
        Some(why) => AcceptError::audit(dialer, format_args!("the TLS handshake failed: {why}")),
        None => AcceptError::new(dialer, "the peer closed the connection"),
    };
    let _ = timeout(STEP_TIMEOUT, drain(stream)).await;
    refusal
}

/// Limits the time of one step of a handshake.
pub(crate) async fn in_time<T>(
    dialer: Origin,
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

/// Reads and discards any further input from a refused dialer. Otherwise a TCP reset could discard the answer that
/// gives the reason.
pub(crate) async fn drain(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    // Fails if the dialer is gone, which does not matter.
    let _ = stream.shutdown().await;
    let mut rest = [0; 1_024];
    while matches!(stream.read(&mut rest).await, Ok(read) if read > 0) {}
}
