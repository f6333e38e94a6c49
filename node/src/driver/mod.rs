//! The driver runs the two cores of a process against its state, and decides the order in which things happen.
//!
//! ```text
//!  Input ──▶ Driver ──▶ Output
//!            node core, coordinator core, state
//! ```
//!
//! The driver is nearly as pure as the cores: it takes the time and an [`Input`], and produces [`Output`]s. The shell
//! runs it with sockets, threads and files, and the simulator with a simulated network and disks, so both run the same
//! node code.
//!
//! * `message`: inputs and outputs.
//! * `requests`: incoming calls.
//! * `effects`: performs the effects that the cores request.
//! * `apply_loop`: applies entries to a node's or an observer's state. `apply` feeds it from the log.
//! * `reads`: passes reads and watches to the `reader` module.
//! * `applied`, `observers`: calls from the archive, and from observers.
//! * `gate`, `hooks`: the only points at which the modules above interact with shards.
//! * `shard`: calls from the shard recovery task, and write pauses for readers of several shards.
//! * `transfers`: both ends of snapshot transfers.
//! * `checkpoints`: decides when to write a checkpoint and when to shorten the log.
//! * `overflow`: slows down writers while the history takes too much memory.
//! * `pauses`: measures how long writes have paused.
//! * `rest`: decides when an idle node can tick less often.

mod message;
mod requests;
mod effects;
pub(crate) mod apply_loop;
mod apply;
mod reads;
mod applied;
mod observers;
mod gate;
mod hooks;
mod shard;
mod lock_turns;
mod transfers;
mod checkpoints;
mod overflow;
mod pauses;
mod rest;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use quorate_coordinator::Core as Coordinator;
use quorate_coordinator::effect::Effect as CoordinatorEffect;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::{RegistryError, RegistryRequest, RegistryResponse};
use quorate_protocol::rpc::replica::ReplicaResponse;
use quorate_protocol::time::{Moment, Timestamp};
use quorate_store::{ApplyResult, Store};

use crate::core::Core;
use crate::core::effect::Effect;
use crate::core::event::Event;
use crate::reader::WaitingCalls;
use checkpoints::Checkpoints;
use gate::WriteGate;
use message::CoordinatorEvent;
use observers::Observers;
use transfers::Transfers;

pub use crate::core::event::CallId;
pub use message::{
    CallPurpose, CheckpointReply, CheckpointStep, Input, LogJob, Output, ReadPurpose, Request,
    Response,
};

/// The default for [`InitialState::part_bytes`].
pub const PART_BYTES: usize = 256 << 10;

/// This bit marks the calls that this node makes to itself.
const OWN_CALLS: u64 = 1 << 63;

/// Observes a driver, for traces and checks. A probe changes nothing.
pub trait Probe {
    /// Called before the node's core handles an event.
    fn node(&mut self, _event: &Event) {}

    /// Called for each effect of the node's core.
    fn node_effect(&mut self, _effect: &Effect) {}

    /// Called when the coordinator's core handles an event.
    fn coordinator(&mut self, _core: &Coordinator, _event: &CoordinatorEvent) {}

    /// Called for each effect of the coordinator's core.
    fn coordinator_effect(&mut self, _core: &Coordinator, _effect: &CoordinatorEffect) {}

    /// The entries after this one are about to be applied. Not repeated for each slice of a long entry.
    fn before_batch(&mut self, _after: EntryId) {}

    /// The entries after `after` were applied, up to `through`.
    fn after_batch(&mut self, _after: EntryId, _through: EntryId) {}

    /// An entry is about to be applied.
    fn applies(&mut self, _store: &Store, _entry: &Entry) {}

    /// An entry was applied.
    fn applied(&mut self, _store: &Store, _result: &ApplyResult) {}
}

/// An event that waits for one of the cores.
enum QueuedEvent {
    Node(Event),
    Coordinator(CoordinatorEvent),
}

/// The initial state of a driver.
pub struct InitialState {
    /// The node's core, created from the data on disk.
    pub node: Core,
    /// The state from the newest checkpoint, or an empty state if there is no checkpoint.
    pub store: Store,
    /// The number of bytes of memory that the machine has available for a state.
    pub state_bytes_max: u64,
    pub log_bytes: u64,
    /// The approximate number of bytes of the state that are handed to a checkpoint, a peer or a watch at a time.
    /// Producing one such part blocks the core.
    pub part_bytes: usize,
    /// The newest state machine version that this node supports. Only tests use a different version than the program's.
    pub supported_version: u32,
    /// The numbers of outgoing snapshot transfers count up from here. They must differ from those of the node's earlier
    /// processes. Otherwise a receiver could continue its transfer with the pages of another snapshot.
    pub transfers_from: u64,
}

