//! The registry's decisions, as a pure state machine.
//!
//! The server elects the coordinator. It issues node ids and epochs, each only once. It stores the **active** view,
//! which handles requests, and at most one **proposed** view, which waits for activation. It replaces a coordinator
//! that enough members report as silent, that resigns, or that has restarted.
//!
//! ```text
//!                register if there is no view
//!   no view ───────────────────────────────────────▶ proposed ──activate──▶ active
//!      ▲                                                 │                      │
//!      └──────── times out, with no active view ─────────┘                      │
//!                                                                               │
//!   active ──r(n) reports, resign, restart──▶ survey ──r(n) answers──▶ proposed ┤
//!   active ──propose_members───────────────────────────────────────▶ proposed ──┘
//!   proposed ──times out──▶ survey: back to the incumbent once, else an election
//! ```
//!
//! The modules, in reading order:
//!
//! * [`state`]: the durable state. [`event`], [`effect`]: the inputs and outputs.
//! * `outbox`: holds effects back until the state that they depend on is durable.
//! * `register`: checks the identity of a node, and whether it lost data.
//! * `silence_reports`: reports of a silent coordinator.
//! * `survey`, `election`: survey the nodes, choose a winner and appoint it, and try the next candidate if that fails.
//! * `proposal`: membership changes, progress, activation, resignations and timeouts.
//! * [`journal`]: the record of events. `journaling` adds to it.
//! * `admin`: the operator's commands.
//! * `queries`, `waiting`: calls that change no view, `report_live`, and the status.
//!
//! Durability: all changes to the durable state go through `Core::change`, and a step that calls it ends with one
//! `Persist` effect. The other effects of that step and of later steps wait in one ordered queue until `Persisted`
//! arrives (INV-S1). There are two exceptions. Surveys are sent immediately, because they reveal no decision. The
//! nodes' floors (their last acknowledged entries) can increase in memory and be written later, because an outdated
//! floor is still correct.
//!
//! The core has no clock, socket, thread or file. The time comes with each event, and randomness comes from a seeded
//! generator. The core never concludes from silence alone that data is lost.

pub mod state;
pub mod event;
pub mod effect;
pub(crate) mod outbox;
mod register;
mod silence_reports;
mod survey;
mod election;
mod proposal;
pub mod journal;
mod journaling;
mod admin;
mod queries;
mod waiting;

use std::collections::BTreeMap;

use quorate_protocol::ids::{Epoch, NodeId, ProcessId};
use quorate_protocol::rpc::appoint::Announcement;
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest, RegistryResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_protocol::view::Members;

use self::effect::{Effect, StopReason};
use self::election::{Cause, Election};
use self::event::{CallId, Event, SurveyId};
use self::outbox::Outbox;
use self::proposal::Activation;
use self::silence_reports::SilenceReports;
use self::state::State;

/// The delay before an election surveys again, if too few members responded. A member that registers in the meantime
/// triggers the next survey immediately.
pub const SURVEY_RETRY_INTERVAL: Millis = Millis(250);

/// The delay before a cluster without a view surveys again for a first coordinator.
pub const START_RETRY_INTERVAL: Millis = Millis(1_000);

/// The maximum delay before increased floors are written, if no other state change writes them first. Writes are kept
/// rare because each one delays the log of the node on the same machine.
pub const FLOORS_INTERVAL: Millis = Millis(10_000);

/// The maximum number of times that `activation_timeout` is doubled.
pub const DOUBLINGS_MAX: u32 = 6;

/// The maximum length of an address, which consists of a host name and a port.
pub const ADDRESS_BYTES_MAX: usize = 262;

