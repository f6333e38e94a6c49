//! Accepts connections on a port, and responds to the hello of each.

use std::fmt;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::certificate::REVOKED;
use super::keeper::KeeperInbox;
use super::port::{AcceptError, Port, drain, in_time, secure};
use crate::Message;
use crate::admission::account::accounts;
use crate::admission::audit::{self, Origin};
use crate::admission::budget::{Budget, PerKey};
use crate::admission::dialer::Dialer;
use crate::admission::limits::{
    MACHINE_CONNECTIONS_MAX, NATIVE_PORT, SHORT_BYTES_MAX, TableLimits, limits,
};
use crate::admission::owner::SourceAddress;
use crate::admission::table::{Full, Slot, Table};
use crate::admission::turns::Turns;
use crate::cluster::KnownCluster;
use crate::password::{PasswordKey, WRONG_PASSWORD_DELAY};
use crate::relay::forward::Relay;
use crate::relay::{self, Target};
use crate::service::Service;
use crate::tls::socket::{certificate_of, move_here, tcp_of};
use crate::tls::{Socket, into_tcp};
use crate::wire::connection::{READ_CHUNK_BYTES, ServerConnection};
use crate::wire::hello::{self, Hello, HelloError, HelloPolicy, Route, Status, version_mismatch};
use quorate_protocol::access::{Name, Principal, User};
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::since::{PROTOCOL_VERSION, supports};

/// A callback that looks up a user in the state and sends the user's record. It drops the sender if the state is not
/// ready yet.
pub type Users = Box<dyn Fn(Name, oneshot::Sender<Option<User>>) + Send + Sync>;

/// A port for our own protocol. It accepts connections only while [`accept`](Self::accept) is polled. Dropping it
/// closes the port, and aborts the handshakes.
pub struct Listener {
    port: Port,
    handshakes: JoinSet<Result<Outcome, AcceptError>>,
    /// For each relay, the connections that come through it.
    relayed: PerKey<IpAddr, Table>,
    acceptor: Arc<Acceptor>,
    keeper: Option<KeeperInbox>,
}

/// Decides which dialers to accept. All handshakes share one acceptor.
struct Acceptor {
    policy: HelloPolicy,
    turns: Arc<Turns<SourceAddress>>,
    /// The number of connections from other machines.
    machines: Arc<Budget>,
    users: OnceLock<Users>,
    relay: OnceLock<Relay>,
}

/// The purpose of a connection whose hello was accepted.
#[derive(Debug)]
enum DialPurpose {
    /// The dialer wants to make calls, with this identity.
    Calls(Principal, Dialer),
    /// The dialer wants to be relayed to this target.
    Relay(Target),
    /// The dialer is a relay that forwards a client's connection to this process. The fields are the client's address,
    /// and this process's share of the relay's connections.
    Relayed((SocketAddr, usize)),
}