/// A running node, without its sockets, threads and files.
pub struct Driver {
    now: Moment,
    node: Core,
    /// `None` before the node has registered.
    coordinator: Option<Coordinator>,
    /// `None` while the state is missing, corrupt or being replaced by a snapshot transfer.
    store: Option<Store>,
    state_bytes_max: u64,
    work: VecDeque<QueuedEvent>,
    /// The calls that this node made to itself.
    own_calls: BTreeMap<CallId, CallPurpose>,
    next_own_call: u64,
    applying: apply::Applying,
    waiting: WaitingCalls,
    observers: Observers,
    write_gate: WriteGate,
    shard: shard::ShardWaits,
    transfers: Transfers,
    checkpoints: Checkpoints,
    rations: overflow::Rations,
    pauses: pauses::Pauses,
    log_bytes: u64,
    part_bytes: usize,
    supported_version: u32,
    /// A reference point that maps a monotonic time to the wall-clock time.
    clock: (Moment, Timestamp),
    /// Set during a planned stop. Holds the time at which the stop started and, if this node is the coordinator, the
    /// epoch that it must hand over.
    stopping: Option<(Moment, Option<Epoch>)>,
    /// The state in memory is corrupt or missing, so the node restarts from the data on disk.
    reopens: bool,
    out: Vec<Output>,
}

impl Driver {
    /// Creates the driver for a node that has not registered yet.
    #[must_use]
    pub fn new(now: Moment, initial: InitialState) -> Self {
        let InitialState {
            mut node,
            store,
            state_bytes_max,
            log_bytes,
            part_bytes,
            supported_version,
            transfers_from,
        } = initial;
        node.support_version(supported_version);
        let has_state = node.replica().has_state();
        let checkpoints = Checkpoints::after_loading(&store, now);
        Self {
            now,
            node,
            coordinator: None,
            store: has_state.then_some(store),
            state_bytes_max,
            work: VecDeque::new(),
            own_calls: BTreeMap::new(),
            next_own_call: OWN_CALLS,
            applying: apply::Applying::default(),
            waiting: WaitingCalls::default(),
            observers: Observers::default(),
            write_gate: WriteGate::default(),
            shard: shard::ShardWaits::default(),
            transfers: Transfers::numbered_from(transfers_from),
            checkpoints,
            rations: overflow::Rations::default(),
            pauses: pauses::Pauses::default(),
            log_bytes,
            part_bytes,
            supported_version,
            clock: Default::default(),
            stopping: None,
            reopens: false,
            out: Vec::new(),
        }
    }

    /// Handles one input. [`settle`](Self::settle) returns the resulting outputs.
    pub fn take(&mut self, now: Moment, input: Input, probe: &mut impl Probe) {
        self.now = now;
        if let Some(store) = &mut self.store {
            store.set_time(now);
        }
        match input {
            Input::Registered(registered) => {
                let me = registered.node;
                let settings = registered.settings.clone();
                self.coordinator = Some(Coordinator::new(me, settings));
                self.work.push_back(QueuedEvent::Node(Event::Registered(registered)));
            }
            Input::Request { call, request, deadline } => self.request(call, request, deadline),
            Input::Answered { then, answer } => self.answered(then, answer),
            Input::Transferring(node) => self.transferring(node),
            Input::PageArriving => self.page_arriving(),
            Input::ServerAnswered(request, answer) => self.server_answered(request, answer),
            Input::LogChanged { persisted, dropped, bytes } => {
                self.log_bytes = bytes;
                self.work
                    .extend(persisted.map(|ticket| QueuedEvent::Node(Event::Persisted(ticket))));
                self.work.extend(dropped.map(|base| QueuedEvent::Node(Event::LogDropped(base))));
            }
            Input::LogPurged(progress) => self.checkpoints.purge = Some(progress),
            Input::LogRead { then, batch } => self.log_read(then, batch),
            Input::CheckpointReply(number, outcome) => self.checkpoint_answered(number, outcome),
            Input::Heard(event) => self.work.push_back(QueuedEvent::Node(event)),
            Input::ApplyMore => self.applying.is_paused = false,
            Input::Tick => self.tick(),
        }
        self.run_cores(probe);
    }

