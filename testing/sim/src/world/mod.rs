//! The event loop of a run: its events, machines and phases.
//!
//! A run has three phases:
//!
//! 1. Faults are injected while clients work. Most runs have a disaster, from which an operator recovers.
//! 2. The cluster must become available with a bare majority.
//! 3. All faults end, and the cluster must recover fully within a time limit: every node is a member, a coordinator is
//!    active, and all nodes and observers have the same state. Each client then reads every key once more, so that the
//!    checkers see any lost change.
//!
//! Some seeds instead run one gray failure: see `gray`.
//!
//! The shard simulation embeds one such cluster for each shard, and has its own clients and phases: see `embedded`.

mod calls;
mod clients;
mod disasters;
mod embedded;
mod faults;
mod gray;
mod machines;
mod majority;
mod moves;
mod net;
mod observers;
mod operator;
mod recovery;
mod state;
mod wrong_requests;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_node::driver::Input;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Index};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};
use quorate_server::member::RegistryMember;

use crate::check::{Checks, Violation};
use crate::client::Client;
use crate::fault::Fault;
use crate::figures::Figures;
use crate::host::Host;
use crate::host::data::Data;
use crate::message::{
    CallId, Caller, CommandError, Endpoint, OutsideOutcome, Purpose, Request, Response,
};
use crate::observer::Observer;
use crate::plan::Plan;
use crate::rng::RngExt as _;
use crate::scheduler::Scheduler;
use crate::server::{Server, Written};
use crate::trace::Trace;
use crate::world::clients::{ClientDue, Connection};
use crate::world::observers::ObserverDue;
use crate::world::recovery::Recovery;
pub(crate) use disasters::{Disaster, LostNodes};
pub(crate) use net::Net;
pub(crate) use recovery::Manner;

const TICK_MS: u64 = 20;
const SERVER_TICK_MS: u64 = 40;
/// The time allowed for the cluster to recover after the last fault. A node that was evicted repeatedly waits up to 30
/// s before it is admitted again.
const HEALING_MS: u64 = 90_000;
/// One seed in this many runs a gray failure.
const GRAY_ONE_IN: u64 = 32;

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Due {
    Request {
        context: Context,
        to: Endpoint,
        life: u64,
        /// The disk that the receiver must have.
        disk_id: Option<DiskId>,
        generation: u64,
        request: Request,
    },
    Response {
        context: Context,
        from: Endpoint,
        generation: u64,
        response: Response,
    },
    Fails {
        context: Context,
        to: Endpoint,
        failure: CommandError,
    },
    /// More bytes of a call have crossed a narrow link, and more follow until this time.
    Progress {
        context: Context,
        until: Moment,
    },
    AskServer {
        caller: Caller,
        request: RegistryRequest,
        then: Purpose,
    },
    HostTick {
        host: u32,
        life: u64,
    },
    LogDone {
        host: u32,
        life: u64,
    },
    SaveDone {
        host: u32,
        life: u64,
    },
    ApplyMore {
        host: u32,
        life: u64,
    },
    ServerTick {
        server_id: u32,
        life: u64,
    },
    ServerDisk {
        server_id: u32,
        life: u64,
    },
    Client {
        client: usize,
        due: ClientDue,
    },
    /// A gateway tells its node of a commit.
    Committed {
        host: u32,
        entry_id: EntryId,
    },
    Fault,
    /// A fault that is timed to hit a short window.
    Strike {
        fault: Fault,
        host: u32,
    },
    Amnesia {
        lags: u32,
        damages: u64,
    },
    Start {
        host: u32,
    },
    ServerStart {
        server_id: u32,
    },
    AddServers,
    ReplaceMachine {
        host: u32,
    },
    Disaster(Disaster),
    Recover,
    Observer {
        observer: u32,
        life: u64,
        due: ObserverDue,
    },
    ObserverStart {
        observer: u32,
    },
    ObserverFault,
}

/// The metadata of a call.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    pub(crate) call: CallId,
    pub(crate) caller: Caller,
    pub(crate) then: Purpose,
    /// The cluster that a client or an observer expects in the handshake.
    pub(crate) cluster: Option<ClusterId>,
    /// Whether the caller is notified of a failure.
    pub(crate) is_awaited: bool,
}