/// The result of a handshake that succeeded.
#[derive(Debug)]
enum Outcome {
    Accepted(Box<Accepted>),
    PassedToRelay,
    /// The handshake of a relayed client follows on this connection.
    Relayed {
        stream: TcpStream,
        origin: Origin,
        relay: IpAddr,
        share: usize,
    },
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
        let port = Port::new(port, &NATIVE_PORT);
        let acceptor = Arc::new(Acceptor {
            policy: HelloPolicy { cluster, disk_id, served },
            turns: Arc::clone(&port.turns),
            machines: Arc::new(Budget::new(MACHINE_CONNECTIONS_MAX)),
            users: OnceLock::new(),
            relay: OnceLock::new(),
        });
        Self {
            port,
            handshakes: JoinSet::new(),
            relayed: PerKey::default(),
            acceptor,
            keeper: None,
        }
    }

    /// Gives this port a table of its own, instead of the pool of the process.
    #[must_use]
    pub fn with_limits(mut self, limits: TableLimits) -> Self {
        self.port.table = Arc::new(Table::new(limits));
        self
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

    /// Passes the connections of the recovery service to a keeper. Without one, they are closed.
    #[must_use]
    pub fn with_keeper(self, keeper: Option<KeeperInbox>) -> Self {
        Self { keeper, ..self }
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
        loop {
            let outcome = tokio::select! {
                Some(Ok(outcome)) = self.handshakes.join_next() => outcome?,
                accepted = self.port.accept() => {
                    let (stream, origin, slot) = accepted?;
                    self.start(stream, origin, slot);
                    continue;
                }
            };
            match outcome {
                Outcome::Accepted(accepted) if accepted.service() == Service::Recovery => {
                    if let Some(keeper) = self.keeper.clone() {
                        let who = accepted.peer().clone();
                        tokio::spawn(keeper.serve(who, accepted.into_connection()));
                    }
                }
                Outcome::Accepted(accepted) => return Ok(*accepted),
                Outcome::PassedToRelay => {}
                Outcome::Relayed { stream, origin, relay, share } => {
                    let slot = self.take_relayed_slot(origin, relay, share);
                    self.start(
                        stream,
                        origin,
                        slot.map_err(|full| AcceptError::new(origin, full))?,
                    );
                }
            }
        }
    }

    /// A relay cannot tell users apart, so each of its targets stays below its share of the relay and chooses which
    /// connections to close. A quarter of the share is left for the relay's dials.
    fn take_relayed_slot(&self, origin: Origin, relay: IpAddr, share: usize) -> Result<Slot, Full> {
        let limits = TableLimits::new(share / 4, share / 2);
        let of_relay = self.relayed.get(relay, || Table::new(limits));
        // The share shrinks when the cluster grows.
        of_relay.set_limits(limits);
        let mut slot = of_relay.take(origin, &NATIVE_PORT, Instant::now())?;
        slot.join(&self.port.table).map(|()| slot)
    }

    fn start(&mut self, stream: TcpStream, origin: Origin, slot: Slot) {
        let acceptor = Arc::clone(&self.acceptor);
        self.handshakes.spawn(async move {
            tokio::select! {
                biased;
                () = slot.evicted() => Err(AcceptError::new(origin, Full)),
                outcome = acceptor.handshake(stream, origin, slot) => outcome,
            }
        });
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").field("port", &self.port).finish_non_exhaustive()
    }
}

impl Acceptor {
    async fn handshake(
        &self,
        stream: TcpStream,
        origin: Origin,
        slot: Slot,
    ) -> Result<Outcome, AcceptError> {
        let tls = self.policy.cluster.credentials().tls.as_deref();
        let (mut stream, peer) = secure(stream, origin, tls, &self.turns).await?;
        let origin = Origin { certificate: certificate_of(&stream), ..origin };
        let answering = self.answer_hello(&mut stream, origin, peer, slot);
        let (hello, purpose) = in_time(origin, answering).await??;
        let (peer, dialer) = match purpose {
            DialPurpose::Calls(peer, dialer) => (peer, dialer),
            DialPurpose::Relay(target) => {
                self.relay.get().expect("the service needs a relay").take(stream, origin, target);
                return Ok(Outcome::PassedToRelay);
            }
            DialPurpose::Relayed((address, share)) => {
                let relay = origin.ip();
                let origin = Origin { relay: origin.address, ..Origin::at(address) };
                return Ok(Outcome::Relayed { stream: into_tcp(stream), origin, relay, share });
            }
        };
        if origin.relay.is_some() {
            // Close with a TCP reset. An orderly close would wait behind the responses that the client does not read,
            // and the connection would keep its slot at the relay.
            SockRef::from(tcp_of(&stream)).set_linger(Some(Duration::ZERO))?;
        }
        Ok(Outcome::Accepted(Box::new(Accepted { hello, stream, peer, dialer })))
    }

