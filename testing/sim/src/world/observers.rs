//! Starts, runs and ends the observers, carries out their effects, and injects their faults.
//!
//! The cluster does not depend on observers, so their faults may occur at any time and use a separate timer.

use quorate_node::driver;
use quorate_node::observer::{self, CallFailed, Input, Output};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvResponse, ReadReply};
use quorate_protocol::rpc::registry::{RegistryRequest, RegistryResponse};
use quorate_protocol::time::{Millis, Moment};

use super::{Due, World};
use crate::fault::ObserverFault;
use crate::host::process::REQUEST_MS;
use crate::message::{CallId, Caller, CommandError, Endpoint, Purpose, Request, Response};
use crate::observer::{Disk, Observer};
use crate::rng::RngExt;

/// The tick interval of an observer, as in the real shell.
const TICK_MS: u64 = 50;

/// A scheduled event of an observer's process.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ObserverDue {
    Tick,
    SaveDone,
    ApplyMore,
}

impl World {
    fn observer(&mut self, observer: u32) -> &mut Observer {
        self.observers.get_mut(&observer).expect("observers are never removed")
    }

    pub(super) fn start_observer(&mut self, observer: u32) {
        let now = self.scheduler.now();
        let Self { observers, plan, checks, .. } = self;
        let Some(it) = observers.get_mut(&observer).filter(|it| it.driver.is_none()) else {
            return;
        };
        checks.trace.log(|| format!("{now} o{observer} starts"));
        it.start(now, plan);
        self.observer_after_ms(1, observer, ObserverDue::Tick);
    }

    /// Kills the observer's process or, if `power` is set, cuts the power of its machine. The observer restarts later.
    pub(super) fn end_observer(&mut self, observer: u32, power: bool) {
        let finishes_step = self.rng.percent(50);
        let away_ms = self.rng.below(self.plan.away_ms);
        let now = self.scheduler.now();
        let Self { observers, checks, .. } = self;
        let Some(it) = observers.get_mut(&observer).filter(|it| it.driver.is_some()) else {
            return;
        };
        checks.trace.log(|| format!("{now} o{observer} ends"));
        it.end(finishes_step, checks);
        it.is_off = power;
        self.after_ms(away_ms, Due::ObserverStart { observer });
        if !power {
            self.connections_close(Endpoint::Observer(observer));
        }
    }

    fn observer_after_ms(&mut self, ms: u64, observer: u32, due: ObserverDue) {
        let life = self.observers[&observer].life;
        self.after_ms(ms, Due::Observer { observer, life, due });
    }

    /// Handles an event for an observer's process, unless the process has exited. If the process is paused, the event
    /// is postponed until it resumes.
    pub(super) fn observer_due(&mut self, observer: u32, life: u64, due: ObserverDue) {
        let end = Endpoint::Observer(observer);
        if !self.is_running(Caller { end, life }) {
            return;
        }
        if let Some(until) = self.paused_until(end) {
            return self.scheduler.schedule(until, Due::Observer { observer, life, due });
        }
        let input = match due {
            ObserverDue::Tick => {
                self.observer_after_ms(TICK_MS, observer, due);
                Some(Input::Tick)
            }
            ObserverDue::SaveDone => {
                self.observers.get_mut(&observer).and_then(|it| it.save(&mut self.checks))
            }
            ObserverDue::ApplyMore => Some(Input::ApplyMore),
        };
        if let Some(input) = input {
            self.observer_takes(observer, input);
        }
    }

    /// Delivers a client's call to an observer.
    pub(super) fn observer_is_called(&mut self, observer: u32, call: CallId, request: Request) {
        let Request::Node(request) = request else { return };
        let driver::Request::Kv(author, request) = *request else { return };
        let deadline =
            self.observers[&observer].clock.now(self.scheduler.now()) + Millis(REQUEST_MS);
        let call = driver::CallId(call.0);
        self.observer_takes(observer, Input::Request { call, author, request, deadline });
    }

    /// Handles the response to an observer's call, or the call's failure.
    pub(super) fn observer_receives(
        &mut self,
        observer: u32,
        then: &Purpose,
        outcome: Result<Response, CommandError>,
    ) {
        if matches!(outcome, Err(CommandError::OtherCluster)) && self.rng.percent(30) {
            // The keeper has found the successor, and retires the data.
            self.end_observer(observer, false);
            self.observer(observer).disk = Disk::default();
            return self.figures.count("observer retired");
        }
        let outcome = outcome.map_err(|failure| match failure {
            CommandError::OtherCluster => CallFailed::Rejected("another cluster".to_owned()),
            CommandError::Refused => CallFailed::NotSent("refused".to_owned()),
            _ => CallFailed::Unanswered(format!("{failure:?}")),
        });
        let input = match then {
            Purpose::Observer(purpose) => Input::Answered(*purpose, outcome.map(source_response)),
            Purpose::Find => Input::Found(outcome.and_then(addresses)),
            _ => return,
        };
        self.observer_takes(observer, input);
    }

    fn observer_takes(&mut self, observer: u32, input: Input) {
        let Some(it) = self.observers.get_mut(&observer) else { return };
        let caller = Caller { end: Endpoint::Observer(observer), life: it.life };
        for output in it.take(input, &mut self.checks) {
            self.carry_out_observer(caller, observer, output);
        }
        if self.observers[&observer].driver.as_ref().is_some_and(observer::Driver::may_end) {
            self.end_observer(observer, false);
        }
    }