    /// Sets the wall-clock time at `now`. Entries that this node orders get their timestamps from this clock.
    pub fn set_clock(&mut self, now: Moment, time: Timestamp) {
        self.clock = (now, time);
    }

    /// Sends the batches and read rounds that are due, and returns the outputs. Call this once no more inputs are
    /// ready, so that batches are as large as possible.
    pub fn settle(&mut self, probe: &mut impl Probe) -> Vec<Output> {
        // Reset the work budget both before and after running the cores. Reads that wait for a round and other reads
        // then have separate budgets, and cannot starve each other.
        self.begin_turn();
        self.work.push_back(QueuedEvent::Coordinator(CoordinatorEvent::Drained));
        self.run_cores(probe);
        self.begin_turn();
        std::mem::take(&mut self.out)
    }

    /// Tells the fair shares that the work so far has ended. The simulator's work takes no time, so it does not call this.
    pub fn worked_until(&mut self, now: Moment) {
        self.waiting.shares.worked_until(now);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.worked_until(now);
        }
    }

    /// Returns the outputs so far. Use this while more inputs are ready.
    pub fn outputs(&mut self) -> Vec<Output> {
        std::mem::take(&mut self.out)
    }

    fn reopen(&mut self, why: &str) {
        self.out.push(Output::Reopen(why.to_owned()));
        self.reopens = true;
    }

    /// Steps the cores until neither has anything left to do.
    fn run_cores(&mut self, probe: &mut impl Probe) {
        loop {
            if self.store.as_ref().is_some_and(Store::is_damaged) {
                self.drop_store();
                self.reopen("a record in memory does not match its hash");
            }
            if self.reopens {
                // Drop all pending work. It may be based on the corrupt state, and must not change the files on disk,
                // which are intact.
                return self.work.clear();
            }
            match self.work.pop_front() {
                Some(QueuedEvent::Node(event)) => self.step_node(event, probe),
                Some(QueuedEvent::Coordinator(event)) => self.step_coordinator(event, probe),
                None if self.may_apply() => self.apply(probe),
                None => return,
            }
        }
    }

    /// Handles the response to one of this node's calls, or its failure.
    fn answered(&mut self, then: CallPurpose, answer: Option<Response>) {
        let event = match then {
            CallPurpose::Nothing => return,
            CallPurpose::Prepared(from, epoch) => {
                let answer = match answer {
                    Some(Response::Replica(ReplicaResponse::Prepare(answer))) => Some(answer),
                    _ => None,
                };
                CoordinatorEvent::Prepared { from, epoch, answer }
            }
            CallPurpose::Appended(from, sequence, epoch) => {
                let answer = match answer {
                    Some(Response::Replica(ReplicaResponse::Append(answer))) => Some(answer),
                    _ => None,
                };
                CoordinatorEvent::Appended { from, sequence, epoch, answer }
            }
            CallPurpose::Pulled(from, epoch) => {
                let answer = match answer {
                    Some(Response::Replica(ReplicaResponse::Pull(answer))) => Some(answer),
                    _ => None,
                };
                CoordinatorEvent::Pulled { from, epoch, answer }
            }
            CallPurpose::Confirmed(ask) => return self.confirmed(ask, answer),
            CallPurpose::Copy(number) => return self.copy_answered(number, answer),
        };
        self.work.push_back(QueuedEvent::Coordinator(event));
    }

    /// Handles the server's response, or its absence. The response may contain the settings, which both cores need.
    fn server_answered(&mut self, request: RegistryRequest, answer: Option<Box<RegistryResponse>>) {
        match answer.as_deref() {
            Some(RegistryResponse::CheckIn(Ok(announcement))) => {
                self.work
                    .push_back(QueuedEvent::Node(Event::Announce(Box::new(announcement.clone()))));
            }
            Some(RegistryResponse::CheckIn(Err(why @ RegistryError::UnknownNode { .. }))) => {
                return self.out.push(Output::Fail(why.to_string()));
            }
            Some(RegistryResponse::ProposeMembers(Ok(_))) => self.watch_for_pauses(),
            Some(RegistryResponse::ReportPause(Ok(()))) => {
                if let RegistryRequest::ReportPause { report } = &request {
                    self.pauses.reported(report);
                }
            }
            _ => {}
        }
        let settings = match answer.as_deref() {
            Some(RegistryResponse::ReportLive(Ok(live))) => Some(&live.settings),
            Some(RegistryResponse::Settings(Ok(settings))) => Some(settings),
            _ => None,
        };
        if let Some(settings) = settings {
            self.work.push_back(QueuedEvent::Node(Event::Settings(Box::new(settings.clone()))));
        }
        self.work
            .push_back(QueuedEvent::Coordinator(CoordinatorEvent::ServerAnswered(request, answer)));
    }

    fn tick(&mut self) {
        self.work.push_back(QueuedEvent::Node(Event::Tick));
        self.work.push_back(QueuedEvent::Coordinator(CoordinatorEvent::Tick));
        self.out.extend(self.node.check_in(self.now).map(Output::AskServer));
        self.watch_for_pauses();
        self.report_pauses();
        self.reader().tick();
        self.answer_observers();
        self.on_tick();
        self.expire_copies();
        self.maintain_log();
        let bytes_max = self.memory_bytes_max();
        if let Some(store) = &mut self.store {
            self.waiting.watches.free_history(self.now, store, bytes_max);
            let version = store.state_machine_version();
            self.out.extend(self.unknown_state_machine_version(version));
        }
    }

    /// Starts a planned stop.
    pub fn stop(&mut self, now: Moment, probe: &mut impl Probe) {
        self.now = now;
        let coordinator = self.coordinator.as_ref();
        let hands_over = coordinator
            .filter(|coordinator| coordinator.is_serving() || coordinator.is_taking_over())
            .map(|coordinator| coordinator.view().epoch);
        self.work.push_back(QueuedEvent::Node(Event::Stop));
        self.work.push_back(QueuedEvent::Coordinator(CoordinatorEvent::Stop));
        self.run_cores(probe);
        self.stopping = Some((now, hands_over));
        self.save_if_due();
    }

    /// Whether a planned stop is complete: nothing is left to hand over, or the handover has timed out. A coordinator
    /// answers its successor's prepare and pull calls until the successor is active.
    #[must_use]
    pub fn may_end(&self, now: Moment) -> bool {
        let Some((begun_at, hands_over)) = self.stopping else { return false };
        let settings = self.node.settings();
        // After two heartbeat intervals, the other nodes know that this node is stopping.
        let is_announced = now >= begun_at + settings.heartbeat_ms.times(2);
        let is_late = now >= begun_at + settings.stop_timeout_ms;
        if self.is_saving_ttls() && !is_late {
            return false;
        }
        let Some(epoch) = hands_over else { return is_announced };
        let taken_over = self.node.view().is_some_and(|view| view.epoch > epoch);
        let has_handed_over = taken_over && is_announced;
        is_late || !self.node.can_hand_over(now) || has_handed_over
    }

    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.stopping.is_some()
    }

    /// This node's next heartbeat; `None` before it has registered.
    #[must_use]
    pub fn beat(&self) -> Option<Beat> {
        let lost = self.coordinator.as_ref().is_some_and(Coordinator::has_lost_server);
        self.node.beat(self.now, lost, self.state_bytes_max)
    }

    /// The time of the last input.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.now
    }

    /// The node's core.
    #[must_use]
    pub fn node(&self) -> &Core {
        &self.node
    }

    /// The coordinator's core; `None` before the node has registered.
    #[must_use]
    pub fn coordinator(&self) -> Option<&Coordinator> {
        self.coordinator.as_ref()
    }

    /// The state, unless it is missing.
    #[must_use]
    pub fn store(&self) -> Option<&Store> {
        self.store.as_ref()
    }

    /// Returns the state, but only if it has caught up with the cluster at least once since this node started. Until
    /// then, the state from the checkpoint may lack new users or still contain removed users.
    #[must_use]
    pub fn caught_up_store(&self) -> Option<&Store> {
        let serves = self.coordinator.as_ref().is_some_and(Coordinator::is_serving);
        let store = self.store.as_ref().filter(|it| !it.awaits_map() && !self.lacks_shard_state());
        store.filter(|_| serves || self.node.staleness(self.now).is_some())
    }

    /// Returns the state for a simulation that damages it, as bad memory would.
    pub fn store_to_damage(&mut self) -> Option<&mut Store> {
        self.store.as_mut()
    }

    fn me(&self) -> NodeId {
        self.node.node().unwrap_or_default()
    }
}
