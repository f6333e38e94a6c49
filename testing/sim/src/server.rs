//! The machine of a server: one registry member, and a disk that holds its record.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::rpc::recovery::{Disk, MachineSurvey, Retired};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};
use quorate_server::core::Core;
use quorate_server::core::effect::Effect as CoreEffect;
use quorate_server::core::event::{CallId as ServerCall, Ticket};
use quorate_server::core::state::State;
use quorate_server::member::message::{PeerRequest, PeerResponse};
use quorate_server::member::record::{Record, Step, is_majority};
use quorate_server::member::{AskId, Effect, Event, RegistryMember, Start};

use crate::check::Checks;
use crate::message::CallId;
use crate::plan::Plan;
use crate::rng::RngExt;

/// Returns a server's address, which is one port below the address of the node with the same number. The server and the
/// node still fail independently.
pub(crate) fn address(server_id: u32) -> String {
    format!("h{server_id}:1")
}

/// The inverse of [`address`].
pub(crate) fn server_id_of(address: &str) -> Option<u32> {
    address.strip_prefix(['h', 'm'])?.strip_suffix(":1")?.parse().ok()
}

pub(crate) struct Server {
    /// Counts the processes that ran on this machine.
    pub(crate) life: u64,
    /// The time until which the process is paused.
    pub(crate) paused_until: Option<Moment>,
    /// The time that each write takes in addition.
    pub(crate) disk_delay: Millis,
    member: Option<RegistryMember>,
    start: Start,
    /// The contents of the disk before it was last replaced.
    old_disk: Option<Record>,
    retired: Vec<Retired>,
    /// The write in flight.
    writing: Option<(Ticket, Box<Record>)>,
    /// The next write. A newer record replaces it.
    waiting: Option<(Ticket, Box<Record>)>,
    calls: BTreeMap<ServerCall, CallId>,
    next_call: u64,
}

/// An effect of a registry member, for the world to execute.
#[derive(Debug)]
pub(crate) enum ServerOut {
    /// The record in memory has changed. It can change again in the same step.
    Changed(Box<Record>),
    Effect(CoreEffect),
    Answer(CallId, Box<RegistryResponse>),
    Say(CallId, Box<PeerResponse>),
    Ask(AskId, DiskId, String, Box<PeerRequest>),
    /// A write has begun.
    DiskBusy,
    /// The server gave up.
    Stopped(String),
}

/// Tracks which registry states are on the disks of a majority of the registry members.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// The registry members that wrote each step newer than `decided`.
    holders: BTreeMap<Step, BTreeSet<DiskId>>,
    /// The newest step that a majority wrote.
    decided: Step,
}

impl Written {
    /// Starts with the step that the founders of a recovered cluster have.
    pub(crate) fn after(decided: Step) -> Self {
        Self { holders: BTreeMap::new(), decided }
    }

    /// Notes that a registry member wrote this record.
    fn saved(&mut self, record: &Record, checks: &mut Checks) {
        checks.spec.server_saved(record);
        let Some(accepted) = &record.accepted else { return };
        if accepted.step <= self.decided {
            return;
        }
        let holders = self.holders.entry(accepted.step).or_default();
        holders.insert(record.disk_id);
        let registry_members = &accepted.state.registry_members;
        let held = registry_members.keys().filter(|disk_id| holders.contains(disk_id)).count();
        if is_majority(held, registry_members) {
            self.decided = accepted.step;
            self.holders.retain(|step, _| *step > accepted.step);
            checks.spec.decided(accepted.step, &accepted.state);
            checks.persisted(&accepted.state);
        }
    }
}