/// The state of one run.
pub(crate) struct World {
    scheduler: Scheduler<Due>,
    pub(crate) rng: SeededRng,
    pub(crate) plan: Plan,
    pub(crate) net: Net,
    pub(crate) hosts: BTreeMap<u32, Host>,
    pub(crate) servers: BTreeMap<u32, Server>,
    pub(crate) observers: BTreeMap<u32, Observer>,
    pub(crate) written: Written,
    /// The server that each process asks first.
    pub(super) preferred_server: BTreeMap<Endpoint, u32>,
    /// Calls to a server in flight, and how many other servers may still be tried.
    pub(super) server_calls: BTreeMap<CallId, (RegistryRequest, usize)>,
    pub(crate) checks: Checks,
    pub(crate) figures: Figures,
    /// Whether all faults have ended.
    pub(crate) healed: bool,
    /// The time that a coordinator needs to begin the expiry of one key.
    expiry_us: u64,
    /// The newest applied entry when a node's data was last damaged.
    pub(crate) damaged: Option<EntryId>,
    /// The number of times that a node's data was damaged.
    pub(crate) damages: u64,
    /// The applied index of the last node whose fingerprint was flipped, at the time of the flip.
    fingerprint_flipped_at: Option<Index>,
    /// The operator is dealing with a disaster.
    recovery: Option<Recovery>,
    backup: Option<Data>,
    /// The settings with which each cluster of the run has started.
    pub(crate) first_settings: BTreeMap<ClusterId, Settings>,
    /// The machines that the operator removed and whose node processes have not exited yet.
    pub(crate) removed: BTreeSet<u32>,
    /// The number of times that the operator removed a registry member.
    pub(crate) removed_servers: u64,
    /// The machines that must not start again yet.
    kept_down: BTreeSet<Endpoint>,
    /// The time of each node's next heartbeat.
    next_beat: BTreeMap<u32, Moment>,
    clients: Vec<Client>,
    /// The connection state of each client.
    connections: Vec<Connection>,
    next_call: u64,
    /// A logical clock that orders the clients' operations.
    stamp: u64,
    /// The calls in flight whose callers wait for an outcome, each with its destination.
    open: BTreeMap<CallId, (Context, Endpoint)>,
    /// The time until which each slow call makes progress, and so does not time out.
    progresses_until: BTreeMap<CallId, Moment>,
    /// Delivered calls without a response yet.
    inbound: BTreeMap<CallId, Context>,
    /// The outcomes of the calls from outside that the embedding simulation has not taken yet.
    outside_outcomes: Vec<(CallId, OutsideOutcome)>,
    /// The first failure that was detected outside the checkers.
    failure: Option<String>,
}

pub(crate) struct Outcome {
    pub(crate) figures: Figures,
    pub(crate) violation: Option<Violation>,
    pub(crate) trace: Option<String>,
}

/// Runs one seed.
pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut world = World::new(seed, is_traced);
    // Catch panics, so that the trace of the run is not lost.
    let violation = catch_unwind(AssertUnwindSafe(|| world.run()))
        .unwrap_or_else(|why| Some(Violation::of_panic(&*why)));
    let figures = Figures { seeds: 1, ..world.take_figures() };
    Outcome { figures, violation, trace: world.checks.trace.take() }
}

