//! The shell: the sockets, clock and disk around a registry member and its core, in one loop.
//!
//! ```text
//!   callers ──▶ connection tasks ──▶ inbox ─┐                ┌─▶ replies ──▶ callers
//!   peers  ──▶ call tasks ──▶ answers ──────┤                ├─▶ calls to nodes and other servers
//!   disk thread ──▶ done ───────────────────┼─▶ member.step ─┤
//!   interval ──▶ tick ──────────────────────┘                └─▶ records ──▶ disk thread
//! ```
//!
//! The loop never waits for a disk or a peer. All tracing of the core happens here.
//!
//! * [`state_file`]: the state on disk, checksummed and replaced as a whole. `disk_thread` writes it.
//! * `node_calls`, `member_links`: calls to nodes, and to the other registry members.
//! * `forward`: the calls that a server forwards if it is not a registry member.
//! * `serve`: incoming connections.

pub mod state_file;
mod disk_thread;
mod node_calls;
mod member_links;
mod forward;
mod serve;
mod operator_log;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::PathBuf;
use std::pin::Pin;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::ArchiveContents;
use quorate_protocol::rpc::registry::{
    Authority, RegistryError, RegistryRequest, RegistryResponse,
};
use quorate_protocol::rpc::trace::TraceReply;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Moment, Timestamp};
use quorate_protocol::view::Directory;
use quorate_transport::admission::audit;
use quorate_transport::listen::keeper::KeeperInbox;
use quorate_transport::listen::recording;
use quorate_transport::progress::ThreadProgress;
use quorate_transport::relay::forward::Relay;
use quorate_transport::{
    ConnectError, Credentials, KnownCluster, Listener, Responder, Service, Tls, boxed,
};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::sleep_until;
use tracing::{debug, info, warn};

use self::disk_thread::Disk;
use self::forward::Forwarder;
use self::member_links::{MemberLinks, RegistryMemberRequest, RegistryMemberResponse};
use self::node_calls::{NodeAddress, NodeCalls};
use self::operator_log::OperatorLog;
use self::serve::{Dialer, serve};
use self::state_file::{StateFile, StateFileError};
use crate::core::Core;
use crate::core::effect::{Effect as CoreEffect, StopReason};
use crate::core::event::CallId;
use crate::core::state::State;
use crate::member::record::Record;
use crate::member::{Effect, Event, RegistryMember, Start};

/// The interval between `Tick` events, unless the server is idle.
const TICK: Duration = Duration::from_millis(20);

/// The time for which the server ticks at the full rate after a connection from another registry member has closed.
/// That member may be the leader, whose failure must be detected quickly.
const ALERT_FOR: Duration = Duration::from_secs(1);

/// The time that a server stays up after it has decided to stop itself, so that its last response can tell the caller
/// the reason.
const LINGER_MS: u64 = 200;

/// The configuration of a server.
#[derive(Clone, Debug)]
pub struct Config {
    /// The data directory.
    pub data: PathBuf,
    /// The server's certificates. Without them, nothing is encrypted.
    pub tls: Option<Arc<Tls>>,
    /// The disk thread records its heartbeats here.
    pub progress: ThreadProgress,
    /// Limit keys and values of a trial's cluster to letters and digits.
    pub alphanumeric: bool,
    /// The number of nodes for which a trial waits before it accepts requests.
    pub first_nodes: usize,
    /// The address that other processes use for this server.
    pub address: String,
    /// The `--cluster` list: the addresses at which to look for the other servers.
    pub servers: Vec<String>,
    /// Whether the server founds a registry by itself, unless that could hide data.
    pub is_trial: bool,
    /// The cluster of the node on the same machine.
    pub node_cluster: Option<ClusterId>,
    /// What the node on the same machine, at the next port, knows about its cluster. `None` if there is no such node.
    pub node: Option<KnownCluster>,
    /// The zone of the machine, which is used only for reporting.
    pub zone: Option<String>,
    /// Relays the connections of clients that want to reach another process through this port.
    pub relay: Option<Relay>,
    /// Receives the calls of the recovery service.
    pub keeper: Option<KeeperInbox>,
    /// Whether the process has retired data.
    pub has_retired_data: bool,
    /// The contents of the machine's archive, if it has one.
    pub archive: Option<watch::Receiver<ArchiveContents>>,
    /// The server sets this when a process of an existing cluster calls it, although it is empty.
    pub is_called: Arc<AtomicBool>,
}

