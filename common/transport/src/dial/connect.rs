//! Dialing: connects to an address, and exchanges hellos.

use std::io;
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use quorate_protocol::access::Principal;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::Message;
use crate::cluster::{Credentials, KnownCluster, Login};
use crate::service::Service;
use crate::tls::{self, Socket};
use crate::wire::connection::{ClientConnection, prepare};
use crate::wire::hello::{self, HELLO_TIMEOUT_MS, Hello, HelloError, Status};
use crate::wire::wrong_port;
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::since::supports;

/// The reason why a connection attempt failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The address is invalid, or its name cannot be resolved.
    #[error("cannot connect to {address:?}: {why}; use HOST:PORT, such as 127.0.0.1:4747")]
    BadAddress {
        /// The address, as given.
        address: String,
        /// The reason why the address cannot be used.
        why: String,
    },
    /// No process is listening at the address.
    #[error("{}; start Quorate there, or check the address and the port", self.without_advice())]
    NoListener {
        /// The address.
        address: String,
    },
    /// There was no response, or the failure may be temporary.
    #[error("{0}")]
    Failed(String),
    /// The other process is alive, but has closed the connection, probably because it has too many.
    #[error("{0}")]
    Busy(String),
    /// The other process has not registered yet, and serves no peers until then.
    #[error(
        "the process at {address} has not joined its cluster yet; try again, and if the error \
         persists, check that the process can reach the servers"
    )]
    NotRegistered {
        /// The address.
        address: String,
    },
    /// A process responded and refused the connection. Retries fail until an operator intervenes.
    #[error("{0}")]
    Rejected(String),
    /// A node refused the login.
    #[error("wrong user or password")]
    WrongPassword,
    /// A process refused our certificate.
    #[error("{}", tls::OURS_IS_REVOKED)]
    Revoked,
    /// A process refused the connection because the protocol versions are incompatible.
    #[error("{address} {}", hello::version_mismatch(*ours, *theirs))]
    OtherVersion {
        /// The address.
        address: String,
        /// This program's version.
        ours: u16,
        /// The other end's version.
        theirs: u16,
    },
    /// A process other than the expected process responded. This does not prove that the expected process is dead,
    /// because it might have moved to another address.
    #[error(
        "{}; start the expected node there with its own data directory, or move the other process to \
         another address",
        self.without_advice()
    )]
    OtherDisk {
        /// The address.
        address: String,
        /// The expected disk.
        expected: DiskId,
        /// The disk that answered.
        found: DiskId,
    },
    /// The other process does not have this service.
    #[error("{address} does not provide the service '{service}'; {}", serves(*service))]
    NotServed {
        /// The address.
        address: String,
        /// The requested service.
        service: Service,
    },
}

fn serves(service: Service) -> &'static str {
    match service {
        Service::Registry => "it may be a node or an observer, so use the address of a server",
        Service::Source => "it may be an observer, so use the address of a machine",
        Service::Relay => "it may be an observer, or have been started with --no-relay",
        Service::Relayed => "it may be an observer",
        _ => "it may be a server, so use the address of a node",
    }
}

impl ConnectError {
    /// Returns the message without the advice to start a process, for a caller that gives its own advice.
    #[must_use]
    pub fn without_advice(&self) -> String {
        match self {
            Self::NoListener { address } => {
                format!("nothing is listening at {address} (connection refused)")
            }
            Self::OtherDisk { address, expected, found } => format!(
                "a different node is listening at {address}: its disk is {found}, not {expected}"
            ),
            other => other.to_string(),
        }
    }

