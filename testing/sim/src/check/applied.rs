//! Checks the applied entries:
//!
//! * All nodes and observers apply the same entries, with the same results and the same resulting states.
//! * No change of an application is executed twice, whichever tokens it is sent with.
//! * A change that was reported as not applied is never executed.
//! * Applications receive the results that the nodes computed, and the cluster is never told to drop a result that an
//!   application is still waiting for.
//!
//! The applied entries form one chain, which may fork once each time the operator abandons data. A *history* is the
//! path from the first entry to the end of a branch. The revisions of a history are higher than those of all earlier
//! histories.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Answer;
use quorate_protocol::entry::{Entry, TokenId};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Fingerprint, Incarnation, Index, Revision};
use quorate_store::{ApplyResult, Store};

use super::FirstViolation;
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
    /// The number of further forks that are allowed in the chain of applied entries.
    pub(super) forks_left: u32,
    /// Each applied entry, with the id of its predecessor.
    entries: BTreeMap<EntryId, (EntryId, Entry)>,
    /// The last entry of each history.
    ends: BTreeSet<EntryId>,
    results: BTreeMap<EntryId, (ApplyResult, Option<Fingerprint>)>,
    /// The entries that have a result, in the order in which they were first applied.
    finished: Vec<EntryId>,
    /// The change for which each token was sent.
    changes: BTreeMap<TokenId, ChangeId>,
    /// The changes that were sent, and whose application has not yet received a final outcome.
    awaited: BTreeSet<ChangeId>,
    /// The entries that executed each change: at most one in each history.
    executed: BTreeMap<ChangeId, Vec<EntryId>>,
    refused: BTreeSet<ChangeId>,
    answers: BTreeMap<ChangeId, (Option<EntryId>, Answer)>,
    /// The number of duplicates that entered the log after their change had been executed.
    late_copies: u64,
    /// Whether to check that revisions never repeat. This guarantee needs sufficiently accurate clocks.
    pub(crate) checks_revisions: bool,
    /// The lowest and highest revision that client changes produced in each incarnation.
    revisions: BTreeMap<Incarnation, (Revision, Revision)>,
}

impl Applied {
    /// Records that a process starts to apply `entry` after `prev`. Returns whether it is the first process to do so.
    pub(crate) fn begins(&mut self, prev: EntryId, entry: &Entry) -> bool {
        if let Some(before) = self.entries.get(&entry.id) {
            self.wrong.unless(before.0 == prev && before.1 == *entry, || {
                format!("{before:?} was applied, and elsewhere {entry:?} after {prev}")
            });
            return false;
        }
        if !self.ends.remove(&prev) && !self.entries.is_empty() {
            self.wrong.unless(self.forks_left > 0, || {
                format!("{entry:?} is applied after {prev}, and elsewhere another entry")
            });
            self.forks_left = self.forks_left.saturating_sub(1);
        }
        self.ends.insert(entry.id);
        self.entries.insert(entry.id, (prev, entry.clone()));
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
        self.finished.push(entry_id);
        let Some(change) = self.change_of(entry_id) else { return };
        let earlier = self.executed.get(&change).map_or(&[][..], Vec::as_slice);
        self.late_copies += u64::from(!earlier.is_empty());
        match result {
            ApplyResult::Answer(answered) if answered.entry_id == entry_id => {}
            ApplyResult::Outdated => {
                return self.wrong.unless(!self.awaited.contains(&change), || {
                    format!("{change:?} is awaited, but its token was closed before {entry_id}")
                });
            }
            _ => return,
        }
        if self.checks_revisions {
            let revision = store.revision();
            let (lowest, highest) =
                self.revisions.entry(store.incarnation()).or_insert((revision, revision));
            *lowest = revision.min(*lowest);
            *highest = revision.max(*highest);
        }
        // A change is allowed to execute again only if the operator abandoned the history that contains its first
        // execution.
        let is_first =
            earlier.is_empty() || self.back_from(entry_id).all(|it| !earlier.contains(&it.id));
        self.wrong.unless(is_first, || {
            format!("{change:?} was executed as {earlier:?} and as {entry_id}")
        });
        self.wrong.unless(!self.refused.contains(&change), || {
            format!("{change:?} was refused, and executed as {entry_id}")
        });
        self.executed.entry(change).or_default().push(entry_id);
    }

    fn change_of(&self, entry_id: EntryId) -> Option<ChangeId> {
        let token = self.entries.get(&entry_id)?.1.token?;
        Some(*self.changes.get(&token.id()).expect("only clients have tokens"))
    }

    /// Iterates backwards over this entry and all its predecessors.
    pub(crate) fn back_from(&self, entry_id: EntryId) -> impl Iterator<Item = &Entry> {
        let last = self.entries.get(&entry_id);
        std::iter::successors(last, |(prev, _)| self.entries.get(prev)).map(|(_, entry)| entry)
    }

    /// Returns the entry that was the `number`th to be applied anywhere, and the id of its predecessor.
    pub(crate) fn nth(&self, number: usize) -> Option<&(EntryId, Entry)> {
        self.entries.get(self.finished.get(number)?)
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
        self.wrong.unless(executed.is_none(), || {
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

    /// The entries of each history, in order.
    pub(super) fn histories(&self) -> Vec<Vec<&Entry>> {
        let history = |end: &EntryId| {
            let mut entries: Vec<_> = self.back_from(*end).collect();
            entries.reverse();
            entries
        };
        self.ends.iter().map(history).collect()
    }

    /// Returns each applied entry with its result.
    pub(super) fn results(&self) -> impl Iterator<Item = (&Entry, &ApplyResult)> {
        self.results.iter().map(|(entry_id, (result, _))| (&self.entries[entry_id].1, result))
    }

    /// The newest entry that any node has begun to apply.
    pub(crate) fn newest(&self) -> Index {
        self.ends.last().map(|end| end.index).unwrap_or_default()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn end(&mut self, figures: &mut Figures) {
        *figures.events.entry("late copy of a change").or_default() += self.late_copies;
        for (older, newer) in self.revisions.iter().zip(self.revisions.iter().skip(1)) {
            figures.count("jump of revisions checked");
            let (_, highest) = older.1;
            let (lowest, _) = newer.1;
            self.wrong.unless(highest < lowest, || format!("revisions fall: {older:?}, {newer:?}"));
        }
        for (change, (entry_id, answer)) in &self.answers {
            let runs = self.executed.get(change).into_iter().flatten();
            let results: Vec<_> = runs.map(|run| &self.results[run].0).collect();
            let is_same = |result: &&ApplyResult| {
                matches!(result, ApplyResult::Answer(stored)
                    if entry_id.is_none_or(|it| it == stored.entry_id) && stored.answer == *answer)
            };
            self.wrong.unless(results.iter().any(is_same), || {
                format!("{change:?} got {answer:?} at {entry_id:?}, but gave {results:?}")
            });
        }
    }
}
