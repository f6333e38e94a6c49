//! The state machine: an in-memory key-value store that is built by applying the entries of the log in order.
//!
//! ```text
//! store.apply(entry) -> answer      no clock, no I/O, no randomness
//! ```
//!
//! Every node applies the same entries with the same function, so all nodes have the same state. The coordinator can
//! therefore answer a client with the result of its own [`Store::apply`].
//!
//! # Revisions
//!
//! The store counts the commands that changed something, starting from 1. That count is its *revision*. A command that
//! changes several keys changes all of them in one revision, and a command that changes nothing leaves the revision
//! unchanged. Each record stores the revision that created it and the revision that last changed it, so "has this key
//! changed since I read it?" is one comparison.
//!
//! # History
//!
//! The store keeps recent changes, each with the record before and after the change. This history serves reads at an
//! earlier revision ([`Get::at`](quorate_protocol::command::Get::at)) and watchers ([`Store::changes_after`]). A
//! `Compact` command in the log drops the oldest changes, so all nodes have the same history. Each node frees the
//! memory later, at its own pace, so that its watchers can still fetch changes that were compacted right after they
//! were written.
//!
//! An *event* exists only in the history: it consumes a revision, but changes no record. A *cursor* is a watcher's
//! position, stored in the state. `Compact` stops at the oldest cursor; only `Shrink` compacts past it.
//!
//! # Sessions
//!
//! A client may have to resend a request because the response was lost, and the store must not execute the request
//! twice. The store therefore keeps a *session* for each client, with the results that the client may still ask for. A
//! retry gets the stored result. Each request also states which results the client no longer needs, and the store drops
//! those. If there are too many sessions, the least recently used one is evicted. A request that could belong to an
//! evicted session gets [`ApplyResult::Expired`], and is never executed.
//!
//! # Snapshots
//!
//! A *snapshot* is the whole state as of one entry. It is read in parts while further entries change the store. If a
//! record changes before the snapshot has read it, the snapshot keeps the old record (copy-on-write). Checkpoints on
//! disk and snapshot transfers to other nodes consist of these parts, in the same encoding.
//!
//! # Leases
//!
//! A key may be attached to a lease, and is deleted when the lease expires or is revoked. No command depends on a clock:
//! the coordinator orders a `Revoke` when a lease expires. A key's TTL is a lease whose deadline every node tracks.
//!
//! # Users
//!
//! Users and roles are records under system keys, so they change in log order like everything else. Each entry
//! identifies its author, and [`Store::authorize`] checks the author's permissions against the state to which the entry
//! is applied.
//!
//! # Determinism
//!
//! The behaviour of [`Store::apply`] depends only on the state and the entry, never on anything that can be tuned.
//! Changing that behaviour requires a new [state machine version](Store::state_machine_version). The logs in
//! `src/tests/frozen` detect a change that was made without a new version.
//!
//! # Long commands
//!
//! A command may delete millions of keys. [`Store::apply`] then returns `None`, and [`Store::apply_more`] runs the next
//! slice. Until the last slice, reads see the revision before the command.
//!
//! # Modules
//!
//! * `cost`: the cost of each kind of work.
//! * `record`, `records`: the record of one key; all records, with their fingerprint.
//! * `leaf`, `tree`: the sorted set that holds the records.
//! * `changes`: the history.
//! * `sessions`, `leases`: described above.
//! * `periods`: tells two histories apart.
//! * `read`: range reads and conditions, at the current or an earlier revision.
//! * `limits`: the limit on the keys that one request of a user may delete.
//! * `usage`, `quotas`: quota accounting and enforcement.
//! * `execution`: runs one transaction, in slices.
//! * `apply`: applies one entry, from the session check to the result.
//! * `permissions`, `users`: permission checks; changes to users and roles.
//! * `cursors`: named watch positions.
//! * `purge`: removes old values from all later snapshots.
//! * `hooks`: the points at which `apply` and `execution` call `shard`.
//! * `shard`: a shard's state besides its keys: ownership, prepared transactions, decisions and moves.
//! * `shares`: tracks the work of each user, and throttles expensive users.
//! * `snapshot`, `load`: saves a state in parts, and loads it.
//!
//! This crate deliberately has no access to clocks, disks, the network or passwords.