    /// Returns whether a process responded and refused the connection. If so, retries fail until an operator
    /// intervenes.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        matches!(
            self,
            Self::Rejected(_)
                | Self::WrongPassword
                | Self::Revoked
                | Self::OtherVersion { .. }
                | Self::OtherDisk { .. }
                | Self::NotServed { .. }
        )
    }

    /// Returns the priority of this error. If all addresses of a host name fail, the error with the highest rank is
    /// reported. Callers can treat `NoListener` as proof that a process is dead. It therefore ranks below all other
    /// dial failures, and is reported only if every address refused the connection.
    fn rank(&self) -> u8 {
        match self {
            Self::BadAddress { .. } => 0,
            Self::NoListener { .. } => 1,
            Self::Failed(_) | Self::Busy(_) => 2,
            _ => 3,
        }
    }

    pub(crate) fn timed_out(address: &str, after_ms: u64) -> Self {
        Self::Failed(format!(
            "no response from {address} within {after_ms} ms; check that the process is running \
             and that no firewall blocks the port"
        ))
    }

    fn hung_up(address: &str) -> Self {
        Self::Busy(format!(
            "{address} closed the connection immediately; it has too many connections, is shutting down, is a tunnel or \
             proxy whose target is down, or is not Quorate"
        ))
    }

    fn busy(address: &str) -> Self {
        Self::Busy(format!(
            "{address} has reached its connection limit; try again, or close some connections"
        ))
    }

    fn not_quorate(address: &str) -> Self {
        Self::Rejected(format!(
            "the program listening at {address} is not Quorate; check the address and the port"
        ))
    }

    fn wrong_port(address: &str, port: &str) -> Self {
        Self::Rejected(format!(
            "{address} is {port}; use the machine's --listen port instead (4747 by default)"
        ))
    }

    fn not_secure(address: &str, why: &str) -> Self {
        Self::Rejected(format!("cannot establish a TLS connection to {address}: {why}"))
    }

    fn io(address: &str, error: &io::Error) -> Self {
        if let Some(why) = tls::explain(error) {
            return Self::not_secure(address, &why);
        }
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::NoListener { address: address.to_owned() },
            io::ErrorKind::ConnectionReset => Self::hung_up(address),
            _ => Self::Failed(format!(
                "cannot connect to {address}: {error}; check the address and the network"
            )),
        }
    }
}

/// The parameters of one connection attempt.
#[derive(Clone, Copy, Debug)]
pub struct Dial<'a> {
    /// The address of the process, as `HOST:PORT`.
    pub address: &'a str,
    pub hello: Hello,
    pub credentials: &'a Credentials,
    /// If set, refuse a process that does not belong to a cluster yet, before sending it a login or a request. A
    /// process of a different cluster than the one in `hello` is always refused.
    pub requires_cluster: bool,
    pub timeout: Duration,
}

impl<'a> Dial<'a> {
    /// Connects, exchanges hellos, and logs in. If the host name has several addresses, each is tried in turn.
    ///
    /// # Errors
    /// If several addresses fail, a rejection takes priority over other errors.
    /// [`NoListener`](ConnectError::NoListener) means that no process is listening at any of the addresses.
    pub async fn direct<Req: Message, Resp: Message>(
        self,
    ) -> Result<ClientConnection<Req, Resp>, ConnectError> {
        self.greet().await?.log_in().await
    }

    /// Like [`direct`](Self::direct), but without the login.
    pub async fn greet(self) -> Result<Greeted<'a>, ConnectError> {
        let deadline = Instant::now() + self.timeout;
        let (socket, peer) = open(self, Leg::Direct).await?;
        Ok(Greeted { dial: self, socket, peer, deadline })
    }
}

/// A connection that has exchanged hellos but has not logged in. This lets a caller try several routes at once, and log
/// in on only one of them.
#[derive(Debug)]
pub struct Greeted<'a> {
    pub(crate) dial: Dial<'a>,
    pub(crate) socket: Socket,
    pub(crate) peer: Hello,
    pub(crate) deadline: Instant,
}

impl Greeted<'_> {
    /// Logs in, if the credentials have a password and the service takes one.
    ///
    /// # Errors
    /// Fails if the login is refused, or if the dial times out.
    pub async fn log_in<Req: Message, Resp: Message>(
        mut self,
    ) -> Result<ClientConnection<Req, Resp>, ConnectError> {
        let Dial { address, timeout, .. } = self.dial;
        if let Some(login) = login_of(&self.dial) {
            let sending = timeout_at(self.deadline, send_login(address, &mut self.socket, login));
            let after_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
            sending.await.map_err(|_| ConnectError::timed_out(address, after_ms))??;
        }
        let mut connection = ClientConnection::new(self.socket, self.peer);
        connection.tracing.dialed = Some(address.into());
        Ok(connection)
    }
}

