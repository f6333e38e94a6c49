//! The process of a node: the real driver, with simulated threads for the log and the checkpoints.

use std::collections::{BTreeSet, VecDeque};

use quorate_faulty_disk::TornFiles;
use quorate_node::core::event::{Arrival, Event, Ticket};
use quorate_node::driver::{
    self, CallId as NodeCall, CheckpointReply, Driver, InitialState, Input, LogJob, Output,
    ReadPurpose,
};
use quorate_node::log::disk::DiskLog;
use quorate_node::log::{LogOp, ReadError};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, NodeId, ProcessId};
use quorate_protocol::rpc::bulk::BulkRequest;
use quorate_protocol::rpc::registry::{
    RegisterRequest, RegistryError, RegistryRequest, RegistryResponse,
};
use quorate_protocol::rpc::replica::ReplicaRequest;
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::saver::{Saver, Stepped};
use crate::check::ttls::HeldTtls;
use crate::check::{Checks, NodeProbe};
use crate::message::{CallId, Purpose, Request, Response};
use crate::plan::Habits;
use crate::rng::RngExt;
use crate::snapshot;

/// The deadline of a client's request.
pub(crate) const REQUEST_MS: u64 = 1_000;
/// The timeout of a call to another node.
pub(crate) const CALL_MS: u64 = 2_000;
const RESIGN_RETRIES_MAX: u32 = 20;
/// A node rests only after this long with nothing but routine inputs.
const QUIET_MIN: Millis = Millis(1_000);

/// The prefix of the [`Out::Exit`] message when the server rejects the node's registration. The simulation treats this
/// exit as a violation.
pub(crate) const REFUSED: &str = "the server refused this node";

/// An effect of a process, for the world to carry out.
#[derive(Debug)]
pub(crate) enum Out {
    /// Call another node.
    Call {
        to: String,
        node: NodeId,
        request: Request,
        then: Purpose,
        timeout_ms: u64,
    },
    /// Call the server.
    Server {
        request: RegistryRequest,
        then: Purpose,
        after_ms: u64,
    },
    Answer(CallId, Response),
    /// The log thread is busy: schedule its completion.
    LogBusy,
    /// The checkpoint thread is busy: schedule its completion.
    SaveBusy,
    /// Write the identity of the node.
    Identify(ClusterId, NodeId),
    /// A new checkpoint is complete.
    Saved(Vec<u8>),
    /// Delete all checkpoints.
    Discard,
    /// There are more entries to apply: schedule [`Input::ApplyMore`].
    ApplyMore,
    /// The process exits because of an error.
    Exit(String),
    /// The node detected a broken invariant. No fault may cause this.
    Broken(String),
    /// Count an event for the figures.
    Count(&'static str),
}

/// A running node.
pub(crate) struct Process {
    name: ProcessId,
    pub(super) log: DiskLog<TornFiles>,
    pub(crate) driver: Driver,
    log_work: VecDeque<LogJob>,
    /// The number of jobs in `log_work` that are in progress.
    log_busy: usize,
    log_base: EntryId,
    saver: Saver,
    ttls: HeldTtls,
    /// The calls that an observer has forwarded, and that have no answer yet.
    forwarded: BTreeSet<NodeCall>,
    habits: Habits,
    /// The times of the last tick, and of the last input that was not routine.
    ticked_at: Moment,
    active_at: Moment,
    out: Vec<Out>,
    pub(super) failed: bool,
}

impl Process {
    pub(super) fn new(
        (now, time): (Moment, Timestamp),
        name: ProcessId,
        found: InitialState,
        log: DiskLog<TornFiles>,
        habits: Habits,
    ) -> Self {
        let log_base = log.epochs().base();
        let mut process = Self {
            name,
            log,
            driver: Driver::new(now, found),
            log_work: VecDeque::new(),
            log_busy: 0,
            log_base,
            saver: Saver::default(),
            ttls: HeldTtls::default(),
            forwarded: BTreeSet::new(),
            habits,
            ticked_at: now,
            active_at: now,
            out: Vec::new(),
            failed: false,
        };
        process.driver.set_clock(now, time);
        process.register(0, 0);
        process
    }

