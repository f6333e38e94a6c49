//! The invariant checkers of the shard simulation.
//!
//! * `model`: one store without shards.
//! * `serial`: strict serializability, at most once, and leases.
//! * `watches`: rising revisions and complete watches.
//! * `owners`: one owner for each key, and the state at rest.
//! * `copies`: recovery keeps the newest copy of each key.
//!
//! A shard is *unavailable* from the moment when it loses data until it is resumed. The model cannot predict the keys
//! that depend on such a shard, so they become *unknown*. The model learns an unknown key's value from the first
//! available shard that serves the key without a lock. All other keys are checked throughout.

mod verdict;
mod model;
mod serial;
mod watches;
mod owners;
mod copies;

use std::collections::BTreeSet;

use quorate_protocol::command::{
    Answer, Command, CommandError, KeyChange, Range, ShardCommand, Txn, WatchPosition, WatchScope,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_store::Store;

pub(super) use model::Shown;
pub(super) use owners::Stores;
pub(super) use serial::{ChangeId, Reading};
pub(super) use verdict::{Verdict, require};
pub(super) use watches::FILLER_PREFIX;

use copies::Copies;
use owners::Served;
use serial::Serial;
use watches::{Event, Watches, is_filler};

pub(super) struct Checks {
    pub(super) serial: Serial,
    pub(super) watches: Watches,
    served: Served,
    copies: Copies,
    unavailable: BTreeSet<ShardId>,
    keys: Vec<Key>,
}

/// An entry that a shard has executed for the first time.
pub(super) struct Executed<'a> {
    pub(super) shard: ShardId,
    pub(super) command: &'a Command,
    /// The client change that the entry belongs to.
    pub(super) change: Option<ChangeId>,
    pub(super) answer: &'a Answer,
    pub(super) before: Before,
}

/// The state of a shard before an entry.
#[derive(Clone, Copy, Debug)]
pub(super) struct Before {
    pub(super) applied: EntryId,
    pub(super) revision: Revision,
    /// The start of the history.
    pub(super) oldest: Revision,
    pub(super) is_shard: bool,
}

impl Checks {
    pub(super) fn new(keys: Vec<Key>) -> Self {
        Self {
            serial: Serial::new(),
            watches: Watches::default(),
            served: Served::default(),
            copies: Copies::default(),
            unavailable: BTreeSet::new(),
            keys,
        }
    }

    /// Records that a shard has applied an entry, whether or not the entry was executed.
    pub(super) fn applied(&mut self, shard: ShardId, before: Before, store: &Store) {
        self.copies.follow(shard, before.applied, store.applied());
    }

    /// Records that a recovery has made a shard's state after the entry `source` the first state of a suspended shard.
    pub(super) fn recovered(&mut self, shard: ShardId, source: EntryId, first: EntryId) {
        self.copies.follow(shard, source, first);
        self.copies.suspend(shard);
        self.watches.events.push((shard, Event::Compacted));
    }

    pub(super) fn executed(&mut self, entry: &Executed<'_>, store: &Store) -> Verdict {
        let changes = new_changes(store, entry.before);
        self.track_copies(entry, store, &changes)?;
        self.note_event(entry, store);
        if self.unavailable.contains(&entry.shard) {
            self.executed_while_unavailable(entry);
            return Ok(());
        }
        self.update_model(entry, store)?;
        for change in &changes {
            self.watches.record(change)?;
            self.serial.written(change)?;
        }
        Ok(())
    }

