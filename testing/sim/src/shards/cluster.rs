//! One simulated shard: a log and two real stores, one for the coordinator and one for a lagging member.

use std::collections::BTreeMap;

use futures::channel::oneshot;
use quorate_protocol::access::{Author, Principal, Via};
use quorate_protocol::command::{Barrier, Command};
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, Fingerprint, Index, LeaseId};
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_store::{ApplyResult, Loading, SessionLimits, Store};

use crate::quotas;

/// The minimum time between two pauses of a shard, as a multiple of the first pause's duration. The node's driver uses
/// the same factor.
const RUN_FACTOR: u64 = 9;

/// The node that responds to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Node {
    Coordinator,
    Member,
}

pub(super) struct Cluster {
    pub(super) store: Store,
    member: Store,
    /// Each entry, with its result and fingerprint at the coordinator.
    log: Vec<(Entry, ApplyResult, Fingerprint)>,
    pub(super) epoch: Epoch,
    /// The time before which the shard responds to nothing.
    pub(super) down_until: Moment,
    /// The expiry time of each lease. The index distinguishes two leases with the same id.
    pub(super) deadlines: BTreeMap<(LeaseId, Index), Moment>,
    /// The start and end times of the last pause.
    pause: (Moment, Moment),
    /// The tasks that wait for the next entry.
    waiting: Vec<oneshot::Sender<()>>,
    limits: SessionLimits,
}

impl Cluster {
    pub(super) fn new(limits: SessionLimits) -> Self {
        let mut cluster = Self {
            store: Store::with_limits(limits),
            member: Store::with_limits(limits),
            log: Vec::new(),
            epoch: Epoch(0),
            down_until: Moment(0),
            deadlines: BTreeMap::new(),
            pause: (Moment(0), Moment(0)),
            waiting: Vec::new(),
            limits,
        };
        cluster.open_epoch(1);
        cluster
    }

    pub(super) fn entries(&self) -> usize {
        self.log.len()
    }

    /// # Panics
    /// Panics if the entry violates a quota.
    pub(super) fn append(
        &mut self,
        who: Principal,
        token: Option<Token>,
        command: Command,
    ) -> ApplyResult {
        let id = EntryId { epoch: self.epoch, index: self.store.applied().index.next() };
        let author = Author { who, via: Via::Direct };
        let entry = Entry { id, time: Timestamp(id.index.0), author, token, command };
        let usage = self.store.quotas();
        let result = apply(&mut self.store, entry.clone());
        assert_eq!(quotas::check(&usage, (&entry.command, &result), &self.store), Ok(()));
        self.log.push((entry, result.clone(), fingerprint(&self.store)));
        // Dropping a sender wakes its receiver.
        self.waiting.clear();
        result
    }

    /// Returns a future that completes when the next entry is applied.
    pub(super) fn next_entry(&mut self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.waiting.push(sender);
        receiver
    }

    pub(super) fn store_of(&self, node: Node) -> &Store {
        match node {
            Node::Coordinator => &self.store,
            Node::Member => &self.member,
        }
    }

    /// Returns the number of entries by which the member lags.
    pub(super) fn lag(&self) -> u64 {
        self.store.applied().index.0 - self.member.applied().index.0
    }

    /// Applies up to `count` more entries at the member.
    ///
    /// # Panics
    /// Panics if the member computes a different result than the coordinator.
    pub(super) fn replicate(&mut self, count: u64) {
        let applied = self.member.applied().index.0 as usize;
        for (entry, result, expected) in self.log.iter().skip(applied).take(count as usize) {
            assert_eq!(apply(&mut self.member, entry.clone()), *result, "at {}", entry.id);
            assert_eq!(fingerprint(&self.member), *expected, "at {}", entry.id);
        }
    }

    /// Restarts the member from a snapshot of its state.
    pub(super) fn restart_member(&mut self) {
        let snapshot = self.member.snapshot().expect("no entry is under way");
        let mut frames = Vec::new();
        while let Some(part) = self.member.part(snapshot, 1_000) {
            part.encode(&mut frames);
        }
        let mut loading = Loading::default();
        loading.take(&frames).expect("a snapshot can be read");
        self.member = loading.finish().expect("a snapshot matches its fingerprint");
    }

    /// Promotes the member to coordinator.
    pub(super) fn fail_over(&mut self) {
        self.replicate(self.lag());
        std::mem::swap(&mut self.store, &mut self.member);
        self.open_epoch(1);
    }

    /// Starts a new history that keeps only the first `entries` entries of the log.
    pub(super) fn lose_all_but(&mut self, entries: usize) {
        self.log.truncate(entries);
        self.member = Store::with_limits(self.limits);
        self.replicate(entries as u64);
        self.store = std::mem::replace(&mut self.member, Store::with_limits(self.limits));
        self.open_epoch(Epoch::SKIPPED_BY_REBUILD);
        self.replicate(self.lag());
    }

    fn open_epoch(&mut self, step: u64) {
        self.epoch = Epoch(self.epoch.0 + step);
        self.deadlines.clear();
        self.pause = (Moment(0), Moment(0));
        self.append(Principal::Machine, None, Command::Barrier(Box::<Barrier>::default()));
    }

    pub(super) fn is_paused(&self, now: Moment) -> bool {
        now < self.pause.1
    }

    /// Starts a pause of duration `time`, unless the previous pause was too recent. If `time` is zero, ends the current
    /// pause instead.
    pub(super) fn pause(&mut self, now: Moment, time: Millis) {
        let (began, until) = self.pause;
        if time.0 == 0 {
            self.pause.1 = until.min(now);
        } else if now >= until + until.since(began).times(RUN_FACTOR) {
            self.pause = (now, now + time);
        }
    }
}

fn apply(store: &mut Store, entry: Entry) -> ApplyResult {
    let mut result = store.apply(entry);
    loop {
        match result {
            Some(result) => return result,
            None => result = store.apply_more(),
        }
    }
}

fn fingerprint(store: &Store) -> Fingerprint {
    store.fingerprint_at(store.applied().index).expect("the last entry has a fingerprint")
}
