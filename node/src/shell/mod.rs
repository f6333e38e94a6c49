//! The shell of a node: sockets, threads and files around its [driver].
//!
//! ```text
//!  connections ─┐                          ┌─▶ log thread ────────┐
//!  log thread ──┼─▶ inbox ─▶ core thread ──┼─▶ checkpoint thread  │ (each answers into the inbox)
//!  calls ───────┤            (this module) ├─▶ calls ─────────────┘
//!  checkpoints ─┘                          └─▶ published beat ─▶ heartbeat thread
//! ```
//!
//! One current-thread runtime runs the driver and the sockets. The main loop takes all inputs that are ready in the
//! inbox, calls the driver's `settle` once, and performs the outputs in order.
//!
//! * `process`: the lifecycle that a node and an observer share, from start to stop.
//! * `inbox`: the single input queue.
//! * `directory`, `identity`, `open`: the data directory, and opening its contents.
//! * [`offline`]: reads and creates such a directory for a recovery.
//! * `job_thread`, `log_thread`, `checkpoint_thread`: the threads that write the log and checkpoints.
//! * `heartbeats`: heartbeats, on their own thread.
//! * `ticks`: what the driver gets on a tick, and how often.
//! * `registry`: calls to the server.
//! * `serve`: incoming connections. `clients`: calls from clients. `gateways`: the gateways of this process.
//! * [`observer`]: an observer's main loop and calls. This file has a node's main loop and calls.
//! * `trace`: spans, events and log lines. `meter`, `slow_log`: latency measurements. `findings`: the node's health.

mod heartbeats;
pub(crate) mod directory;
pub mod offline;
pub mod identity;
mod clients;
mod findings;
mod gateways;
mod inbox;
mod job_thread;
mod log_thread;
mod meter;
pub(crate) mod open;
mod process;
mod registry;
mod checkpoint_thread;
mod serve;
mod slow_log;
mod ticks;
mod trace;
pub mod observer;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::pin::{Pin, pin};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_disk::DirectoryOwner;
use quorate_protocol::access::Author;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, NodeId, ProcessId};
use quorate_protocol::rpc::appoint::AppointeeResponse;
use quorate_protocol::rpc::bulk::{BulkRequest, BulkResponse};
use quorate_protocol::rpc::kv::KvRequest;
use quorate_protocol::rpc::recovery::ArchiveContents;
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{Append, ReplicaRequest, ReplicaResponse};
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_protocol::time::Moment;
use quorate_protocol::view::{Directory, Registration};
use quorate_transport::admission::limits::limits;
use quorate_transport::dial::link::ELECTION_IDLE_MAX;
use quorate_transport::listen::keeper::KeeperInbox;
use quorate_transport::listen::recording;
use quorate_transport::relay::forward::Relay;
use quorate_transport::sync::essential;
use quorate_transport::{Accepted, KnownCluster, Link, OwnNode, Responder, Service, boxed};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep_until;

use self::clients::{ClientCall, ReplyTo};
use self::directory::DataDirectory;
use self::heartbeats::HeartbeatThread;
use self::inbox::{Inbox, Input};
use self::job_thread::JobThread;
use self::open::Opened;
use self::process::{Process, Shell};
use self::registry::Servers;
use crate::core::event::Event;
use crate::core::{Core, NodeIdentity};
use crate::driver::{
    self, CallId, CallPurpose, Driver, InitialState, LogJob, Output, PART_BYTES, Request, Response,
};

pub use self::directory::{DirectoryError, NODE, check_release, saved_news};
pub use self::meter::free_bytes;
pub use self::open::OpenFailed;
pub use self::registry::RegisterFailed;
pub use crate::log::disk::SEGMENT_BYTES_DEFAULT as LOG_SEGMENT_BYTES_DEFAULT;