/// The registry's state machine.
///
/// Invariants:
/// * INV-S1: no effect is released before the state that it depends on is durable.
/// * INV-S2: each appointment has its own epoch, and no epoch is issued twice.
/// * INV-S3: a view becomes active only while it is the proposed one.
/// * INV-S4: an election has responses from `r(n)` unmarked members, and appoints one of them.
#[derive(Debug)]
pub struct Core {
    state: State,
    rng: SeededRng,
    /// The time of the current event.
    now: Moment,
    /// The wall-clock time of the current event.
    time: Timestamp,
    /// The nodes that have registered from a new process since the cluster last worked.
    restarted: Members,
    /// When this process started. Earlier contacts are not known.
    started: Moment,
    resumed: bool,
    stopped: bool,
    changed: bool,
    /// Floors have increased, or a pause was measured, since the state was last submitted for writing.
    has_unsaved: bool,
    /// When the state was last submitted for writing.
    saved_at: Moment,
    /// Effects of the current event that need not wait for the disk.
    immediate: Vec<Effect>,
    /// Effects of the current event that wait until the state is durable.
    deferred: Vec<Effect>,
    outbox: Outbox<Effect>,
    /// When each node last called or answered, or was reported live, since this process started.
    last_contact: BTreeMap<NodeId, Moment>,
    /// The start of the first and of the last of the recent surveys that the reported coordinator has not answered.
    unanswered: Option<(Moment, Moment)>,
    /// The random number that each node's new process must send back to prove that it is still running.
    challenges: BTreeMap<NodeId, (ProcessId, u64)>,
    reports: Option<SilenceReports>,
    election: Option<Election>,
    /// The activation deadline of the proposed view. Set if and only if there is a proposed view.
    activation: Option<Activation>,
    /// The number of proposals that have failed since the last activation.
    failures: u32,
    /// The id of the newest survey. Ids count up from the start time, so that late responses to an earlier core's
    /// surveys are ignored.
    last_survey: SurveyId,
    /// The number of live nodes for which the first view waits.
    first_nodes: usize,
}

impl Core {
    /// A core that starts from `state` at `now`.
    #[must_use]
    pub fn new(state: State, rng: SeededRng, now: Moment) -> Self {
        Self {
            state,
            rng,
            now,
            time: Timestamp::default(),
            restarted: Members::default(),
            started: now,
            resumed: false,
            stopped: false,
            changed: false,
            has_unsaved: false,
            saved_at: now,
            immediate: Vec::new(),
            deferred: Vec::new(),
            outbox: Outbox::default(),
            last_contact: BTreeMap::new(),
            unanswered: None,
            challenges: BTreeMap::new(),
            reports: None,
            election: None,
            activation: None,
            failures: 0,
            last_survey: SurveyId(now.0),
            first_nodes: 0,
        }
    }

    /// Makes a new cluster wait until this many nodes are alive.
    #[must_use]
    pub fn waiting_for_nodes(self, first_nodes: usize) -> Self {
        Self { first_nodes, ..self }
    }

    /// The current state. Its newest changes may not be durable yet.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Whether an election is under way.
    #[must_use]
    pub fn is_electing(&self) -> bool {
        self.election.is_some()
    }

