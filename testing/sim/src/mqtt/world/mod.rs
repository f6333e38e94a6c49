//! The events and phases of a run. A busy phase with faults is followed by a settling phase, and then by an idle phase
//! in which the store must not change.
//!
//! * `gateways`: the shell of a broker, with its calls and its feed.
//! * `sockets`: connections, and the devices at their other end.
//! * `faults`: fault injection.

mod gateways;
mod sockets;
mod faults;

use std::collections::BTreeMap;

use quorate_mqtt::core::{Input, Request, Requester};
use quorate_protocol::command::{Command, WatchPosition};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use self::gateways::Gateway;
use self::sockets::Socket;
use super::check::Checks;
use super::cluster::Cluster;
use super::device::Device;
use super::plan::Plan;
use crate::figures::Figures;
use crate::network::{Chance, Delay, Network};
use crate::rng::RngExt;
use crate::scheduler::Scheduler;
use crate::trace::Trace;
use crate::world::Outcome;

const GATEWAYS: usize = 3;

/// The time of day at which a run begins.
const BEGIN_MS: u64 = 1_000_000;

/// The duration of the settling phase. It covers late calls, timeouts of silent sockets, will delays and session
/// expiry, even if they happen one after another. A device that accepts one message at a time also needs it to drain its
/// backlog.
const SETTLE_MS: u64 = 90_000;

/// The duration of the idle phase, which exceeds every timer of a broker.
const REST_MS: u64 = 12_000;

/// The maximum number of steps. A run that needs more is stuck in a loop.
const STEPS_MAX: u64 = 1_000_000;

/// One lifetime of a gateway's broker, identified by its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    gateway: usize,
    lease: LeaseId,
}

#[derive(Debug)]
enum Event {
    /// A gateway takes a lease, and loads its mirror.
    Start(usize),
    Stop(Run),
    Advance(Run),
    Input(Run, Input),
    /// The gateway's node answers its watch.
    Poll(Run),
    /// A call reaches the store. If there is no caller, the response is discarded.
    Call(Run, Option<Requester>, Request),
    /// The next packet of a socket arrives.
    AtGateway(u64),
    AtDevice(u64),
    Tick(usize),
    Fault,
    Revoke(LeaseId),
    /// The faults end.
    Heal,
}

struct World {
    plan: Plan,
    rng: SeededRng,
    /// The scheduler. All times in this simulation are whole milliseconds.
    scheduler: Scheduler<Event>,
    cluster: Cluster,
    /// The revision up to which the checkers have seen the changes.
    checked: Revision,
    gateways: [Gateway; GATEWAYS],
    devices: Vec<Device>,
    sockets: BTreeMap<u64, Socket>,
    checks: Checks,
    figures: Figures,
    trace: Trace,
}

/// Runs one seed.
pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let mut world = World::new(seed, is_traced);
    world.run_until(world.plan.busy_ms + SETTLE_MS);
    let settled = world.cluster.store.revision();
    world.run_until(world.plan.busy_ms + SETTLE_MS + REST_MS);
    world.finish(settled);
    Outcome { figures: world.figures, violation: world.checks.violation, trace: world.trace.take() }
}

impl World {
    fn new(seed: u64, is_traced: bool) -> Self {
        let mut rng = SeededRng::new(seed);
        let plan = Plan::new(&mut rng);
        let mut trace = Trace::new(is_traced);
        trace.log(|| format!("{plan:?}"));
        let cluster = Cluster::new(plan.devices.len());
        let devices = plan.devices.iter().enumerate().map(|(at, it)| Device::new(at, *it));
        let mut world = Self {
            rng,
            scheduler: Scheduler::default(),
            checked: cluster.store.revision(),
            cluster,
            gateways: Default::default(),
            devices: devices.collect(),
            sockets: BTreeMap::new(),
            checks: Checks::new(&plan),
            figures: Figures { seeds: 1, ..Figures::default() },
            trace,
            plan,
        };
        for gateway in 0..GATEWAYS {
            world.within(50, Event::Start(gateway));
        }
        for device in 0..world.devices.len() {
            world.within(200, Event::Tick(device));
        }
        world.within(world.plan.fault_pause_ms, Event::Fault);
        world.after(world.plan.busy_ms, Event::Heal);
        world
    }

