//! Accepts connections on a port, and responds to the hello of each.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::sleep;

use crate::Message;
use crate::cluster::KnownCluster;
use crate::listen::port::{AcceptError, Port, REVOKED, in_time, secure};
use crate::listen::relayed::{ConnectionOrigin, Handshakes};
use crate::password::{PasswordKey, WRONG_PASSWORD_DELAY};
use crate::relay::forward::Relay;
use crate::relay::{self, Target};
use crate::service::Service;
use crate::tls::socket::{move_here, tcp_of};
use crate::tls::{Socket, into_tcp};
use crate::wire::connection::ServerConnection;
use crate::wire::connection_limit::{
    CLIENT_CONNECTIONS_MAX, ConnectionLimit, ConnectionSlot, PEER_CONNECTIONS_MAX, ViaRelay,
};
use crate::wire::hello::{self, Hello, HelloError, HelloPolicy, Route, Status, version_mismatch};
use crate::wire::rate_limit::RateLimit;
use quorate_protocol::access::{Name, Principal, User};
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::since::{PROTOCOL_VERSION, supports};

const BUSY: &str = "there are too many connections";

/// A callback that looks up a user in the state and sends the user's record. It drops the sender if the state is not
/// ready yet.
pub type Users = Box<dyn Fn(Name, oneshot::Sender<Option<User>>) + Send + Sync>;

/// A [`Port`] for our own protocol.
pub struct Listener {
    port: Port<Outcome>,
    relayed: Handshakes<Result<Outcome, AcceptError>>,
    acceptor: Arc<Acceptor>,
}

/// Decides which dialers to accept. All handshakes share one acceptor.
struct Acceptor {
    policy: HelloPolicy,
    clients: Arc<ConnectionLimit>,
    peers: Arc<ConnectionLimit>,
    users: OnceLock<Users>,
    relay: OnceLock<Relay>,
}

/// The purpose of a connection whose hello was accepted.
#[derive(Debug)]
enum DialPurpose {
    /// The dialer wants to make calls, with this identity.
    Calls(ConnectionSlot, Principal),
    /// The dialer wants to be relayed to this target.
    Relay(Target),
    /// The dialer is a relay that forwards a client's connection to this process. The fields are the client's address,
    /// and this process's [share](Via::share) of the relay's connections.
    Relayed((SocketAddr, usize)),
}

/// The result of a handshake that succeeded.
#[derive(Debug)]
enum Outcome {
    Accepted(Box<Accepted>),
    PassedToRelay,
    /// The handshake of a relayed client follows on this connection.
    Relayed(TcpStream, ConnectionOrigin),
}

impl Listener {
    /// Listens at `address` (`HOST:PORT`, port 0 for any free port) for these services. Use this for a process without
    /// a data directory.
    ///
    /// # Errors
    /// Fails if the operating system cannot listen at the address.
    pub async fn bind(
        address: &str,
        served: &'static [Service],
        cluster: KnownCluster,
    ) -> io::Result<Self> {
        let port = TcpListener::bind(address).await?;
        Ok(Self::from_tcp(port, served, cluster, DiskId::default()))
    }

    /// Creates a listener from a socket that is already listening, for the process with this disk id.
    #[must_use]
    pub fn from_tcp(
        port: TcpListener,
        served: &'static [Service],
        cluster: KnownCluster,
        disk_id: DiskId,
    ) -> Self {
        let acceptor = Arc::new(Acceptor {
            policy: HelloPolicy { cluster, disk_id, served },
            clients: ConnectionLimit::new(CLIENT_CONNECTIONS_MAX, true),
            peers: ConnectionLimit::new(PEER_CONNECTIONS_MAX, false),
            users: OnceLock::new(),
            relay: OnceLock::new(),
        });
        // No grace period: heartbeats must not queue behind unauthenticated clients, and our own dialers retry.
        Self { port: Port::new(port, Duration::ZERO), relayed: Handshakes::new(), acceptor }
    }

    /// Lets clients log in with the passwords of these users.
    #[must_use]
    pub fn with_users(self, users: Users) -> Self {
        self.acceptor.users.get_or_init(|| users);
        self
    }

    /// Passes clients that want to reach another process to `relay`. Without a relay, such clients are refused. In
    /// either case, the port of a server or a node accepts connections from other relays.
    #[must_use]
    pub fn with_relay(self, relay: Option<Relay>) -> Self {
        if let Some(relay) = relay {
            relay.add_port(self.acceptor.policy.served, self.acceptor.policy.cluster.clone());
            self.acceptor.relay.get_or_init(|| relay);
        }
        self
    }