mod cost;
mod record;
mod leaf;
mod tree;
mod usage;
mod records;
mod changes;
mod sessions;
mod leases;
mod periods;
mod read;
mod limits;
mod quotas;
mod execution;
mod apply;
mod permissions;
mod users;
mod cursors;
mod purge;
mod hooks;
mod prepared;
mod shard;
mod shares;
mod snapshot;
mod load;
mod successor;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};

use quorate_protocol::access::Name;
use quorate_protocol::command::{Command, CommandError, Txn};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Fingerprint, Index, LeaseId, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::bulk::Period;
use quorate_protocol::rpc::kv::StateMemory;
use quorate_protocol::rpc::source::Position;
use quorate_protocol::time::Timestamp;

pub use leases::Lease;
pub use load::{BadSnapshot, Loading};
pub use permissions::Action;
pub use purge::LastPurge;
pub use sessions::{ApplyResult, SessionLimits, StoredAnswer};
pub use shares::Shares;
pub use snapshot::{Part, SnapshotId};
pub use successor::{is_rollback_record, rollback_record};

use changes::{Changes, Origin};
use execution::Execution;
use leases::Leases;
use periods::Periods;
use record::{ChangeSeq, Record};
use records::Records;
use sessions::Sessions;
pub use shard::LOCK_HOLDERS_OF_RANGE_MAX;
use shard::Shard;
use snapshot::Snapshot;

/// The fingerprints of this many recent entries are kept.
pub const FINGERPRINTS_MAX: usize = 1 << 16;

/// The number of compacted changes that each entry frees. Freeing all of them at once would stall the node.
const DROPPED_AT_ONCE: usize = 64;

/// The highest revision to which a command can skip. This leaves enough headroom for any number of changes, even in
/// signed integers.
const SKIPPED_REVISION_MAX: Revision = Revision(1 << 62);

/// The state machine of one node.
#[derive(Debug)]
pub struct Store {
    /// The last entry that was applied.
    applied: EntryId,
    /// The index of the first state, if a recovery has founded the cluster. Otherwise zero.
    founded_at: Index,
    periods: Periods,
    revision: Revision,
    records: Records,
    changes: Changes,
    /// The changes after this revision are not freed, even if they are compacted.
    watched: Revision,
    leases: Leases,
    sessions: Sessions,
    /// `None` if the cluster was never sharded.
    shard: Option<Box<Shard>>,
    /// The transaction in progress. Its changes belong to the next revision.
    execution: Option<Box<Execution>>,
    /// The fingerprint after each recent entry, the newest last.
    fingerprints: VecDeque<Fingerprint>,
    snapshots: BTreeMap<SnapshotId, Snapshot>,
    next_snapshot: SnapshotId,
    /// Set if a record did not match its hash when it was used.
    damaged: Cell<bool>,
    /// No user or role has changed after this revision.
    access_changed: Revision,
    /// No range has moved to or from this shard after this revision.
    owners_changed: Revision,
    /// The total amount that conditions and reads have scanned so far. Only differences between two values are
    /// meaningful.
    scanned: Cell<u64>,
    /// The cost of all work so far.
    cost: Cell<u64>,
    /// The cost of the last entry, or of the entry in progress.
    entry_cost: u64,
    /// A cost that only slows the entry's user down, and does not count as work.
    entry_surcharge: u64,
    /// The cost of each user's requests so far.
    work: RefCell<BTreeMap<Name, u64>>,
    turn: Turn,
}

