//! The relay: connects clients to other processes of the cluster, and of its shards. [`relay`](crate::relay) describes the
//! protocol.
//!
//! The [`Listener`](crate::Listener)s of a process pass these clients to one [`Relay`], which runs on its own thread.
//! Logins are end to end, so the relay cannot tell users apart. It therefore divides its capacity evenly among the
//! processes that it knows, and reports each target's share to that target. The target stays well below its share, and
//! decides which connections to close. If the relay fills up anyway, its own [`Table`] decides by source address.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::access::Principal;
use quorate_protocol::ids::ClusterId;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::pipe;
use super::targets::Targets;
pub use super::targets::{LOOKUP_PAUSE, LOOKUP_TIMEOUT};
use crate::admission::audit::{self, Origin};
use crate::admission::budget::PerKey;
use crate::admission::limits::relay::{SHARE_MAX, SHARE_MIN, TARGET_DIALS_MAX, WAITING_MAX};
use crate::admission::limits::{NATIVE_PORT, TableLimits};
use crate::admission::owner::SourceAddress;
use crate::admission::table::{Slot, Table};
use crate::admission::turns::Turns;
use crate::cluster::{Credentials, KnownCluster};
use crate::dial::{self, Dial, Leg};
use crate::relay::{Refusal, Target, encode};
use crate::service::Service;
use crate::sync::Mutex;
use crate::tls::socket::{move_here, tcp_of};
use crate::tls::{Socket, into_tcp};
use crate::wire::hello::Hello;

/// The timeout for connecting to a target. It is shorter than a client's dial timeout, so that the client learns the
/// reason for a failure.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// The time to wait, after a failed dial, for a lookup to show that the target has moved.
const MOVE_TIMEOUT: Duration = Duration::from_millis(100);

/// The timeout for sending the response to a client.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of characters of an error in a response. Each character takes at most four bytes.
const REASON_CHARS_MAX: usize = 250;

/// The configuration of a relay.
#[derive(Clone, Debug)]
pub struct Config {
    /// The credentials of this machine.
    pub credentials: Credentials,
    /// The servers that this process was started with, including its own.
    pub servers: Vec<String>,
    /// The address of the node of this process, if it has one.
    pub node: Option<String>,
    /// The maximum total number of connections to all targets: see
    /// [`relay_connections_max`](crate::admission::limits::relay_connections_max).
    pub connections_max: usize,
}

/// A handle through which the listeners of a process pass clients to its relay. Clones refer to the same relay.
#[derive(Clone, Debug)]
pub struct Relay {
    /// Bounded by `table`.
    clients: mpsc::UnboundedSender<Client>,
    ports: Ports,
    table: Arc<Table>,
    counters: Arc<Counters>,
}

#[derive(Debug, Default)]
struct Counters {
    relayed: AtomicU64,
    refused: AtomicU64,
    failed: AtomicU64,
    bytes: AtomicU64,
}

/// The metrics of a relay.
#[derive(Clone, Copy, Debug)]
pub struct RelayCounts {
    pub connections: u64,
    pub connections_max: u64,
    /// The number of clients that were connected to their target.
    pub relayed: u64,
    /// The number of clients that the relay had no room for.
    pub refused: u64,
    /// The number of clients whose target was unknown or unreachable.
    pub failed: u64,
    /// The bytes that were copied, in both directions.
    pub bytes: u64,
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
    origin: Origin,
    target: Target,
    slot: Slot,
}

impl Relay {
    /// Returns a relay and the future that runs it. The future spawns a task for each client, and completes when all
    /// clones of the relay are dropped.
    pub fn new(config: Config) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (clients, mut arrivals) = mpsc::unbounded_channel();
        let table = Arc::new(Table::new(TableLimits::new(WAITING_MAX, config.connections_max)));
        let counters = Arc::new(Counters::default());
        let ports = Ports::default();
        let shared = Arc::new(RelayState {
            targets: Targets::new(config.credentials.clone(), config.servers, config.node),
            credentials: config.credentials,
            ports: Arc::clone(&ports),
            connections_max: config.connections_max,
            dials: PerKey::default(),
            counters: Arc::clone(&counters),
        });
        let work = async move {
            while let Some(client) = arrivals.recv().await {
                // Ignore the task's result. An error affects only one connection, and only its client can act on it.
                tokio::spawn(Arc::clone(&shared).serve(client));
            }
        };
        (Self { clients, ports, table, counters }, work)
    }

    #[must_use]
    pub fn counts(&self) -> RelayCounts {
        let usage = self.table.usage();
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RelayCounts {
            connections: usage.connections as u64,
            connections_max: usage.limits.connections as u64,
            relayed: read(&self.counters.relayed),
            refused: read(&self.counters.refused),
            failed: read(&self.counters.failed),
            bytes: read(&self.counters.bytes),
        }
    }

    pub(crate) fn add_port(&self, served: &'static [Service], cluster: KnownCluster) {
        self.ports.lock().insert(served, cluster);
    }

    /// Returns the cluster of this process, once it is known.
    pub(crate) fn own_cluster(&self) -> Option<ClusterId> {
        cluster_of(&self.ports)
    }

    /// Takes over a client after its hello.
    pub(crate) fn take(&self, socket: Socket, origin: Origin, target: Target) {
        if let Ok(slot) = self.table.take(origin, &NATIVE_PORT, Instant::now()) {
            // Sending fails only if the process is stopping.
            let _ = self.clients.send(Client { socket, origin, target, slot });
        }
    }
}