    /// Whether no timeout is running: there is no election, no proposal and no report of silence.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.election.is_none() && self.activation.is_none() && self.reports.is_none()
    }

    /// Handles one event and appends the resulting effects. After a `Stop` effect, all events are ignored.
    pub fn step(&mut self, now: Moment, event: Event, effects: &mut Vec<Effect>) {
        if self.stopped {
            return;
        }
        self.now = self.now.max(now);
        if !self.resumed {
            self.resumed = true;
            self.resume();
        }
        match event {
            Event::Call(call, request) => self.call(call, request),
            Event::SurveyAnswer(id, node, result) => self.surveyed(id, node, result),
            Event::AppointAnswer(epoch, result) => self.appointed(epoch, result),
            Event::Persisted(ticket) => self.outbox.persisted(ticket),
            Event::Tick => {
                self.expire_reports();
                self.tick_election();
                self.tick_activation();
            }
            Event::RegistryMembers(servers, registry_members) => {
                let state = self.change();
                state.servers = servers;
                state.registry_members = registry_members;
            }
        }
        self.finish_step(effects);
    }

    /// Ends a step: persists its changes, and queues its other effects behind that write (INV-S1).
    fn finish_step(&mut self, effects: &mut Vec<Effect>) {
        effects.append(&mut self.immediate);
        if self.stopped {
            return;
        }
        let is_due = self.has_unsaved && self.now >= self.saved_at + FLOORS_INTERVAL;
        if std::mem::take(&mut self.changed) || is_due {
            assert_eq!(
                self.activation.is_some(),
                self.state.proposed.is_some(),
                "exactly a proposal has a deadline"
            );
            let is_registered = |node| self.state.directory.contains_key(&node);
            assert!(
                self.state.members_of_views().iter().all(is_registered),
                "members are registered"
            );
            self.has_unsaved = false;
            self.saved_at = self.now;
            let ticket = self.outbox.issue();
            effects.push(Effect::Persist(ticket, Box::new(self.state.clone())));
        }
        for effect in self.deferred.drain(..) {
            self.outbox.enqueue(effect);
        }
        self.outbox.release(effects);
    }

    fn call(&mut self, call: CallId, request: RegistryRequest) {
        let answer = self.answer(request);
        let reply = Effect::Reply(call, Box::new(answer));
        if self.stopped {
            // Tell the caller why the server stops. This response does not depend on the state, so it need not wait.
            self.immediate.insert(0, reply);
        } else {
            self.deferred.push(reply);
        }
    }

    /// Executes a request. A server that is not the leader also uses this method, but only for read-only requests. It
    /// calls the method on a temporary core that is created from its last known state.
    pub(crate) fn answer(&mut self, request: RegistryRequest) -> RegistryResponse {
        use {RegistryRequest as Asked, RegistryResponse as Answer};
        match request {
            Asked::Register { registering } => Answer::Register(self.register(registering)),
            Asked::Nodes {} => Answer::Nodes(self.state.directory.clone()),
            Asked::Coordinator {} => Answer::Coordinator(self.coordinator_info()),
            Asked::ReportCoordinator { report } => {
                Answer::ReportCoordinator(self.report_coordinator(&report))
            }
            Asked::Resign { resignation } => Answer::Resign(self.resign(&resignation)),
            Asked::ProposeMembers { proposal } => {
                Answer::ProposeMembers(self.propose_members(proposal))
            }
            Asked::Progress { view } => Answer::Progress(self.progress(view)),
            Asked::Activate { view } => Answer::Activate(self.activate(view)),
            Asked::ReportLive { live } => Answer::ReportLive(self.report_live(live)),
            Asked::ReportPause { report } => {
                self.record_pause(report);
                Answer::ReportPause(Ok(()))
            }
            Asked::Settings {} => Answer::Settings(Ok(self.state.settings.clone())),
            Asked::Set { change } => Answer::Set(self.set(&change)),
            Asked::Admin { command } => Answer::Admin(self.admin(command)),
            Asked::Status {} => Answer::Status(self.status()),
            Asked::CheckIn { node } => Answer::CheckIn(self.check_in(node)),
            // The shell answers this call.
            Asked::Trace { .. } => Answer::Trace(quorate_protocol::rpc::trace::TraceReply::Later),
        }
    }

    /// After startup, resumes the work that the state shows as unfinished.
    fn resume(&mut self) {
        if self.state.proposed.is_some() {
            // The appointment may never have been sent. Repeating it under the same epoch counts as the same attempt.
            self.restart_deadline();
            self.appoint();
        } else if let Some(active) = &self.state.active {
            // A newer epoch without a proposal belongs to a view that was withdrawn.
            if self.state.ended.is_some() || self.state.newest.epoch > active.epoch {
                self.elect(Election::new(Cause::Vacant, self.now));
            }
        } else if !self.state.directory.is_empty() {
            self.elect(Election::new(Cause::Start, self.now));
        }
    }

    /// Returns the durable state for modification, and marks it to be persisted. All changes must go through this
    /// method, except increases of the floors and the times of the journal.
    fn change(&mut self) -> &mut State {
        self.changed = true;
        &mut self.state
    }

    /// Stops the server, because another process knows an epoch or a node id that this registry never issued.
    fn stop(&mut self, heard_of: String) {
        if !self.stopped {
            self.stopped = true;
            self.immediate = vec![Effect::Stop(StopReason::LostState(heard_of))];
        }
    }

    /// Stops the server if it never issued the epoch `met`, which means that its state was lost.
    fn check_epoch(&mut self, met: Epoch) -> Result<(), RegistryError> {
        let newest = self.state.newest.epoch;
        if met <= newest {
            return Ok(());
        }
        self.stop(format!("epoch {met}, but the newest epoch that this server issued is {newest}"));
        Err(RegistryError::LostState { epoch: met })
    }

    fn stale(&self, epoch: Epoch) -> RegistryError {
        RegistryError::Stale { epoch, newest: self.state.newest }
    }

    /// The addresses of `nodes`.
    fn addresses(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<(NodeId, String)> {
        let address = |node| Some((node, self.state.directory.get(&node)?.address.clone()));
        nodes.into_iter().filter_map(address).collect()
    }

    fn announcement(&self) -> Announcement {
        Announcement {
            active: self.state.active.clone(),
            newest: self.state.newest,
            nodes: self.state.directory.clone(),
            drained: None,
        }
    }

    /// Sends the views and the directory to every registered node.
    fn announce(&mut self) {
        let nodes = self.addresses(self.state.directory.keys().copied());
        if !nodes.is_empty() {
            self.deferred.push(Effect::Announce(nodes, Box::new(self.announcement())));
        }
    }
}

#[cfg(test)]
mod tests;
