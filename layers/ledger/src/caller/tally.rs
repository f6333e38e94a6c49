//! The replies to one question, over all its rounds.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::Revision;
use serde::Serialize;

use super::session::LedgerSession;
use crate::format::{Executed, Hash, Request, Seat, Signature, encode, leaf};

#[derive(Debug, Default)]
pub(super) struct ReplyTally {
    /// The machines that gave each answer, keyed by the answer's hash. A machine adds at most one answer per round.
    answers: BTreeMap<Hash, BTreeSet<Seat>>,
    /// The answer to an ordered request that each machine has signed.
    signed: BTreeMap<Seat, (Executed, Signature)>,
    /// The newest revision that each machine claims.
    revisions: BTreeMap<Seat, Revision>,
    /// The revisions at which the machines have answered a read.
    read_at: BTreeSet<(Revision, Seat)>,
    /// The error of the last call to each machine, or `None` if the machine replied.
    last: BTreeMap<Seat, Option<String>>,
    /// The machines whose call in this round has finished. The value is `true` if the machine replied, and `false` if
    /// the call failed.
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

    /// Returns the number of calls in this round that have ended.
    pub(super) fn ended(&self) -> usize {
        self.this_round.len()
    }

    /// Returns the number of calls in this round that ended with a reply.
    pub(super) fn replied(&self) -> usize {
        self.this_round.values().filter(|has_replied| **has_replied).count()
    }

    /// Returns the number of machines whose last completed call returned a reply.
    pub(super) fn answering(&self) -> usize {
        self.last.values().filter(|failure| failure.is_none()).count()
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = (Seat, &str)> {
        self.last.iter().filter_map(|(seat, failure)| Some((*seat, failure.as_deref()?)))
    }

    /// Counts an answer, and returns all machines that have given it.
    pub(super) fn count(&mut self, from: Seat, answer: &impl Serialize) -> Vec<Seat> {
        let agreed = self.answers.entry(Hash::of(&[&encode(answer)])).or_default();
        agreed.insert(from);
        agreed.iter().copied().collect()
    }

    /// Counts the answer to an ordered request, and returns all machines that have given it, with their signatures. An
    /// answer without a valid proof and signature is ignored.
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

    /// Returns the newest revision that `quorum` machines claim to have. With a quorum of `f + 1`, at least one honest
    /// machine has that revision.
    pub(super) fn common_revision(&self, quorum: usize) -> Option<Revision> {
        let mut claimed: Vec<_> = self.revisions.values().copied().collect();
        claimed.sort_unstable();
        claimed.into_iter().rev().nth(quorum - 1)
    }

    pub(super) fn note_read(&mut self, from: Seat, at: Revision) {
        self.read_at.insert((at, from));
    }

    /// Returns the machines that answered a read at revision `at` but are not in `agreed`. Their results differ from
    /// the agreed result.
    pub(super) fn read_otherwise(&self, at: Revision, agreed: &[Seat]) -> Vec<Seat> {
        let same = self.read_at.iter().filter(|(revision, _)| *revision == at);
        same.map(|(_, seat)| *seat).filter(|seat| !agreed.contains(seat)).collect()
    }
}
