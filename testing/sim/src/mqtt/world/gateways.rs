//! The shell of a broker: its lease, its calls and its feed.

use quorate_mqtt::core::records::{Head, ParsedKey, Progress, SessionPart};
use quorate_mqtt::core::{
    Broker, Call, Clock, Counts, Effect, Failure, Gauges, Input, Mirror, Request, Requester,
};
use quorate_protocol::command::{Command, KeyChange, WatchPosition};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, NodeId};
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::{BEGIN_MS, Event, Run, World};
use crate::mqtt::check::name_of;
use crate::mqtt::plan::PREFIX;
use crate::rng::RngExt;

/// The maximum time between a caller giving up on a call and the store applying that call.
const LATE_MS: u64 = 4_000;

/// The delay before a retryable error is reported, as in the real shell.
const PAUSE_MS: u64 = 100;

#[derive(Default)]
pub(super) struct Gateway {
    pub(super) running: Option<Running>,
    pub(super) paused_until_ms: u64,
}

pub(super) struct Running {
    pub(super) run: Run,
    pub(super) broker: Broker,
    /// The gateway's time of day when the run started.
    begin_ms: u64,
    position: WatchPosition,
    /// Whether the gateway's watch is waiting for a new revision.
    is_watching: bool,
    advance_at_ms: Option<u64>,
}

impl Gateway {
    pub(super) fn gauges(&self) -> Option<Gauges> {
        Some(self.running.as_ref()?.broker.gauges())
    }
}

impl Running {
    fn clock(&self, now_ms: u64) -> Clock {
        Clock { now: Moment(0) + Millis(now_ms), time: Timestamp(self.begin_ms + now_ms) }
    }
}

impl World {
    /// Returns the running broker, or `None` if it has stopped.
    pub(super) fn running(&mut self, run: Run) -> Option<&mut Running> {
        self.gateways[run.gateway].running.as_mut().filter(|it| it.run == run)
    }

    pub(super) fn start(&mut self, gateway: usize) {
        let lease = LeaseId(self.scheduler.next_serial());
        self.command(Command::Grant { lease, ttl: Millis(5_000), key: None });
        let revision = self.cluster.store.revision();
        let mirror = Mirror::load(PREFIX.to_owned(), &self.cluster.records(), revision);
        let position = WatchPosition { revision: mirror.revision(), changes: 0 };
        let node = NodeId(gateway as u32 + 1);
        let broker = Broker::new(node, lease, mirror, self.plan.limits, Counts::default())
            .with_turn(self.plan.turn_ns);
        let begin_ms = BEGIN_MS - self.plan.skew_ms + self.rng.between(0, 2 * self.plan.skew_ms);
        let run = Run { gateway, lease };
        self.log(|| format!("g{gateway} starts with lease {lease} at {revision}"));
        self.gateways[gateway].running = Some(Running {
            run,
            broker,
            begin_ms,
            position,
            is_watching: false,
            advance_at_ms: None,
        });
        self.plan_advance(run, 0);
        self.travel(Event::Poll(run));
    }