    /// Returns the address on which this listener listens.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.port.listener.local_addr()
    }

    /// Waits for the next connection whose hello was accepted. Cancel-safe.
    ///
    /// # Errors
    /// An error concerns only one connection, so call this function again. The listener continues, after a pause if the
    /// operating system failed to accept.
    pub async fn accept(&mut self) -> Result<Accepted, AcceptError> {
        let handshake = |stream, origin| Arc::clone(&self.acceptor).handshake(stream, origin);
        let direct = |stream, address| handshake(stream, ConnectionOrigin { address, relay: None });
        loop {
            let outcome = tokio::select! {
                outcome = self.port.accept(direct) => outcome,
                Some(outcome) = self.relayed.next() => outcome,
            };
            match outcome? {
                Outcome::Accepted(accepted) => return Ok(*accepted),
                Outcome::PassedToRelay => {}
                Outcome::Relayed(tcp, origin) => self.relayed.start(origin, handshake(tcp, origin)),
            }
        }
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("port", &self.port).finish_non_exhaustive()
    }
}

impl Acceptor {
    async fn handshake(
        self: Arc<Self>,
        stream: TcpStream,
        origin: ConnectionOrigin,
    ) -> Result<Outcome, AcceptError> {
        let cluster = &self.policy.cluster;
        let tls = cluster.credentials().tls.as_deref();
        let (mut stream, peer) = secure(stream, origin, tls).await?;
        let answering = self.answer_hello(&mut stream, origin, peer);
        let (hello, purpose) = in_time(origin, answering).await??;
        let (slot, peer) = match purpose {
            DialPurpose::Calls(slot, peer) => (slot, peer),
            DialPurpose::Relay(target) => {
                let relay = self.relay.get().expect("the service needs a relay");
                relay.take(stream, origin.address, target);
                return Ok(Outcome::PassedToRelay);
            }
            DialPurpose::Relayed((address, share)) => {
                let origin = ConnectionOrigin {
                    address,
                    relay: Some(ViaRelay { address: origin.address, share }),
                };
                return Ok(Outcome::Relayed(into_tcp(stream), origin));
            }
        };
        if origin.relay.is_some() {
            // Close with a TCP reset. An orderly close would wait behind the responses that the client does not read,
            // and the connection would keep its slot at the relay.
            SockRef::from(tcp_of(&stream)).set_linger(Some(Duration::ZERO))?;
        }
        // Observers are not rate limited, because each observer limits its own clients.
        let is_client = peer != Principal::Machine && hello.service != Service::Source;
        let rate_limit = is_client.then(|| RateLimit::new(cluster.clone()));
        Ok(Outcome::Accepted(Box::new(Accepted { hello, origin, stream, slot, peer, rate_limit })))
    }

    /// Reads a dialer's hello, answers it, and lets the dialer log in.
    async fn answer_hello(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        dialer: ConnectionOrigin,
        peer: Option<Principal>,
    ) -> Result<(Hello, DialPurpose), AcceptError> {
        let (theirs, _) = hello::read_hello(stream).await.map_err(|none| match none {
            HelloError::Tls => AcceptError::audit(
                dialer,
                "TLS is not enabled on this process; start it with --tls DIR",
            ),
            HelloError::Garbage(_) => {
                AcceptError::new(dialer, "the peer does not speak the Quorate protocol")
            }
            HelloError::Closed => AcceptError::new(dialer, "the peer closed the connection"),
            HelloError::Io(error) => AcceptError::from(error),
        })?;
        // Read the relay request even if the hello is refused. Closing with unread input sends a reset, which could
        // discard our refusal before the dialer reads it.
        let request = match theirs.service {
            _ if !supports(theirs.version) => None,
            Service::Relay => Some(DialPurpose::Relay(relay::read(stream).await?)),
            Service::Relayed => Some(DialPurpose::Relayed(relay::read(stream).await?)),
            _ => None,
        };
        let is_server = theirs.service == Service::RegistryMember
            && dialer.relay.is_none()
            && peer.clone().is_some_and(|peer| self.is_machine(&theirs, peer));
        let judged = self.admit(&theirs, dialer, peer).and_then(|peer| {
            // A client that logs in gets its connection slot only after the password check, so that a wrong password
            // cannot evict other connections.
            let logs_in = theirs.flags & Hello::LOGS_IN != 0 && theirs.service == Service::Kv;
            if logs_in || request.is_some() {
                return Ok(request);
            }
            let slot = self.take_slot(theirs.service, &peer, dialer).ok_or(Status::Busy)?;
            Ok(Some(DialPurpose::Calls(slot, peer)))
        });
        let status = judged.as_ref().err().copied().unwrap_or(Status::Welcome);
        let judged = judged.map_err(|status| {
            let mut error = refusal(dialer, status, &theirs);
            error.called_by =
                (is_server && status == Status::OtherCluster).then_some(theirs.cluster);
            error
        });
        self.policy.reply(stream, &theirs, status, self.cluster_for(&theirs)).await?;
        let purpose = match judged? {
            Some(purpose) => purpose,
            None => self.log_in(stream, dialer).await?,
        };
        Ok((theirs, purpose))
    }