    fn carry_out_observer(&mut self, caller: Caller, observer: u32, output: Output) {
        match output {
            Output::Answer { call, response } => {
                self.note_answer(&response);
                let response = Response::Node(Box::new(driver::Response::Kv(response)));
                self.answer(caller.end, CallId(call.0), response);
            }
            Output::Call { address, request, purpose, timeout } => {
                let request = Request::Node(Box::new(driver::Request::Source(request)));
                let then = Purpose::Observer(purpose);
                self.call_node(caller, &address, NodeId(0), request, then, timeout.0);
            }
            Output::Find => self.call_server(caller, RegistryRequest::Nodes {}, Purpose::Find),
            Output::Remember(news) => self.observer(observer).disk.news = Some(*news),
            Output::CheckpointStep(number, step) => {
                self.observer(observer).saver.steps.push_back((number, step));
                let most = if self.healed { 1 } else { self.plan.disk.save_ms };
                let ms = self.rng.between(1, most);
                self.observer_after_ms(ms, observer, ObserverDue::SaveDone);
            }
            Output::ApplyMore => self.observer_after_ms(0, observer, ObserverDue::ApplyMore),
            Output::Fail(why) => self.report_failure(format!("o{observer}: {why}")),
            Output::Reopen(_) => self.end_observer(observer, false),
        }
    }

    fn note_answer(&mut self, response: &KvResponse) {
        let event = match response {
            _ if response.refused().is_some() => return,
            KvResponse::Read(ReadReply::Served { applied, heard_ms_ago, agreement, .. }) => {
                if agreement.members > 0 {
                    "majority read at an observer"
                } else {
                    self.checks.observers.read_stale(
                        *applied,
                        heard_ms_ago.map(Millis),
                        self.scheduler.now(),
                    );
                    "stale read at an observer"
                }
            }
            KvResponse::Watch(_) => "watch at an observer",
            KvResponse::Change(_) => "change through an observer",
            KvResponse::KeepAlive(_) => "keepalive through an observer",
            _ => return,
        };
        self.figures.count(event);
    }

    /// Injects a random fault, and schedules the next one.
    pub(super) fn observer_fault(&mut self) {
        if self.healed {
            return;
        }
        let fault = self.rng.one_of(ObserverFault::ALL);
        let observer = self.rng.between(1, self.plan.observers.into()) as u32;
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} fault {} at o{observer}", fault.name()));
        self.figures.fault(fault.name());
        self.inject_at_observer(fault, observer);
        let gap = self.rng.between(1, self.plan.observer_fault_gap_ms);
        self.after_ms(gap, Due::ObserverFault);
    }

    fn inject_at_observer(&mut self, fault: ObserverFault, observer: u32) {
        let end = Endpoint::Observer(observer);
        let until = self.scheduler.now() + Millis(self.rng.below(3_000));
        let host = Endpoint::Host(self.random_host());
        let key = crate::keys::key(self.rng.below(self.plan.keys));
        let now = self.observers[&observer].clock.now(self.scheduler.now());
        let it = self.observer(observer);
        match (fault, &mut it.driver) {
            (ObserverFault::Kill, _) => self.end_observer(observer, false),
            (ObserverFault::Power, _) => self.end_observer(observer, true),
            (ObserverFault::Stop, Some(driver)) => driver.stop(now),
            (ObserverFault::Pause, Some(_)) => it.paused_until = until,
            (ObserverFault::FullDisk, _) => it.full_until = until,
            (ObserverFault::DamageRecord, Some(driver)) => drop(driver.damage(&key)),
            (ObserverFault::Wipe, _) => {
                self.end_observer(observer, true);
                self.observer(observer).disk = Disk::default();
            }
            (ObserverFault::Cut, _) => {
                let (from, to) = if self.rng.percent(50) { (end, host) } else { (host, end) };
                self.net.cut(from, to);
            }
            (ObserverFault::Clog, _) => self.net.clog(host, end, until),
            (ObserverFault::Reset, _) => self.reset(end, host),
            (ObserverFault::SlowLink, _) => self.net.slow(end, self.rng.one_of(&[0, 20, 90])),
            (_, None) => {}
        }
    }

    pub(super) fn heal_observers(&mut self) {
        for observer in 1..=self.plan.observers {
            let it = self.observer(observer);
            it.paused_until = Moment(0);
            it.full_until = Moment(0);
            self.start_observer(observer);
        }
    }
}

fn source_response(response: Response) -> quorate_protocol::rpc::source::SourceResponse {
    if let Response::Node(response) = response
        && let driver::Response::Source(response) = *response
    {
        return response;
    }
    unreachable!("a node answers an observer as a source")
}

/// The addresses of the nodes, from a server's answer.
fn addresses(response: Response) -> Result<Vec<String>, CallFailed> {
    if let Response::Registry(response) = response
        && let RegistryResponse::Nodes(nodes) = *response
        && !nodes.is_empty()
    {
        return Ok(nodes.values().map(|known| known.for_clients().to_owned()).collect());
    }
    Err(CallFailed::NotSent("the server knows no node".to_owned()))
}