impl World {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        let is_gray = seed.is_multiple_of(GRAY_ONE_IN);
        let plan = if is_gray { Plan::calm(&mut rng) } else { Plan::new(&mut rng) };
        let mut trace = Trace::new(is_traced);
        trace.log(|| format!("seed {seed}: {plan:#?}"));
        let mut world = Self::start_machines(Moment(0), plan, rng, trace);
        for client in 0..world.plan.clients {
            world.start_client(client);
        }
        world.after_ms(700, Due::Fault);
        if world.plan.has_disaster {
            let after_ms = world.rng.between(700, world.plan.faults_ms - 700);
            let host = world.random_host();
            world.after_ms(after_ms, Due::Strike { fault: Fault::Disaster, host });
        }
        for observer in 1..=world.plan.observers {
            let start_ms = world.rng.below(1_000);
            world.after_ms(start_ms, Due::ObserverStart { observer });
        }
        if world.plan.observers > 0 {
            world.after_ms(700, Due::ObserverFault);
        }
        world
    }

    /// Starts the servers and nodes of a new cluster, without clients, observers or faults.
    pub(crate) fn start_machines(
        now: Moment,
        plan: Plan,
        mut rng: SeededRng,
        trace: Trace,
    ) -> Self {
        let checks = Checks::new(&plan, trace);
        let hosts: BTreeMap<u32, Host> =
            (1..=plan.nodes).map(|host| (host, Host::new(host, &plan, &mut rng))).collect();
        let mut world = Self {
            scheduler: Scheduler::default(),
            net: Net::new(plan.network, plan.delivers_in_order),
            servers: (1..=plan.server_count)
                .map(|server_id| (server_id, Server::new(server_id, &plan)))
                .collect(),
            observers: (1..=plan.observers)
                .map(|it| (it, Observer::new(it, &plan, &mut rng)))
                .collect(),
            written: Written::default(),
            preferred_server: BTreeMap::new(),
            server_calls: BTreeMap::new(),
            checks,
            figures: Figures::default(),
            healed: false,
            expiry_us: 0,
            damaged: None,
            damages: 0,
            fingerprint_flipped_at: None,
            recovery: None,
            backup: None,
            first_settings: BTreeMap::from([(plan.cluster, plan.settings.clone())]),
            removed: BTreeSet::new(),
            removed_servers: 0,
            kept_down: BTreeSet::new(),
            next_beat: BTreeMap::new(),
            clients: Vec::new(),
            connections: Vec::new(),
            next_call: 1,
            stamp: 0,
            open: BTreeMap::new(),
            progresses_until: BTreeMap::new(),
            inbound: BTreeMap::new(),
            outside_outcomes: Vec::new(),
            failure: None,
            hosts,
            plan,
            rng,
        };
        world.advance_to(now);
        if world.plan.founders > 0 {
            world.init();
        }
        for server_id in 1..=world.plan.server_count {
            world.start_server(server_id);
        }
        for host in 1..=world.plan.nodes {
            world.after_ms(u64::from(host) * 15, Due::Start { host });
        }
        world
    }

    /// Runs all phases. Returns the first violation.
    fn run(&mut self) -> Option<Violation> {
        if self.plan.faults.is_empty() {
            return self.run_gray().err();
        }
        let faults_end = Moment(0) + Millis(self.plan.faults_ms);
        if let Some(wrong) = self.run_until(faults_end, |_| false) {
            return Some(wrong);
        }
        self.heal();
        if let Some(wrong) = self.run_with_majority() {
            return Some(wrong);
        }
        self.heal();
        let clients_stop = self.scheduler.now() + Millis(400);
        if let Some(wrong) = self.run_until(clients_stop, |_| false) {
            return Some(wrong);
        }
        let deadline = self.scheduler.now() + Millis(HEALING_MS);
        self.clients.iter_mut().for_each(Client::finish);
        let is_over = |world: &Self| world.clients.iter().all(Client::is_idle) && world.is_whole();
        if let Some(wrong) = self.run_until(deadline, is_over) {
            return Some(wrong);
        }
        if !is_over(self) {
            let what = format!("not whole again in {HEALING_MS} ms: {}", self.describe());
            return Some(Violation { checker: "liveness", what });
        }
        let changeable = |it: &Settings| (it.stop_grace_ms, it.history_keep_ms);
        if self
            .registry()
            .is_some_and(|it| changeable(&it.settings) != changeable(&self.plan.settings))
        {
            self.figures.count("setting changed");
        }
        self.compare_states();
        self.checks.end(&mut self.figures);
        self.violation()
    }

    fn run_until(&mut self, end: Moment, is_over: impl Fn(&Self) -> bool) -> Option<Violation> {
        while self.scheduler.now() < end {
            if self.figures.steps.is_multiple_of(64) && is_over(self) {
                return None;
            }
            self.step();
            if let Some(wrong) = self.violation() {
                return Some(wrong);
            }
        }
        None
    }

    pub(crate) fn take_figures(&mut self) -> Figures {
        Figures {
            entries: self.checks.applied.len() as u64,
            views: self.checks.epochs.views() as u64,
            operations: self.checks.order.len() as u64,
            ..std::mem::take(&mut self.figures)
        }
    }

    pub(crate) fn violation(&self) -> Option<Violation> {
        let own = || Some(Violation { checker: "processes", what: self.failure.clone()? });
        self.checks.violation().or_else(own)
    }

    pub(crate) fn report_failure(&mut self, what: String) {
        self.failure.get_or_insert(what);
    }

    // Time.

    pub(crate) fn after_ms(&mut self, ms: u64, due: Due) {
        let jitter = self.rng.below(1_000);
        let at = self.scheduler.now() + Millis(ms);
        self.scheduler.schedule(Moment(at.0 + jitter), due);
    }

    pub(crate) fn step(&mut self) {
        let Some(due) = self.scheduler.pop() else { return };
        self.checks.now = self.scheduler.now();
        self.figures.steps += 1;
        match due {
            Due::Request { context, to, life, disk_id, generation, request } => {
                self.request_arrives(context, to, life, disk_id, generation, request);
            }
            Due::Response { context, from, generation, response } => {
                self.response_arrives(context, from, generation, response);
            }
            Due::Fails { context, to, failure } => self.call_fails(context, to, failure),
            Due::Progress { context, until } => self.call_progresses(context, until),
            Due::AskServer { caller, request, then } => {
                if self.is_running(caller) {
                    self.call_server(caller, request, then);
                }
            }
            Due::HostTick { host, life } => {
                self.when_awake(host, life, Due::HostTick { host, life }, |world| {
                    world.host_tick(host, life);
                });
            }
            Due::LogDone { host, life } => {
                self.when_awake(host, life, Due::LogDone { host, life }, |world| {
                    world
                        .with(host, |process, checks, now, rng| process.log_done(now, checks, rng));
                });
            }
            Due::SaveDone { host, life } => {
                self.when_awake(host, life, Due::SaveDone { host, life }, |world| {
                    world.with(host, |process, checks, now, _| process.save_done(now, checks));
                });
            }
            Due::ApplyMore { host, life } => {
                self.when_awake(host, life, Due::ApplyMore { host, life }, |world| {
                    world.with(host, |process, checks, now, _| {
                        process.take(now, Input::ApplyMore, checks);
                    });
                });
            }
            Due::ServerTick { server_id, life } => {
                self.when_server_awake(
                    server_id,
                    life,
                    Due::ServerTick { server_id, life },
                    |world| {
                        world.after_ms(SERVER_TICK_MS, Due::ServerTick { server_id, life });
                        // Like the real shell, let an idle server rest.
                        let rest = world.servers[&server_id]
                            .member()
                            .and_then(RegistryMember::rests_until);
                        if rest.is_none_or(|until| until <= world.scheduler.now()) {
                            world.server_step(server_id, quorate_server::member::Event::Tick);
                        }
                    },
                );
            }
            Due::ServerDisk { server_id, life } => {
                self.when_server_awake(
                    server_id,
                    life,
                    Due::ServerDisk { server_id, life },
                    |world| {
                        let Self { servers, written, checks, scheduler, .. } = world;
                        let server =
                            servers.get_mut(&server_id).expect("servers are never removed");
                        let out = server.disk_done(scheduler.now(), written, checks);
                        world.carry_out_server(server_id, out);
                    },
                );
            }
            Due::Client { client, due } => self.client_due(client, due),
            Due::Committed { host, entry_id } => self.tell_committed(host, entry_id),
            Due::Fault => self.fault(),
            Due::Strike { fault, host } => self.strike(fault, host),
            // Skip this step if another node has lost data in the meantime, because only one node is allowed to lose
            // data at a time.
            Due::Amnesia { lags, damages } if damages == self.damages => self.amnesia(lags),
            Due::Amnesia { .. } => {}
            Due::Start { host } => self.start(host),
            Due::ServerStart { server_id } => self.start_server(server_id),
            Due::AddServers => self.add_servers(),
            Due::ReplaceMachine { host } => self.finish_replacement(host),
            Due::Disaster(disaster) => self.disaster_strikes(disaster),
            Due::Recover => self.recover(),
            Due::Observer { observer, life, due } => self.observer_due(observer, life, due),
            Due::ObserverStart { observer } => self.start_observer(observer),
            Due::ObserverFault => self.observer_fault(),
        }
    }

    /// Handles an event for a process, unless the process has exited. If the process is paused, the event is postponed
    /// until it resumes.
    fn when_awake(&mut self, host: u32, life: u64, due: Due, then: impl FnOnce(&mut Self)) {
        let now = self.scheduler.now();
        let Some(it) = self.hosts.get_mut(&host) else { return };
        if it.life != life || it.process.is_none() {
            return;
        }
        match it.paused_until {
            Some(until) if until > now => self.scheduler.schedule(until, due),
            _ => {
                it.paused_until = None;
                then(self);
            }
        }
    }
}