    /// Sends a registration. `server_answered` repeats it until the server answers.
    fn register(&mut self, after_ms: u64, proof: u64) {
        let registering = RegisterRequest { proof, ..self.driver.node().registration(self.name) };
        let request = RegistryRequest::Register { registering };
        self.out.push(Out::Server { request, then: Purpose::Register, after_ms });
    }

    pub(crate) fn take(&mut self, now: Moment, input: Input, checks: &mut Checks) {
        if !is_routine(&input) {
            self.active_at = now;
        }
        if !self.failed {
            let mut probe = NodeProbe::new(checks, self.driver.node());
            self.driver.take(now, input, &mut probe);
            self.ttls.update(&self.driver, now);
        }
    }

    /// Sends the driver a tick, unless the node is idle and may rest, as in the real shell.
    pub(crate) fn tick(&mut self, now: Moment, checks: &mut Checks) {
        let wakes_at = self.ticked_at + self.driver.rest();
        let is_quiet = self.ticked_at >= self.active_at + QUIET_MIN;
        if is_quiet && now < wakes_at && self.driver.may_rest(wakes_at) {
            self.out.push(Out::Count("tick left out"));
        } else {
            self.ticked_at = now;
            self.take(now, Input::Tick, checks);
        }
        if !self.failed {
            self.ttls.check(&self.driver, now, &mut checks.ttls);
        }
    }

    /// Returns the number of TTLs whose expiry the coordinator has begun since the last call.
    pub(crate) fn count_new_expiries(&mut self) -> u64 {
        self.ttls.count_new_expiries(&self.driver)
    }

    pub(crate) fn request(
        &mut self,
        now: Moment,
        call: CallId,
        request: Request,
        checks: &mut Checks,
    ) {
        match request {
            Request::Node(request) => {
                let call = NodeCall(call.0);
                let deadline = now + Millis(REQUEST_MS);
                let request = match *request {
                    driver::Request::Source(SourceRequest::Forward { author, request }) => {
                        assert!(request.needs_coordinator(), "an observer forwards {request:?}");
                        self.forwarded.insert(call);
                        driver::Request::Kv(author.forwarded(), *request)
                    }
                    request => request,
                };
                self.take(now, Input::Request { call, request, deadline }, checks);
            }
            Request::Beat(beat) => {
                let own = self.driver.beat().map(|beat| Response::Beat(Box::new(beat)));
                self.out.extend(own.map(|beat| Out::Answer(call, beat)));
                self.take(now, Input::Heard(Event::Heard(beat, Arrival::Call)), checks);
            }
            // Only servers receive these requests.
            Request::Registry(_) | Request::RegistryMember(..) => {}
        }
    }

    /// Handles another node's response, or the failure of the call.
    pub(crate) fn answered(
        &mut self,
        now: Moment,
        then: Purpose,
        response: Option<Response>,
        checks: &mut Checks,
    ) {
        let input = match (then, response) {
            (Purpose::Driver(then), Some(Response::Node(answer))) => {
                Input::Answered { then, answer: Some(*answer) }
            }
            (Purpose::Driver(then), _) => Input::Answered { then, answer: None },
            (Purpose::Beat(_), Some(Response::Beat(beat))) => {
                Input::Heard(Event::Heard(beat, Arrival::Answer))
            }
            _ => return,
        };
        self.take(now, input, checks);
    }