/// Returns the login to send, if any. Only nodes have the user records, so only the `Kv` service takes a login.
fn login_of<'a>(dial: &Dial<'a>) -> Option<&'a Login> {
    dial.credentials.login.as_deref().filter(|_| dial.hello.service == Service::Kv)
}

#[crate::boxed]
async fn send_login(address: &str, socket: &mut Socket, login: &Login) -> Result<(), ConnectError> {
    let status = hello::log_in(socket, login).await;
    match Status::from_byte(status.map_err(|error| ConnectError::io(address, &error))?) {
        Some(Status::Welcome) => Ok(()),
        Some(Status::Busy) => Err(ConnectError::busy(address)),
        Some(Status::NotRegistered) => {
            Err(ConnectError::NotRegistered { address: address.to_owned() })
        }
        _ => Err(ConnectError::WrongPassword),
    }
}

/// The role of a handshake in a direct or relayed connection.
#[derive(Clone, Copy)]
pub(crate) enum Leg<'a> {
    Direct,
    /// From a client to a relay, or from a relay to its target. These bytes directly follow the hello, which saves a
    /// round trip.
    WithRequest(&'a [u8]),
    /// From a client to the target, through a relay.
    Relayed,
}

/// Dials `address` with the credentials of this process: see [`Dial::direct`].
pub async fn connect<Req: Message, Resp: Message>(
    address: &str,
    hello: Hello,
    cluster: &KnownCluster,
    timeout: Duration,
) -> Result<ClientConnection<Req, Resp>, ConnectError> {
    let credentials = cluster.credentials();
    Dial { address, hello, credentials, requires_cluster: false, timeout }.direct().await
}

/// Connects to one of the addresses of a name, and makes the handshake. Returns the socket and the acceptor's hello.
pub(crate) async fn open(dial: Dial<'_>, leg: Leg<'_>) -> Result<(Socket, Hello), ConnectError> {
    let Dial { address, hello, timeout, .. } = dial;
    let deadline = Instant::now() + timeout;
    let after_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
    let bad = |why: String| ConnectError::BadAddress { address: address.to_owned(), why };
    let found = timeout_at(deadline, tokio::net::lookup_host(address)).await;
    let found = found.map_err(|_| bad("the DNS lookup timed out".to_owned()))?;
    let targets: Vec<SocketAddr> = found.map_err(|error| bad(error.to_string()))?.collect();
    let mut error = bad("the host name does not resolve to an address".to_owned());
    for (tried, &target) in targets.iter().enumerate() {
        // Split the remaining time, so that an unresponsive address leaves time for the next one.
        let share = deadline.saturating_duration_since(Instant::now())
            / u32::try_from(targets.len() - tried).unwrap_or(u32::MAX);
        let trying = async {
            match try_target(dial, target, leg).await {
                Err(ConnectError::OtherVersion { theirs, .. }) if supports(theirs) => {
                    let hello = Hello { version: theirs, ..hello };
                    try_target(Dial { hello, ..dial }, target, leg).await
                }
                outcome => outcome,
            }
        };
        let attempt = timeout_at(Instant::now() + share, trying).await;
        match attempt.unwrap_or_else(|_| Err(ConnectError::timed_out(address, after_ms))) {
            Ok(connection) => return Ok(connection),
            Err(next) if error.rank() > next.rank() => {}
            Err(next) => error = next,
        }
    }
    Err(error)
}

async fn try_target(
    dial: Dial<'_>,
    target: SocketAddr,
    leg: Leg<'_>,
) -> Result<(Socket, Hello), ConnectError> {
    let failed = |error: io::Error| ConnectError::io(dial.address, &error);
    let stream = TcpStream::connect(target).await.map_err(failed)?;
    prepare(&stream).map_err(failed)?;
    handshake(dial, stream, leg).await
}

