//! The handle of a connection.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::command::Command;
use quorate_protocol::entry::Token;
use quorate_protocol::ids::{ClientId, ClusterId, Index, NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{KvClient, KvRequest, KvResponse, Level, Read};
use quorate_protocol::rpc::recovery::Identity;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::shard::Site;
use quorate_transport::admission::limits::REQUESTS_IN_FLIGHT_MAX;
use quorate_transport::dial::keeper::identify_all;
use quorate_transport::dial::stub::{self, Context, RpcError, wrap_error};
use quorate_transport::sync::{Mutex, essential};
use quorate_transport::wire::trace_context::{Traced as _, Wait, recording};
use quorate_transport::{Credentials, KnownCluster, boxed};
use tokio::sync::{Semaphore, SemaphorePermit, mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use super::core::{Address, Config, Core, Delivery, Outcome, Request, RequestId, Route};
use super::links::Links;
use super::own_node::OwnNode;
use super::shell::{Order, Shell, stopped};
use crate::address::parse_address;
use crate::error::{ADDRESSES_MAX, ConnectError, Error};
use crate::random::random;
use crate::results::{Applied, QueryResult};
use crate::time::{DEFAULT_TIMEOUT, deadline_after, millis, time_left};
use crate::times;

/// A connection to one cluster. All clones share the connection, which closes when the last clone is dropped.
///
/// The connection stops working when the Tokio runtime that created it shuts down, because its task runs there.
#[derive(Clone, Debug)]
pub struct Connection(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// Only the shell steps the core.
    core: Arc<Mutex<Core>>,
    links: Arc<Links>,
    /// Bounded in practice, because each waiting caller has at most two orders in the channel.
    orders: mpsc::UnboundedSender<Order>,
    last_id: AtomicU64,
    slots: Semaphore,
}

impl Connection {
    /// Starts a connection, and does not wait for an answer. The addresses are those of servers, nodes or observers.
    ///
    /// # Errors
    /// Fails if an address is malformed or none is given.
    pub fn open(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        credentials: Credentials,
    ) -> Result<Self, ConnectError> {
        let given = parse_addresses(addresses)?;
        Ok(Self::start(Links::new(given, credentials, None, None), ShardId(0)))
    }

    /// Starts a gateway's connection, which accepts only `home`, the cluster of the node in this process.
    ///
    /// # Errors
    /// Fails if an address is malformed or none is given.
    pub fn open_for_gateway(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        home: &KnownCluster,
        own_node: Option<Arc<dyn OwnNode>>,
    ) -> Result<Self, ConnectError> {
        let given = parse_addresses(addresses)?;
        let links = Links::new(given, home.credentials().clone(), Some(home.clone()), own_node);
        Ok(Self::start(links, ShardId(0)))
    }

    /// Starts a second connection from the same addresses. A connection stays with the first cluster that it reaches,
    /// so only a new one can reach an unrelated cluster that has replaced it.
    #[must_use]
    pub fn reopen(&self) -> Self {
        Self::start(self.0.links.anew(), ShardId(0))
    }

    /// Returns a connection to the cluster that now answers at the given addresses, unless that is still our own, or
    /// its successor.
    pub async fn replacement(&self) -> Option<Self> {
        let ours = self.0.links.cluster();
        if ours == ClusterId::default() || self.0.links.own_node().is_some() {
            return None;
        }
        let fresh = self.reopen();
        fresh.discover(DEFAULT_TIMEOUT, Duration::ZERO).await.ok()?;
        let theirs = fresh.0.links.cluster();
        if theirs == ours || theirs == ClusterId::default() {
            return None;
        }
        let credentials =
            Credentials { reads_observer: true, ..self.0.links.credentials().clone() };
        let found = identify_all(self.0.links.given(), &credentials).await;
        // This connection follows a successor by itself.
        let is_related = |(_, it): &(String, Identity)| it.lineage.succeeds(ours);
        (!found.iter().any(is_related) && self.0.links.cluster() == ours).then_some(fresh)
    }

    /// Starts a connection to another shard, with the same credentials, and through the same relays if necessary.
    ///
    /// # Errors
    /// Fails if an address of the shard is malformed.
    pub fn open_shard(&self, shard: ShardId, site: &Site) -> Result<Self, ConnectError> {
        let given = parse_addresses(&site.addresses)?;
        Ok(Self::start(self.0.links.for_shard(given, site.cluster), shard))
    }

    /// Starts the shell task. The client id in each token ends with the number `shard`, so that a retry can be routed
    /// to the same shard as the first attempt. Shard zero means the addresses that the user gave.
    fn start(links: Links, shard: ShardId) -> Self {
        let mut core = Core::new(Config {
            given: links.given().to_vec(),
            cluster: Some(links.cluster()).filter(|cluster| *cluster != ClusterId::default()),
            own_node: links.own_node().map(|node| node.address().into()),
            client: ClientId(random() << u16::BITS | u128::from(shard.0)),
            rng: SeededRng::new(random() as u64),
        });
        if shard != ShardId(0) {
            core.expect_shard(shard);
        }
        let core = Arc::new(Mutex::new(core));
        let links = Arc::new(links);
        let (orders, received) = mpsc::unbounded_channel();
        let shell = Shell::new(Arc::clone(&core), Arc::clone(&links), received);
        tokio::spawn(essential("the connection to a cluster", shell.run()));
        let slots = Semaphore::new(REQUESTS_IN_FLIGHT_MAX);
        Self(Arc::new(Inner { core, links, orders, last_id: AtomicU64::new(0), slots }))
    }

    /// Waits until any process responds, even if there is no coordinator yet. If all addresses refuse the connection,
    /// gives up after `refusals_for`.
    ///
    /// # Errors
    /// Fails if no process responds. The error gives the reason for each address.
    pub async fn discover(
        &self,
        timeout: Duration,
        refusals_for: Duration,
    ) -> Result<(), ConnectError> {
        let request = Request::Discover { refusals_for: millis(refusals_for) };
        match self.run(request, deadline_after(timeout)).await {
            Ok(Outcome::Discovered(outcome)) => outcome,
            Ok(_) => unreachable!("each kind of request has its own outcome"),
            Err(error) => Err(ConnectError::Unavailable { why: error.to_string() }),
        }
    }

    /// Applies a command at most once.
    pub(crate) async fn change(
        &self,
        command: Command,
        user: Option<Principal>,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Applied, Error> {
        let began = times::begin();
        let _slot = acquire(&self.0.slots, deadline).await?;
        match self.run(Request::Change { command, user, delivery }, deadline).await? {
            Outcome::Applied(applied, timing) => {
                times::note(began, timing, applied.2);
                Ok(applied)
            }
            _ => unreachable!("each kind of request has its own outcome"),
        }
    }

    /// Runs a read. If it is for the node in this process, the caller's task makes the first attempt itself, which saves
    /// two task switches. The shell takes over only if that attempt needs a retry.
    pub(crate) async fn read(
        &self,
        (read, user): (Read, Option<Principal>),
        route: Route,
        waits_for_locks: bool,
        deadline: Instant,
    ) -> Result<QueryResult, Error> {
        let _slot = match self.is_local(&read) {
            true => None,
            false => Some(acquire(&self.0.slots, deadline).await?),
        };
        if let Route::OneNode { address, max_age: None } = &route
            && let Some(own) = self.0.links.own_node_at(address)
        {
            let request = self.0.core.lock().read_request(read.clone(), user.clone());
            if let Ok(response) = own.call(request, time_left(deadline)).await
                && let Some(outcome) = self.0.core.lock().conclude_read(response)
            {
                return outcome;
            }
        }
        match self.run(Request::Read { read, user, route, waits_for_locks }, deadline).await? {
            Outcome::Read(found) => Ok(found),
            _ => unreachable!("each kind of request has its own outcome"),
        }
    }

    /// Returns whether the node in this process answers the read immediately. Such a read does not count towards the
    /// in-flight limit, because blocked requests can use up that limit while there is no majority.
    pub(crate) fn is_local(&self, read: &Read) -> bool {
        self.0.links.own_node().is_some() && read.level == Level::Stale
    }

    pub(crate) async fn token(&self, deadline: Instant) -> Result<Token, Error> {
        match self.run(Request::Token, deadline).await? {
            Outcome::Token(token) => Ok(token),
            _ => unreachable!("each kind of request has its own outcome"),
        }
    }

    /// Returns a typed client for node RPCs that change nothing. The RPCs are retried until their deadline. A refusal
    /// is returned as an [`Error`].
    #[must_use]
    pub fn calls(&self, route: Route) -> KvClient<Stub<'_>> {
        Stub { connection: self, route }.into()
    }

    /// Asks the coordinator for the newest committed index. An answer shows that the cluster is available.
    pub async fn committed(&self, timeout: Duration) -> Result<Index, Error> {
        let coordinator = self.calls(Route::Coordinator);
        coordinator.committed(stub::until(deadline_after(timeout))).await?.map_err(Error::Refused)
    }

    /// Returns the links to individual processes, for calls that are not retried.
    #[must_use]
    pub fn links(&self) -> &Links {
        &self.0.links
    }

    /// Returns the known nodes and observers, without sending an RPC.
    #[must_use]
    pub fn nodes(&self) -> Vec<(NodeId, Address)> {
        self.0.core.lock().nodes().iter().map(|(node, at)| (*node, at.clone())).collect()
    }

    /// Returns the address that the last discovery waited for, and for how much longer than for the first response.
    #[must_use]
    pub fn slowest_address(&self) -> Option<(Address, Duration)> {
        let (address, late) = self.0.core.lock().slowest_address()?;
        Some((address, Duration::from_millis(late.0)))
    }

    /// Whether all given addresses are known to be those of nodes or observers.
    #[must_use]
    pub fn has_only_nodes(&self) -> bool {
        self.0.core.lock().has_only_nodes()
    }

    /// Returns the newest revision seen in any response or on the node in this process, without sending an RPC.
    #[must_use]
    pub fn known_revision(&self) -> Revision {
        let own = self.0.links.own_node().map(OwnNode::revision);
        self.0.core.lock().revision().max(own.unwrap_or_default())
    }

    /// See [`Core::expect_shard`].
    pub(crate) fn expect_shard(&self, shard: ShardId) {
        self.0.core.lock().expect_shard(shard);
    }

    #[boxed]
    async fn run(&self, request: Request, deadline: Instant) -> Result<Outcome, Error> {
        let id = RequestId(self.0.last_id.fetch_add(1, Ordering::Relaxed));
        let wait = if recording() == 0 { None } else { begin_wait(&request) };
        let (reply, outcome) = oneshot::channel();
        let order = Order::Begin { id, request: Box::new(request), deadline, reply };
        // If the shell has ended, `reply` is dropped.
        let _ = self.0.orders.send(order);
        let mut guard = CancelOnDrop { orders: &self.0.orders, id: Some(id) };
        // The shell replies to every request that it has started, even when the shell is dropped.
        let outcome = match wait {
            None => outcome.await,
            Some(wait) => Box::pin(wait.until(outcome, |it| failure(it.as_ref().ok()?))).await,
        };
        guard.id = None;
        outcome.unwrap_or_else(|_| Err(stopped(None)))
    }
}

/// Returns the reason why a request got no answer.
fn failure(outcome: &Result<Outcome, Error>) -> Option<String> {
    match outcome {
        Ok(Outcome::Discovered(Err(error))) => Some(error.to_string()),
        Ok(_) | Err(Error::Failed(_)) => None,
        Err(error) => Some(error.to_string()),
    }
}

/// Starts to time a request for a trace, unless it is meant to wait.
#[cold]
fn begin_wait(request: &Request) -> Option<Box<Wait>> {
    Some(Box::new(match request {
        Request::Change { command, .. } => Wait::begin(command.rpc(), command.first_key()),
        Request::Read { read, .. } => Wait::begin("read", read.txn.first_key()),
        Request::Token => Wait::begin("token", None),
        Request::Discover { .. } => Wait::begin("connect", None),
        Request::Call { request: KvRequest::Watch { .. }, .. } => return None,
        Request::Call { request, .. } => Wait::begin(request.rpc(), None),
    }))
}

/// Cancels a request when its caller stops waiting, so that it is not retried.
struct CancelOnDrop<'a> {
    orders: &'a mpsc::UnboundedSender<Order>,
    id: Option<RequestId>,
}

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            let _ = self.orders.send(Order::Cancel(id));
        }
    }
}