    /// Handles the server's response, or the failure of the call.
    pub(crate) fn server_answered(
        &mut self,
        now: Moment,
        then: Purpose,
        answer: Option<RegistryResponse>,
        checks: &mut Checks,
    ) {
        match (then, answer) {
            (Purpose::Register, Some(RegistryResponse::Register(Ok(registered)))) => {
                self.take(now, Input::Registered(Box::new(registered)), checks);
            }
            (
                Purpose::Register,
                Some(RegistryResponse::Register(Err(RegistryError::Prove { proof }))),
            ) => {
                self.register(0, proof);
            }
            (Purpose::Register, Some(RegistryResponse::Register(Err(refused)))) => {
                self.fail(format!("{REFUSED}: {refused}"));
            }
            (Purpose::Register, _) => self.register(100, 0),
            (Purpose::Server(request, left), None)
                if left > 0 && matches!(*request, RegistryRequest::Resign { .. }) =>
            {
                self.ask_server(*request, left - 1, 50);
            }
            (Purpose::Server(request, _), answer) => {
                let answer = answer.map(Box::new);
                self.take(now, Input::ServerAnswered(*request, answer), checks);
            }
            _ => {}
        }
    }

    fn ask_server(&mut self, request: RegistryRequest, left: u32, after_ms: u64) {
        let then = Purpose::Server(Box::new(request.clone()), left);
        self.out.push(Out::Server { request, then, after_ms });
    }

    /// Begins a planned stop.
    pub(crate) fn stop(&mut self, now: Moment, checks: &mut Checks) {
        let mut probe = NodeProbe::new(checks, self.driver.node());
        self.driver.stop(now, &mut probe);
    }

    /// Finishes a batch of inputs. Returns the effects to carry out.
    pub(crate) fn settle(&mut self, checks: &mut Checks, rng: &mut SeededRng) -> Vec<Out> {
        // The real shell may collect outputs in the middle of a batch.
        let outputs = if rng.percent(self.habits.unsettled_percent) {
            self.driver.outputs()
        } else {
            let mut probe = NodeProbe::new(checks, self.driver.node());
            self.driver.settle(&mut probe)
        };
        for output in outputs {
            if !self.failed {
                self.carry_out(output, checks);
            }
        }
        std::mem::take(&mut self.out)
    }

    fn carry_out(&mut self, output: Output, checks: &mut Checks) {
        match output {
            Output::Answer { call, response } => {
                if let driver::Response::Source(SourceResponse::Follow(Ok(followed))) = &response {
                    checks.observers.offered(followed, checks.now);
                }
                let response = match response {
                    driver::Response::Kv(response) if self.forwarded.remove(&call) => {
                        driver::Response::Source(SourceResponse::Forward(Box::new(response)))
                    }
                    response => response,
                };
                self.out.push(Out::Answer(CallId(call.0), Response::Node(Box::new(response))));
            }
            Output::Forget(_) => {}
            Output::Call { to: node, request, then } => {
                match self.driver.node().nodes().get(&node).map(|known| known.address.clone()) {
                    Some(to) => self.call(to, node, driver::Request::Replica(request), then),
                    // As in the real shell, a call to an unknown node fails: no machine has an empty address.
                    None => self.call(String::new(), node, driver::Request::Replica(request), then),
                }
            }
            Output::CallBulk { address, disk_id, request, then } => {
                if matches!(request, BulkRequest::Open { .. }) {
                    self.out.push(Out::Count("copy"));
                }
                let nodes = self.driver.node().nodes().iter();
                let node = nodes.into_iter().find(|(_, known)| known.disk_id == disk_id);
                let node = node.map(|(node, _)| *node).unwrap_or_default();
                self.call(address, node, driver::Request::Bulk(request), then);
            }
            Output::AskServer(request) => self.ask_server(request, RESIGN_RETRIES_MAX, 0),
            Output::Log(job) => {
                if matches!(&job, LogJob::Write { ops, .. } if ops.contains(&LogOp::Mark(true))) {
                    self.out.push(Out::Count("marked"));
                }
                self.log_work.push_back(job);
                self.begin_log_work();
            }
            Output::CheckpointStep(number, step) => {
                self.saver.steps.push_back((number, step));
                self.out.push(Out::SaveBusy);
            }
            Output::Identify(cluster, node) => self.out.push(Out::Identify(cluster, node)),
            Output::Peers(_) | Output::Displaced(_) => {}
            Output::ApplyMore => self.out.push(Out::ApplyMore),
            Output::Fail(why) => self.out.push(Out::Broken(why)),
            Output::Reopen(why) => self.out.push(Out::Exit(why)),
        }
    }

