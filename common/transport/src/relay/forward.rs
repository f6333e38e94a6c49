//! The relay: connects clients to other processes of the cluster, and of its shards. [`relay`](crate::relay) describes the
//! protocol.
//!
//! The [`Listener`](crate::Listener)s of a process pass these clients to one [`Relay`], which runs on its own thread.
//! The relay never evicts a connection, because logins are end to end and it cannot distinguish a user from an
//! unauthenticated client. Instead it divides its capacity evenly among the processes that it knows, and reports each
//! target's share to that target. The target stays well below its share, and decides which connections to close.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use super::pipe;
use super::targets::Targets;
pub use super::targets::{LOOKUP_PAUSE, LOOKUP_TIMEOUT, LOOKUPS_MAX};
use crate::admission::audit;
use crate::admission::budget::PerKey;
use crate::cluster::{Credentials, KnownCluster};
use crate::dial::{self, Dial, Leg};
use crate::relay::{Refusal, Target, encode};
use crate::service::Service;
use crate::sync::Mutex;
use crate::tls::socket::{move_here, tcp_of};
use crate::tls::{Socket, into_tcp};
use crate::wire::connection_limit::CLIENT_CONNECTIONS_MAX;
use crate::wire::hello::Hello;

/// The maximum number of relayed handshakes in progress at a target.
pub const RELAYED_HANDSHAKES_MAX: usize = 256;

/// The maximum number of connections from a relay to one target. The target's own connection limit is lower, so clients
/// cannot exhaust the relay's limit just by holding connections open.
pub const TARGET_CONNECTIONS_MAX: usize = CLIENT_CONNECTIONS_MAX + RELAYED_HANDSHAKES_MAX + 256;

/// The minimum number of connections that a target is allotted. With fewer, even a single client could not work.
const SHARE_MIN: usize = 16;

/// The maximum number of concurrent handshakes between a relay and one target. It is limited because, at the target,
/// these handshakes share one limit with the handshakes of peers.
pub const TARGET_DIALS_MAX: usize = 8;

/// The maximum number of pending dials from one client address to one target, including dials that have not started
/// yet. This keeps a connection flood from delaying established connections and clients at other addresses. The limit
/// is lower if the target's share is small.
pub const ADDRESS_DIALS_MAX: usize = 32;

/// The maximum number of clients that can wait for the lookup of an unknown target. The same limit applies to clients
/// that wait for the relay's thread.
pub const WAITING_MAX: usize = 256;

/// The timeout for connecting to a target. It is shorter than a client's dial timeout, so that the client learns the
/// reason for a failure.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time to wait, after a failed dial, for a lookup to show that the target has moved.
const MOVE_TIMEOUT: Duration = Duration::from_millis(100);

/// The timeout for sending the response to a client.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of characters of an error in a response. Each character takes at most four bytes.
const REASON_CHARS_MAX: usize = 250;

/// Returns the maximum number of relayed connections for a process with this open file limit. Each connection uses two
/// file descriptors.
#[must_use]
pub fn connections_max(open_files_max: usize) -> usize {
    // Leave file descriptors for the node and the gateways.
    let spare = open_files_max.saturating_sub(4_096);
    (spare / 4).max(open_files_max / 16).min(16_384)
}

/// The configuration of a relay.
#[derive(Clone, Debug)]
pub struct Config {
    /// The credentials of this machine.
    pub credentials: Credentials,
    /// The servers that this process was started with, including its own.
    pub servers: Vec<String>,
    /// The address of the node of this process, if it has one.
    pub node: Option<String>,
    /// The maximum total number of connections to all targets: see [`connections_max`].
    pub connections_max: usize,
}

/// A handle through which the listeners of a process pass clients to its relay. Clones refer to the same relay.
#[derive(Clone, Debug)]
pub struct Relay {
    clients: mpsc::Sender<Client>,
    ports: Ports,
}

/// The cluster of each listener, keyed by its services. A server that is not a registry member does not know its
/// cluster, but its node does.
type Ports = Arc<Mutex<BTreeMap<&'static [Service], KnownCluster>>>;

fn cluster_of(ports: &Ports) -> Option<ClusterId> {
    ports.lock().values().map(KnownCluster::id).find(|id| *id != ClusterId::default())
}

/// A client that waits for its answer.
#[derive(Debug)]
struct Client {
    socket: Socket,
    address: SocketAddr,
    target: Target,
}

impl Relay {
    /// Returns a relay and the future that runs it. The future spawns a task for each client, and completes when all
    /// clones of the relay are dropped.
    pub fn new(config: Config) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (clients, mut arrivals) = mpsc::channel(WAITING_MAX);
        let ports = Ports::default();
        let shared = Arc::new(Shared {
            targets: Targets::new(config.credentials.clone(), config.servers, config.node),
            credentials: config.credentials,
            ports: Arc::clone(&ports),
            connections: Arc::new(Semaphore::new(config.connections_max)),
            connections_max: config.connections_max,
            waiting: Semaphore::new(WAITING_MAX),
            pools: PerKey::default(),
        });
        let work = async move {
            while let Some(client) = arrivals.recv().await {
                // Ignore the task's result. An error affects only one connection, and only its client can act on it.
                tokio::spawn(Arc::clone(&shared).serve(client));
            }
        };
        (Self { clients, ports }, work)
    }

    pub(crate) fn add_port(&self, served: &'static [Service], cluster: KnownCluster) {
        self.ports.lock().insert(served, cluster);
    }

    /// Returns the cluster of this process, once it is known.
    pub(crate) fn own_cluster(&self) -> Option<ClusterId> {
        cluster_of(&self.ports)
    }

    /// Takes over a client after its hello. If the relay's thread is too far behind, the connection is closed.
    pub(crate) fn take(&self, socket: Socket, address: SocketAddr, target: Target) {
        let _ = self.clients.try_send(Client { socket, address, target });
    }
}