    /// Reads a dialer's hello, answers it, and lets the dialer log in.
    async fn answer_hello(
        &self,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
        dialer: Origin,
        peer: Option<Principal>,
        slot: Slot,
    ) -> Result<(Hello, DialPurpose), AcceptError> {
        let theirs = read_hello(stream, dialer).await?;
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
        let mut slot = Some(slot);
        let judged = self.admit(&theirs, dialer, peer).and_then(|peer| {
            // A client that logs in stays a handshake until its password is checked, so that a wrong password cannot
            // evict other connections.
            let logs_in = theirs.flags & Hello::LOGS_IN != 0 && theirs.service == Service::Kv;
            if logs_in || request.is_some() {
                return Ok(request);
            }
            let slot = slot.take().expect("it is used once");
            self.begin_calls(theirs.service, peer, dialer, slot).map(Some).map_err(|_| Status::Busy)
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
            None => self.log_in(stream, dialer, slot.expect("it was kept for the login")).await?,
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
        dialer: Origin,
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
        dialer: Origin,
        slot: Slot,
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
        let name = name.filter(|_| user.is_some());
        let who = name.clone().zip(user).and_then(|(name, user)| key.log_in(name, &user));
        let (status, outcome) = match who {
            Some(who) => match self.begin_calls(Service::Kv, who, dialer, slot) {
                Ok(calls) => (Status::Welcome, Ok(calls)),
                Err(full) => (Status::Busy, Err(AcceptError::new(dialer, full))),
            },
            None => {
                let wrong = AcceptError::audit(dialer, audit::wrong_password(name.as_ref()));
                sleep(WRONG_PASSWORD_DELAY).await;
                (Status::WrongPassword, Err(wrong))
            }
        };
        stream.write_u8(status as u8).await?;
        stream.flush().await?;
        outcome
    }

    /// Ends the handshake of an identified dialer, and gives its connection the resources of that identity.
    fn begin_calls(
        &self,
        service: Service,
        who: Principal,
        origin: Origin,
        slot: Slot,
    ) -> Result<DialPurpose, Full> {
        let mut dialer = Dialer::default();
        dialer.origin = origin;
        if who == Principal::Machine || service.is_for_peers() || service == Service::RegistryMember
        {
            dialer.machine_slot = Some(self.machines.try_hold(1).ok_or(Full)?);
            return Ok(DialPurpose::Calls(who, dialer));
        }
        if who != Principal::Unauthenticated {
            // If the pool is full, the first request decides whether the client is served.
            dialer.unplaced = slot.log_in(&who).err().map(|_| who.clone());
            // The peers of an extension connect in the same way as its users, and reconnect often.
            if service != Service::Extension {
                audit::login(&origin, &who, format_args!("connected to the {service} service"));
            }
        }
        // An observer charges its own clients.
        if who != Principal::Observer && service != Service::Source {
            let call_bytes = if who.is_limited() { limits().call_bytes } else { SHORT_BYTES_MAX };
            dialer = dialer.charged_to(accounts().of(&who, origin.ip()), call_bytes);
        }
        dialer.rivals =
            (who == Principal::Unauthenticated).then(|| slot.compete(&dialer.responses));
        dialer.slot = Some(slot);
        Ok(DialPurpose::Calls(who, dialer))
    }
}

/// Reads a dialer's hello. A dialer that starts TLS instead gets a plain answer, so that it does not take the closed
/// connection for overload.
async fn read_hello(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    dialer: Origin,
) -> Result<Hello, AcceptError> {
    Err(match hello::read_hello(stream).await {
        Ok((theirs, _)) => return Ok(theirs),
        Err(HelloError::Tls) => {
            let why = "TLS is not enabled on this process; start it with --tls DIR";
            let refusal = AcceptError::audit(dialer, why);
            if stream.write_all(hello::MAGIC).await.is_ok() {
                drain(stream).await;
            }
            refusal
        }
        Err(HelloError::Garbage(_)) => {
            AcceptError::new(dialer, "the peer does not speak the Quorate protocol")
        }
        Err(HelloError::Closed) => AcceptError::new(dialer, "the peer closed the connection"),
        Err(HelloError::Io(error)) => AcceptError::from(error),
    })
}

/// The error for a dialer that is refused with this status.
fn refusal(dialer: Origin, status: Status, theirs: &Hello) -> AcceptError {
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
        Status::Busy => &Full.to_string(),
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
    stream: Socket,
    peer: Principal,
    dialer: Dialer,
}

impl Accepted {
    /// The service that the dialer asked for.
    #[must_use]
    pub fn service(&self) -> Service {
        self.hello.service
    }

    /// Returns whether the dialer expects a particular cluster.
    #[must_use]
    pub fn expects_cluster(&self) -> bool {
        self.hello.cluster != ClusterId::default()
    }

    #[must_use]
    pub fn origin(&self) -> Origin {
        self.dialer.origin
    }

    /// Returns whether the connection comes through a relay. A relayed connection must not get a machine's permissions,
    /// even without TLS.
    #[must_use]
    pub fn is_relayed(&self) -> bool {
        self.dialer.origin.relay.is_some()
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
        connection.dialer = self.dialer;
        if self.peer == Principal::Unauthenticated {
            // Nothing that needs no login is longer.
            connection.limit_frames(READ_CHUNK_BYTES);
        }
        connection
    }

    /// Moves the connection to the current thread's runtime.
    pub fn move_here(&mut self) -> io::Result<()> {
        move_here(&mut self.stream)
    }
}

#[cfg(test)]
mod tests;