    fn call(
        &mut self,
        to: String,
        node: NodeId,
        request: driver::Request,
        then: driver::CallPurpose,
    ) {
        let then = match then {
            driver::CallPurpose::Nothing => Purpose::Nothing,
            then => Purpose::Driver(then),
        };
        let pulls = matches!(request, driver::Request::Replica(ReplicaRequest::Pull { .. }));
        let timeout_ms = if pulls { 5 * CALL_MS } else { CALL_MS };
        let request = Request::Node(Box::new(request));
        self.out.push(Out::Call { to, node, request, then, timeout_ms });
    }

    /// Sends a heartbeat to every other node.
    pub(crate) fn beat(&mut self) {
        let Some(beat) = self.driver.beat() else { return };
        let me = beat.node;
        for (node, known) in self.driver.node().nodes().iter().filter(|(node, _)| **node != me) {
            self.out.push(Out::Call {
                to: known.address.clone(),
                node: *node,
                request: Request::Beat(Box::new(beat.clone())),
                then: Purpose::Beat(*node),
                timeout_ms: 300,
            });
        }
    }

    pub(super) fn fail(&mut self, why: String) {
        self.failed = true;
        self.out.push(Out::Exit(why));
    }

    pub(crate) fn describe(&self) -> String {
        let node = self.driver.node();
        let replica = self.driver.node().replica();
        format!(
            "{} {:?} registered {} promised {} last {} durable {} applied {} copying {} \
             has state {} marked {} view {:?} coordinator {:?}",
            node.myself().address,
            node.node(),
            node.is_registered(),
            replica.promised(),
            replica.epochs().last(),
            replica.position(),
            replica.applied(),
            replica.is_copying(),
            replica.has_state(),
            replica.lost_data(),
            node.view().map(ToString::to_string),
            self.driver.coordinator().map(|it| (it.view().to_string(), it.is_serving())),
        )
    }
}

/// Whether an idle node stays idle after this input. A call that changes data is followed by an input from the log.
fn is_routine(input: &Input) -> bool {
    match input {
        Input::Tick | Input::Heard(Event::Heard(..)) => true,
        Input::Request { request, .. } => matches!(
            request,
            driver::Request::Kv(..)
                | driver::Request::Source(_)
                | driver::Request::Replica(ReplicaRequest::Append { .. })
        ),
        input => input.is_routine(),
    }
}

// The log thread: one job at a time, each as slow as the disk.
impl Process {
    /// Starts the next job, unless the disk is busy. Writes that queued up meanwhile become one group.
    fn begin_log_work(&mut self) {
        if self.log_busy > 0 || self.log_work.is_empty() {
            return;
        }
        let mut bytes = 0;
        let is_merged = |work: &&LogJob| {
            let LogJob::Write { ops, .. } = work else { return false };
            for op in ops {
                bytes += if let LogOp::Append { batch, .. } = op { batch.len() } else { 0 };
            }
            bytes <= self.habits.merged_bytes
        };
        let writes = self.log_work.iter().take_while(is_merged).count();
        self.log_busy = writes.max(1);
        self.out.push(Out::LogBusy);
    }