struct Shared {
    credentials: Credentials,
    targets: Arc<Targets>,
    ports: Ports,
    connections: Arc<Semaphore>,
    connections_max: usize,
    waiting: Semaphore,
    /// The limits of each target, keyed by its address.
    pools: PerKey<String, Pool>,
}

/// The limits for one target. Each connection to the target holds one reference, so the reference count is the number
/// of connections.
struct Pool {
    dials: Semaphore,
    dials_of: PerKey<IpAddr, Semaphore>,
}

/// A connection's share of the limits.
struct RelaySlot {
    pool: Arc<Pool>,
    _of_all: OwnedSemaphorePermit,
}

impl Shared {
    async fn serve(self: Arc<Self>, client: Client) -> io::Result<()> {
        let Client { mut socket, address, target } = client;
        move_here(&mut socket)?;
        let connected = tokio::select! {
            connected = self.connect(&target, address) => connected,
            () = pipe::closed(tcp_of(&socket)) => return Ok(()),
        };
        let answer = encode(&connected.as_ref().map(drop));
        let answering = async {
            socket.write_all(&answer).await?;
            socket.flush().await
        };
        timeout(ANSWER_TIMEOUT, answering).await??;
        match connected {
            Ok((to_target, _slot)) => pipe::join(&into_tcp(socket), &to_target).await,
            Err(Refusal::Busy) => audit::refusal(
                &Principal::Unauthenticated,
                format_args!(
                    "refused to relay a connection to {address}: the client opens connections too \
                     quickly, or the relay is full; a higher open file limit increases the \
                     relay's capacity"
                ),
            ),
            Err(refusal) => tracing::trace!(%address, ?target, ?refusal, "not relayed"),
        }
        Ok(())
    }

    async fn connect(
        &self,
        target: &Target,
        client: SocketAddr,
    ) -> Result<(TcpStream, RelaySlot), Refusal> {
        let own_cluster = cluster_of(&self.ports).ok_or(Refusal::UnknownTarget)?;
        // Refresh even if the target is known, because it may have moved.
        self.targets.refresh(own_cluster, target.cluster);
        let mut address = match self.targets.address(own_cluster, target) {
            Some(address) => address,
            None => {
                let _waiting = self.waiting.try_acquire().map_err(|_| Refusal::Busy)?;
                self.targets.look_up(own_cluster, target).await.ok_or(Refusal::UnknownTarget)?
            }
        };
        // If the target turns out to have moved, try a second time at its new address.
        let moved = self.targets.moved(own_cluster, target, address.clone());
        let mut moved = std::pin::pin!(moved);
        address = tokio::select! {
            reached = self.reach(&address, target.cluster, client) => match reached {
                Err(refusal @ Refusal::Unreachable(_)) => {
                    let _waiting = self.waiting.try_acquire().map_err(|_| Refusal::Busy)?;
                    timeout(MOVE_TIMEOUT, moved).await.map_err(|_| refusal)?
                }
                reached => return reached,
            },
            address = &mut moved => address,
        };
        self.reach(&address, target.cluster, client).await
    }

    /// Performs this machine's own handshake with the target, which proves that the target belongs to `cluster`.
    async fn reach(
        &self,
        address: &str,
        cluster: ClusterId,
        client: SocketAddr,
    ) -> Result<(TcpStream, RelaySlot), Refusal> {
        let slot = self.take_slot(address).ok_or(Refusal::Busy)?;
        let share = self.connections_max / self.targets.count().max(1);
        let share = share.clamp(SHARE_MIN, TARGET_CONNECTIONS_MAX);
        let dials_max = ADDRESS_DIALS_MAX.min(share / 8);
        let of_address = slot.pool.dials_of.get(client.ip(), || Semaphore::new(dials_max));
        let _dialing = of_address.try_acquire().map_err(|_| Refusal::Busy)?;
        let dial = Dial {
            address,
            hello: Hello::new(Service::Relayed, cluster),
            credentials: &self.credentials,
            requires_cluster: true,
            timeout: DIAL_TIMEOUT,
        };
        let dialing = async {
            let _turn = slot.pool.dials.acquire().await;
            dial::open(dial, Leg::WithRequest(&encode(&(client, share)))).await
        };
        let why = match timeout(DIAL_TIMEOUT, dialing).await {
            Ok(Ok((socket, _))) => return Ok((into_tcp(socket), slot)),
            Ok(Err(error)) => error.to_string().chars().take(REASON_CHARS_MAX).collect(),
            Err(_) => format!("no response from {address} within {} ms", DIAL_TIMEOUT.as_millis()),
        };
        Err(Refusal::Unreachable(why))
    }

    fn take_slot(&self, address: &str) -> Option<RelaySlot> {
        let of_all = Arc::clone(&self.connections).try_acquire_owned().ok()?;
        let pool = self.pools.get(address.to_owned(), || Pool {
            dials: Semaphore::new(TARGET_DIALS_MAX),
            dials_of: PerKey::default(),
        });
        let has_room = Arc::strong_count(&pool) <= TARGET_CONNECTIONS_MAX;
        has_room.then_some(RelaySlot { pool, _of_all: of_all })
    }
}