/// Connects tarpc's typed client to a connection: see [`Connection::calls`].
#[derive(Clone, Debug)]
pub struct Stub<'a> {
    connection: &'a Connection,
    route: Route,
}

impl stub::Stub for Stub<'_> {
    type Req = KvRequest;
    type Resp = KvResponse;

    async fn call(&self, context: Context, request: KvRequest) -> Result<KvResponse, RpcError> {
        let request = Request::Call { request, route: self.route.clone() };
        match self.connection.run(request, context.deadline.into()).await.map_err(wrap_error)? {
            Outcome::Response(response) => Ok(response),
            _ => unreachable!("each kind of request has its own outcome"),
        }
    }
}

/// Waits for one of a limited number of slots.
pub(crate) async fn acquire(
    slots: &Semaphore,
    deadline: Instant,
) -> Result<SemaphorePermit<'_>, Error> {
    if let Ok(slot) = slots.try_acquire() {
        return Ok(slot);
    }
    match Box::pin(timeout_at(deadline, slots.acquire())).await {
        Ok(slot) => Ok(slot.expect("the semaphore is never closed")),
        Err(_) => Err(Error::unavailable("this client has too many requests in flight")),
    }
}

fn parse_addresses(
    texts: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<Vec<Address>, ConnectError> {
    let parsed = texts.into_iter().map(|text| parse_address(text.as_ref()).map(Address::from));
    let addresses = parsed.collect::<Result<Vec<_>, _>>()?;
    if addresses.is_empty() || addresses.len() > ADDRESSES_MAX {
        return Err(ConnectError::AddressCount(addresses.len()));
    }
    Ok(addresses)
}
