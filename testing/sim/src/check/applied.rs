//! All nodes apply the same entries, with the same answers and resulting states. No request runs twice, a refused
//! request never runs, and clients get the answers that the nodes computed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Answer;
use quorate_protocol::entry::{Entry, TokenId};
use quorate_protocol::ids::{Fingerprint, Index};
use quorate_protocol::version::Version;
use quorate_store::{ApplyResult, Store};

use super::FirstViolation;

/// What any node applied.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    pub(super) wrong: FirstViolation,
    entries: BTreeMap<Index, Entry>,
    results: BTreeMap<Index, (ApplyResult, Option<Fingerprint>)>,
    executed: BTreeMap<TokenId, Version>,
    refused: BTreeSet<TokenId>,
    answers: BTreeMap<TokenId, (Version, Answer)>,
}

impl Applied {
    /// A node begins to apply an entry. Returns whether it is the first node.
    pub(crate) fn begins(&mut self, entry: &Entry) -> bool {
        let index = entry.version.index;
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
        let (version, fingerprint) = (store.applied(), store.fingerprint_at(store.applied().index));
        let outcome = (result.clone(), fingerprint);
        let first = self.results.entry(version.index).or_insert_with(|| outcome.clone());
        self.wrong.unless(*first == outcome, || {
            format!("{version} gave {first:?}, and elsewhere {outcome:?}")
        });
        let token = self.entries.get(&version.index).and_then(|entry| entry.token);
        let Some(token) = token.map(|token| token.id()) else { return };
        if !matches!(result, ApplyResult::Answer(answered) if answered.version == version) {
            return;
        }
        let first = *self.executed.entry(token).or_insert(version);
        self.wrong.unless(first == version, || {
            format!("{token:?} was executed as {first} and as {version}")
        });
        self.wrong.unless(!self.refused.contains(&token), || {
            format!("{token:?} was refused, and executed as {version}")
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
    pub(crate) fn answered(&mut self, token: TokenId, version: Version, answer: Answer) {
        let now = (version, answer);
        let first = self.answers.entry(token).or_insert_with(|| now.clone());
        self.wrong.unless(*first == now, || format!("{token:?} got {first:?}, and then {now:?}"));
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn end(&mut self) {
        for (token, (version, answer)) in &self.answers {
            let result = self.results.get(&version.index);
            let is_same = matches!(result, Some((ApplyResult::Answer(answered), _))
                if answered.version == *version && answered.answer == *answer);
            let is_its_own = self.executed.get(token) == Some(version);
            self.wrong.unless(is_same && is_its_own, || {
                format!("{token:?} got {answer:?} at {version}, which gave {result:?}")
            });
        }
    }
}