/// Starts TLS if it is on, and exchanges hellos.
pub(crate) async fn handshake(
    dial: Dial<'_>,
    stream: TcpStream,
    leg: Leg<'_>,
) -> Result<(Socket, Hello), ConnectError> {
    let Dial { address, mut hello, credentials, requires_cluster, .. } = dial;
    let failed = |error: io::Error| ConnectError::io(address, &error);
    let mut stream = match &credentials.tls {
        None => Socket::Left(stream),
        Some(tls) => {
            let target = stream.peer_addr().ok().filter(|_| matches!(leg, Leg::Direct));
            let (socket, peer) = match tls.connect(stream).await {
                Ok(secured) => secured,
                // A stopping or overloaded process also hangs up here, so a retry may succeed.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(ConnectError::hung_up(address));
                }
                Err(error) => {
                    let target = target.filter(|_| tls::is_plain_answer(&error));
                    let wrong_port = name_port(address, target, hello.service).await;
                    return Err(wrong_port.unwrap_or_else(|| failed(error)));
                }
            };
            // An observer must not impersonate a node or a server, even at the address of one.
            let is_of_machine = credentials.is_machine && tls.owner() == Principal::Machine;
            let is_direct_kv = hello.service == Service::Kv && matches!(leg, Leg::Direct);
            let accepts_observer = (is_direct_kv && !is_of_machine) || credentials.reads_observer;
            if peer == Principal::Observer && !accepts_observer {
                let address = address.to_owned();
                let service = hello.service;
                return Err(ConnectError::NotServed { address, service });
            }
            socket
        }
    };
    if login_of(&dial).is_some() {
        hello.flags |= Hello::LOGS_IN;
    }
    if credentials.is_machine {
        hello.flags |= Hello::IS_MACHINE;
    }
    let request = if let Leg::WithRequest(request) = leg { request } else { &[] };
    let peer = greet(address, &mut stream, hello, request).await.inspect_err(|error| {
        // Record that our own certificate is revoked. This refusal is the only way to learn of the revocation, because
        // the other machines no longer talk to this machine.
        if let (ConnectError::Revoked, Some(tls)) = (error, &credentials.tls) {
            tls.revoke(tls.serial().as_slice());
        }
    })?;
    if requires_cluster && peer.cluster == ClusterId::default() {
        return Err(ConnectError::NotRegistered { address: address.to_owned() });
    }
    Ok((stream, peer))
}

/// Probes a port without TLS to identify what is listening there. On loopback, gateways do not use TLS even if their
/// machine does.
async fn name_port(
    address: &str,
    target: Option<SocketAddr>,
    service: Service,
) -> Option<ConnectError> {
    let mut stream = TcpStream::connect(target?).await.ok()?;
    stream.write_all(&Hello::new(service, ClusterId::default()).to_bytes()).await.ok()?;
    let Err(HelloError::Garbage(start)) = hello::read_hello(&mut stream).await else { return None };
    wrong_port::identify(start).map(|port| ConnectError::wrong_port(address, &port))
}