/// The reason why a server did not start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory cannot be used, or could not be written.
    #[error(transparent)]
    StateFile(#[from] StateFileError),
    /// The disk thread ended, so no decision can be made durable.
    #[error("the disk thread panicked; report the panic message as a bug, and restart the server")]
    DiskThread,
    /// The core stopped by itself.
    #[error("the server stopped: {0}")]
    Stopped(StopReason),
    /// A new server cannot join a majority of the servers of its list. If it waited instead, it would report them as lost.
    #[error(transparent)]
    Incompatible(ConnectError),
    /// The system failed to provide a thread.
    #[error("cannot start a thread: {0}; check the system's resource limits, and try again")]
    Thread(std::io::Error),
}

/// A server that is ready to run: its directory is locked.
#[derive(Debug)]
pub struct Server {
    state_file: StateFile,
    start: Start,
    known: KnownCluster,
    config: Config,
}

impl Server {
    /// Opens the data directory.
    ///
    /// # Errors
    /// Fails if the directory cannot be used. See [`StateFileError`].
    pub fn open(config: &Config) -> Result<Self, Error> {
        let (state_file, found) = StateFile::open(&config.data)?;
        let credentials = Credentials::machine(config.tls.clone());
        let known = KnownCluster::with_credentials(credentials);
        let address = config.address.clone();
        let alphanumeric = config.alphanumeric;
        let settings = if alphanumeric { Settings::alphanumeric() } else { Settings::default() };
        let new = State::new(ClusterId(random_name()), settings);
        let record = match found {
            Some(record) => record,
            None => {
                let record = Record::empty(DiskId(random_name()));
                state_file.save(&record)?;
                record
            }
        };
        if let Some(accepted) = &record.accepted {
            known.set_id(accepted.state.cluster);
            known.apply_settings(&accepted.state.settings);
        }
        let mut servers = config.servers.clone();
        servers.sort();
        let Config { node_cluster, has_retired_data, first_nodes, is_trial, .. } = *config;
        let has_node = config.node.is_some();
        let start = Start {
            record,
            address,
            servers,
            is_trial,
            new,
            first_nodes,
            node_cluster,
            has_node,
            has_retired_data,
        };
        Ok(Self { state_file, start, known, config: config.clone() })
    }

    /// Serves on `port` until `stop` completes.
    ///
    /// # Errors
    /// Fails if the state cannot be written, or the core detects that the state was lost.
    #[boxed]
    pub async fn run(
        self,
        port: TcpListener,
        stop: Pin<Box<dyn Future<Output = ()> + Send>>,
    ) -> Result<(), Error> {
        let Self { state_file, start, known, config } = self;
        let listener =
            Listener::from_tcp(port, Service::OF_SERVER, known.clone(), DiskId::default());
        let save = move |record: &Record| state_file.save(record);
        let listener = listener.with_relay(config.relay.clone()).with_keeper(config.keeper.clone());
        run(start, known, config, save, listener, stop).await
    }
}