impl Server {
    pub(crate) fn new(server_id: u32, plan: &Plan) -> Self {
        let record = Record::empty(DiskId(u128::from(server_id)));
        let mut servers: Vec<_> = (1..=plan.server_count).map(address).collect();
        servers.sort();
        let new = State::new(plan.cluster, plan.settings.clone());
        let has_node = server_id <= plan.founders;
        Self {
            life: 0,
            paused_until: None,
            disk_delay: Millis(0),
            member: None,
            old_disk: None,
            retired: Vec::new(),
            start: Start {
                first_nodes: 1,
                record,
                address: address(server_id),
                servers,
                is_trial: plan.founders == 0,
                new,
                node_cluster: None,
                has_node,
                has_retired_data: false,
            },
            writing: None,
            waiting: None,
            calls: BTreeMap::new(),
            next_call: 1,
        }
    }

    pub(crate) fn address(&self) -> &String {
        &self.start.address
    }

    /// Makes the next process advertise the machine's other name.
    pub(crate) fn change_address(&mut self) {
        self.start.address = crate::address::other(&self.start.address);
    }

    pub(crate) fn is_up(&self) -> bool {
        self.member.is_some()
    }

    pub(crate) fn start(&mut self, now: Moment, rng: &mut SeededRng) {
        self.life += 1;
        let seed = SeededRng::new(rng.next_u64());
        self.member = Some(RegistryMember::new(self.start.clone(), seed, now));
    }

    /// Kills the process. A write in flight may or may not reach the disk.
    pub(crate) fn crash(
        &mut self,
        rng: &mut SeededRng,
        written: &mut Written,
        checks: &mut Checks,
    ) {
        self.life += 1;
        self.member = None;
        self.paused_until = None;
        if rng.percent(50) {
            self.write(written, checks);
        }
        self.writing = None;
        self.waiting = None;
        self.calls.clear();
    }

    /// Replaces the disk by an empty one or by the previous one.
    pub(crate) fn change_disk(&mut self, rng: &mut SeededRng) {
        let new = Record::empty(DiskId(u128::from(rng.next_u64())));
        let next = self.old_disk.take().filter(|_| rng.percent(50)).unwrap_or(new);
        self.old_disk = Some(std::mem::replace(&mut self.start.record, next));
    }

    /// Replaces the disk with an empty one. A trial then behaves as if it ran beside a node of the old cluster, so
    /// that it does not found a new one.
    pub(crate) fn lose_disk(&mut self, cluster: ClusterId, rng: &mut SeededRng) {
        self.start.record = Record::empty(DiskId(u128::from(rng.next_u64())));
        self.start.node_cluster = self.start.is_trial.then_some(cluster);
        self.old_disk = None;
        self.retired.clear();
    }

    /// Sets the registry aside. The server then waits for a recovery, or joins one's cluster.
    pub(crate) fn retire(&mut self, rng: &mut SeededRng) {
        let mut retired = std::mem::take(&mut self.retired);
        retired.extend(self.disk().state().map(|state| Retired {
            cluster: state.cluster,
            settings: Some(state.settings.clone()),
            ..Retired::default()
        }));
        self.lose_disk(ClusterId::default(), rng);
        self.start.node_cluster = None;
        self.start.has_retired_data = true;
        self.retired = retired;
    }

    /// Makes an empty server a founder.
    pub(crate) fn install(&mut self, record: Record) {
        self.start.record = record;
    }

    /// Answers the survey of `quorate init` or `quorate recover`.
    pub(crate) fn survey(&self) -> MachineSurvey {
        let state = self.disk().state();
        let listed = state
            .filter(|it| !it.directory.is_empty())
            .map(|it| Vec::from_iter(it.servers.clone()));
        MachineSurvey {
            disk: Disk {
                cluster: state.map(|it| it.cluster).unwrap_or_default(),
                id: self.disk().disk_id,
            },
            server: Some(self.address().clone()),
            listed: listed.unwrap_or_else(|| self.start.servers.clone()),
            registry: self.disk().summary(),
            retired: self.retired.clone(),
            is_empty: self.disk().is_empty(),
            is_called: self.member().is_some_and(RegistryMember::is_called),
            uptime: Millis(1_000),
            ..MachineSurvey::default()
        }
    }

