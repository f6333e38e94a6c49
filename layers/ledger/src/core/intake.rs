//! Validates and bounds the other machines' messages for the current height before the voting library sees them.
//!
//! The library verifies nothing and stores everything, so this module filters its input. Votes must have valid
//! signatures, and proposals must come from the round's proposer. Messages for a future round are held back until `f +
//! 1` machines have reached that round.

use std::collections::{BTreeMap, BTreeSet};

use super::voting::{Input, Voting};
use crate::format::{Evidence, Polka, Proposal, Seat, Signed, Vote, VoteKind};

/// Buffers the votes and proposals that arrived for future rounds. For each machine, only the messages of one round are
/// kept.
#[derive(Debug, Default)]
pub(super) struct Intake {
    votes: BTreeMap<(Seat, VoteKind), Vote>,
    proposals: BTreeMap<Seat, Proposal>,
    /// The evidence found since the caller last drained this list.
    pub(super) evidence: Vec<Evidence>,
}

enum Novelty {
    New,
    Known,
    Forged,
}

impl Intake {
    /// Returns the votes that are ready for the voting library, and buffers the votes for future rounds.
    pub(super) fn votes(&mut self, voting: &Voting, votes: &[Vote]) -> Vec<Vote> {
        let mut all = Vec::new();
        for (at, vote) in votes.iter().enumerate() {
            // An honest machine sends only valid votes, of at most two rounds. Ignore the rest of any other message,
            // because signatures are expensive to check.
            let is_surplus = votes[..at].iter().filter(|it| it.seat == vote.seat).count() >= 4;
            match self.novelty(voting, vote) {
                _ if is_surplus => break,
                Novelty::Forged => break,
                Novelty::New => all.push(*vote),
                Novelty::Known => {}
            }
        }
        all.extend(std::mem::take(&mut self.votes).into_values());
        let mut present: BTreeMap<u32, BTreeSet<Seat>> = BTreeMap::new();
        for vote in &all {
            present.entry(vote.round).or_default().insert(vote.seat);
        }
        present.retain(|_, seats| seats.len() >= voting.file().weak_quorum());
        let reached = present.into_keys().fold(voting.round(), u32::max);
        // Sort by ascending round, so that each machine's newest vote is the one that stays buffered.
        all.sort_by_key(|vote| vote.round);
        for vote in all.extract_if(.., |vote| vote.round > reached) {
            self.votes.insert((vote.seat, vote.kind), vote);
        }
        all
    }

    fn novelty(&mut self, voting: &Voting, vote: &Vote) -> Novelty {
        let early = self.votes.get(&(vote.seat, vote.kind)).filter(|it| it.round == vote.round);
        let known = voting.vote(vote.round, vote.kind, vote.seat).or(early).copied();
        let height = voting.height();
        match known {
            Some(first) if first.block == vote.block => Novelty::Known,
            _ if !vote.is_signed(height, voting.file()) => Novelty::Forged,
            Some(first) => {
                self.accuse(voting, vote.seat, [first.signed(height), vote.signed(height)]);
                Novelty::Known
            }
            None => Novelty::New,
        }
    }

    pub(super) fn polka(&mut self, voting: &Voting, polka: Polka) -> Option<Input> {
        let round = polka.prevotes.round;
        let height = voting.height();
        if voting.polka(round, polka.block).is_some() || !polka.prevotes.has_quorum(voting.file()) {
            return None;
        }
        for vote in polka.prevotes.votes(VoteKind::Prevote, polka.block) {
            let known = voting.vote(round, vote.kind, vote.seat);
            if known != Some(&vote) && !vote.is_signed(height, voting.file()) {
                return None;
            }
            if let Some(first) = known.filter(|first| first.block != vote.block) {
                self.accuse(voting, vote.seat, [first.signed(height), vote.signed(height)]);
            }
        }
        Some(Input::Polka(polka))
    }

    /// Returns the proposal if it is ready for the voting library. The caller must still validate the proposed block.
    pub(super) fn proposal(&mut self, voting: &Voting, proposal: Proposal) -> Option<Proposal> {
        let round = proposal.round;
        let signed = proposal.signed();
        let known = voting.proposals(round);
        let is_known = known.iter().any(|it| it.block.hash() == proposal.block.hash());
        let fits = proposal.block.height == voting.height()
            && proposal.polka_round.is_none_or(|earlier| earlier < round);
        let seat = voting.proposer(round);
        let file = voting.file();
        let key = file.member(seat)?.key;
        if is_known || !fits || !signed.statement.is_signed(file.id(), &key, &signed.signature) {
            return None;
        }
        if round > voting.round() {
            self.proposals.insert(seat, proposal);
            return None;
        }
        let Some(first) = known.first() else { return Some(proposal) };
        self.accuse(voting, seat, [first.signed(), signed]);
        // Accept a second proposal only if it has a polka. A round has at most one polka, unless more than `f` machines
        // lie.
        let is_certified =
            known.len() == 1 && voting.polka(round, *proposal.block.hash()).is_some();
        is_certified.then_some(proposal)
    }

    /// Removes and returns a buffered proposal whose round has been reached.
    pub(super) fn due_proposal(&mut self, voting: &Voting) -> Option<Proposal> {
        let mut due = self.proposals.extract_if(.., |_, it| it.round <= voting.round());
        due.next().map(|(_, proposal)| proposal)
    }

    fn accuse(&mut self, voting: &Voting, seat: Seat, signed: [Signed; 2]) {
        let member = voting.file().member(seat);
        self.evidence.extend(member.map(|member| Evidence { key: member.key, signed }));
    }
}
