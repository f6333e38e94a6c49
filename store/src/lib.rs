//! The state machine: what every key holds, in memory, produced by applying the entries of the log
//! in order.
//!
//! ```text
//! store.apply(entry) -> answer      no clock, no I/O, no randomness
//! ```
//!
//! Every node applies the same entries with the same function. So all have the same state, and the
//! coordinator answers a client with what its own [`Store::apply`] returned.
//!
//! # Revisions
//!
//! The store counts the commands that changed something, from 1 on. That count is its *revision*. A command
//! that changes several keys changes all of them in one revision, and one that changes nothing
//! leaves the revision alone. Each record knows the revision that created it and the one that
//! changed it last, so "has this key changed since I read it?" is one comparison.
//!
//! # History
//!
//! Recent changes are kept, each with the record before it and the one after it. They answer
//! reads as of an earlier revision ([`Get::at`](quorate_protocol::command::Get::at)) and feed
//! watchers ([`Store::changes_after`]). A `Compact` command in the log drops the oldest, so all
//! nodes have the same history.
//!
//! # Sessions
//!
//! A client may have to send a request twice, because the first answer was lost. The store must not
//! execute it twice. So it keeps a *session* for each client: the answers that the client may still
//! ask for. Each request also says which answers the client no longer needs; they are dropped. A
//! retry gets the answer that was kept. If there are too many sessions, the least recently used one
//! is forgotten. A request that could belong to a forgotten session is answered with
//! [`ApplyResult::Expired`], and never executed.
//!
//! # Snapshots
//!
//! A *snapshot* is the whole state as of one entry. It is read in parts while further entries change the store. If a
//! record changes before the snapshot has read it, the snapshot keeps the old one (copy-on-write). Checkpoints on disk
//! and copies for other nodes consist of these parts, in the same encoding.
//!
//! # Leases
//!
//! A key may belong to a lease and is deleted when the lease ends. The store has no clock: the
//! coordinator orders a `Revoke` when the time is up.
//!
//! # Long commands
//!
//! A command may delete millions of keys. [`Store::apply`] then returns `None`, and [`Store::apply_more`] runs the next
//! slice. Until the last slice, reads see the revision before the command.
//!
//! # Modules
//!
//! * `cost`: what each kind of work costs.
//! * `record`, `records`: what a key holds; all keys, with their fingerprint.
//! * `changes`: the history.
//! * `sessions`, `leases`: as above.
//! * `read`: ranges and conditions, now and as of an earlier revision.
//! * `execution`: runs one transaction, in slices.
//! * `snapshot`, `load`: saves a state in parts, and loads it.
//!
//! What is deliberately absent: time, disks, the network, and access control.

mod cost;
mod record;
mod records;
mod changes;
mod sessions;
mod leases;
mod read;
mod execution;
mod snapshot;
mod load;

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_protocol::command::{Answer, Barrier, Command, CommandError};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Fingerprint, Incarnation, Index, LeaseId, Revision};
use quorate_protocol::mutant::{self, Mutant};
use quorate_protocol::record::Key;
use quorate_protocol::time::Millis;

pub use load::{BadSnapshot, Loading};
pub use sessions::{ApplyResult, StoredAnswer};
pub use snapshot::{Part, SnapshotId};

use changes::{Change, Changes};
use execution::Execution;
use leases::Lease;
use record::Record;
use records::Records;
use sessions::{SESSIONS_MAX, Sessions};
use snapshot::Snapshot;

use crate::record::ChangeSeq;

/// The fingerprints of this many recent entries are kept.
pub const FINGERPRINTS_MAX: usize = 1 << 16;

/// How many compacted changes each entry frees. Freeing all at once would stall the node.
const DROPPED_AT_ONCE: usize = 64;

/// How far the revision jumps when a new incarnation begins. Otherwise its revisions could be
/// mistaken for those of the data that was given up.
const INCARNATION_REVISION_GAP: u64 = 1_000_000_000;

/// The state machine of one node.
#[derive(Debug)]
pub struct Store {
    /// The last entry that was applied.
    applied: EntryId,
    incarnation: Incarnation,
    revision: Revision,
    records: Records,
    changes: Changes,
    leases: BTreeMap<LeaseId, Lease>,
    sessions: Sessions,
    /// The transaction under way. Its changes belong to the next revision.
    execution: Option<Box<Execution>>,
    /// The fingerprint after each recent entry, the newest last.
    fingerprints: VecDeque<Fingerprint>,
    snapshots: BTreeMap<SnapshotId, Snapshot>,
    next_snapshot: SnapshotId,
    /// A record did not match its hash when it was used.
    damaged: Cell<bool>,
    /// The cost of all work so far.
    cost: Cell<u64>,
    turn: Turn,
}