    fn track_copies(
        &mut self,
        entry: &Executed<'_>,
        store: &Store,
        changes: &[KeyChange],
    ) -> Verdict {
        let &Executed { shard, command, before, .. } = entry;
        for change in changes {
            self.copies.change(shard, change);
        }
        if store.is_suspended() {
            self.copies.suspend(shard);
        }
        let Command::Shard(command) = command else { return Ok(()) };
        let has_changed = store.revision() != before.revision;
        match &**command {
            ShardCommand::Add { .. } if !before.is_shard => self.copies.found(shard, &self.keys),
            ShardCommand::Give(plan) if has_changed => self.copies.give(plan),
            ShardCommand::Take(slice) if has_changed => self.copies.take(slice, &self.keys)?,
            ShardCommand::Drop { number } => self.copies.drop_slice(shard, *number),
            ShardCommand::Resume { owned } if has_changed => {
                self.copies.resume((shard, store), owned, &self.keys)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Records an event that may interrupt a watch.
    fn note_event(&mut self, entry: &Executed<'_>, store: &Store) {
        let has_changed = store.revision() != entry.before.revision;
        let event = match entry.command {
            _ if store.oldest() != entry.before.oldest => Event::Compacted,
            Command::Compact { .. } => Event::Compacted,
            Command::Shard(command) if has_changed => match &**command {
                ShardCommand::Give(plan) => Event::Given(plan.range.clone()),
                ShardCommand::Take(slice) => Event::Taken(slice.range.clone()),
                ShardCommand::Resume { .. } => Event::Resumed,
                _ => return,
            },
            _ => return,
        };
        self.watches.events.push((entry.shard, event));
    }

    /// Handles an entry that a survivor's log contained, or that a suspended shard has executed. Only a commit decision
    /// can reach keys that are not unknown already.
    fn executed_while_unavailable(&mut self, entry: &Executed<'_>) {
        let (Some(change), Answer::Txn(_)) = (entry.change, entry.answer) else { return };
        self.serial.doubt(change);
        if matches!(entry.command, Command::Shard(it) if matches!(**it, ShardCommand::Commit { .. }))
        {
            self.forget(self.serial.keys_written_by(change, &self.keys));
        }
    }

    fn update_model(&mut self, entry: &Executed<'_>, store: &Store) -> Verdict {
        match (entry.command, entry.answer) {
            (Command::Txn(_), Answer::Txn(result)) if result.succeeded => self.commit(entry.change),
            (Command::Grant { lease, .. }, Answer::Done) => self.serial.grant(*lease),
            (Command::Revoke { lease, .. }, Answer::Txn(_)) => {
                self.serial.revoke(*lease, |key| store.owns_key(Some(key)).is_ok())
            }
            (
                Command::Revoke { key: Some(_), .. },
                Answer::Failed(CommandError::NoLease { lease }),
            ) => self.serial.lease_is_gone(*lease),
            (Command::Shard(command), answer) => match (&**command, answer) {
                (ShardCommand::Commit { .. }, Answer::Txn(result)) if result.succeeded => {
                    self.commit(entry.change)
                }
                (ShardCommand::Give(plan), Answer::Done) if self.unavailable.contains(&plan.to) => {
                    let given = self.keys.iter().filter(|key| plan.range.contains(key));
                    self.forget(given.cloned().collect());
                    Ok(())
                }
                _ => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// Applies a committed transaction to the model. Only the transactions that fill a store belong to no change.
    fn commit(&mut self, change: Option<ChangeId>) -> Verdict {
        let Some(change) = change else { return Ok(()) };
        if self.serial.is_doubtful(change) {
            self.forget(self.serial.keys_written_by(change, &self.keys));
            return self.serial.commit_doubtful(change);
        }
        self.serial.commit(change)
    }

    fn forget(&mut self, keys: Vec<Key>) {
        self.watches.forget(&keys);
        self.serial.forget(keys);
    }

    /// Records that a shard has lost data, or is suspended.
    pub(super) fn note_unavailable(&mut self, shard: ShardId) {
        if !self.unavailable.insert(shard) {
            return;
        }
        self.served.withdraw(shard);
        self.watches.events.push((shard, Event::Compacted));
        self.serial.lose(shard);
        let is_at_risk = |key: &&Key| {
            self.copies.keepers(key).contains(&shard) || self.serial.awaits_decision_of(key, shard)
        };
        self.forget(self.keys.iter().filter(is_at_risk).cloned().collect());
    }

    /// Records that an unavailable shard will never return.
    pub(super) fn note_gone(&mut self, shard: ShardId) {
        self.copies.lose_permanently(shard);
    }

    /// Checks a shard that serves requests from this state.
    pub(super) fn note_available(&mut self, shard: ShardId, store: &Store) -> Verdict {
        self.unavailable.remove(&shard);
        self.served.update(shard, store)?;
        for key in self.serial.model().unknown.clone() {
            if let Answer::Txn(found) = store.read(&Txn::get(key.clone())) {
                self.watches.learn(shard, key.clone());
                self.serial.learn(key, found.item());
            }
        }
        Ok(())
    }

    pub(super) fn owners(&self, stores: &Stores<'_>, range: &Range) -> Verdict {
        let model = self.serial.model();
        let is_known = |key: &&Key| range.contains(key) && !model.unknown.contains(key);
        self.keys.iter().filter(is_known).try_for_each(|key| owners::check_key(stores, key, model))
    }

    /// Checks the invariants of an idle system.
    pub(super) fn rest(&self, stores: &Stores<'_>) -> Verdict {
        owners::check_rest(stores, &self.keys)?;
        owners::check_reservations(stores)?;
        self.owners(stores, &Range::all())?;
        self.watches.are_complete()
    }
}

/// Returns the changes of the last entry. An entry that restarts the history has none.
fn new_changes(store: &Store, before: Before) -> Vec<KeyChange> {
    let after = WatchPosition { revision: before.revision, changes: 0 };
    let all = (&Range::all(), WatchScope::Changes);
    let (mut changes, _) = store.changes_after(after, all, usize::MAX).unwrap_or_default();
    changes.retain(|change| !is_filler(&change.key));
    changes
}
