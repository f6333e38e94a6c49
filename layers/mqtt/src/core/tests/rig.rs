//! A test rig with one store, and brokers with a minimal shell.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::{Author, Denial, Via};
use quorate_protocol::command::{
    Answer, COMMAND_BYTES_MAX, Command, CommandError, Get, GetResult, Operation, OperationResult,
    Range, Txn, WatchPosition, WatchScope,
};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::rpc::kv::PermissionsReply;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_store::{ApplyResult, Store};
use rmqtt_codec::v5::Packet;

use super::print;
use crate::core::{
    Broker, Call, Clock, ConnectionId, Counts, Effect, Failure, Input, Limits, Mirror, Reply,
    Request, Requester, records,
};

pub(super) const PREFIX: &str = "mqtt/";

pub(super) const LIMITS: Limits = Limits {
    log_bytes_max: 1 << 30,
    log_keep: Millis(1 << 30),
    user_bytes_max: 1 << 30,
    queued_bytes_max: 64 << 20,
};

#[derive(Default)]
pub(super) struct Rig {
    pub(super) store: Store,
    pub(super) is_full: bool,
    /// The number of pages of retained messages that have been read.
    pub(super) reads: usize,
    now_ms: u64,
    pub(super) gateways: BTreeMap<String, Gateway>,
    /// The most recent lease of each gateway.
    pub(super) leases: BTreeMap<String, LeaseId>,
    /// The devices, indexed by connection id.
    pub(super) devices: Vec<Device>,
    pub(super) output: Vec<String>,
}

pub(super) struct Gateway {
    pub(super) broker: Broker,
    position: WatchPosition,
    pub(super) held: BTreeSet<Held>,
    /// The calls that are held back. A call without a caller has already been answered with "unknown".
    pub(super) calls: Vec<(Option<Requester>, Request)>,
}

/// The kinds of traffic that a script can hold back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Held {
    Feed,
    /// The calls of the router.
    Router,
    /// Reads of retained messages.
    Reads,
    /// All other calls.
    Calls,
}

pub(super) struct Device {
    pub(super) name: String,
    pub(super) gateway: String,
    /// Whether the device has stopped reading, so that its output is never written.
    pub(super) is_stalled: bool,
}

impl Rig {
    fn clock(&self) -> Clock {
        Clock { now: Moment(0) + Millis(self.now_ms), time: Timestamp(1_000_000 + self.now_ms) }
    }

    pub(super) fn start(&mut self, name: &str) {
        let lease = LeaseId(self.store.applied().index.0 + 1);
        self.command(Command::Grant { lease, ttl: Millis(5_000), key: None });
        let page = self.get(Get::system(records::all_keys())).unwrap();
        let mirror = Mirror::load(PREFIX.to_owned(), &page.items, self.store.revision());
        let position = WatchPosition { revision: mirror.revision(), changes: 0 };
        let broker = Broker::new(NodeId(1), lease, mirror, LIMITS, Counts::default());
        let gateway = Gateway { broker, position, held: BTreeSet::new(), calls: Vec::new() };
        self.gateways.insert(name.to_owned(), gateway);
        self.leases.insert(name.to_owned(), lease);
    }

    /// Gives an input to a gateway. Does nothing if the gateway no longer exists.
    pub(super) fn give(&mut self, gateway: &str, input: Input) {
        let clock = self.clock();
        if let Some(gateway) = self.gateways.get_mut(gateway) {
            gateway.broker.take(clock, input);
        }
    }

    pub(super) fn send(&mut self, id: ConnectionId, packet: Packet) {
        let gateway = self.devices[id.0 as usize].gateway.clone();
        self.give(&gateway, Input::Packet(id, packet));
    }

    /// Advances the time. A broker runs only when one of its timers expires.
    pub(super) fn wait(&mut self, span_ms: u64) {
        let end_ms = self.now_ms + span_ms;
        let timers = |rig: &Self| {
            let all = rig.gateways.values().filter_map(|it| it.broker.next_timer());
            all.min().map(|at| at.since(Moment(0)).0.max(rig.now_ms + 1))
        };
        while let Some(at_ms) = timers(self).filter(|at_ms| *at_ms <= end_ms) {
            self.now_ms = at_ms;
            self.settle();
        }
        self.now_ms = end_ms;
    }

    /// Runs until nothing is left to do.
    pub(super) fn settle(&mut self) {
        for _ in 0..100_000 {
            if self.step() == 0 {
                return;
            }
        }
        panic!("the brokers do not come to rest");
    }

    /// Runs one step of each broker, with its calls and its feed. Returns zero if nothing happened.
    pub(super) fn step(&mut self) -> usize {
        let names: Vec<_> = self.gateways.keys().cloned().collect();
        names.iter().map(|it| self.advance(it) + self.answer_calls(it) + self.feed(it)).sum()
    }

    /// Advances a gateway's broker. Returns the number of effects, plus one if the broker has more work.
    fn advance(&mut self, name: &str) -> usize {
        let clock = self.clock();
        let gateway = self.gateways.get_mut(name).unwrap();
        let effects = gateway.broker.advance(clock);
        let has_work = gateway.broker.next_timer().is_some_and(|at| at <= clock.now);
        let count = effects.len() + usize::from(has_work);
        for effect in effects {
            let (id, text) = match effect {
                Effect::Call(Call { caller, request }) => {
                    gateway.calls.push((Some(caller), request));
                    continue;
                }
                Effect::Resume(_) => continue,
                Effect::Audit(.., text) => {
                    self.output.push(format!("{name}: {text}"));
                    continue;
                }
                Effect::Send(id, packet) => (id, print::packet(&packet)),
                Effect::Close(id) => (id, "closed".to_owned()),
                Effect::Abort(id) => (id, "aborted".to_owned()),
            };
            let device = &self.devices[id.0 as usize];
            self.output.push(format!("{}: {text}", device.name));
            if !device.is_stalled {
                gateway.broker.take(clock, Input::Drained(id));
            }
        }
        count
    }

