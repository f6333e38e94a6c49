//! All nodes apply the same entries, with the same answers and resulting states. No request runs twice, a refused
//! request never runs, and clients get the answers that the nodes computed.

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
    entries: BTreeMap<Index, Entry>,
    results: BTreeMap<Index, (ApplyResult, Option<Fingerprint>)>,
    executed: BTreeMap<TokenId, EntryId>,
    refused: BTreeSet<TokenId>,
    answers: BTreeMap<TokenId, (EntryId, Answer)>,
}

impl Applied {
    /// A node begins to apply an entry. Returns whether it is the first node.
    pub(crate) fn begins(&mut self, entry: &Entry) -> bool {
        let index = entry.id.index;
        let Some(before) = self.entries.get(&index) else {
            self.entries.insert(index, entry.clone());
            return true;
        };
        self.wrong
            .unless(before == entry, || format!("{before:?} was applied, and elsewhere {entry:?}"));
        false
    }

    /// The node has applied the entry.
    pub(crate) fn ends(&mut self, store: &Store, result: &ApplyResult) {
        let (entry_id, fingerprint) =
            (store.applied(), store.fingerprint_at(store.applied().index));
        let seen = (result.clone(), fingerprint);
        let first = self.results.entry(entry_id.index).or_insert_with(|| seen.clone());
        self.wrong.unless(*first == seen, || {
            format!("{entry_id} gave {first:?}, and elsewhere {seen:?}")
        });
        let token = self.entries.get(&entry_id.index).and_then(|entry| entry.token);
        let Some(token) = token.map(|token| token.id()) else { return };
        if !matches!(result, ApplyResult::Answer(answered) if answered.entry_id == entry_id) {
            return;
        }
        let first = *self.executed.entry(token).or_insert(entry_id);
        self.wrong.unless(first == entry_id, || {
            format!("{token:?} was executed as {first} and as {entry_id}")
        });
        self.wrong.unless(!self.refused.contains(&token), || {
            format!("{token:?} was refused, and executed as {entry_id}")
        });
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

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    /// Each entry with what it gave.
    pub(super) fn results(&self) -> impl Iterator<Item = (&Entry, &ApplyResult)> {
        self.results.iter().map(|(index, (result, _))| (&self.entries[index], result))
    }

    /// The newest entry that any node has begun to apply.
    pub(crate) fn newest(&self) -> Index {
        self.entries.keys().next_back().copied().unwrap_or_default()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn end(&mut self) {
        for (token, (entry_id, answer)) in &self.answers {
            let result = self.results.get(&entry_id.index);
            let is_same = matches!(result, Some((ApplyResult::Answer(answered), _))
                if answered.entry_id == *entry_id && answered.answer == *answer);
            let is_its_own = self.executed.get(token) == Some(entry_id);
            self.wrong.unless(is_same && is_its_own, || {
                format!("{token:?} got {answer:?} at {entry_id}, which gave {result:?}")
            });
        }
    }
}