    fn is_machine(&self, theirs: &Hello, peer: Principal) -> bool {
        let claims_machine = theirs.flags & Hello::IS_MACHINE != 0;
        self.policy.cluster.identify(claims_machine, peer) == Principal::Machine
    }

    /// Returns the cluster id to report to a dialer. A server that has no registry yet reports its node's cluster id to
    /// clients. Clients need that id, because they follow a redirect to the leader only if they know which cluster the
    /// leader must belong to.
    fn cluster_for(&self, theirs: &Hello) -> ClusterId {
        let own = self.policy.cluster.id();
        let is_client =
            theirs.service == Service::Registry && theirs.flags & Hello::IS_MACHINE == 0;
        let relay = self.relay.get().filter(|_| is_client && own == ClusterId::default());
        relay.and_then(Relay::own_cluster).unwrap_or(own)
    }

    /// Identifies a dialer and checks that it may use the service in its hello. On failure, returns the status with
    /// which to refuse it.
    fn admit(
        &self,
        theirs: &Hello,
        dialer: ConnectionOrigin,
        peer: Option<Principal>,
    ) -> Result<Principal, Status> {
        let route = match dialer.relay {
            None => Route::Direct { relays: self.relay.get().is_some() },
            Some(_) => Route::Relayed,
        };
        self.policy.check(theirs, route)?;
        let cluster = &self.policy.cluster;
        let claims_machine = theirs.flags & Hello::IS_MACHINE != 0;
        let peer = cluster.identify(claims_machine, peer.ok_or(Status::Revoked)?);
        // Refuse a machine or observer that connects through a relay. Serving it with fewer permissions is unsafe,
        // because a retried request would then be looked up in a different session.
        let is_of_cluster = matches!(peer, Principal::Machine | Principal::Observer);
        if route == Route::Relayed && (is_of_cluster || claims_machine) {
            return Err(Status::NotRelayable);
        }
        if !cluster.admits(theirs.service, &peer) {
            return Err(Status::NotMachine);
        }
        Ok(peer)
    }

    /// The acceptor's side of [`hello::log_in`].
    async fn log_in(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        dialer: ConnectionOrigin,
    ) -> Result<DialPurpose, AcceptError> {
        let name = hello::read_name(stream).await?;
        let cluster = self.policy.cluster.id();
        let (sender, found) = oneshot::channel();
        match (&name, self.users.get()) {
            (Some(name), Some(users)) => users(name.clone(), sender),
            _ => drop(sender.send(None)),
        }
        let Ok(user) = found.await else {
            hello::send_salt(stream, Status::NotRegistered, cluster).await?;
            return Err(AcceptError::new(
                dialer,
                "this node is still catching up, and cannot check passwords yet",
            ));
        };
        let salt = user.as_ref().and_then(|user| user.password).map_or(cluster, |it| it.salt);
        hello::send_salt(stream, Status::Welcome, salt).await?;
        let mut key = PasswordKey([0; 32]);
        stream.read_exact(&mut key.0).await?;
        let who = name.clone().zip(user).and_then(|(name, user)| key.log_in(name, &user));
        let (status, outcome) = match who
            .map(|who| (self.take_slot(Service::Kv, &who, dialer), who))
        {
            Some((Some(slot), who)) => (Status::Welcome, Ok(DialPurpose::Calls(slot, who))),
            Some((None, _)) => (Status::Busy, Err(AcceptError::new(dialer, BUSY))),
            None => {
                let name = name.as_ref().map_or("with an invalid name", Name::as_str);
                let wrong = AcceptError::audit(dialer, format!("wrong password for user {name}"));
                sleep(WRONG_PASSWORD_DELAY).await;
                (Status::WrongPassword, Err(wrong))
            }
        };
        stream.write_u8(status as u8).await?;
        stream.flush().await?;
        outcome
    }

    fn take_slot(
        &self,
        service: Service,
        who: &Principal,
        dialer: ConnectionOrigin,
    ) -> Option<ConnectionSlot> {
        let is_peer = service.is_for_peers() || service == Service::RegistryMember;
        let limit = if is_peer { &self.peers } else { &self.clients };
        limit.take_via(service, who, dialer.relay)
    }
}