/// The maximum number of inputs that are handled before batches are sent.
const BURST_MAX: usize = 4_096;
/// The timeout of a call to another node, counted from its last progress. After a timeout the call may still have been carried out.
const CALL_TIMEOUT: Duration = Duration::from_millis(2_000);
/// The timeout of a call that waits for a large read or write.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The configuration of a node or an observer.
#[derive(Clone, Debug)]
pub struct Config {
    pub servers: Vec<String>,
    /// The address that others use for this node, and the handle through which this process's gateways reach it.
    pub own: OwnNode,
    /// The address that external clients use, if it differs from the internal one.
    pub public_address: Option<String>,
    pub data: PathBuf,
    /// The process's knowledge of its cluster, including the certificates that it uses.
    pub cluster: KnownCluster,
    /// The length of a log segment. Tests use a small value, so that a short run creates many segments.
    pub log_segment_bytes: u64,
    /// The newest state machine version that the process supports. Only tests use a different version than the
    /// program's.
    pub supported_version: u32,
    /// Whether this process can run the shard recovery task. If not, it refuses the commands that turn a cluster into a
    /// shard.
    pub may_be_shard: bool,
    /// Relays the connections of clients that want to reach another process through this port. An observer has no
    /// relay.
    pub relay: Option<Relay>,
    /// Receives the calls of the recovery service.
    pub keeper: Option<KeeperInbox>,
    /// The retired data that an observer reports to its source.
    pub retired: watch::Receiver<Vec<(String, bool)>>,
    /// The contents of the node's archive, if it has one.
    pub archive: Option<watch::Receiver<ArchiveContents>>,
}