struct RelayState {
    credentials: Credentials,
    targets: Arc<Targets>,
    ports: Ports,
    connections_max: usize,
    /// The turns for dialing each target, keyed by its address.
    dials: PerKey<String, Turns<SourceAddress>>,
    counters: Arc<Counters>,
}

impl RelayState {
    async fn serve(self: Arc<Self>, client: Client) -> io::Result<()> {
        let Client { mut socket, origin, target, slot } = client;
        move_here(&mut socket)?;
        // A relayed connection is never idle for the table, because the relay cannot see its requests.
        slot.begin_requests(1);
        let connected = tokio::select! {
            connected = self.connect(&target, origin) => connected,
            () = slot.evicted() => Err(Refusal::Busy),
            () = pipe::closed(tcp_of(&socket)) => return Ok(()),
        };
        let connected = connected.and_then(|to_target| {
            slot.log_in(&Principal::Unknown).map(|_| to_target).map_err(|_| Refusal::Busy)
        });
        let counter = match &connected {
            Ok(_) => &self.counters.relayed,
            Err(Refusal::Busy) => &self.counters.refused,
            Err(_) => &self.counters.failed,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        let answer = encode(&connected.as_ref().map(drop));
        let answering = async {
            socket.write_all(&answer).await?;
            socket.flush().await
        };
        timeout(ANSWER_TIMEOUT, answering).await??;
        match connected {
            Ok(to_target) => {
                let to_client = into_tcp(socket);
                tokio::select! {
                    () = pipe::join(&to_client, &to_target, &self.counters.bytes) => {}
                    () = slot.evicted() => {}
                }
            }
            Err(Refusal::Busy) => audit::refusal(
                &origin,
                &Principal::Unauthenticated,
                "refused to relay a connection: the client opens connections too quickly, or the \
                 relay is full; a higher open file limit increases the relay's capacity",
            ),
            Err(refusal) => tracing::trace!(%origin, ?target, ?refusal, "not relayed"),
        }
        Ok(())
    }

    async fn connect(&self, target: &Target, client: Origin) -> Result<TcpStream, Refusal> {
        let own_cluster = cluster_of(&self.ports).ok_or(Refusal::UnknownTarget)?;
        // Refresh even if the target is known, because it may have moved.
        self.targets.refresh(own_cluster, target.cluster);
        let mut address = match self.targets.address(own_cluster, target) {
            Some(address) => address,
            None => {
                self.targets.look_up(own_cluster, target).await.ok_or(Refusal::UnknownTarget)?
            }
        };
        // If the target turns out to have moved, try a second time at its new address.
        let moved = self.targets.moved(own_cluster, target, address.clone());
        let mut moved = std::pin::pin!(moved);
        address = tokio::select! {
            reached = self.reach(&address, target.cluster, client) => match reached {
                Err(refusal @ (Refusal::Unreachable(_) | Refusal::Rejected(_))) => {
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
        client: Origin,
    ) -> Result<TcpStream, Refusal> {
        let share = self.connections_max / self.targets.count().max(1);
        let request =
            encode(&(client.address.ok_or(Refusal::Busy)?, share.clamp(SHARE_MIN, SHARE_MAX)));
        let dials =
            self.dials.get(address.to_owned(), || Turns::new(TARGET_DIALS_MAX, TARGET_DIALS_MAX));
        let dial = Dial {
            address,
            hello: Hello::new(Service::Relayed, cluster),
            credentials: &self.credentials,
            requires_cluster: true,
            timeout: DIAL_TIMEOUT,
        };
        let dialing = async {
            let _turn = dials.take(SourceAddress::of(client.ip())).await;
            dial::open(dial, Leg::WithRequest(&request)).await
        };
        let shorten = |why: String| why.chars().take(REASON_CHARS_MAX).collect();
        match timeout(DIAL_TIMEOUT, dialing).await {
            Ok(Ok((socket, _))) => Ok(into_tcp(socket)),
            Ok(Err(error @ dial::ConnectError::Rejected(_))) => {
                Err(Refusal::Rejected(shorten(error.to_string())))
            }
            Ok(Err(error)) => Err(Refusal::Unreachable(shorten(error.to_string()))),
            Err(_) => Err(Refusal::Unreachable(format!(
                "no response from {address} within {} ms",
                DIAL_TIMEOUT.as_millis()
            ))),
        }
    }
}