    /// Answers a gateway's calls that are not held back. Returns the number of answered calls.
    fn answer_calls(&mut self, name: &str) -> usize {
        let Gateway { calls, held, .. } = self.gateways.get_mut(name).unwrap();
        let kind = |caller: &Option<Requester>| match caller {
            Some(Requester::Router | Requester::Offline { .. }) => Held::Router,
            Some(Requester::Retained(..)) => Held::Reads,
            _ => Held::Calls,
        };
        let due: Vec<_> = calls.extract_if(.., |(it, _)| !held.contains(&kind(it))).collect();
        let count = due.len();
        for (caller, request) in due {
            let outcome = self.call(request);
            match &outcome {
                Ok(Reply::Done { succeeded: false, .. }) => {
                    self.output.push(format!("{name}: a condition fails"));
                }
                Err(failure) => self.output.push(format!("{name}: a call fails: {failure:?}")),
                Ok(_) => {}
            }
            if let Some(caller) = caller {
                self.give(name, Input::Reply(caller, outcome));
            }
        }
        count
    }

    /// Feeds the new changes to a gateway. Returns 1 if there were any.
    fn feed(&mut self, name: &str) -> usize {
        let gateway = self.gateways.get_mut(name).unwrap();
        let is_held = gateway.held.contains(&Held::Feed) || gateway.broker.has_changes();
        if is_held || gateway.position.revision == self.store.revision() {
            return 0;
        }
        let watched = (&Range::prefix(&PREFIX.into()), WatchScope::Layers);
        match self.store.changes_after(gateway.position, watched, usize::MAX) {
            Ok((changes, up_to)) => {
                gateway.position = up_to;
                let access_changed = self.store.access_changed();
                self.give(
                    name,
                    Input::Changes { changes, through: up_to.revision, access_changed },
                );
            }
            Err(oldest) if gateway.broker.skip_to(oldest) => {
                gateway.position = WatchPosition { revision: oldest, changes: 0 };
            }
            Err(_) => {
                self.gateways.remove(name);
                self.output.push(format!("{name}: cannot continue after a gap in its feed"));
            }
        }
        1
    }

    fn call(&mut self, request: Request) -> Result<Reply, Failure> {
        let revision = self.store.revision();
        let (who, command) = match request {
            Request::Change { who, txn, needs_room } => (who, Command::Layer { txn, needs_room }),
            Request::Revision => return Ok(Reply::Done { revision, succeeded: true }),
            Request::Read(get) => {
                self.reads += 1;
                return self.get(get).map(Reply::Page);
            }
            Request::Permissions(users) => {
                let permissions = users.iter().map(|who| self.store.permissions(who)).collect();
                return Ok(Reply::Permissions(PermissionsReply { revision, permissions }));
            }
        };
        assert_eq!(command.txn().and_then(Txn::validation_error_in_layer), None);
        assert!(command.bytes() <= COMMAND_BYTES_MAX, "the coordinator would refuse it");
        if self.is_full && command.grows() {
            return Err(Failure::Full);
        }
        match self.apply(Author { who, via: Via::Gateway }, command) {
            ApplyResult::Denied(Denial::NoPermission { .. }) => Err(Failure::Denied),
            ApplyResult::Denied(_) => Err(Failure::LoginEnded),
            ApplyResult::Answer(stored) => match &stored.answer {
                Answer::Txn(it) => {
                    Ok(Reply::Done { revision: it.revision, succeeded: it.succeeded })
                }
                Answer::Failed(CommandError::Limit(_)) => Err(Failure::OverQuota),
                _ => Err(Failure::Unavailable),
            },
            other => panic!("an entry without a token was answered with {other:?}"),
        }
    }

    fn get(&self, get: Get) -> Result<GetResult, Failure> {
        match self.store.read(&Txn::of([Operation::Get(get)])) {
            Answer::Failed(CommandError::Compacted { .. }) => Err(Failure::Compacted),
            Answer::Txn(mut result) => match result.results.pop() {
                Some(OperationResult::Get(page)) => Ok(page),
                other => panic!("a get was answered with {other:?}"),
            },
            other => panic!("a read was answered with {other:?}"),
        }
    }

    /// Applies a command with a machine's permissions.
    pub(super) fn command(&mut self, command: Command) {
        self.apply(Author { via: Via::Gateway, ..Author::MACHINE }, command);
    }

    fn apply(&mut self, author: Author, command: Command) -> ApplyResult {
        let before = self.store.revision();
        let id = EntryId::new(1, self.store.applied().index.0 + 1);
        let entry = Entry { id, time: self.clock().time, author, token: None, command };
        let mut result = self.store.apply(entry);
        while result.is_none() {
            result = self.store.apply_more();
        }
        self.print_changes(before);
        result.unwrap()
    }

    fn print_changes(&mut self, before: Revision) {
        let after = WatchPosition { revision: before, changes: 0 };
        let watched = (&Range::all(), WatchScope::Layers);
        let (changes, _) = self.store.changes_after(after, watched, usize::MAX).unwrap();
        let texts: Vec<_> = changes.iter().filter_map(print::change).collect();
        if !texts.is_empty() {
            self.output.push(format!("r{}: {}", self.store.revision().0, texts.join(", ")));
        }
    }
}