/// The period since the node last did its other work. Reads have a cost limit per turn.
#[derive(Debug, Default)]
struct Turn {
    /// The cost of all work before this turn.
    cost_before: u64,
    /// The cost of applying entries in this turn. It does not count towards the limit.
    apply_cost: u64,
}

impl Store {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::with_sessions_max(SESSIONS_MAX)
    }

    /// An empty store that keeps fewer sessions: for simulations, which have few clients.
    #[must_use]
    pub fn with_sessions_max(sessions_max: usize) -> Self {
        Self {
            applied: EntryId::ZERO,
            incarnation: Incarnation::default(),
            revision: Revision(1),
            records: Records::default(),
            changes: Changes::load(VecDeque::new(), ChangeSeq(0), Revision(1)),
            leases: BTreeMap::new(),
            sessions: Sessions::load(sessions_max, BTreeMap::new(), Index(0)),
            execution: None,
            fingerprints: VecDeque::from([Fingerprint::default()]),
            snapshots: BTreeMap::new(),
            next_snapshot: SnapshotId(1),
            damaged: Cell::new(false),
            cost: Cell::new(0),
            turn: Turn::default(),
        }
    }

    /// Applies the next entry. Returns `None` if it takes several slices: then call [`apply_more`](Self::apply_more)
    /// until that returns the result.
    ///
    /// # Panics
    /// When the entry does not follow the last one, or the last one is not finished.
    pub fn apply(
        &mut self,
        entry_id: EntryId,
        token: Option<Token>,
        command: Command,
    ) -> Option<ApplyResult> {
        assert!(entry_id.index.follows(self.applied.index), "entries are applied in order");
        assert!(self.execution.is_none(), "the entry before is finished first");
        if let Some(result) = token.and_then(|token| self.sessions.admit(token, entry_id.index)) {
            self.finish_entry(entry_id);
            return Some(result);
        }
        let cost_before = self.cost();
        let answer = match command {
            Command::Txn(txn) => {
                return self.run_slice(cost_before, Execution::of_txn(self, entry_id, token, txn));
            }
            Command::Revoke { lease, granted_at } => match self.leases.get(&lease) {
                Some(found) if granted_at.is_none_or(|at| at == found.granted_at) => {
                    return self.run_slice(
                        cost_before,
                        Execution::of_revoke(self, entry_id, token, lease),
                    );
                }
                _ => Answer::Failed(CommandError::NoLease { lease }),
            },
            Command::Grant { lease, ttl } => self.grant(lease, ttl, entry_id.index),
            Command::Compact { revision } => {
                self.changes.compact(revision.min(self.revision));
                Answer::Done
            }
            Command::Barrier(barrier) => self.open_epoch(&barrier),
        };
        Some(self.record_answer(entry_id, token, answer))
    }

    /// Runs one slice, and charges all cost since `cost_before` to applying.
    fn run_slice(&mut self, cost_before: u64, mut execution: Execution) -> Option<ApplyResult> {
        let answer = execution.advance(self);
        self.turn.apply_cost += self.cost() - cost_before;
        let Some(answer) = answer else {
            self.execution = Some(Box::new(execution));
            return None;
        };
        Some(self.record_answer(execution.entry_id, execution.token, answer))
    }

    /// Runs the next slice of the entry under way. Returns `None` if there are more.
    pub fn apply_more(&mut self) -> Option<ApplyResult> {
        let execution = self.execution.take()?;
        self.run_slice(self.cost(), *execution)
    }

    fn open_epoch(&mut self, barrier: &Barrier) -> Answer {
        if barrier.view.incarnation > self.incarnation {
            self.incarnation = barrier.view.incarnation;
            self.revision = Revision(self.revision.0.saturating_add(INCARNATION_REVISION_GAP));
            self.changes.compact(self.revision);
        }
        Answer::Done
    }

    fn record_answer(
        &mut self,
        entry_id: EntryId,
        token: Option<Token>,
        answer: Answer,
    ) -> ApplyResult {
        let stored = Arc::new(StoredAnswer { entry_id, answer });
        if let Some(token) = token {
            self.sessions.keep(token, &stored);
        }
        self.finish_entry(entry_id);
        ApplyResult::Answer(stored)
    }

    fn finish_entry(&mut self, entry_id: EntryId) {
        self.applied = entry_id;
        self.fingerprints.push_back(self.records.fingerprint());
        if self.fingerprints.len() > FINGERPRINTS_MAX {
            self.fingerprints.pop_front();
        }
        if mutant::is_on(Mutant::CompactAlone) && self.fingerprints.len().is_multiple_of(16) {
            self.changes.compact(self.revision);
        }
        let needed = self.snapshots.values().filter_map(Snapshot::needs_changes_from).min();
        self.changes.drop_old(needed, DROPPED_AT_ONCE);
    }

    /// Frees more compacted history than `apply` does. Call it from time to time.
    pub fn free_history(&mut self) {
        let needed = self.snapshots.values().filter_map(Snapshot::needs_changes_from).min();
        self.changes.drop_old(needed, 256 * DROPPED_AT_ONCE);
    }

    /// Updates history, leases and open snapshots after a change.
    fn note_change(&mut self, key: Key, before: Option<Arc<Record>>, after: Option<Arc<Record>>) {
        if let Some(before) = &before {
            // It moves to the history, which the fingerprint does not cover. So this is the last chance to check it.
            self.check(&key, before);
            for snapshot in self.snapshots.values_mut() {
                snapshot.pin(&key, before);
            }
        }
        self.attach(&key, before.as_deref(), after.as_deref());
        self.changes.push(self.revision.next(), key, before, after);
    }

    /// Undoes the last change, unless it is older than `first`. Returns whether it did.
    fn undo_last(&mut self, first: ChangeSeq) -> bool {
        let Some(Change { key, before, after, .. }) = self.changes.undo_last(first) else {
            return false;
        };
        self.attach(&key, after.as_deref(), before.as_deref());
        self.records.set(&key, before);
        true
    }

    /// Marks the store as damaged if the record does not match its hash: memory can flip bits.
    fn check(&self, key: &Key, record: &Record) {
        self.spend(cost::RECORD + (key.len() + record.value.len()) as u64);
        if !record.matches_hash(key) {
            self.damaged.set(true);
        }
    }

    fn spend(&self, cost: u64) {
        self.cost.update(|spent| spent + cost);
    }

    /// The cost of all work so far. One unit is the time it takes to hash one byte.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.cost.get()
    }

    /// Whether reads have cost so much in this turn that further ones should be refused.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let turn_cost = self.cost() - self.turn.cost_before;
        let read_cost = turn_cost - self.turn.apply_cost;
        read_cost > cost::BUSY
    }

    /// Call it when the node has done its other work. Reads then get their full share again.
    pub fn begin_turn(&mut self) {
        self.turn = Turn { cost_before: self.cost(), apply_cost: 0 };
    }

    /// Whether a record did not match its hash. Then no answer of this store can be trusted.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged.get()
    }

    /// Flips a bit of a value, as bad memory would: for simulations. Returns `false` if there is no
    /// such key.
    pub fn damage(&mut self, key: &Key) -> bool {
        let Some(record) = self.records.get(key) else { return false };
        let damaged = record.with_flipped_bit();
        self.records.set(key, Some(Arc::new(damaged)));
        true
    }

    /// The last entry that was applied.
    #[must_use]
    pub fn applied(&self) -> EntryId {
        self.applied
    }

    /// The current revision. An empty store has revision 1.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// The incarnation that the last barrier named.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The fingerprint after this entry, if it is one of the last [`FINGERPRINTS_MAX`].
    #[must_use]
    pub fn fingerprint_at(&self, index: Index) -> Option<Fingerprint> {
        let back = usize::try_from(self.applied.index.0.checked_sub(index.0)?).ok()?;
        let back = if mutant::is_on(Mutant::LaterFingerprint) { 0 } else { back };
        let at = (self.fingerprints.len() - 1).checked_sub(back)?;
        self.fingerprints.get(at).copied()
    }

    /// How many keys there are.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.records.len()
    }

    /// About how much memory everything takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.live_bytes() + self.changes.bytes()
    }

    /// Like [`bytes`](Self::bytes), but without the history.
    #[must_use]
    pub fn live_bytes(&self) -> usize {
        self.records.bytes() + self.sessions.bytes()
    }

    /// The revision to compact to, so that the history takes at most `bytes_max`.
    #[must_use]
    pub fn oldest_within(&self, bytes_max: u64) -> Revision {
        self.changes.oldest_within(bytes_max)
    }

    /// The oldest revision that can be read.
    #[must_use]
    pub fn oldest(&self) -> Revision {
        self.changes.oldest()
    }

    /// Every lease, with the entry that granted it and its time to live.
    pub fn leases(&self) -> impl Iterator<Item = (LeaseId, Index, Millis)> + '_ {
        self.leases.iter().map(|(id, lease)| (*id, lease.granted_at, lease.ttl))
    }

    /// The entry that granted a lease, its time to live, and its keys.
    #[must_use]
    pub fn lease(&self, lease: LeaseId) -> Option<(Index, Millis, impl Iterator<Item = &Key>)> {
        self.leases.get(&lease).map(|it| (it.granted_at, it.ttl, it.keys.iter()))
    }
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests;