/// The work of the current turn, which is the period since the last call to `begin_turn`. Reads have a cost limit per
/// turn.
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
        Self::with_limits(SessionLimits::default())
    }

    /// Creates an empty store with the given session limits. Simulations have few clients, and use lower limits.
    #[must_use]
    pub fn with_limits(limits: SessionLimits) -> Self {
        Self {
            applied: EntryId::ZERO,
            founded_at: Index(0),
            periods: Periods::default(),
            revision: Revision(1),
            records: Records::default(),
            changes: Changes::load(VecDeque::new(), ChangeSeq(0), (Revision(1), Timestamp(0))),
            watched: Revision(u64::MAX),
            leases: Leases::default(),
            sessions: Sessions::load(limits, BTreeMap::new(), Index(0)),
            shard: None,
            execution: None,
            fingerprints: VecDeque::from([Fingerprint::default()]),
            snapshots: BTreeMap::new(),
            next_snapshot: SnapshotId(1),
            damaged: Cell::new(false),
            access_changed: Revision(0),
            owners_changed: Revision(0),
            scanned: Cell::new(0),
            cost: Cell::new(0),
            entry_cost: 0,
            entry_surcharge: 0,
            work: RefCell::default(),
            turn: Turn::default(),
        }
    }

    /// Frees compacted history, in larger batches than `apply` does. Call it periodically.
    pub fn free_history(&mut self) {
        let needed = self.snapshots.values().filter_map(Snapshot::needs_changes_from).min();
        self.changes.drop_old(needed, self.watched, 256 * DROPPED_AT_ONCE);
        self.changes.shrink();
    }

    /// Stops changes after this revision from being freed, because watchers may not have received them yet.
    pub fn keep_for_watchers(&mut self, after: Revision) {
        self.watched = after;
    }

    /// Updates history, leases and open snapshots after a change.
    fn note_change(
        &mut self,
        key: &Key,
        before: Option<Record>,
        after: Option<Record>,
        origin: &Origin,
    ) {
        if let Some(before) = &before {
            // This is the last chance to check the old record, because it now moves to the history, which the
            // fingerprint does not cover.
            self.check(before);
            for snapshot in self.snapshots.values_mut() {
                snapshot.pin(key, before);
            }
        }
        self.leases.attach(key, before.as_ref(), after.as_ref());
        self.changes.push(self.revision.next(), origin.clone(), key, before, after);
    }

    /// Undoes the last change, unless it is older than `first`. Returns whether it did.
    fn undo_last(&mut self, first: ChangeSeq) -> bool {
        let Some(change) = self.changes.undo_last(first) else { return false };
        if !change.is_event {
            let key = Key::from(change.key());
            self.leases.attach(&key, change.after.as_ref(), change.before.as_ref());
            self.records.set(&key, change.before);
        }
        true
    }

    /// Marks the store as damaged if the record does not match its hash: memory can flip bits.
    fn check(&self, record: &Record) {
        self.scan(cost::scan::RECORD + (record.key().len() + record.bytes()) as u64);
        if !record.matches_hash() {
            self.damaged.set(true);
        }
    }

    fn scan(&self, bytes: u64) {
        self.scanned.update(|scanned| scanned + bytes);
        self.spend(bytes);
    }

    fn spend(&self, cost: u64) {
        self.cost.update(|spent| spent + cost);
    }

    /// The cost of all work so far. One unit is the time it takes to hash one byte.
    #[must_use]
    pub fn cost(&self) -> u64 {
        self.cost.get()
    }

    /// Returns the total amount that conditions and reads have scanned so far. Unlike the cost, this increases by the
    /// same amount on all nodes when an entry is applied.
    #[must_use]
    pub fn scanned(&self) -> u64 {
        self.scanned.get()
    }

    /// Returns the cost of the last entry, including the cost of sending its result.
    #[must_use]
    pub fn entry_cost(&self) -> u64 {
        self.entry_cost + self.entry_surcharge
    }

    /// Returns a revision after which no user or role has changed.
    #[must_use]
    pub fn access_changed(&self) -> Revision {
        self.access_changed
    }

    /// Returns a revision after which no range has moved to or from this shard.
    #[must_use]
    pub fn owners_changed(&self) -> Revision {
        self.owners_changed
    }

    /// Returns a hash of the records and of the shard state.
    fn fingerprint(&self) -> Fingerprint {
        let of_shard = self.shard.as_deref().map_or(0, Shard::hash);
        Fingerprint(self.records.fingerprint().0.wrapping_add(of_shard))
    }

    /// Whether reads have cost so much in this turn that further ones should be refused.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let turn_cost = self.cost() - self.turn.cost_before;
        let read_cost = turn_cost - self.turn.apply_cost;
        read_cost > cost::BUSY
    }

    /// Starts a new turn, which resets the cost limit for reads. Call this once the node has handled all inputs that
    /// were ready.
    pub fn begin_turn(&mut self) {
        self.turn = Turn { cost_before: self.cost(), apply_cost: 0 };
    }

    /// Returns whether a record failed its hash check. If so, no result from this store can be trusted.
    #[must_use]
    pub fn is_damaged(&self) -> bool {
        self.damaged.get()
    }

    /// Flips a bit of a value, as bad memory would: for simulations. Returns `false` if there is no
    /// such key.
    pub fn damage(&mut self, key: &Key) -> bool {
        let Some(record) = self.records.get(key) else { return false };
        let damaged = record.with_flipped_bit();
        self.records.set(key, Some(damaged));
        true
    }

    /// Flips the highest bit of the fingerprint, for simulations. The state then seems to differ from all others.
    pub fn damage_fingerprint(&mut self) {
        self.records.flip_fingerprint();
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

    /// Returns the last applied entry, with its revision and fingerprint.
    #[must_use]
    pub fn position(&self) -> Position {
        Position {
            applied: self.applied,
            revision: self.revision,
            fingerprint: *self.fingerprints.back().expect("the last entry has a fingerprint"),
            state_machine_version: self.state_machine_version(),
        }
    }

    /// The fingerprint after this entry, if it is one of the last [`FINGERPRINTS_MAX`].
    #[must_use]
    pub fn fingerprint_at(&self, index: Index) -> Option<Fingerprint> {
        let back = usize::try_from(self.applied.index.0.checked_sub(index.0)?).ok()?;
        let at = (self.fingerprints.len() - 1).checked_sub(back)?;
        self.fingerprints.get(at).copied()
    }

    /// Returns the period of an applied entry, unless it is forgotten.
    #[must_use]
    pub fn period_of(&self, index: Index) -> Option<Period> {
        self.periods.of(index).filter(|_| index <= self.applied.index)
    }

    /// Returns the number of keys, excluding system keys.
    #[must_use]
    pub fn keys(&self) -> usize {
        self.records.len() - self.records.system_keys()
    }

    /// Returns the approximate memory use of the whole store.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.live_bytes() + self.sessions.bytes() + self.changes.bytes()
    }

    /// Returns the memory used by keys, leases and the shard state, which the store cannot free on its own. This size
    /// determines whether the state is full.
    #[must_use]
    pub fn live_bytes(&self) -> usize {
        self.records.bytes() + self.leases.bytes() + self.shard.as_deref().map_or(0, Shard::bytes)
    }

    /// Returns whether the history takes the store well beyond `bytes_max`. Under heavy writes it can, because compaction,
    /// watchers and snapshots all keep recent changes for a while.
    #[must_use]
    pub fn history_overflows(&self, bytes_max: u64) -> bool {
        let room = bytes_max.saturating_sub(self.live_bytes() as u64);
        self.changes.bytes() as u64 > room.saturating_add(bytes_max / 8)
    }

    /// Returns about how much a command adds to the history. A put that keeps its key's value counts that value again.
    #[must_use]
    pub fn history_bytes_of(&self, command: &Command) -> usize {
        let footprints = command.txn().into_iter().flat_map(Txn::footprints);
        let keeping = footprints.filter(|it| it.grows && it.value.is_none());
        let kept = keeping.filter_map(|it| self.records.get(it.range.first()).map(Record::bytes));
        kept.fold(command.bytes(), usize::saturating_add)
    }

    /// Returns a breakdown of the store's memory use.
    #[must_use]
    pub fn memory(&self) -> StateMemory {
        StateMemory {
            keys: self.records.bytes() as u64,
            history: self.changes.bytes() as u64,
            sessions: self.sessions.bytes() as u64,
            leases: self.leases.bytes() as u64,
        }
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

    /// The revision that the state had at a time.
    ///
    /// # Errors
    /// Fails if the history does not reach back that far.
    pub fn revision_at(&self, time: Timestamp) -> Result<Revision, CommandError> {
        let found = self.changes.revision_at(time).map(|revision| revision.min(self.revision));
        found.ok_or(CommandError::Compacted { oldest: self.oldest() })
    }

    pub fn leases(&self) -> impl ExactSizeIterator<Item = (LeaseId, &Lease)> {
        self.leases.iter()
    }

    pub fn leases_of(&self, owner: &Name) -> impl Iterator<Item = (LeaseId, &Lease)> + use<'_> {
        self.leases.owned_by(owner)
    }

    #[must_use]
    pub fn lease(&self, lease: LeaseId) -> Option<&Lease> {
        self.leases.get(lease)
    }
}

impl Default for Store {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests;
