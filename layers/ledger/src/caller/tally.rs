//! The replies to one question, over all its rounds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::Revision;
use serde::Serialize;

use super::session::LedgerSession;
use crate::format::{Executed, Hash, Request, Seat, Signature, encode, leaf};

#[derive(Debug, Default)]
pub(super) struct ReplyTally {
    /// Who has given each answer, by its hash. A machine adds at most one in each round.
    answers: BTreeMap<Hash, BTreeSet<Seat>>,
    /// The answer to an ordered request that each machine has signed.
    signed: BTreeMap<Seat, (Executed, Signature)>,
    /// The newest revision that each machine claims.
    revisions: BTreeMap<Seat, Revision>,
    /// The revisions that they have answered a read at.
    read_at: BTreeSet<(Revision, Seat)>,
    /// Why the last call to each machine has failed; `None` if it has replied.
    last: BTreeMap<Seat, Option<String>>,
    /// The same for this round: whether it has replied.
    this_round: BTreeMap<Seat, bool>,
}

impl ReplyTally {
    pub(super) fn begin_round(&mut self) {
        self.this_round.clear();
    }

    pub(super) fn hear(&mut self, from: Seat, failure: Option<&String>) {
        self.this_round.insert(from, failure.is_none());
        self.last.insert(from, failure.cloned());
    }

    /// How many calls of this round have ended.
    pub(super) fn ended(&self) -> usize {
        self.this_round.len()
    }

    /// How many of those have ended with a reply.
    pub(super) fn replied(&self) -> usize {
        self.this_round.values().filter(|has_replied| **has_replied).count()
    }

    /// How many machines have replied to their last call that has ended.
    pub(super) fn answering(&self) -> usize {
        self.last.values().filter(|failure| failure.is_none()).count()
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = (Seat, &str)> {
        self.last.iter().filter_map(|(seat, failure)| Some((*seat, failure.as_deref()?)))
    }

    /// Counts an answer, and returns all who have given it.
    pub(super) fn count(&mut self, from: Seat, answer: &impl Serialize) -> Vec<Seat> {
        let agreed = self.answers.entry(Hash::of(&[&encode(answer)])).or_default();
        agreed.insert(from);
        agreed.iter().copied().collect()
    }

    /// The same for an ordered request, with their signatures. One without a true proof and signature counts for nothing.
    pub(super) fn count_executed(
        &mut self,
        session: &mut LedgerSession,
        request: &Request,
        from: Seat,
        executed: &Executed,
    ) -> Vec<(Seat, Signature)> {
        let Executed { height, outcomes, index, proof, head, signature } = executed;
        let unsigned = Executed { signature: Signature([0; 64]), ..executed.clone() };
        let is_included = self.signed.values().any(|(checked, _)| *checked == unsigned)
            || head.includes(*index, &leaf(*height, request.id(), outcomes), proof);
        if !is_included || !session.is_signed(from, *head, *signature) {
            session.suspect([from]);
            return Vec::new();
        }
        self.signed.insert(from, (unsigned.clone(), *signature));
        let agreed = self.signed.iter().filter(|(_, (theirs, _))| *theirs == unsigned);
        agreed.map(|(seat, (_, signature))| (*seat, *signature)).collect()
    }

    pub(super) fn signed_otherwise(&self, agreed: &[(Seat, Signature)]) -> Vec<Seat> {
        let signed = self.signed.keys().copied();
        signed.filter(|seat| agreed.iter().all(|(other, _)| other != seat)).collect()
    }

    pub(super) fn note_revision(&mut self, from: Seat, revision: Revision) {
        self.revisions.insert(from, revision);
    }

    /// The newest revision that `quorum` machines claim to have. With `f + 1`, an honest one has it.
    pub(super) fn common_revision(&self, quorum: usize) -> Option<Revision> {
        let mut claimed: Vec<_> = self.revisions.values().copied().collect();
        claimed.sort_unstable();
        claimed.into_iter().rev().nth(quorum - 1)
    }

    pub(super) fn note_read(&mut self, from: Seat, at: Revision) {
        self.read_at.insert((at, from));
    }

    /// Those that have read something else at the same revision.
    pub(super) fn read_otherwise(&self, at: Revision, agreed: &[Seat]) -> Vec<Seat> {
        let same = self.read_at.iter().filter(|(revision, _)| *revision == at);
        same.map(|(_, seat)| *seat).filter(|seat| !agreed.contains(seat)).collect()
    }
}
