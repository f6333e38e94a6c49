//! The invariant checkers of the shard simulation.
//!
//! * `model`: one store without shards.
//! * `serial`: strict serializability, at most once, and leases.
//! * `watches`: rising revisions and complete watches.
//! * `owners`: one owner for each key, and the state at rest.

mod verdict;
mod model;
mod serial;
mod watches;
mod owners;

use quorate_protocol::command::{
    Answer, Command, CommandError, Range, ShardCommand, WatchPosition, WatchScope,
};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_store::Store;

pub(super) use model::Shown;
pub(super) use owners::Stores;
pub(super) use serial::{ChangeId, Reading};
pub(super) use verdict::{Verdict, require};
pub(super) use watches::FILLER_PREFIX;

use serial::Serial;
use watches::{Event, Watches, is_filler};

pub(super) struct Checks {
    pub(super) serial: Serial,
    pub(super) watches: Watches,
    keys: Vec<Key>,
}

/// An entry that a shard has executed for the first time.
pub(super) struct Executed<'a> {
    pub(super) shard: ShardId,
    pub(super) command: &'a Command,
    /// The client change that the entry belongs to.
    pub(super) change: Option<ChangeId>,
    pub(super) answer: &'a Answer,
    /// The shard's revision before the entry.
    pub(super) before: Revision,
}

impl Checks {
    pub(super) fn new(keys: Vec<Key>) -> Self {
        Self { serial: Serial::new(), watches: Watches::default(), keys }
    }

    pub(super) fn executed(&mut self, entry: &Executed<'_>, store: &Store) -> Verdict {
        let &Executed { shard, command, change, answer, before } = entry;
        let has_changed = store.revision() != before;
        let mut note = |event| self.watches.events.push((shard, event));
        match (command, answer) {
            (Command::Txn(_), Answer::Txn(result)) if result.succeeded => self.commit(change)?,
            (Command::Grant { lease, .. }, Answer::Done) => self.serial.grant(*lease)?,
            (Command::Revoke { lease, .. }, Answer::Txn(_)) => self.serial.revoke(*lease)?,
            (
                Command::Revoke { key: Some(_), .. },
                Answer::Failed(CommandError::NoLease { lease }),
            ) => {
                self.serial.lease_is_gone(*lease)?;
            }
            (Command::Compact { .. }, _) => note(Event::Compacted),
            (Command::Shard(command), _) => match (&**command, answer) {
                (ShardCommand::Commit { .. }, Answer::Txn(result)) if result.succeeded => {
                    self.commit(change)?;
                }
                (ShardCommand::Give(plan), _) if has_changed => {
                    note(Event::Given(plan.range.clone()));
                }
                (ShardCommand::Take(slice), _) if has_changed => {
                    note(Event::Taken(slice.range.clone()));
                }
                _ => {}
            },
            _ => {}
        }
        if has_changed { self.record_changes(store, before) } else { Ok(()) }
    }

    /// Applies a committed transaction to the model. Only the transactions that fill a store belong to no change.
    fn commit(&mut self, change: Option<ChangeId>) -> Verdict {
        change.map_or(Ok(()), |change| self.serial.commit(change))
    }

    /// Records the store's new changes. Checks that each key has the same sequence of changes as in the model.
    fn record_changes(&mut self, store: &Store, after: Revision) -> Verdict {
        let after = WatchPosition { revision: after, changes: 0 };
        let all = (&Range::all(), WatchScope::Changes);
        let (changes, _) = store.changes_after(after, all, usize::MAX).expect("they are new");
        for change in changes.into_iter().filter(|change| !is_filler(&change.key)) {
            self.watches.record(&change)?;
            let made = &self.watches.changes[&change.key];
            let expected =
                self.serial.written.get(&change.key).and_then(|it| it.get(made.len() - 1));
            require(expected == made.last().map(|(_, value)| value), "serializable", || {
                format!("{} becomes {:?}, not {expected:?}", change.key, made.last())
            })?;
        }
        Ok(())
    }

    pub(super) fn owners(&self, stores: &Stores<'_>, range: &Range) -> Verdict {
        let mut keys = self.keys.iter().filter(|key| range.contains(key));
        keys.try_for_each(|key| owners::check_key(stores, key, self.serial.model()))
    }

    /// Checks the final invariants that hold even if data was lost.
    pub(super) fn rest(&self, stores: &Stores<'_>) -> Verdict {
        owners::check_rest(stores, &self.keys)
    }

    /// Checks the final invariants that hold only if no data was lost.
    pub(super) fn nothing_lost(&self, stores: &Stores<'_>) -> Verdict {
        owners::check_reservations(stores)?;
        self.owners(stores, &Range::all())?;
        self.watches.are_complete()
    }
}
