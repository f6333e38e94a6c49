//! All nodes and observers apply the same entries, with the same answers and resulting states. No request runs twice, a
//! refused request never runs, and clients get the answers that the nodes computed.
//!
//! The applied entries form one chain. Each time the operator abandons data, it may fork once. A *history* is the path
//! from the first entry to the end of a branch.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Answer;
use quorate_protocol::entry::{Entry, TokenId};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Fingerprint, Index};
use quorate_store::{ApplyResult, Store};

use super::FirstViolation;

/// What any node applied.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    pub(super) wrong: FirstViolation,
    /// How often the chain may still fork.
    pub(super) forks_left: u32,
    /// Each entry with the one before it.
    entries: BTreeMap<EntryId, (EntryId, Entry)>,
    /// The last entry of each history.
    ends: BTreeSet<EntryId>,
    results: BTreeMap<EntryId, (ApplyResult, Option<Fingerprint>)>,
    executed: BTreeMap<TokenId, EntryId>,
    refused: BTreeSet<TokenId>,
    answers: BTreeMap<TokenId, (EntryId, Answer)>,
}

impl Applied {
    /// A process begins to apply an entry, after `prev`. Returns whether it is the first one.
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

    /// The process has applied the entry.
    pub(crate) fn ends(&mut self, store: &Store, result: &ApplyResult) {
        let entry_id = store.applied();
        let seen = (result.clone(), store.fingerprint_at(entry_id.index));
        if let Some(first) = self.results.get(&entry_id) {
            return self.wrong.unless(*first == seen, || {
                format!("{entry_id} gave {first:?}, and elsewhere {seen:?}")
            });
        }
        self.results.insert(entry_id, seen);
        let Some(token) = self.token_of(entry_id) else { return };
        if !matches!(result, ApplyResult::Answer(answered) if answered.entry_id == entry_id) {
            return;
        }
        // If its first run was abandoned, a request may run again.
        if let Some(first) = self.executed.insert(token, entry_id) {
            let is_abandoned = self.back_from(entry_id).all(|entry| entry.id != first);
            self.wrong.unless(is_abandoned, || {
                format!("{token:?} was executed as {first} and as {entry_id}")
            });
        }
        self.wrong.unless(!self.refused.contains(&token), || {
            format!("{token:?} was refused, and executed as {entry_id}")
        });
    }

    fn token_of(&self, entry_id: EntryId) -> Option<TokenId> {
        Some(self.entries.get(&entry_id)?.1.token?.id())
    }

    /// This entry, and all before it.
    fn back_from(&self, entry_id: EntryId) -> impl Iterator<Item = &Entry> {
        let last = self.entries.get(&entry_id);
        std::iter::successors(last, |(prev, _)| self.entries.get(prev)).map(|(_, entry)| entry)
    }

    /// Every attempt of a request was refused, so it must never run.
    pub(crate) fn refused(&mut self, token: TokenId) {
        self.refused.insert(token);
        let executed = self.executed.get(&token);
        self.wrong.unless(executed.is_none(), || {
            format!("{token:?} was refused, and executed as {executed:?}")
        });
    }

    /// A client got this answer.
    pub(crate) fn answered(&mut self, token: TokenId, entry_id: EntryId, answer: Answer) {
        let now = (entry_id, answer);
        let first = self.answers.entry(token).or_insert_with(|| now.clone());
        self.wrong.unless(*first == now, || format!("{token:?} got {first:?}, and then {now:?}"));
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

    /// Each entry with what it gave.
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

    pub(super) fn end(&mut self) {
        for (token, (entry_id, answer)) in &self.answers {
            let result = self.results.get(entry_id);
            let is_same = matches!(result, Some((ApplyResult::Answer(answered), _))
                if answered.entry_id == *entry_id && answered.answer == *answer);
            let is_its_own = self.token_of(*entry_id) == Some(*token);
            self.wrong.unless(is_same && is_its_own, || {
                format!("{token:?} got {answer:?} at {entry_id}, which gave {result:?}")
            });
        }
    }
}