/// The reason why a node stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The node's data cannot be used.
    #[error(transparent)]
    Open(#[from] OpenFailed),
    /// The node's registration was refused.
    #[error(transparent)]
    Register(#[from] RegisterFailed),
    /// The node could not continue without violating a guarantee.
    #[error("the node stopped itself: {0}")]
    Failed(String),
    /// The node's log is corrupt, or its state in memory is corrupt or missing. [`run`] never returns this error. It
    /// reopens the data files instead, which truncates the log at any corruption.
    #[error("the data files must be reopened: {0}")]
    Reopen(String),
    /// The operating system refused a resource that the node needs.
    #[error("cannot start a thread: {0}")]
    Thread(#[from] std::io::Error),
}

/// Runs a node until `stop` completes, then stops it gracefully.
///
/// If its log or memory is corrupt, the node restarts from the data on disk, and fetches the missing data from its
/// peers.
///
/// Must be called on a current-thread runtime: the driver shares its thread with the sockets.
#[boxed]
pub async fn run(
    config: Config,
    listener: TcpListener,
    stop: BoxFuture<'static, ()>,
) -> Result<(), Error> {
    process::run::<Node>(config, listener, stop).await
}

/// The destination of the response to a call.
enum PendingCall {
    Replica(Responder<ReplicaResponse>),
    Appoint(Responder<AppointeeResponse>),
    Kv(ClientCall),
    Bulk(Responder<BulkResponse>),
    Source(Responder<SourceResponse>),
}

/// One running node.
struct Node {
    ticked_at: Instant,
    /// When the driver last learned of the progress of slow transfers.
    progress_taken_at: Instant,
    /// The arrival time of the last input that was not routine.
    last_activity_at: Instant,
    driver: Driver,
    log_thread: JobThread<LogJob>,
    heartbeats: HeartbeatThread,
    server: Servers,
    /// The connections for calls to other nodes.
    links: BTreeMap<NodeId, Link<ReplicaRequest, ReplicaResponse>>,
    voted_at: Option<Instant>,
    /// The connection to the source of the current or last snapshot transfer.
    source: Option<Link<BulkRequest, BulkResponse>>,
    /// The state uses more memory than this machine has available for it.
    is_short_of_memory: bool,
    /// Dropped last, because it holds the lock of the data directory.
    shell: Shell<Self>,
}

impl Process for Node {
    type Input = driver::Input;
    type PendingCall = PendingCall;

    const OWNER: DirectoryOwner = NODE;
    const SERVICES: &[Service] = Service::OF_NODE;

    async fn open(config: &Config, directory: DataDirectory, inbox: Inbox) -> Result<Self, Error> {
        let cluster = &config.cluster;
        let server = Servers::new(&config.servers, cluster, config.archive.clone());
        if let Some((known, _)) = directory.identity {
            cluster.set_id(known);
            // Check this before opening the files. Opening changes them, and they may belong to another cluster.
            server.check().await?;
        }
        let watched = server.clone();
        config.own.add_status_hook(move |status| status.has_lost_servers = watched.are_lost());
        let Opened { directory, log, state, found } =
            open::open(directory, config.log_segment_bytes)?;
        let myself = NodeIdentity {
            address: config.own.address().to_owned(),
            public_address: config.public_address.clone(),
            disk_id: directory.disk_id,
            certificate: cluster.credentials().tls.as_ref().and_then(|tls| tls.serial()),
            identity: directory.identity,
        };
        let initial = InitialState {
            node: Core::new(myself, directory.news().settings, found),
            store: state,
            state_bytes_max: limits().state_bytes,
            log_bytes: log.bytes(),
            part_bytes: PART_BYTES,
            supported_version: config.supported_version,
            transfers_from: random_u128() as u64 / 2,
        };
        let mut driver = Driver::new(Moment::default(), initial);
        driver.resume_displacement(directory.claim());
        let shell = Shell::start(config, directory, inbox.clone(), driver::Input::CheckpointReply)?;
        Ok(Self {
            ticked_at: Instant::now(),
            progress_taken_at: Instant::now(),
            last_activity_at: Instant::now(),
            driver,
            log_thread: JobThread::start(
                "log",
                inbox.clone(),
                config.own.progress(),
                move |jobs, inbox| {
                    log_thread::run(log, jobs, inbox);
                },
            )?,
            heartbeats: HeartbeatThread::start(
                inbox,
                cluster.clone(),
                config.own.progress().clone(),
            )?,
            server,
            links: BTreeMap::new(),
            voted_at: None,
            source: None,
            is_short_of_memory: false,
            shell,
        })
    }

    fn shell(&self) -> &Shell<Self> {
        &self.shell
    }

    fn heartbeat_handler(&self) -> Box<dyn Fn(Accepted) + Send> {
        let runtime = self.heartbeats.runtime.clone();
        let beats = self.heartbeats.beats.clone();
        Box::new(move |connection| {
            drop(runtime.spawn(heartbeats::serve(beats.clone(), connection)));
        })
    }

    fn committed(entry_id: EntryId) -> Option<driver::Input> {
        Some(driver::Input::Heard(Event::Committed(entry_id)))
    }

    /// Runs the main loop. The driver's first input is the registration.
    async fn serve(
        &mut self,
        mut inputs: mpsc::UnboundedReceiver<Input>,
        mut stop: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<(), Error> {
        let process = ProcessId(random_u128());
        let registering = self.driver.node().registration(process);
        let server = self.server.clone();
        let mut registration = Box::pin(async move { server.register(registering).await });
        let mut has_registered = false;
        let mut tick = pin!(sleep_until(self.ticked_at.into()));
        let beats = self.heartbeats.beats.clone();
        let mut burst = Vec::new();
        loop {
            // Polled in this order, so that a full inbox delays neither a stop nor a tick.
            tokio::select! {
                biased;
                () = stop.as_mut(), if !self.driver.is_stopping() => {
                    tracing::info!("stopping");
                    self.driver.stop(self.shell.now(), &mut self.shell.timeline);
                }
                () = &mut tick => {
                    self.shell.timeline.meter.tick_is_late_by(tick.deadline().elapsed());
                    self.tick();
                }
                () = beats.news.notified(), if self.is_quiet() => self.last_activity_at = Instant::now(),
                registered = &mut registration, if !has_registered => {
                    has_registered = true;
                    self.registered(registered?);
                    tokio::spawn(self.server.clone().watch(self.driver.node().registration(process)));
                }
                1.. = inputs.recv_many(&mut burst, BURST_MAX) => {
                    if self.is_quiet() {
                        self.take_beats();
                    }
                    if !burst.iter().all(ticks::is_routine) {
                        self.last_activity_at = Instant::now();
                    }
                    for input in burst.drain(..) {
                        self.take(input);
                        // Send responses immediately, so that `Responder::has_room` counts them for the next request.
                        let outputs = self.driver.outputs();
                        outputs.into_iter().for_each(|output| self.carry_out(output));
                    }
                }
            }
            let outputs = self.driver.settle(&mut self.shell.timeline);
            self.driver.worked_until(self.shell.now());
            outputs.into_iter().for_each(|output| self.carry_out(output));
            self.heartbeats.beats.publish(self.driver.beat());
            gateways::publish_standing(&self.shell.config.own, &self.driver);
            if let Some(outcome) = self.shell.take_failure(self.driver.is_stopping()) {
                return outcome;
            }
            if self.driver.may_end(self.shell.now()) {
                return Ok(());
            }
            // Postpone the timer only after it has fired. Under load, resetting it on every input would cost more than
            // the occasional unnecessary tick.
            let next = self.next_tick().into();
            if next < tick.deadline() || tick.is_elapsed() {
                tick.as_mut().reset(next);
            }
        }
    }

    fn close(self) {
        self.log_thread.close();
        self.shell.checkpoint_thread.close();
    }
}

impl Node {
    fn registered(&mut self, registered: Registered) {
        let cluster = registered.cluster;
        let me = registered.node;
        let address = &self.driver.node().myself().address;
        tracing::info!(node = %me, %cluster, %address, "registered");
        recording::set_name(Some(&me.to_string()), &cluster.to_string());
        self.shell.config.cluster.set_id(cluster);
        self.shell.config.cluster.apply_settings(&registered.settings);
        self.drive(driver::Input::Registered(Box::new(registered)));
    }

    fn drive(&mut self, input: driver::Input) {
        self.driver.take(self.shell.now(), input, &mut self.shell.timeline);
    }

    fn take(&mut self, input: Input) {
        match input {
            Input::Call(request, deadline, caller) => self.request(request, deadline, caller),
            Input::Kv(peer, mut request, responder) => {
                let author = Author::of(&peer, request.take_user());
                let deadline = responder.deadline();
                self.client_call(author, request, deadline, ReplyTo::Client(responder));
            }
            Input::Source(request, responder) => self.observer_call(request, responder),
            Input::Login(name, found) => {
                // If the lookup gets no response, the client is told to retry later.
                if let Some(store) = self.driver.caught_up_store() {
                    let _ = found.send(store.user(&name));
                }
            }
            Input::Driver(input) => self.drive(input),
            Input::Failed(error) => self.shell.failed = Some(error),
        }
    }

    fn client_call(
        &mut self,
        author: Author,
        request: KvRequest,
        deadline: Instant,
        caller: ReplyTo,
    ) {
        if let Some(call) =
            self.shell.clients.admit(&author, &request, caller, &mut self.shell.timeline.meter)
        {
            self.request(Request::Kv(author, request), deadline, PendingCall::Kv(call));
        }
    }

    fn observer_call(&mut self, request: SourceRequest, responder: Responder<SourceResponse>) {
        let deadline = responder.deadline();
        match request {
            SourceRequest::Forward { author, request } if request.needs_coordinator() => {
                self.client_call(
                    author.forwarded(),
                    *request,
                    deadline,
                    ReplyTo::Observer(responder),
                );
            }
            // Drop the call, because the observer is not reading its responses.
            SourceRequest::Follow { .. } | SourceRequest::Page { .. } if !responder.has_room() => {}
            request => {
                self.request(Request::Source(request), deadline, PendingCall::Source(responder));
            }
        }
    }

    fn request(&mut self, request: Request, deadline: Instant, caller: PendingCall) {
        let call = self.shell.add_call(caller);
        let deadline = self.shell.at(deadline);
        self.drive(driver::Input::Request { call, request, deadline });
    }

    fn answer(&mut self, call: CallId, response: Response) {
        match (self.shell.pending_calls.remove(&call), response) {
            (Some(PendingCall::Replica(to)), Response::Replica(response)) => to.send(response),
            (Some(PendingCall::Appoint(to)), Response::Appoint(response)) => to.send(response),
            (Some(PendingCall::Kv(call)), Response::Kv(response)) => {
                self.shell.clients.answer(
                    call,
                    response,
                    &self.driver,
                    &mut self.shell.timeline.meter,
                );
            }
            (Some(PendingCall::Bulk(to)), Response::Bulk(response)) => to.send(response),
            (Some(PendingCall::Source(to)), Response::Source(response)) => to.send(response),
            (_, response) => tracing::error!(?response, "a response has no matching call"),
        }
    }

    fn carry_out(&mut self, output: Output) {
        match output {
            Output::Answer { call, response } => self.answer(call, response),
            Output::Forget(call) => drop(self.shell.pending_calls.remove(&call)),
            Output::Call { to, request, then } => self.call(to, request, then),
            Output::CallBulk { address, disk_id, request, then } => {
                self.call_bulk(address, disk_id, request, then);
            }
            Output::AskServer(request) => {
                if matches!(request, RegistryRequest::ReportCoordinator { .. }) {
                    self.open_links();
                }
                let server = self.server.clone();
                let inbox = self.shell.inbox.clone();
                tokio::spawn(essential("a call to the server", async move {
                    let answer = server.send(&request).await.map(Box::new);
                    inbox.drive(driver::Input::ServerAnswered(request, answer));
                }));
            }
            Output::Log(job) => {
                if let LogJob::Write { ticket, .. } = &job {
                    self.shell.timeline.meter.log_write_begins(*ticket);
                }
                self.log_thread.take(job);
            }
            Output::CheckpointStep(number, step) => {
                self.shell.checkpoint_thread.take((number, step));
            }
            Output::Identify(cluster, node) => self.shell.identify(cluster, node),
            Output::Displaced(claim) => self.shell.directory.save_claim(claim.as_ref()),
            Output::Peers(nodes) => self.follow_peers(&nodes),
            Output::ApplyMore => self.shell.inbox.drive_after_sockets(driver::Input::ApplyMore),
            Output::Fail(why) => self.shell.fail(Error::Failed(why)),
            Output::Reopen(why) => self.shell.fail(Error::Reopen(why)),
        }
    }

    fn follow_peers(&mut self, nodes: &Directory) {
        self.heartbeats.set_peers(self.driver.node().node(), nodes);
        self.links.retain(|node, link| {
            nodes.get(node).is_some_and(|known| {
                known.address == link.address() && known.disk_id == link.disk_id()
            })
        });
    }

    /// Returns the connection to a node, or `None` if its address is unknown. The connection checks the node's disk id
    /// from the directory, so it never reaches a different node at the same address.
    fn link(&mut self, to: NodeId) -> Option<&Link<ReplicaRequest, ReplicaResponse>> {
        if !self.links.contains_key(&to) {
            let Registration { address, disk_id, .. } = self.driver.node().nodes().get(&to)?;
            let cluster = self.shell.config.cluster.clone();
            let link = Link::to_disk(*disk_id, address.clone(), Service::Replica, cluster);
            self.links.insert(to, link);
        }
        self.links.get(&to)
    }

    /// Connects to the other nodes during an election, which this node may win.
    fn open_links(&mut self) {
        if self.voted_at.replace(Instant::now()).is_none_or(|at| at.elapsed() > ELECTION_IDLE_MAX) {
            self.links.clear();
        }
        let node = self.driver.node();
        let others = node.nodes().keys().copied().filter(|it| Some(*it) != node.node());
        for other in Vec::from_iter(others) {
            if let Some(link) = self.link(other) {
                link.open();
            }
        }
    }

    fn call(&mut self, to: NodeId, request: ReplicaRequest, then: CallPurpose) {
        let inbox = self.shell.inbox.clone();
        let span = match (&then, &request) {
            (_, ReplicaRequest::Append { append: Append { round: Some(number), .. } }) => {
                tracing::debug_span!(parent: None, "read round", %to, number)
            }
            (CallPurpose::Appended(_, sequence, _), _) => {
                tracing::debug_span!(parent: None, "append", %to, sequence = sequence.0)
            }
            _ => tracing::Span::none(),
        };
        let timeout = match &request {
            ReplicaRequest::Pull { .. } => LONG_CALL_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        let Some(link) = self.link(to) else {
            return inbox.drive(driver::Input::Answered { then, answer: None });
        };
        let answer = link.transfer(request, timeout);
        // The requests are sent in order, because the single-threaded runtime polls new tasks in the order in which
        // they were spawned. If an append did overtake another, the receiver would report a gap, and the append would
        // be sent again.
        tokio::spawn(essential("a call to a node", async move {
            let answer = answer.await.ok().map(Response::Replica);
            drop(span);
            inbox.drive(driver::Input::Answered { then, answer });
        }));
    }

    fn call_bulk(
        &mut self,
        address: String,
        disk_id: DiskId,
        request: BulkRequest,
        then: CallPurpose,
    ) {
        let open = self.source.take();
        let open = open.filter(|link| link.disk_id() == disk_id && link.address() == address);
        let link = open.unwrap_or_else(|| {
            Link::to_disk(disk_id, address, Service::Bulk, self.shell.config.cluster.clone())
        });
        self.source = Some(link.clone());
        let inbox = self.shell.inbox.clone();
        tokio::spawn(essential("a call for a snapshot transfer", async move {
            let answer = link.transfer(request, LONG_CALL_TIMEOUT).await;
            let answer = answer
                .inspect_err(|error| tracing::warn!(%error, "a snapshot transfer call failed"));
            let answer = answer.ok().map(Response::Bulk);
            inbox.drive(driver::Input::Answered { then, answer });
        }));
    }

    /// Logs an error once the state outgrows this machine, before it begins to swap.
    fn watch_memory(&mut self) {
        let bytes = self.driver.store().map_or(0, quorate_store::Store::live_bytes) as u64;
        let max = limits().state_bytes;
        let is_short = bytes > max;
        if is_short && !self.is_short_of_memory {
            let takes_mib = bytes >> 20;
            let has_mib = max >> 20;
            tracing::error!(
                takes_mib,
                has_mib,
                "the state needs more memory than this machine can provide; move the node to a \
                 larger machine, or delete data"
            );
        }
        self.is_short_of_memory = is_short;
    }
}

fn random_u128() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system gives out randomness");
    u128::from_le_bytes(bytes)
}
