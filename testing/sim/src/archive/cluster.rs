//! The model of a cluster: its committed entries, and three nodes that apply them.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::rpc::bulk::{Applied, Position, ReadApplied, TransferOpened};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_store::Store;

use crate::rng::RngExt;

pub(super) const NODES: usize = 3;

/// A committed entry, and the state after it.
#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) entry: Entry,
    pub(super) position: Position,
    /// The fingerprint does not cover the leases.
    pub(super) leases: Vec<LeaseId>,
}

#[derive(Debug, Default)]
struct Node {
    store: Store,
    /// The last entry that the log has dropped.
    base: Index,
}

#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub(super) history: Vec<Step>,
    /// The history before the rollback, if there was one.
    pub(super) lost: Vec<Step>,
    pub(super) settings: Settings,
    pub(super) is_stopped: bool,
    nodes: [Node; NODES],
    coordinator: usize,
    /// The pages of the open snapshots.
    pub(super) sessions: BTreeMap<u64, Vec<Bytes>>,
    last_session: u64,
}

pub(super) fn leases(store: &Store) -> Vec<LeaseId> {
    store.leases().map(|(id, _)| id).collect()
}

impl Cluster {
    pub(super) fn last(&self) -> Index {
        Index(self.history.len() as u64)
    }

    pub(super) fn was_rolled_back(&self) -> bool {
        !self.lost.is_empty()
    }

    /// Commits a random command.
    pub(super) fn commit(&mut self, time: Timestamp, rng: &mut SeededRng) {
        let key = format!("k{}", rng.below(30));
        let lease = LeaseId(rng.between(1, 4) as _);
        let command = match rng.below(10) {
            0 => Command::Txn(Txn::delete(key)),
            1 => Command::Grant { lease, ttl: Millis(9_000), key: None },
            2 => Command::Revoke { lease, granted_at: None, key: None },
            3 => Command::Compact { revision: self.nodes[self.coordinator].store.revision() },
            _ => Command::Txn(Txn::put(key, rng.next_u64().to_string())),
        };
        self.append(0, time, command);
    }

    /// Makes a node the coordinator. The others apply nothing until they are elected.
    pub(super) fn elect(&mut self, node: usize, time: Timestamp) {
        let store = &mut self.nodes[node].store;
        let applied = store.applied().index.0 as usize;
        self.history[applied..].iter().for_each(|step| store.replay(step.entry.clone()));
        self.coordinator = node;
        self.append(1, time, Command::Barrier);
    }

    fn append(&mut self, new_epochs: u64, time: Timestamp, command: Command) {
        let store = &mut self.nodes[self.coordinator].store;
        let last = store.applied();
        let entry = Entry {
            time,
            ..Entry::of(EntryId::new(last.epoch.0 + new_epochs, last.index.0 + 1), command)
        };
        store.replay(entry.clone());
        self.history.push(Step { entry, position: store.position(), leases: leases(store) });
    }

    pub(super) fn cut_logs(&mut self, rng: &mut SeededRng) {
        for node in &mut self.nodes {
            let recent = node.store.applied().index.0.saturating_sub(rng.below(8));
            node.base = node.base.max(Index(recent));
        }
    }

    /// Rolls all disks back, so that the ids of entries are used again. Returns the last entry that is left.
    pub(super) fn roll_back(&mut self, rng: &mut SeededRng) -> Index {
        self.lost = self.history.clone();
        let lost = rng.one_of(&[3, 20, 200]);
        self.history.truncate(self.history.len().saturating_sub(rng.between(1, lost) as usize));
        self.nodes = Default::default();
        self.sessions.clear();
        self.last()
    }

    pub(super) fn applied(&self, node: usize, read: ReadApplied, count_max: usize) -> Applied {
        let Node { store, base } = &self.nodes[node];
        let position = store.position();
        let after = read.after.filter(|after| (*base..position.applied.index).contains(after));
        let entries = after.map(|after| {
            let mut batch = BytesMut::new();
            let applied = &self.history[after.0 as usize..position.applied.index.0 as usize];
            applied.iter().take(count_max).for_each(|step| step.entry.encode(&mut batch));
            batch.freeze()
        });
        let known = read.after.filter(|after| (*base..=position.applied.index).contains(after));
        let step = known.and_then(|after| self.history.get((after.0 as usize).checked_sub(1)?));
        let before = step.map(|it| (it.entry.id, it.position.fingerprint));
        let period = read.after.and_then(|after| store.period_of(after));
        Applied { position, before, period, entries }
    }

    pub(super) fn open(&mut self, node: usize) -> TransferOpened {
        let store = &mut self.nodes[node].store;
        self.last_session += 1;
        self.sessions.insert(self.last_session, store.encoded(400).map(Bytes::from).collect());
        TransferOpened { session: self.last_session, snapshot: store.position() }
    }
}