    /// Completes the log jobs in progress, once the simulated disk has finished them.
    pub(crate) fn log_done(&mut self, now: Moment, checks: &mut Checks, rng: &mut SeededRng) {
        let busy = std::mem::take(&mut self.log_busy);
        let mut group = Vec::new();
        let mut last = None;
        for work in self.log_work.drain(..busy).collect::<Vec<_>>() {
            match work {
                LogJob::Write { ticket, ops } => {
                    group.extend(ops);
                    last = Some(ticket);
                }
                // Occasionally pretend that the log was already truncated. Short runs rarely truncate the log, so
                // observers would otherwise rarely need a snapshot transfer.
                LogJob::Read { then: then @ ReadPurpose::Follow { .. }, .. } if rng.percent(2) => {
                    self.take(now, Input::LogRead { then, batch: None }, checks);
                }
                LogJob::Read { after, bytes_max, then } => {
                    // A small limit, so that reading the log takes several steps.
                    match self.log.read(after, bytes_max.min(self.habits.read_bytes)) {
                        Err(ReadError::Damaged { .. }) => {
                            self.fail("the log is damaged".to_owned());
                        }
                        read => self.take(now, Input::LogRead { then, batch: read.ok() }, checks),
                    }
                }
                LogJob::Purge { revision, through } => match self.log.purge(revision, through) {
                    Ok(progress) => {
                        self.take(now, Input::LogPurged(progress), checks);
                        self.log_changed(now, None, checks);
                        self.out.push(Out::Count("step of a purge"));
                    }
                    Err(why) => return self.fail(format!("the log cannot be purged: {why}")),
                },
                LogJob::Shorten { through, keep } => match self.log.shorten(through, keep) {
                    Ok(()) => self.log_changed(now, None, checks),
                    Err(why) => self.fail(format!("the log cannot be shortened: {why}")),
                },
            }
        }
        if last.is_some() {
            let promised = self.log.meta().promised;
            match self.log.write(&group) {
                Ok(()) => {
                    if let Some(node) = self.driver.node().node() {
                        checks.durable.written(node, &group);
                        checks.promises.kept(node, promised, self.log.meta().promised);
                    }
                    self.log_changed(now, last, checks);
                }
                // A failed write is never retried.
                Err(why) => return self.fail(format!("the log cannot be written: {why}")),
            }
        }
        self.begin_log_work();
    }

    /// Tells the driver what is durable, where the log begins, and how long it is.
    fn log_changed(&mut self, now: Moment, persisted: Option<Ticket>, checks: &mut Checks) {
        let was = std::mem::replace(&mut self.log_base, self.log.epochs().base());
        let dropped = (self.log_base != was).then_some(self.log_base);
        self.out.extend(dropped.map(|_| Out::Count("log dropped")));
        let bytes = self.log.bytes();
        self.take(now, Input::LogChanged { persisted, dropped, bytes }, checks);
    }

    /// Writes some of the queued groups, as a process that is being killed might.
    pub(super) fn write_some(&mut self, rng: &mut SeededRng) {
        let done = rng.between(0, self.log_work.len() as u64);
        let mut group = Vec::new();
        for work in self.log_work.drain(..).take(usize::try_from(done).unwrap_or(0)) {
            if let LogJob::Write { ops, .. } = work {
                group.extend(ops);
            }
        }
        if !group.is_empty() {
            // This write fails if the power fails.
            let _ = self.log.write(&group);
        }
    }
}

// The checkpoint thread.
impl Process {
    /// Completes the next step of a checkpoint.
    pub(crate) fn save_done(&mut self, now: Moment, checks: &mut Checks) {
        let Some((number, stepped)) = self.saver.step(false) else { return };
        let result = match stepped {
            Stepped::Nothing => return,
            Stepped::Reply(reply) => reply,
            Stepped::Complete { bytes, at, copied } => {
                self.check_snapshot(&bytes);
                if let Some(node) = self.driver.node().node() {
                    checks.durable.saved(node, at);
                }
                self.out.push(Out::Saved(bytes));
                self.out.push(Out::Count("checkpoint"));
                CheckpointReply::Done { at, copied }
            }
            Stepped::Discard => return self.out.push(Out::Discard),
        };
        self.take(now, Input::CheckpointReply(number, result), checks);
    }

    /// Reports a violation if a snapshot fails to load. No other check would notice, because nodes reject such a
    /// snapshot and create a new one.
    fn check_snapshot(&mut self, bytes: &[u8]) {
        if let Err(why) = snapshot::load(bytes) {
            self.out.push(Out::Broken(format!("a snapshot is wrong: {why}")));
        }
    }
}