/// The event loop. `save` makes a record durable.
async fn run(
    start: Start,
    known: KnownCluster,
    Config { node, zone, progress, archive, is_called, .. }: Config,
    save: impl Fn(&Record) -> Result<(), StateFileError> + Send + 'static,
    mut listener: Listener,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    let (inbox, mut incoming) = mpsc::unbounded_channel();
    let (done, mut written) = mpsc::unbounded_channel();
    let (asked, mut questions) = mpsc::unbounded_channel();
    let (answers, mut answered) = mpsc::unbounded_channel();
    let (incompatible, mut found_incompatible) = mpsc::channel(1);
    let disk = Disk::start(save, done, progress.clone()).map_err(Error::Thread)?;
    let rng = SeededRng::new(getrandom::u64().expect("the system gives out randomness"));
    let mut shell = Shell {
        forwarder: Forwarder::new(start.servers.clone()),
        listed: start.servers.len(),
        incompatible: BTreeSet::new(),
        member: RegistryMember::new(start, rng, Moment(0)),
        started: Instant::now(),
        calls: BTreeMap::new(),
        questions: BTreeMap::new(),
        last_call: 0,
        nodes: NodeCalls::new(known.clone(), answers.clone()),
        member_links: MemberLinks {
            links: BTreeMap::new(),
            cluster: known.clone(),
            answers,
            incompatible,
        },
        known,
        node,
        zone,
        progress,
        log: OperatorLog::default(),
        disk,
        is_called,
        stopped: None,
    };
    let mut archive = archive.unwrap_or_else(|| watch::channel(ArchiveContents::Empty).1);
    shell.note_archive(&archive.borrow_and_update().clone());
    let mut connections = JoinSet::new();
    let mut ticked_at = shell.started;
    let mut alert_until = shell.started;
    let mut tick = pin!(sleep_until(ticked_at.into()));
    let mut stop = pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => return Ok(()),
            Some((caller, request, responder)) = incoming.recv() => {
                shell.call(&caller, request, responder);
            }
            Some((_, ask, responder)) = questions.recv() => shell.peer_call(ask, responder),
            Some(event) = answered.recv() => shell.step(event),
            Ok(()) = archive.changed() => shell.note_archive(&archive.borrow().clone()),
            Some((address, why)) = found_incompatible.recv() => shell.note_incompatible(address, why)?,
            outcome = written.recv() => {
                let ticket = outcome.ok_or(Error::DiskThread)??;
                shell.step(Event::Saved(ticket));
            }
            () = &mut tick => {
                ticked_at = Instant::now();
                shell.step(Event::Tick);
                if shell.member.has_just_lost_contact() {
                    shell.connect_to_nodes();
                }
            }
            accepted = listener.accept() => match accepted {
                Ok(accepted) if accepted.service() == Service::RegistryMember => {
                    connections.spawn(serve(accepted, asked.clone()));
                }
                Ok(accepted) => { connections.spawn(serve(accepted, inbox.clone())); }
                Err(why) => {
                    debug!(%why, "rejected a connection");
                    if let Some(cluster) = why.called_by {
                        shell.step(Event::CalledBy(cluster));
                    }
                }
            },
            Some(ended) = connections.join_next() => if matches!(ended, Ok(Service::RegistryMember)) {
                alert_until = Instant::now() + ALERT_FOR;
            },
        }
        let rest = shell.member.rests_until().filter(|_| ticked_at >= alert_until);
        let next = rest.map_or(ticked_at + TICK, |at| shell.started + Duration::from_micros(at.0));
        tick.as_mut().reset(next.into());
        if let Some(reason) = shell.stopped.take() {
            tokio::time::sleep(Duration::from_millis(LINGER_MS)).await;
            return Err(Error::Stopped(reason));
        }
    }
}

/// A call that has no answer yet.
struct PendingCall {
    responder: Responder<RegistryResponse>,
    /// The caller and a description of its change, for the audit log.
    audited: Option<(Principal, String)>,
    /// Whether the caller is a machine of the cluster.
    is_machine: bool,
    /// Whether this is an operator's command that arrived while this server was the leader. Such a command may take
    /// effect even if this server then loses the leadership.
    is_command_at_leader: bool,
}

impl PendingCall {
    /// Sends the answer, with the addresses that the caller can reach.
    fn send(self, mut answer: RegistryResponse, nodes: Option<&Directory>) {
        if let (RegistryResponse::Coordinator(found), Some(nodes)) = (&mut answer, nodes)
            && !self.is_machine
        {
            found.use_public_addresses(nodes);
        }
        if let Some((who, what)) = self.audited.filter(|_| answer.error().is_none()) {
            audit::change(self.responder.origin(), &who, "changed", &what);
        }
        self.responder.send(answer);
    }
}

/// The registry member, and the resources that are needed to perform its effects.
struct Shell {
    member: RegistryMember,
    started: Instant,
    calls: BTreeMap<CallId, PendingCall>,
    /// The unanswered requests from other registry members.
    questions: BTreeMap<CallId, Responder<RegistryMemberResponse>>,
    last_call: u64,
    nodes: NodeCalls,
    member_links: MemberLinks,
    /// The number of servers in this server's own list.
    listed: usize,
    /// The servers that were found to run an incompatible release.
    incompatible: BTreeSet<String>,
    forwarder: Forwarder,
    known: KnownCluster,
    node: Option<KnownCluster>,
    zone: Option<String>,
    progress: ThreadProgress,
    disk: Disk,
    is_called: Arc<AtomicBool>,
    stopped: Option<StopReason>,
    log: OperatorLog,
}