/// The error for a dialer that is refused with this status.
fn refusal(dialer: ConnectionOrigin, status: Status, theirs: &Hello) -> AcceptError {
    let audit = |why| AcceptError::audit(dialer, why);
    let why = match status {
        Status::NotMachine => return audit("the peer has no machine certificate"),
        Status::Revoked => return audit(REVOKED),
        Status::NotRelayable => {
            return audit("a machine or an observer must connect directly, not through a relay");
        }
        Status::OtherVersion => {
            &format!("the peer {}", version_mismatch(PROTOCOL_VERSION, theirs.version))
        }
        // Most likely, the dialer expects a node that used this address earlier.
        Status::OtherDisk => &format!(
            "the peer expected the node with disk {}, which is not this node; if that node has \
             moved, the server learns its new address when it registers",
            theirs.disk_id
        ),
        Status::OtherCluster => "the peer belongs to another cluster",
        Status::NotRegistered => {
            "this process has not registered yet, and does not accept peers until it has"
        }
        Status::NoCluster => "the peer did not send a cluster id",
        Status::Busy => BUSY,
        Status::NotServed | Status::Welcome | Status::WrongPassword => {
            "the peer asked for a service that this process does not provide"
        }
    };
    AcceptError::new(dialer, why)
}

/// An accepted connection after its hello. The requested service determines which handler receives it.
#[derive(Debug)]
pub struct Accepted {
    hello: Hello,
    origin: ConnectionOrigin,
    stream: Socket,
    slot: ConnectionSlot,
    peer: Principal,
    rate_limit: Option<RateLimit>,
}

impl Accepted {
    /// The service that the dialer asked for.
    #[must_use]
    pub fn service(&self) -> Service {
        self.hello.service
    }