/// Sends our hello, followed by `request`, and checks the answer.
pub(crate) async fn greet(
    address: &str,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ours: Hello,
    request: &[u8],
) -> Result<Hello, ConnectError> {
    // If writing fails, the acceptor's response may still give the reason.
    let sent = stream.write_all(&[&ours.encode(Status::Welcome)[..], request].concat()).await;
    let limit = Instant::now() + Duration::from_millis(HELLO_TIMEOUT_MS);
    let heard = timeout_at(limit, hello::read_hello(stream)).await;
    let heard = heard.map_err(|_| ConnectError::timed_out(address, HELLO_TIMEOUT_MS))?;
    let (theirs, status) = heard.map_err(|error| match error {
        HelloError::Tls => {
            let why = "it requires TLS; use --tls DIR with the cluster's ca.pem";
            ConnectError::not_secure(address, why)
        }
        HelloError::Garbage(start) => match wrong_port::identify(start) {
            Some(port) => ConnectError::wrong_port(address, &port),
            None => ConnectError::not_quorate(address),
        },
        HelloError::Closed => ConnectError::hung_up(address),
        HelloError::Io(error) => ConnectError::io(address, &error),
    })?;
    if theirs.version != ours.version {
        let address = address.to_owned();
        let ours = ours.version;
        let theirs = theirs.version;
        return Err(ConnectError::OtherVersion { address, ours, theirs });
    }
    if hello::clusters_conflict(ours.cluster, theirs.cluster) {
        other_clusters_met().send_replace(());
        return Err(ConnectError::Rejected(format!(
            "{address} belongs to cluster {}, not to cluster {}; use the address of a machine in \
             your own cluster",
            theirs.cluster, ours.cluster
        )));
    }
    match Status::from_byte(status) {
        Some(Status::Welcome) => {}
        Some(status) => return Err(refusal(address, status, &ours, theirs.disk_id)),
        None => return Err(ConnectError::not_quorate(address)),
    }
    sent.map_err(|error| ConnectError::io(address, &error))?;
    Ok(theirs)
}

/// Converts a refusal status to an error.
fn refusal(address: &str, status: Status, ours: &Hello, found: DiskId) -> ConnectError {
    let service = ours.service;
    let expected = ours.disk_id;
    let to = address.to_owned();
    ConnectError::Rejected(match status {
        Status::Busy => return ConnectError::busy(address),
        Status::NotServed => return ConnectError::NotServed { address: to, service },
        Status::OtherDisk => return ConnectError::OtherDisk { address: to, expected, found },
        Status::NotRegistered => return ConnectError::NotRegistered { address: to },
        Status::NoCluster => format!(
            "{address} provides the service '{service}' only to its own cluster, and this process \
             does not know its cluster yet; it must register first"
        ),
        Status::NotMachine if service == Service::Source => format!(
            "{address} allows only observers to follow it; issue a certificate for this process \
             with `quorate certs issue --observer`"
        ),
        Status::NotMachine => format!(
            "{address} provides the service '{service}' only to machines; issue a machine \
             certificate for this process with `quorate certs issue`"
        ),
        Status::NotRelayable => format!(
            "{address} does not accept machines or observers through a relay; connect directly, \
             or use a user's certificate, such as root's from `quorate certs issue --client`"
        ),
        Status::Revoked => return ConnectError::Revoked,
        // These statuses would contradict the other fields of the acceptor's hello, so the peer does not follow the
        // protocol.
        Status::Welcome | Status::OtherVersion | Status::OtherCluster | Status::WrongPassword => {
            return ConnectError::not_quorate(address);
        }
    })
}