impl Shell {
    fn note_archive(&mut self, contents: &ArchiveContents) {
        self.step(Event::Obstacle(contents.waits_for()));
        if self.member.record().accepted.is_none() {
            let what = self.member.why_no_leader();
            warn!("this server is empty. Unless it finds a running cluster, it waits for {what}");
        }
        self.name_recording();
    }

    /// Opens the connections for an election, which takes two or three round trips.
    fn connect_to_nodes(&self) {
        if let Some(state) = self.member.record().state() {
            self.nodes.open(&state.directory);
        }
    }

    /// Names the cluster in the recordings of this process, unless its node does that.
    fn name_recording(&self) {
        if let Some(state) = self.member.record().state().filter(|_| self.node.is_none()) {
            recording::set_name(None, &state.cluster.to_string());
        }
    }

    /// Warns of a server with an incompatible release. Fails if this server has no registry, and such servers are a
    /// majority of its list.
    fn note_incompatible(&mut self, address: String, why: ConnectError) -> Result<(), Error> {
        if self.incompatible.insert(address) {
            warn!(%why, "another server runs an incompatible release");
        }
        let is_new = self.known.id() == ClusterId::default();
        match is_new && self.incompatible.len() * 2 > self.listed {
            true => Err(Error::Incompatible(why)),
            false => Ok(()),
        }
    }

    fn call(
        &mut self,
        Dialer { who, is_relayed, expects_cluster }: &Dialer,
        request: RegistryRequest,
        responder: Responder<RegistryResponse>,
    ) {
        let needed = request.required_authority();
        // Without TLS, every caller is treated as a machine, but machines never call through a relay.
        let needs_direct_connection = *is_relayed && needed == Authority::Machine;
        if (needs_direct_connection || !has_authority(needed, who, self.known.is_machine(who)))
            && let Some(refusal) = request.refusal()
        {
            audit::refusal(
                responder.origin(),
                who,
                format_args!(
                    "denied a call to the registry: {who} lacks the permission {needed:?}"
                ),
            );
            let for_machines = needed == Authority::Machine;
            return responder
                .send(refusal(RegistryError::Denied { who: who.to_string(), for_machines }));
        }
        // Observers look for their cluster with this call. One that knows its id may have the last copy of the data.
        if matches!(
            (&request, who),
            (RegistryRequest::Nodes {}, Principal::Machine | Principal::Observer)
        ) {
            self.member.note_caller(*expects_cluster);
        }
        if let RegistryRequest::Trace { fetch } = &request {
            // A node's trace has keys, so the node must check the caller.
            return responder.send(RegistryResponse::Trace(match self.node {
                None => recording::fetch(fetch, who),
                Some(_) => TraceReply::Refused("ask its node instead".to_owned()),
            }));
        }
        if let Some((_, leader)) = self.leader_to_ask().filter(|_| Forwarder::takes(&request)) {
            let is_machine = *who == Principal::Machine;
            return self.forwarder.forward((leader, &self.known), request, is_machine, responder);
        }
        if let RegistryRequest::ReportCoordinator { report } = &request {
            self.log.vote(report);
            // The registry may have lost its leader too, so any server may soon hold the election.
            self.connect_to_nodes();
        }
        let what = match &request {
            RegistryRequest::Set { change } => {
                Some(format!("set {} to {:?}", change.name, change.value))
            }
            RegistryRequest::Admin { command } => Some(command.to_string()),
            _ => None,
        };
        let leads = self.member.follows().is_none();
        let waiting = PendingCall {
            responder,
            audited: what.map(|what| (who.clone(), what)),
            is_machine: *who == Principal::Machine,
            is_command_at_leader: needed == Authority::Administrator && leads,
        };
        let call = self.next_call();
        self.calls.insert(call, waiting);
        self.step(Event::Call(call, request));
    }

    fn peer_call(
        &mut self,
        incoming: RegistryMemberRequest,
        responder: Responder<RegistryMemberResponse>,
    ) {
        let RegistryMemberRequest::Ask { to, question } = incoming;
        let call = self.next_call();
        self.questions.insert(call, responder);
        self.step(Event::PeerRequest(call, to, question));
    }

    /// An empty server speaks for a cluster only once its node has joined it. The list may lead to the wrong one.
    fn leader_to_ask(&self) -> Option<(ClusterId, String)> {
        let joined = self.node.as_ref()?.id();
        self.member.leader_to_ask().filter(|(cluster, _)| *cluster == joined)
    }