    /// Completes the write in flight.
    fn write(&mut self, written: &mut Written, checks: &mut Checks) -> Option<Ticket> {
        let (ticket, record) = self.writing.take()?;
        written.saved(&record, checks);
        self.start.record = *record;
        Some(ticket)
    }

    /// Handles a call from a node, a client or the operator.
    pub(crate) fn call(
        &mut self,
        now: Moment,
        call: CallId,
        request: RegistryRequest,
    ) -> Vec<ServerOut> {
        let call = self.add_call(call);
        self.step(now, Event::Call(call, request))
    }

    /// Handles a call from another registry member.
    pub(crate) fn asked(
        &mut self,
        now: Moment,
        call: CallId,
        to: DiskId,
        question: PeerRequest,
    ) -> Vec<ServerOut> {
        let call = self.add_call(call);
        self.step(now, Event::PeerRequest(call, to, question))
    }

    fn add_call(&mut self, call: CallId) -> ServerCall {
        let name = ServerCall(self.next_call);
        self.next_call += 1;
        self.calls.insert(name, call);
        name
    }

    /// Completes the write in flight, and returns the resulting effects.
    pub(crate) fn disk_done(
        &mut self,
        now: Moment,
        written: &mut Written,
        checks: &mut Checks,
    ) -> Vec<ServerOut> {
        let Some(ticket) = self.write(written, checks) else { return Vec::new() };
        // The waiting write must begin first. Otherwise a newer record from this step would overtake it.
        self.writing = self.waiting.take();
        let next = self.writing.is_some().then_some(ServerOut::DiskBusy);
        let mut out = self.step(now, Event::Saved(ticket));
        out.extend(next);
        out
    }

    pub(crate) fn step(&mut self, now: Moment, event: Event) -> Vec<ServerOut> {
        let Some(server_id) = &mut self.member else { return Vec::new() };
        let mut effects = Vec::new();
        server_id.step(now, event, &mut effects);
        let mut out = Vec::new();
        for effect in effects {
            match effect {
                Effect::Save(ticket, record) => {
                    out.push(ServerOut::Changed(record.clone()));
                    if self.writing.is_none() {
                        self.writing = Some((ticket, record));
                        out.push(ServerOut::DiskBusy);
                    } else {
                        self.waiting = Some((ticket, record));
                    }
                }
                Effect::Reply(call, answer) => {
                    out.extend(self.calls.remove(&call).map(|it| ServerOut::Answer(it, answer)));
                }
                Effect::PeerReply(call, said) => {
                    out.extend(self.calls.remove(&call).map(|it| ServerOut::Say(it, said)));
                }
                Effect::Ask(ask, to, address, question) => {
                    out.push(ServerOut::Ask(ask, to, address, question));
                }
                Effect::Stop(reason) => out.push(ServerOut::Stopped(reason.to_string())),
                Effect::Core(effect) => out.push(ServerOut::Effect(effect)),
            }
        }
        out
    }

    /// The record on disk.
    pub(crate) fn disk(&self) -> &Record {
        &self.start.record
    }

    /// The newest step on disk.
    pub(crate) fn on_disk(&self) -> Step {
        self.start.record.step()
    }

    /// Returns the registry member, or `None` while its process is down.
    pub(crate) fn member(&self) -> Option<&RegistryMember> {
        self.member.as_ref()
    }

    pub(crate) fn describe(&self) -> String {
        let Some(server_id) = &self.member else {
            return format!("{} is down", self.start.address);
        };
        let record = server_id.record();
        format!(
            "{}: {} promised {:?} has {:?} of {:?}, leads {}",
            self.start.address,
            record.disk_id,
            record.promised,
            record.step(),
            record.registry_members(),
            server_id.core().is_some()
        )
    }

    /// Returns the registry's state if this server is the leader. The state can include changes that are not yet
    /// durable.
    pub(crate) fn state(&self) -> Option<&State> {
        self.member.as_ref()?.core().map(Core::state)
    }
}