    fn run_until(&mut self, end_ms: u64) {
        let end = Moment(0) + Millis(end_ms);
        while self.checks.violation.is_none() && self.scheduler.has_event_by(end) {
            let event = self.scheduler.pop().expect("an event is due");
            self.cluster.time = Timestamp(BEGIN_MS + self.scheduler.now_ms());
            self.figures.steps += 1;
            assert!(self.figures.steps < STEPS_MAX, "the run does not come to rest");
            self.step(event);
        }
    }

    fn step(&mut self, event: Event) {
        let gateway = match &event {
            Event::Stop(run) | Event::Advance(run) | Event::Input(run, _) | Event::Poll(run) => {
                Some(run.gateway)
            }
            Event::AtGateway(socket) => Some(self.sockets[socket].run.gateway),
            _ => None,
        };
        let paused_until = gateway.map_or(0, |at| self.gateways[at].paused_until_ms);
        if paused_until > self.scheduler.now_ms() {
            return self.after(paused_until - self.scheduler.now_ms(), event);
        }
        match event {
            Event::Start(gateway) => self.start(gateway),
            Event::Stop(run) => self.stop(run),
            Event::Advance(run) => self.advance(run),
            Event::Input(run, input) => self.give(run, input),
            Event::Poll(run) => self.poll(run),
            Event::Call(run, caller, request) => self.answer(run, caller, request),
            Event::AtGateway(socket) => self.arrive_at_gateway(socket),
            Event::AtDevice(socket) => self.arrive_at_device(socket),
            Event::Tick(device) => self.tick(device),
            Event::Fault => self.fault(),
            Event::Revoke(lease) => {
                self.command(Command::Revoke { lease, granted_at: None, key: None });
            }
            Event::Heal => self.heal(),
        }
    }

    fn finish(&mut self, settled: Revision) {
        self.figures.entries = self.cluster.store.applied().index.0;
        if self.checks.violation.is_some() {
            return;
        }
        let alive = self.devices.iter().filter(|device| !device.traits.dies);
        let open_work = alive.filter_map(Device::open_work).next();
        self.checks.judge("rest", open_work.map_or(Ok(()), Err));
        self.checks.at_rest(&self.cluster, &mut self.figures);
        let gauges = || self.gateways.iter().filter_map(Gateway::gauges);
        let connections: usize = gauges().map(|it| it.connections).sum();
        let verdict = if self.cluster.store.revision() != settled {
            Err("the brokers keep writing".to_owned())
        } else if connections != self.devices.iter().filter(|it| it.is_accepted).count() {
            Err(format!("the brokers still have {connections} connections"))
        } else if gauges().any(|it| it.unrouted + it.queued_bytes + it.log_bytes > 0) {
            Err(format!("a broker still holds messages: {:?}", gauges().collect::<Vec<_>>()))
        } else {
            Ok(())
        };
        self.checks.judge("rest", verdict);
    }

    /// Applies a command that does not come from a broker.
    fn command(&mut self, command: Command) {
        self.log(|| format!("store: {command:?}"));
        let by_lease = matches!(command, Command::Revoke { .. });
        self.cluster.command(command);
        self.note_changes(by_lease);
    }

    /// Passes the store's new changes to the checkers, and wakes the gateways' change feeds.
    fn note_changes(&mut self, by_lease: bool) {
        let after = WatchPosition { revision: self.checked, changes: 0 };
        let (changes, up_to) = self.cluster.feed(after, usize::MAX).expect("it is just written");
        self.checked = up_to.revision;
        for change in changes {
            self.log(|| format!("store: {}", gateways::describe(&change)));
            self.checks.committed(&change, by_lease);
        }
        self.wake_feeds();
    }

    fn is_busy(&self) -> bool {
        self.scheduler.now_ms() < self.plan.busy_ms
    }

    fn after(&mut self, delay_ms: u64, event: Event) {
        self.scheduler.schedule(self.scheduler.now() + Millis(delay_ms), event);
    }

    fn within(&mut self, delay_ms_max: u64, event: Event) {
        let delay_ms = self.rng.between(0, delay_ms_max);
        self.after(delay_ms, event);
    }

    /// Schedules an event after a random network delay.
    fn travel(&mut self, event: Event) {
        let slow = Chance::permille_if(self.is_busy(), self.plan.slow_permille);
        let network = Network {
            slow: Some((slow, Delay::Millis(0, 1_500))),
            ..Network::reliable(Delay::Millis(0, self.plan.delay_ms))
        };
        let at = network.arrival(self.scheduler.now(), &mut self.rng);
        self.scheduler.schedule(at, event);
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        let now_ms = self.scheduler.now_ms();
        self.trace.log(|| format!("{now_ms:>6} {}", line()));
    }
}
