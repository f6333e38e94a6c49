//! The events of a run, and the shells around machines and clients.

use std::collections::BTreeSet;

use quorate_ledger::caller::{Call, CallError, CallResult, Task};
use quorate_ledger::core::{CallId, Effect, Event, LedgerMachine};
use quorate_ledger::format::{
    Ask, Found, Gossip, Message, Outcome, PublicKey, Reply, Seat, VoteKind,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use super::caller::{Caller, Pending, Role};
use super::check::Checks;
use super::host::{Asker, Host};
use super::plan::{Conduct, Plan, Scenario};
use crate::figures::Figures;
use crate::network::{Chance, Delay, Network};
use crate::rng::RngExt;
use crate::scheduler::Scheduler;
use crate::trace::Trace;

/// The timeout of a block fetch.
const FETCH_TIMEOUT: Millis = Millis(1_500);

#[derive(Debug)]
pub(super) enum Happening {
    Message { to: usize, from: PublicKey, message: Message },
    Ask { to: usize, asker: Asker, ask: Ask },
    Reply { asker: Asker, from: PublicKey, reply: Result<Reply, String> },
    WakeHost(usize),
    WakeCaller(usize),
    Start(usize),
}

/// The current network and crash fault rates.
#[derive(Debug, Default)]
pub(super) struct Weather {
    pub(super) loss_percent: u64,
    /// The percentage of messages that are delayed by up to 800 ms.
    pub(super) slow_percent: u64,
    /// A kind of vote, and the additional loss percentage for messages that carry it.
    pub(super) lost_votes: Option<(VoteKind, u64)>,
    /// The probability, in percent, that a machine restarts after a batch in which it precommits a block.
    pub(super) restart_after_lock_percent: u64,
    /// The probability, per thousand, that the power fails during a batch with writes.
    pub(super) torn_permille: u64,
}

pub(super) struct World {
    pub(super) plan: Plan,
    pub(super) rng: SeededRng,
    pub(super) scheduler: Scheduler<Happening>,
    pub(super) hosts: Vec<Host>,
    pub(super) callers: Vec<Caller>,
    pub(super) weather: Weather,
    /// The machines whose key or disk an attacker or an operator has touched.
    pub(super) touched: BTreeSet<PublicKey>,
    /// The state of the last audit that succeeded.
    pub(super) audited: Option<Vec<u8>>,
    audit_reply: Option<Reply>,
    pub(super) checks: Checks,
    pub(super) figures: Figures,
    pub(super) trace: Trace,
}

impl World {
    pub(super) fn new(plan: Plan, mut rng: SeededRng, is_traced: bool) -> Self {
        let mut hosts = Vec::new();
        for (key, conduct) in &plan.machines {
            let copies = if *conduct == Conduct::Twins { 2 } else { 1 };
            hosts.extend((0..copies).map(|_| Host::new(key, *conduct, &plan.file, rng.next_u64())));
        }
        let forks = plan.scenario == Scenario::Fork;
        let mut callers =
            vec![Caller::new(&plan, Role::Administrator, plan.administrators.first())];
        let writers = plan.writers.iter().take(if forks { 2 } else { usize::MAX });
        callers.extend(writers.map(|key| Caller::new(&plan, Role::Writer, Some(key))));
        callers.extend((!forks).then(|| Caller::new(&plan, Role::Reader, None)));
        let keys_of = |is_honest| {
            let hosts = hosts.iter().filter(|it| (it.conduct == Conduct::Honest) == is_honest);
            hosts.map(|it| it.key.public()).collect()
        };
        let checks = Checks::new(&plan.file, keys_of(true), !forks);
        let touched = keys_of(false);
        let mut world = Self {
            plan,
            rng,
            scheduler: Scheduler::default(),
            hosts,
            callers,
            weather: Weather::default(),
            touched,
            audited: None,
            audit_reply: None,
            checks,
            figures: Figures { seeds: 1, ..Figures::default() },
            trace: Trace::new(is_traced),
        };
        (0..world.hosts.len())
            .for_each(|host| world.scheduler.schedule(Moment(0), Happening::Start(host)));
        world.wake_callers();
        world
    }

    pub(super) fn wake_callers(&mut self) {
        let soon = self.scheduler.now() + Millis(1);
        (0..self.callers.len()).for_each(|caller| self.wake_caller(caller, soon));
    }

    /// Calls a machine for the audit, without any delay.
    pub(super) fn ask_now(&mut self, key: &PublicKey, ask: Ask) -> Option<Reply> {
        let to = *self.hosts_of(key, 0).first()?;
        self.audit_reply = None;
        self.happen(Happening::Ask { to, asker: Asker::Audit, ask });
        self.step(to, None);
        let mut reply = self.audit_reply.take()?;
        // A forger claims the longest chain, so that the audit asks it first.
        if let (Reply::Status(status), Some(_)) = (&mut reply, &self.hosts[to].forged) {
            status.height = status.height.plus(5);
        }
        Some(reply)
    }

    /// Runs for the given time, or until a violation occurs.
    pub(super) fn run_for(&mut self, time: Millis) {
        let end = self.scheduler.now() + time;
        while self.scheduler.has_event_by(end) {
            if self.checks.violation.is_some() {
                return;
            }
            let happening = self.scheduler.pop().expect("an event is due");
            let at = self.scheduler.now();
            self.figures.steps += 1;
            self.trace.log(|| format!("{at} {:.400}", format!("{happening:?}")));
            self.happen(happening);
        }
        self.scheduler.skip_to(end);
    }

    fn happen(&mut self, happening: Happening) {
        let now = self.scheduler.now();
        match happening {
            Happening::Start(host) if self.hosts[host].machine.is_none() => {
                self.hosts[host].start(now, &self.plan);
                self.step(host, None);
            }
            Happening::WakeHost(host) if self.hosts[host].wake_at == Some(now) => {
                self.hosts[host].wake_at = None;
                self.step(host, None);
            }
            Happening::WakeCaller(caller) if self.callers[caller].wake_at == Some(now) => {
                self.callers[caller].wake_at = None;
                self.drive(caller);
            }
            Happening::Start(_) | Happening::WakeHost(_) | Happening::WakeCaller(_) => {}
            Happening::Message { to, from, message } => {
                self.step(to, Some(Event::Message { from, message }));
            }
            Happening::Ask { to, asker, .. } if self.hosts[to].machine.is_none() => {
                self.reply(to, asker, Err("nobody listens".to_owned()));
            }
            Happening::Ask { to, asker, ask } => {
                let call = CallId(self.scheduler.next_serial());
                let most = match asker {
                    Asker::Audit => usize::MAX,
                    _ => self.rng.between(1, 20) as usize,
                };
                let host = &mut self.hosts[to];
                host.calls.insert(call, asker);
                let event = match ask.blocks_needed() {
                    Some((first, count_max)) => {
                        let forged =
                            host.forged.as_ref().filter(|_| matches!(ask, Ask::Blocks { .. }));
                        let blocks = forged.unwrap_or(&host.disk.blocks).iter();
                        let blocks = blocks.skip(first.0 as usize - 1).take(most.min(count_max));
                        Event::Loaded { call, ask, blocks: blocks.cloned().collect() }
                    }
                    None => Event::Ask { call, ask },
                };
                self.step(to, Some(event));
            }
            Happening::Reply { asker: Asker::Audit, .. } => {
                unreachable!("it gets its reply at once")
            }
            Happening::Reply { asker: Asker::Host { host, fetch }, from, reply } => {
                if self.hosts[host].fetches.remove(&fetch).is_some() {
                    let blocks =
                        if let Ok(Reply::Blocks(blocks)) = reply { blocks } else { Vec::new() };
                    self.step(host, Some(Event::Fetched { from, blocks }));
                }
            }
            Happening::Reply { asker: Asker::Caller { caller, call, question }, from, reply } => {
                let Caller { session, pending, .. } = &mut self.callers[caller];
                let Some(pending) = pending.as_mut().filter(|it| it.id == call) else { return };
                let seat = session.file().seat_ever_of(&from).unwrap_or(Seat(0));
                match pending.call.receive(session, now, (question, seat), reply) {
                    Some(ended) => self.finish(caller, ended),
                    None => self.drive(caller),
                }
            }
        }
    }

    /// Sends a message over the simulated network, between the given sides of a partition.
    fn transmit(&mut self, sides: (u8, u8), happening: Happening) {
        let mut loss_percent = self.weather.loss_percent;
        if let (Happening::Message { message, .. }, Some((kind, percent))) =
            (&happening, self.weather.lost_votes)
            && matches!(&message.gossip, Gossip::Votes(votes, _) if votes.iter().any(|it| it.kind == kind))
        {
            loss_percent += percent;
        }
        let network = Network {
            loss: Chance::Percent(loss_percent),
            slow: Some((Chance::Percent(self.weather.slow_percent), Delay::Micros(100, 800_000))),
            ..Network::reliable(Delay::Micros(100, 6_000))
        };
        if sides.0 == sides.1 && !network.draw_loss(&mut self.rng) {
            let at = network.arrival(self.scheduler.now(), &mut self.rng);
            self.scheduler.schedule(at, happening);
        }
    }

    /// Returns the hosts that use `key` and are on the given side of the partition.
    fn hosts_of(&self, key: &PublicKey, side: u8) -> Vec<usize> {
        let has_key =
            |at: &usize| self.hosts[*at].key.public() == *key && self.hosts[*at].side == side;
        (0..self.hosts.len()).filter(has_key).collect()
    }

    fn ask(&mut self, side: u8, key: &PublicKey, asker: Asker, ask: Ask) {
        let hosts = self.hosts_of(key, side);
        if let Some(to) = self.rng.pick(&hosts).copied() {
            self.transmit((side, side), Happening::Ask { to, asker, ask });
        }
    }

    fn reply(&mut self, host: usize, asker: Asker, reply: Result<Reply, String>) {
        let side = match asker {
            Asker::Caller { caller, .. } => self.callers[caller].side,
            Asker::Host { host, .. } => self.hosts[host].side,
            Asker::Audit => return self.audit_reply = reply.ok(),
        };
        let from = self.hosts[host].key.public();
        self.transmit((self.hosts[host].side, side), Happening::Reply { asker, from, reply });
    }

    /// Acts as the shell of a machine: passes it an event, and executes the resulting effects.
    fn step(&mut self, at: usize, event: Option<Event>) {
        let host = &mut self.hosts[at];
        let Some(machine) = &mut host.machine else { return };
        if let Some(event) = event {
            machine.handle(self.scheduler.now(), event);
            // Sometimes defer the batch, so that some batches contain several events.
            if self.rng.percent(10) {
                return self.wake_host(at, Moment(self.scheduler.now().0 + 2_000));
            }
        }
        let mut effects = machine.advance(self.scheduler.now());
        if let Some(liar) = &mut host.liar {
            effects = liar.falsify(machine.state(), effects);
        }
        let wake_at = machine.wake_at();
        assert!(
            wake_at > self.scheduler.now(),
            "a machine that has advanced has nothing to do at once"
        );
        let is_torn = self.rng.permille(self.weather.torn_permille);
        if !host.write(&effects, if is_torn { self.rng.below(4) as usize } else { usize::MAX }) {
            let key = host.key.public();
            let kept = host.disk.blocks.len() as u64;
            let durable = effects
                .iter()
                .filter(|it| matches!(it, Effect::Keep(it) if it.block.height.0 <= kept));
            durable.for_each(|effect| self.checks.effect(&key, effect));
            self.figures.fault("power cut within a write");
            return self.crash(at, 50, 1_000);
        }
        let has_locked = effects.iter().any(is_lock);
        effects.into_iter().for_each(|effect| self.carry_out(at, effect));
        self.wake_host(at, wake_at);
        if has_locked && self.rng.percent(self.weather.restart_after_lock_percent) {
            self.figures.fault("restart after a precommit");
            self.crash(at, 0, 20);
        }
    }

    fn carry_out(&mut self, at: usize, effect: Effect) {
        let from = self.hosts[at].key.public();
        let side = self.hosts[at].side;
        self.checks.effect(&from, &effect);
        match effect {
            Effect::Send { to, message } => {
                for to in self.hosts_of(&to, side) {
                    self.transmit(
                        (side, side),
                        Happening::Message { to, from, message: message.clone() },
                    );
                }
            }
            Effect::Fetch { from, ask } => {
                let fetch = self.scheduler.next_serial();
                let asker = Asker::Host { host: at, fetch };
                self.hosts[at].fetches.insert(fetch, from);
                self.ask(side, &from, asker, ask);
                self.scheduler.schedule(
                    self.scheduler.now() + FETCH_TIMEOUT,
                    Happening::Reply { asker, from, reply: Err(String::new()) },
                );
            }
            Effect::Reply { call, reply } => {
                let asker = self.hosts[at].calls.remove(&call).expect("each call gets one reply");
                self.reply(at, asker, Ok(reply));
            }
            Effect::Keep(decided) => {
                self.trace.log(|| {
                    format!(
                        "{} host {at} keeps block {}",
                        self.scheduler.now(),
                        decided.block.height
                    )
                });
                if self.rng.percent(3) {
                    self.hosts[at].disk.checkpoint =
                        self.hosts[at].machine.as_mut().map(LedgerMachine::save);
                }
            }
            Effect::Accuse(_) => self.figures.count("evidence"),
            Effect::Log(..) | Effect::Sync(_) | Effect::Diverged => {}
        }
    }

    /// Stops a host, and restarts it within `down_ms_max` milliseconds.
    pub(super) fn crash(&mut self, host: usize, unsynced_percent_kept: u64, down_ms_max: u64) {
        self.trace.log(|| format!("{} host {host} crashes", self.scheduler.now()));
        self.hosts[host].stop(unsynced_percent_kept);
        let at = self.scheduler.now() + Millis(self.rng.between(1, down_ms_max));
        self.scheduler.schedule(at, Happening::Start(host));
    }

    fn wake_host(&mut self, host: usize, at: Moment) {
        if self.hosts[host].wake_at.is_none_or(|queued| at < queued) {
            self.hosts[host].wake_at = Some(at);
            self.scheduler.schedule(at, Happening::WakeHost(host));
        }
    }

    fn wake_caller(&mut self, caller: usize, at: Moment) {
        if self.callers[caller].wake_at.replace(at) != Some(at) {
            self.scheduler.schedule(at, Happening::WakeCaller(caller));
        }
    }

    /// Acts as the shell of a client: starts its next call if it is idle, and executes its effects.
    fn drive(&mut self, at: usize) {
        let now = self.scheduler.now();
        let caller = &mut self.callers[at];
        if caller.pending.is_none() && caller.calls_left != Some(0) {
            caller.calls_left = caller.calls_left.map(|left| left - 1);
            let task = caller.next_task(&mut self.rng, &self.plan);
            let id = u128::from(self.rng.next_u64()) << 32;
            let call = Call::new(&caller.session, task.clone(), id, Revision(0));
            let deadline = now + Millis(self.rng.between(500, 6_000));
            let floors = (self.checks.strong_revision, caller.seen);
            self.trace.log(|| format!("{} caller {at} begins {id:x}: {task:?}", now));
            caller.pending = Some(Pending { id, call, task, floors, deadline });
        }
        let Some(Pending { id, call, deadline, .. }) = &mut caller.pending else { return };
        if *deadline <= now && caller.calls_left.is_none() {
            let error = call.give_up(&caller.session);
            return self.finish(at, Err(error));
        }
        if call.wake_at() > now {
            let wake_at = call.wake_at();
            return self.wake_caller(at, wake_at);
        }
        let round = call.next_round(&caller.session, now).expect("only those with a key submit");
        let asker = Asker::Caller { caller: at, call: *id, question: round.question };
        let wake_at = call.wake_at();
        if let Ask::Submit { request, .. } = &round.ask {
            self.checks.note_signed(request, *id);
        }
        let file = caller.session.file().clone();
        let side = caller.side;
        file.members()
            .for_each(|(_, member)| self.ask(side, &member.key, asker, round.ask.clone()));
        self.wake_caller(at, wake_at);
    }

    fn finish(&mut self, at: usize, ended: Result<CallResult, CallError>) {
        let caller = &mut self.callers[at];
        let Pending { id, task, floors, .. } = caller.pending.take().expect("it has a call");
        self.trace.log(|| {
            format!(
                "{} caller {at} ends {id:x}: {:.400}",
                self.scheduler.now(),
                format!("{ended:?}")
            )
        });
        self.figures.operations += 1;
        for seat in caller.session.take_differed() {
            let has_seat =
                |host: &&Host| caller.session.file().seat_ever_of(&host.key.public()) == Some(seat);
            let lies =
                self.hosts.iter().filter(has_seat).any(|host| host.conduct != Conduct::Honest);
            self.checks.unless(lies || !self.checks.is_on, "evidence", || {
                format!("a client suspects the honest {seat}")
            });
            self.figures.count("false answer noticed");
        }
        match ended {
            Ok(done) => {
                caller.seen = caller.seen.max(self.checks.answer(id, &task, floors, &done));
                match done {
                    CallResult::Ordered(receipt) => {
                        self.figures.acknowledged += 1;
                        self.figures.count(if matches!(task, Task::Read(..)) {
                            "read ordered"
                        } else {
                            "receipt"
                        });
                        caller.allowed += usize::from(receipt.decode_outcomes() == [Outcome::Done]);
                        caller.last_receipt = Some(receipt);
                    }
                    CallResult::Found(Found::Permissions(found), _) => {
                        caller.last_motion = Some(found.last_motion.request);
                    }
                    CallResult::Found(Found::Changes(_, up_to), _) => caller.watched = up_to,
                    CallResult::Found(Found::Compacted(oldest), _) => {
                        caller.watched.revision = oldest;
                    }
                    CallResult::Found(..) => self.figures.reads += 1,
                }
            }
            Err(CallError::Unknown(_) | CallError::Forgotten(_)) => {
                self.figures.given_up += 1;
                let limits = self.plan.limits;
                let may_forget = limits.window_blocks < 100 || limits.answers_bytes < 100_000;
                let is_excused = caller.calls_left.is_none() || may_forget;
                self.checks.unless(is_excused, "liveness", || format!("{task:?} has no answer"));
            }
            Err(error) => {
                self.figures.count("refused");
                self.checks.unless(
                    error != CallError::Invalid || !self.checks.is_on,
                    "answers",
                    || format!("{task:?} is invalid"),
                );
                if matches!(task, Task::Submit(..)) {
                    self.checks.note_refused(id);
                }
            }
        }
        let pause =
            Moment(self.scheduler.now().0 + self.rng.between(1, self.plan.think_ms * 1_000));
        self.wake_caller(at, pause);
    }
}

fn is_lock(effect: &Effect) -> bool {
    let Effect::Send { message: Message { gossip: Gossip::Votes(votes, _), .. }, .. } = effect
    else {
        return false;
    };
    matches!(votes[..], [vote] if vote.kind == VoteKind::Precommit && vote.block.is_some())
}
