//! Checks the applied entries:
//!
//! * All nodes and observers apply the same entries, with the same results and the same resulting states.
//! * No change of an application is executed twice, whichever tokens it is sent with.
//! * A change that was reported as not applied is never executed.
//! * Applications receive the results that the nodes computed, and the cluster is never told to drop a result that an
//!   application is still waiting for.
//!
//! These properties also hold across recoveries. A change that only a source's uncommitted entries contain counts as
//! executed once the successor starts.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Answer;
use quorate_protocol::entry::{Entry, TokenId};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Fingerprint, Index};
use quorate_store::{ApplyResult, Store};

use super::FirstViolation;
use super::history::{self, History, Recovered};
use crate::figures::Figures;

/// Identifies a change from the application's point of view, across all its retries and tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ChangeId {
    pub(crate) client: usize,
    pub(crate) number: u64,
}

/// The entries that any node has applied, and their results.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    pub(super) wrong: FirstViolation,
    /// The history of each cluster, the oldest first.
    pub(crate) histories: Vec<History>,
    results: BTreeMap<EntryId, (ApplyResult, Option<Fingerprint>)>,
    /// The change for which each token was sent.
    changes: BTreeMap<TokenId, ChangeId>,
    /// The changes that were sent, and whose application has not yet received a final outcome.
    awaited: BTreeSet<ChangeId>,
    /// The entry that executed each change.
    executed: BTreeMap<ChangeId, EntryId>,
    /// The changes in the uncommitted entries that a recovery has kept.
    kept: BTreeSet<ChangeId>,
    refused: BTreeSet<ChangeId>,
    answers: BTreeMap<ChangeId, (Option<EntryId>, Answer)>,
    /// The number of duplicates that entered the log after their change had been executed.
    late_copies: u64,
}

impl Applied {
    pub(super) fn new(cluster: ClusterId, empty: Store) -> Self {
        Self { histories: vec![History::new(cluster, empty)], ..Self::default() }
    }

    /// Checks a recovery, and starts the history of its cluster.
    pub(super) fn recovered(&mut self, recovered: Recovered<'_>) {
        let history = match history::successor(&self.histories, recovered) {
            Ok(history) => history,
            Err(why) => return self.wrong.unless(false, || why),
        };
        for entry in history.fork.iter().flat_map(|fork| &fork.tail) {
            let Some(change) = self.change_of(entry) else { continue };
            self.wrong.unless(!self.refused.contains(&change), || {
                format!("{change:?} was refused, and is kept as {}", entry.id)
            });
            self.kept.insert(change);
        }
        self.histories.push(history);
    }

    /// Returns the history of the cluster that runs now.
    pub(crate) fn current(&self) -> &History {
        self.histories.last().expect("a run starts with a cluster")
    }

    /// Returns the number of the history that has an entry at this index.
    fn history_at(&self, index: Index) -> usize {
        self.histories.partition_point(|it| it.first.index < index) - 1
    }

    /// Records that a process starts to apply `entry` after `prev`. Returns whether it is the first process to do so.
    pub(crate) fn begins(&mut self, prev: EntryId, entry: &Entry) -> bool {
        let number = self.history_at(entry.id.index);
        let history = &mut self.histories[number];
        let at = history.count_through(prev.index);
        if let Some(known) = history.entries.get(at) {
            let before = at.checked_sub(1).map_or(history.first, |at| history.entries[at].id);
            self.wrong.unless(before == prev && known == entry, || {
                format!(
                    "{known:?} was applied after {before}, and elsewhere {entry:?} after {prev}"
                )
            });
            return false;
        }
        let last = history.last();
        self.wrong.unless(last == prev, || {
            format!("{entry:?} is applied after {prev}, not after {last}")
        });
        history.entries.push(entry.clone());
        true
    }