/// Changes whenever a dial of this process meets another cluster than the expected one. It may be a successor.
#[must_use]
pub fn other_clusters_met() -> &'static watch::Sender<()> {
    static MET: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
    &MET
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::hello::HELLO_BYTES;
    use super::*;

    fn ours() -> Hello {
        Hello::new(Service::Kv, ClusterId(1)).with_disk(DiskId(3))
    }

    /// The dialer's result if an acceptor sends these bytes and then nothing.
    async fn answer_to(bytes: &[u8]) -> Result<Hello, ConnectError> {
        let (mut dialer, mut acceptor) = duplex(1024);
        acceptor.write_all(bytes).await.unwrap();
        greet("there:1", &mut dialer, ours(), &[]).await
    }

    fn with(change: impl FnOnce(&mut Hello), status: Status) -> [u8; HELLO_BYTES] {
        let mut hello = ours();
        change(&mut hello);
        hello.encode(status)
    }

    #[tokio::test(start_paused = true)]
    async fn each_refusal_has_its_own_error() {
        let welcome = with(|hello| hello.flags = 6, Status::Welcome);
        assert_eq!(answer_to(&welcome).await, Ok(Hello { flags: 6, ..ours() }));
        let unknown = with(|hello| hello.cluster = ClusterId(0), Status::Welcome);
        assert!(answer_to(&unknown).await.is_ok());

        let cases = [
            (with(|hello| hello.version = 99, Status::OtherVersion), "run the same release"),
            (with(|hello| hello.version = 22, Status::OtherVersion), "with the old release"),
            (with(|hello| hello.cluster = ClusterId(2), Status::OtherCluster), "your own cluster"),
            (with(|_| (), Status::NotServed), "use the address of a node"),
            (with(|_| (), Status::Busy), "try again"),
            (
                with(|hello| hello.disk_id = DiskId(9), Status::OtherDisk),
                "a different node is listening",
            ),
            (with(|_| (), Status::NotRegistered), "has not joined"),
            (with(|_| (), Status::NoCluster), "it must register first"),
            (with(|_| (), Status::NotMachine), "issue a machine certificate"),
            (with(|_| (), Status::Revoked), "quorate certs issue"),
        ];
        for (bytes, fix) in cases {
            let error = answer_to(&bytes).await.unwrap_err();
            assert!(error.to_string().contains(fix), "{error}");
            let may_pass = fix == "try again" || fix == "has not joined";
            assert_eq!(error.is_rejection(), !may_pass, "{error}");
        }
    }

    #[test]
    fn a_rejection_ranks_above_silence_and_silence_above_a_refusal() {
        let refused = ConnectError::NoListener { address: "there:1".to_owned() };
        let late = ConnectError::timed_out("there:1", 1);
        let rejected = ConnectError::not_quorate("there:1");
        assert!(late.rank() > refused.rank() && rejected.rank() > late.rank());
    }

    #[tokio::test(start_paused = true)]
    async fn another_protocol_is_recognized_by_its_first_bytes() {
        let not_ours = ConnectError::not_quorate("there:1");
        for garbage in [&b"S"[..], b"SSH-2.0-OpenSSH", b"QUORUM", &[0; 100]] {
            assert_eq!(answer_to(garbage).await, Err(not_ours.clone()), "{garbage:?}");
        }
        let mut unknown_status = with(|_| (), Status::Welcome);
        unknown_status[11] = 77;
        assert_eq!(answer_to(&unknown_status).await, Err(not_ours));
    }

    #[tokio::test(start_paused = true)]
    async fn silence_and_a_slow_trickle_run_into_the_deadline() {
        let (mut dialer, mut acceptor) = duplex(1024);
        let trickle = tokio::spawn(async move {
            for byte in with(|_| (), Status::Welcome) {
                if acceptor.write_u8(byte).await.is_err() {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(HELLO_TIMEOUT_MS / 10)).await;
            }
            panic!("the whole hello was waited for");
        });
        let outcome = greet("there:1", &mut dialer, ours(), &[]).await;
        assert_eq!(outcome, Err(ConnectError::timed_out("there:1", HELLO_TIMEOUT_MS)));
        drop(dialer);
        trickle.await.unwrap();
    }

    #[tokio::test]
    async fn an_acceptor_that_hangs_up_is_an_error() {
        let (mut dialer, mut acceptor): (DuplexStream, _) = duplex(1024);
        acceptor.write_all(&with(|_| (), Status::Welcome)[..20]).await.unwrap();
        drop(acceptor);
        let outcome = greet("there:1", &mut dialer, ours(), &[]).await;
        assert_eq!(outcome, Err(ConnectError::hung_up("there:1")));
    }

    #[tokio::test]
    async fn the_hello_is_encoded_as_documented() {
        let (mut dialer, mut acceptor) = duplex(1024);
        let mut sent = [0; HELLO_BYTES];
        let greeting = greet("there:1", &mut dialer, ours(), &[]);
        let hearing = async {
            acceptor.read_exact(&mut sent).await.unwrap();
            drop(acceptor);
        };
        let _ = tokio::join!(greeting, hearing);
        let expected =
            [&b"QUORATE\n"[..], &[24, 0], &[6], &[0], &[0; 4], &[1], &[0; 15], &[3], &[0; 15]]
                .concat();
        assert_eq!(sent[..], expected);
    }
}