    /// The dialer's address. For a relayed connection, this is the client's address as the relay saw it.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.origin.address
    }

    /// Returns whether the connection comes through a relay. A relayed connection must not get a machine's permissions,
    /// even without TLS.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.origin.relay.is_some()
    }

    /// The dialer's identity.
    #[must_use]
    pub fn peer(&self) -> &Principal {
        &self.peer
    }

    /// The connection, with the message types of its service.
    #[must_use]
    pub fn into_connection<Req: Message, Resp: Message>(self) -> ServerConnection<Req, Resp> {
        let mut connection = ServerConnection::new(self.stream, self.hello);
        connection.slot = Some(self.slot);
        connection.rate_limit = self.rate_limit;
        connection
    }

    /// Moves the connection to the current thread's runtime.
    pub fn move_here(&mut self) -> io::Result<()> {
        move_here(&mut self.stream)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddrV4};
    use std::task::{Context, Waker};

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::hello::HELLO_BYTES;
    use super::*;
    use quorate_protocol::since::PROTOCOL_VERSION_MIN;

    const DIALER: ConnectionOrigin = ConnectionOrigin {
        address: SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 1)),
        relay: None,
    };

    fn local() -> Acceptor {
        let cluster = KnownCluster::new(ClusterId(1));
        Acceptor {
            policy: HelloPolicy { cluster, disk_id: DiskId(3), served: Service::OF_NODE },
            clients: ConnectionLimit::new(1, true),
            peers: ConnectionLimit::new(1, false),
            users: OnceLock::new(),
            relay: OnceLock::new(),
        }
    }

    type Outcome = Result<(Hello, DialPurpose), AcceptError>;

    /// Sends `bytes` as a dialer. Returns the outcome, and the answer's version, status and cluster.
    async fn dial(local: &Acceptor, bytes: &[u8]) -> (Outcome, Option<(u16, u8, u128)>) {
        let (mut dialer, mut acceptor) = duplex(1024);
        dialer.write_all(bytes).await.unwrap();
        let answering = local.answer_hello(&mut acceptor, DIALER, Some(Principal::Unknown));
        let outcome = in_time(DIALER, answering).await.flatten();
        drop(acceptor);
        let mut answer = Vec::new();
        dialer.read_to_end(&mut answer).await.unwrap();
        let answer = <[u8; HELLO_BYTES]>::try_from(answer).ok().map(|bytes| {
            let cluster = bytes[16..32].try_into().unwrap();
            (u16::from_le_bytes([bytes[8], bytes[9]]), bytes[11], u128::from_le_bytes(cluster))
        });
        (outcome, answer)
    }

    fn assert_refused(outcome: Outcome, why: &str) {
        let error = outcome.unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
    }

    fn from(service: Service, cluster: u128) -> Hello {
        Hello::new(service, ClusterId(cluster))
    }

    fn peer(service: Service) -> Hello {
        from(service, 1).with_disk(DiskId(3))
    }

    #[tokio::test(start_paused = true)]
    async fn each_hello_gets_the_right_status() {
        let local = local();
        let of_version =
            |version| Hello { version, ..from(Service::Kv, 0) }.encode(Status::Welcome);
        let mut unknown = from(Service::Kv, 0).encode(Status::Welcome);
        unknown[10] = 99;
        let cases = [
            (of_version(1), "speaks protocol version 1", 1),
            (of_version(22), "`quorate backup FILE` with release 1.x", 1),
            (from(Service::Kv, 2).encode(Status::Welcome), "another cluster", 2),
            (from(Service::Registry, 1).encode(Status::Welcome), "does not provide", 3),
            (unknown, "does not provide", 3),
        ];
        for (bytes, expected, status) in cases {
            let (outcome, answer) = dial(&local, &bytes).await;
            assert_refused(outcome, expected);
            assert_eq!(answer, Some((PROTOCOL_VERSION, status, 1)));
        }
        let ours = PROTOCOL_VERSION;
        let oldest = PROTOCOL_VERSION_MIN;
        for (cluster, version) in [(0, ours), (1, ours), (1, oldest)] {
            let hello = Hello { version, ..from(Service::Kv, cluster) };
            let (outcome, answer) = dial(&local, &hello.encode(Status::Welcome)).await;
            assert_eq!(outcome.unwrap().0, hello);
            assert_eq!(answer, Some((version, 0, 1)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_served_only_if_it_names_this_disk_and_this_cluster() {
        let local = local();
        let peers = Service::ALL.into_iter().filter(|service| service.is_for_peers());
        for service in peers {
            assert!(dial(&local, &peer(service).encode(Status::Welcome)).await.0.is_ok());
            let cases = [
                (from(service, 1), "expected the node with disk"),
                (from(service, 1).with_disk(DiskId(4)), "expected the node with disk"),
                (from(service, 0).with_disk(DiskId(3)), "did not send a cluster id"),
            ];
            for (hello, expected) in cases {
                assert_refused(dial(&local, &hello.encode(Status::Welcome)).await.0, expected);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn before_it_has_registered_a_process_serves_no_peer() {
        let mut local = local();
        local.policy.cluster = KnownCluster::default();
        let hello = peer(Service::Appoint).encode(Status::Welcome);
        assert_refused(dial(&local, &hello).await.0, "has not registered yet");
        // Even before the process has registered, a dialer that expects a different disk id is refused with the disk
        // mismatch as the reason.
        let other = peer(Service::Appoint).with_disk(DiskId(4)).encode(Status::Welcome);
        assert_refused(dial(&local, &other).await.0, "expected the node with disk");
        local.policy.cluster.set_id(ClusterId(1));
        assert!(dial(&local, &hello).await.0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn clients_cannot_lock_the_cluster_out() {
        let local = local();
        let client = from(Service::Kv, 1).encode(Status::Welcome);
        let slot = async || match dial(&local, &client).await.0 {
            Ok((_, DialPurpose::Calls(slot, _))) => slot,
            other => panic!("{other:?}"),
        };
        let idle = slot().await;
        // An idle connection can be evicted. A connection with an unanswered call cannot.
        let held = slot().await;
        assert!(idle.is_evicted(&Context::from_waker(Waker::noop())));
        held.begin_call(1);
        let (outcome, answer) = dial(&local, &client).await;
        assert_refused(outcome, "too many connections");
        assert_eq!(answer, Some((PROTOCOL_VERSION, 4, 1)));
        assert!(dial(&local, &peer(Service::Replica).encode(Status::Welcome)).await.0.is_ok());
        drop(held);
        assert!(dial(&local, &client).await.0.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn garbage_silence_and_a_hang_up_are_refused() {
        let local = local();
        for garbage in [&b"GET / HTTP/1.1\r\n"[..], b"\0", b"QUORATE\r"] {
            let (outcome, answer) = dial(&local, garbage).await;
            assert_refused(outcome, "does not speak the Quorate protocol");
            assert_eq!(answer, None);
        }
        let part = &from(Service::Kv, 1).encode(Status::Welcome)[..HELLO_BYTES - 1];
        assert_refused(dial(&local, part).await.0, "no handshake within");
        assert_refused(dial(&local, b"").await.0, "no handshake within");
        let (dialer, mut acceptor) = duplex(1024);
        drop(dialer);
        let outcome = local.answer_hello(&mut acceptor, DIALER, Some(Principal::Unknown)).await;
        assert_refused(outcome, "closed the connection");
    }
}