    /// Records that a process has finished applying an entry, and checks the result.
    pub(crate) fn ends(&mut self, store: &Store, result: &ApplyResult) {
        let entry_id = store.applied();
        // A fault may have flipped the highest bit.
        let fingerprint = store.fingerprint_at(entry_id.index).map(|it| Fingerprint(it.0 << 1));
        let seen = (result.clone(), fingerprint);
        if let Some(first) = self.results.get(&entry_id) {
            return self.wrong.unless(*first == seen, || {
                format!("{entry_id} gave {first:?}, and elsewhere {seen:?}")
            });
        }
        self.results.insert(entry_id, seen);
        let history = &self.histories[self.history_at(entry_id.index)];
        let entry = history.entries.get(history.count_through(entry_id.index) - 1);
        let Some(change) = entry.and_then(|entry| self.change_of(entry)) else { return };
        let earlier = self.executed.get(&change).copied();
        self.late_copies += u64::from(earlier.is_some());
        match result {
            ApplyResult::Answer(answered) if answered.entry_id == entry_id => {}
            ApplyResult::Outdated => {
                return self.wrong.unless(!self.awaited.contains(&change), || {
                    format!("{change:?} is awaited, but its token was closed before {entry_id}")
                });
            }
            _ => return,
        }
        let is_first = earlier.is_none() && !self.kept.contains(&change);
        self.wrong.unless(is_first, || {
            format!("{change:?} was executed as {earlier:?} and as {entry_id}")
        });
        self.wrong.unless(!self.refused.contains(&change), || {
            format!("{change:?} was refused, and executed as {entry_id}")
        });
        self.executed.insert(change, entry_id);
    }

    fn change_of(&self, entry: &Entry) -> Option<ChangeId> {
        Some(*self.changes.get(&entry.token?.id()).expect("only clients have tokens"))
    }

    /// Records that a client sends a change with this token.
    pub(crate) fn sent(&mut self, change: ChangeId, token: TokenId) {
        self.awaited.insert(change);
        let first = *self.changes.entry(token).or_insert(change);
        self.wrong.unless(first == change, || format!("{first:?} and {change:?} share {token:?}"));
    }

    /// Records that an application was told that its change was not applied. The change must then never be executed.
    pub(crate) fn refused(&mut self, change: ChangeId) {
        self.awaited.remove(&change);
        self.refused.insert(change);
        let executed = self.executed.get(&change);
        self.wrong.unless(executed.is_none() && !self.kept.contains(&change), || {
            format!("{change:?} was refused, and executed as {executed:?}")
        });
    }

    /// Records that an application has given up on a change whose outcome is unknown.
    pub(crate) fn given_up(&mut self, change: ChangeId) {
        self.awaited.remove(&change);
    }

    /// Records the result that an application received. `entry_id` is `None` for a failure.
    pub(crate) fn answered(&mut self, change: ChangeId, entry_id: Option<EntryId>, answer: Answer) {
        self.awaited.remove(&change);
        self.answers.insert(change, (entry_id, answer));
    }

    /// Returns the result that the nodes have computed for an entry.
    pub(super) fn result(&self, entry_id: EntryId) -> Option<&ApplyResult> {
        self.results.get(&entry_id).map(|(result, _)| result)
    }

    /// The newest entry that any node has begun to apply.
    pub(crate) fn newest(&self) -> Index {
        self.current().last().index
    }

    pub(crate) fn len(&self) -> usize {
        self.histories.iter().map(|it| it.entries.len()).sum()
    }

    pub(super) fn end(&mut self, figures: &mut Figures) {
        *figures.events.entry("late copy of a change").or_default() += self.late_copies;
        for (change, (entry_id, answer)) in &self.answers {
            let result = self.executed.get(change).map(|run| &self.results[run].0);
            let is_same = |result: &ApplyResult| {
                matches!(result, ApplyResult::Answer(stored)
                    if entry_id.is_none_or(|it| it == stored.entry_id) && stored.answer == *answer)
            };
            self.wrong.unless(result.is_some_and(is_same), || {
                format!("{change:?} got {answer:?} at {entry_id:?}, but gave {result:?}")
            });
        }
    }
}