    fn next_call(&mut self) -> CallId {
        self.last_call += 1;
        CallId(self.last_call)
    }

    fn step(&mut self, event: Event) {
        let micros = self.started.elapsed().as_micros();
        let now = Moment(u64::try_from(micros).expect("a process lives less than 500,000 years"));
        let happened = tracing::enabled!(tracing::Level::TRACE).then(|| format!("{event:?}"));
        let mut effects = Vec::new();
        self.member.set_time(Timestamp(now_ms()));
        self.member.step(now, event, &mut effects);
        if let Some(event) = happened.filter(|_| !effects.is_empty()) {
            tracing::trace!(event, ?effects, "step");
        }
        if let Some((cluster, _)) = self.leader_to_ask() {
            self.known.set_id(cluster);
        }
        self.is_called.store(self.member.is_called(), Ordering::Relaxed);
        self.log.note(self.member.core());
        for effect in effects {
            self.act(effect);
        }
    }

    fn act(&mut self, effect: Effect) {
        match effect {
            Effect::Save(ticket, record) => {
                if let Some(accepted) = &record.accepted {
                    self.known.set_id(accepted.state.cluster);
                    self.known.apply_settings(&accepted.state.settings);
                }
                self.disk.write(ticket, record);
            }
            Effect::Reply(call, mut answer) => {
                let Some(waiting) = self.calls.remove(&call) else { return };
                // Send no response, so that the caller treats the outcome as unknown. A "not the leader" response would
                // mean that nothing was done. But this server may have written the command before it was deposed, and
                // the next leader may then complete it.
                if waiting.is_command_at_leader && answer.is_not_leading() {
                    return;
                }
                if let RegistryResponse::Status(status) = &mut *answer {
                    let at = &status.address;
                    status.zones.extend(self.zone.clone().map(|zone| (at.clone(), zone)));
                    let findings = self.progress.findings(&self.known).into_iter();
                    status.findings.extend(findings.map(|finding| (at.clone(), finding)));
                }
                let state = self.member.core().map(Core::state);
                waiting.send(*answer, state.map(|state| &state.directory));
            }
            Effect::PeerReply(call, answer) => {
                if let Some(responder) = self.questions.remove(&call) {
                    responder.send(RegistryMemberResponse::Ask(*answer));
                }
            }
            Effect::Ask(ask, to, address, question) => {
                let timeout = Duration::from(self.member.ask_timeout(ask));
                self.member_links.ask(ask, (to, address), *question, timeout);
            }
            Effect::Core(effect) => self.act_for_core(effect),
            Effect::Stop(reason) => self.stopped = Some(reason),
        }
    }

    fn act_for_core(&mut self, effect: CoreEffect) {
        let timeout = Duration::from(self.member.node_timeout());
        match effect {
            CoreEffect::Survey(id, nodes) => {
                for (node, address) in nodes {
                    let place = self.place(node, address);
                    self.nodes.survey(id, node, place, timeout);
                }
            }
            CoreEffect::Appoint(node, address, appointment) => {
                info!(%node, epoch = appointment.view.epoch.0, "appointing: {node} is to be the coordinator");
                let place = self.place(node, address);
                self.nodes.appoint(place, *appointment, timeout);
            }
            CoreEffect::Announce(nodes, announcement) => {
                for (node, address) in nodes {
                    let place = self.place(node, address);
                    self.nodes.announce(place, (*announcement).clone(), timeout);
                }
            }
            // The `member` module handles these effects.
            CoreEffect::Persist(..) | CoreEffect::Reply(..) | CoreEffect::Stop(_) => {}
        }
    }

    /// Returns a node's disk id and address. A node that was removed in the meantime gets disk id zero, which no
    /// process has.
    fn place(&self, node: NodeId, address: String) -> NodeAddress {
        let known = self.member.core().and_then(|core| core.state().directory.get(&node));
        (known.map(|known| known.disk_id).unwrap_or_default(), address)
    }
}

/// Whether a caller has the needed authority. The registry knows no users, so it relies on certificates alone. Only
/// nodes accept passwords.
fn has_authority(needed: Authority, who: &Principal, is_machine: bool) -> bool {
    match needed {
        Authority::Anyone => true,
        Authority::Machine => is_machine,
        Authority::Administrator => is_machine || who.name().is_some_and(Name::is_root),
    }
}

fn random_name() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the system gives out randomness");
    u128::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests;