    /// Stops a broker and breaks its sockets. Its calls remain in flight, and its lease stays valid for a while.
    pub(super) fn stop(&mut self, run: Run) {
        if self.gateways[run.gateway].running.take_if(|it| it.run == run).is_none() {
            return;
        }
        self.log(|| format!("g{} stops", run.gateway));
        let of_run = self.sockets.iter().filter(|(_, socket)| socket.run == run);
        for socket in of_run.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.break_socket(socket);
        }
        let lease_ms = self.rng.one_of(&[20, 500, 5_000]);
        self.within(lease_ms, Event::Revoke(run.lease));
        let down_ms = self.rng.one_of(&[100, 2_000]);
        self.within(down_ms, Event::Start(run.gateway));
    }

    pub(super) fn give(&mut self, run: Run, input: Input) {
        let now_ms = self.scheduler.now_ms();
        let Some(running) = self.running(run) else { return };
        let is_from_feed = matches!(input, Input::Changes { .. });
        let clock = running.clock(now_ms);
        running.broker.take(clock, input);
        if is_from_feed {
            self.within(1, Event::Poll(run));
        }
        // Delay the broker's next step a little, so that one step handles all inputs that arrive together.
        let delay_ms = self.rng.below(2);
        self.plan_advance(run, delay_ms);
    }

    fn plan_advance(&mut self, run: Run, delay_ms: u64) {
        let at_ms = self.scheduler.now_ms() + delay_ms;
        let Some(running) = self.running(run) else { return };
        if running.advance_at_ms.is_none_or(|planned| at_ms < planned) {
            running.advance_at_ms = Some(at_ms);
            self.after(delay_ms, Event::Advance(run));
        }
    }

    pub(super) fn advance(&mut self, run: Run) {
        let now_ms = self.scheduler.now_ms();
        let Some(running) = self.running(run) else { return };
        if running.advance_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_none() {
            return;
        }
        let clock = running.clock(now_ms);
        let effects = running.broker.advance(clock);
        if let Some(at) = running.broker.next_timer() {
            self.plan_advance(run, at.since(clock.now).0.max(1));
        }
        for effect in effects {
            match effect {
                Effect::Call(call) => self.call(run, call),
                Effect::Send(id, packet) => self.write_to_device(id.0, Some(packet)),
                Effect::Close(id) => self.write_to_device(id.0, None),
                Effect::Abort(id) => self.break_socket(id.0),
                Effect::Resume(_) | Effect::Audit(..) => {}
            }
        }
    }

    fn call(&mut self, run: Run, Call { caller, request }: Call) {
        if !self.is_busy() || !self.rng.permille(self.plan.failed_calls_permille) {
            return self.travel(Event::Call(run, Some(caller), request));
        }
        let is_change = matches!(request, Request::Change { .. });
        let (failure, fault) = match self.rng.below(4) {
            0 if is_change => (Failure::Unknown, "call lost"),
            1 if is_change => {
                self.travel(Event::Call(run, None, request));
                (Failure::Unknown, "answer lost")
            }
            2 if is_change => {
                self.within(LATE_MS, Event::Call(run, None, request));
                (Failure::Unknown, "call applied late")
            }
            _ => (Failure::Unavailable, "call refused"),
        };
        self.figures.fault(fault);
        self.log(|| format!("g{} {caller:?}: {fault}", run.gateway));
        self.after(PAUSE_MS, Event::Input(run, Input::Reply(caller, Err(failure))));
    }

    pub(super) fn answer(&mut self, run: Run, caller: Option<Requester>, request: Request) {
        let outcome = self.cluster.call(request);
        self.log(|| format!("g{} {caller:?}: {:.150}", run.gateway, format!("{outcome:?}")));
        self.note_changes(false);
        match &outcome {
            Err(Failure::Denied) => self.figures.count("denied"),
            Err(Failure::Compacted) => self.figures.count("retained messages compacted"),
            _ if matches!(caller, Some(Requester::Orphan(_))) => {
                self.figures.count("orphan removed");
            }
            _ => {}
        }
        let Some(caller) = caller else { return };
        if outcome.is_err() {
            return self.within(PAUSE_MS, Event::Input(run, Input::Reply(caller, outcome)));
        }
        self.travel(Event::Input(run, Input::Reply(caller, outcome)));
    }

    pub(super) fn poll(&mut self, run: Run) {
        if self.running(run).is_some_and(|it| it.broker.has_changes()) {
            return self.after(2, Event::Poll(run));
        }
        let is_cut = self.plan.cuts_revisions && self.rng.percent(50);
        let bytes_max = if is_cut { self.rng.one_of(&[1, 100, 400]) } else { usize::MAX };
        let Some(position) = self.running(run).map(|it| it.position) else { return };
        let found = self.cluster.feed(position, bytes_max);
        let access_changed = self.cluster.store.access_changed();
        let Some(running) = self.running(run) else { return };
        match found {
            Ok((_, up_to)) if up_to == position => running.is_watching = true,
            Ok((changes, up_to)) => {
                running.position = up_to;
                if up_to.changes > 0 {
                    self.figures.count("revision cut");
                }
                let input = Input::Changes { changes, through: up_to.revision, access_changed };
                self.travel(Event::Input(run, input));
            }
            Err(oldest) if running.broker.skip_to(oldest) => {
                running.position = WatchPosition { revision: oldest, changes: 0 };
                self.figures.count("feed skipped");
                self.plan_advance(run, 0);
                self.travel(Event::Poll(run));
            }
            Err(_) => {
                self.figures.count("feed compacted");
                self.stop(run);
            }
        }
    }

    pub(super) fn wake_feeds(&mut self) {
        for gateway in 0..self.gateways.len() {
            if let Some(running) = self.gateways[gateway].running.as_mut()
                && std::mem::take(&mut running.is_watching)
            {
                let run = running.run;
                self.within(1, Event::Poll(run));
            }
        }
    }
}

/// Describes a change for the trace.
pub(super) fn describe(change: &KeyChange) -> String {
    let meaning = ParsedKey::of(&change.key);
    let value = change.item.as_ref().map(|item| item.value.as_bytes());
    let value = match (&meaning, value) {
        (_, None) => "deleted".to_owned(),
        (None, Some(value)) => name_of(value),
        (Some(ParsedKey::Head), Some(value)) => format!("{:?}", exact::decode::<Head>(value)),
        (Some(ParsedKey::Session(_, SessionPart::Progress)), Some(value)) => {
            format!("{:?}", exact::decode::<Progress>(value))
        }
        (Some(_), Some(_)) => "written".to_owned(),
    };
    let key = meaning.map_or_else(|| change.key.to_string(), |meaning| format!("{meaning:?}"));
    format!("r{} {key} {value}", change.revision.0)
}
