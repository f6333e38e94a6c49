//! A machine's role in ordering blocks: it handles the other machines' messages, runs its timers, and makes proposals.

use quorate_protocol::time::Millis;

use super::LedgerMachine;
use super::event::{Effect, Voted};
use super::voting::{Input, Output, Timer, Voting};
use crate::format::{
    Block, Gossip, Hash, Height, MACHINES_MAX, Message, Polka, Proposal, PublicKey, Vote, VoteKind,
};

/// Votes and proposals are sent again once a height has taken this long.
const RESEND_AFTER: Millis = Millis(100);

impl LedgerMachine {
    pub(super) fn receive(&mut self, from: &PublicKey, message: Message) {
        let height = self.state.next_height();
        match message.gossip {
            _ if !self.peers.contains(from) => {}
            Gossip::Requests(requests) => requests.iter().for_each(|it| drop(self.admit(it))),
            Gossip::Heartbeat { round, proposals } if message.height == height => {
                self.resend(from, round, &proposals);
            }
            Gossip::Heartbeat { .. } => {}
            _ if message.height > height => self.peers.hold(from, message),
            _ if message.height < height => {}
            // Any of these steps can decide the block, which advances the height. The remaining steps then do nothing.
            Gossip::Proposal(proposal, polka) => {
                self.take_polka(height, polka);
                self.take_proposal(height, proposal);
            }
            Gossip::Votes(votes, polka) => {
                self.take_polka(height, polka);
                self.take_votes(height, &votes);
            }
        }
    }

    /// Processes the buffered messages whose height or round has now been reached.
    pub(super) fn take_due(&mut self) {
        loop {
            let height = self.state.next_height();
            self.take_votes(height, &[]);
            let voting = self.voting.as_ref();
            if let Some(proposal) = voting.and_then(|voting| self.intake.due_proposal(voting)) {
                self.take_proposal(height, proposal);
            } else if let Some((from, message)) = self.peers.take_due(self.state.next_height()) {
                self.receive(&from, message);
            } else {
                return;
            }
        }
    }

    fn take_polka(&mut self, height: Height, polka: Option<Polka>) {
        let Some((voting, polka)) = at(&self.voting, height).zip(polka) else { return };
        if let Some(input) = self.intake.polka(voting, polka) {
            self.log_and_run(height, input);
        }
    }

    fn take_votes(&mut self, height: Height, votes: &[Vote]) {
        let Some(voting) = at(&self.voting, height) else { return };
        let votes = self.intake.votes(voting, votes);
        self.keep_evidence();
        for vote in votes {
            self.log_and_run(height, Input::Vote(vote));
        }
    }

    fn take_proposal(&mut self, height: Height, proposal: Proposal) {
        let Some(voting) = at(&self.voting, height) else { return };
        let Some(proposal) = self.intake.proposal(voting, proposal) else { return };
        // Validate the round recorded in the block, because it determines which proposers are skipped later. If the
        // block has a polka, honest machines have already validated that round.
        let names_its_round = match proposal.polka_round {
            None => proposal.block.round == proposal.round,
            Some(earlier) => proposal.block.round <= earlier,
        };
        let is_known = |request: &_| self.pool.has(request);
        let is_valid = names_its_round && self.state.check(&proposal.block, is_known).is_ok();
        self.log_and_run(height, Input::Proposal { proposal, is_valid });
    }

    fn keep_evidence(&mut self) {
        for evidence in std::mem::take(&mut self.intake.evidence) {
            if !self.evidence.contains_key(&evidence.key) && self.evidence.len() < 4 * MACHINES_MAX
            {
                self.effects.push(Effect::Accuse(evidence.clone()));
                self.evidence.insert(evidence.key, evidence);
            }
        }
    }

    fn log_and_run(&mut self, height: Height, input: Input) {
        self.keep_evidence();
        if at(&self.voting, height).is_some() {
            self.effects.push(Effect::Log(height, input.clone()));
            self.inputs += 1;
            self.progress += 1;
            self.run(height, input);
        }
    }

    pub(super) fn run(&mut self, height: Height, input: Input) {
        let Some(voting) = self.voting.as_mut().filter(|it| it.height() == height) else { return };
        self.busy_since.get_or_insert(self.now);
        let outputs = voting.take(input);
        self.carry_out(outputs);
    }

    pub(super) fn carry_out(&mut self, outputs: Vec<Output>) {
        for output in outputs {
            match output {
                Output::Broadcast(gossip) => {
                    let voted = Voted { height: self.state.next_height(), inputs: self.inputs };
                    self.effects.push(Effect::Sync(voted));
                    self.broadcast(&gossip);
                }
                Output::Decided(decided) => self.commit(decided),
            }
        }
    }

    fn broadcast(&mut self, gossip: &Gossip) {
        let own = self.config.key.public();
        let others = self.state.file().members().map(|(_, it)| it.key).filter(|key| *key != own);
        for to in others.collect::<Vec<_>>() {
            self.send(to, gossip.clone());
        }
    }

    fn send(&mut self, to: PublicKey, gossip: Gossip) {
        let message = Message { height: self.state.next_height(), gossip };
        self.effects.push(Effect::Send { to, message });
    }

    pub(super) fn heartbeat(&mut self) {
        let Some(voting) = &self.voting else {
            // A replaced machine may be the only one that has decided its replacement. The others must learn of that block,
            // because they cannot decide it again without this machine's votes.
            if self.state.needs_confirmation() {
                self.broadcast(&Gossip::Heartbeat { round: 0, proposals: Vec::new() });
            }
            return;
        };
        let round = voting.round();
        let proposals = voting.proposals(round).iter().map(|it| *it.block.hash()).collect();
        self.broadcast(&Gossip::Heartbeat { round, proposals });
        let overdue = self.pool.overdue(self.now);
        if !overdue.is_empty() {
            self.broadcast(&Gossip::Requests(overdue));
        }
    }

    /// Resends messages to a peer that is at the same height. The peer may have missed them, or a lying machine may
    /// have sent them only to this machine.
    ///
    /// The messages include the votes of the current and the previous round. Those votes brought this machine to its
    /// current round, so they also advance the peer to that round.
    fn resend(&mut self, to: &PublicKey, its_round: u32, its_proposals: &[Hash]) {
        let is_slow = self.busy_since.is_some_and(|since| self.now.since(since) >= RESEND_AFTER);
        let Some(voting) = self.voting.as_ref().filter(|_| is_slow) else { return };
        let Some(()) = self.peers.take_resend_turn(self.now, to) else { return };
        let round = voting.round();
        let votes = (round.saturating_sub(1)..=round).flat_map(|it| voting.votes(it)).copied();
        let mut all = vec![Gossip::Votes(votes.collect(), None)];
        let is_ours =
            voting.file().seat_of(&self.config.key.public()) == Some(voting.proposer(round));
        for proposal in voting.proposals(round) {
            let block = *proposal.block.hash();
            let polka = voting.polka(round, block);
            let is_wanted = its_round == round && !its_proposals.contains(&block);
            let is_worth_it = is_ours || polka.is_some();
            all.extend(polka.map(|polka| Gossip::Votes(Vec::new(), Some(polka))));
            if is_wanted && is_worth_it {
                let earlier = proposal.polka_round.and_then(|it| voting.polka(it, block));
                all.push(Gossip::Proposal(proposal.clone(), earlier));
            }
        }
        all.into_iter().for_each(|gossip| self.send(*to, gossip));
    }

    /// Proposes a block if it is our turn, and fires the expired timers.
    pub(super) fn run_timers(&mut self) {
        // Strong reads wait while an amendment is precommitted. Holding its request keeps the rounds going, even if only
        // a lying proposer ever had it.
        if self.pool.is_empty()
            && let Some(request) = self.precommitted_amendment().cloned()
        {
            self.pool.insert(self.now, &request);
        }
        while let Some(input) = self.due_input() {
            self.log_and_run(self.state.next_height(), input);
            self.take_due();
        }
    }

    fn due_input(&mut self) -> Option<Input> {
        let voting = self.voting.as_ref()?;
        let round = voting.round();
        // Do not start voting while this machine lags, because the current height is already decided. If the disk was
        // rolled back, the machine would even vote at this height a second time.
        let is_behind = self.peers.beyond(self.now, voting.height()) >= voting.file().weak_quorum();
        let needs_block = !self.pool.is_empty() || self.state.needs_confirmation();
        let has_work = needs_block && !is_behind;
        if has_work && voting.wants_block() {
            let block = Block::new(self.state.header(round), self.pool.pick(&self.state));
            let has_requests = !block.requests().is_empty();
            assert_eq!(has_requests, !self.pool.is_empty(), "the pool has only eligible requests");
            return Some(Input::OwnBlock(block));
        }
        let running = voting.timers().filter(|timer| has_work || *timer != Timer::Propose);
        let since = |timer| self.timers.get(&(round, timer)).copied().unwrap_or(self.now);
        self.timers = running.map(|timer| ((round, timer), since(timer))).collect();
        let mut timers = self.timers.iter();
        let ((_, timer), _) =
            timers.find(|(timer, since)| **since + self.timeout(**timer) <= self.now)?;
        Some(Input::Timeout(*timer))
    }

    /// Returns the duration of a timer. Timeouts grow with the round, so they eventually exceed any network delay.
    pub(super) fn timeout(&self, (round, timer): (u32, Timer)) -> Millis {
        let full = self.config.round_timeout.times(u64::from(round) + 2);
        match timer {
            _ if self.is_hopeless(round, timer) => Millis(0),
            Timer::Propose => Millis(full.0 / 2),
            Timer::Prevote | Timer::Precommit => Millis(full.0 / 4),
        }
    }

    /// Returns whether a timer should expire early, because the proposer is down or the round has certainly failed.
    ///
    /// An early timeout is always safe. However, lying machines could use early timeouts to make this machine skip
    /// rounds that other machines have seen. Early timeouts therefore apply only to the first `f` rounds, which is
    /// enough to skip `f` failed proposers.
    fn is_hopeless(&self, round: u32, timer: Timer) -> bool {
        let voting = self.voting.as_ref().filter(|it| (round as usize) < it.file().liars_max());
        voting.is_some_and(|voting| match timer {
            Timer::Propose => {
                let proposer = voting.file().member(voting.proposer(round));
                proposer.is_some_and(|it| self.peers.is_silent(self.now, &it.key))
            }
            Timer::Prevote => false,
            Timer::Precommit => {
                let is_nil = |it: &&Vote| it.kind == VoteKind::Precommit && it.block.is_none();
                voting.votes(round).filter(is_nil).count() >= voting.file().strong_quorum()
            }
        })
    }
}

/// Returns the voting state if it is still at this height.
fn at(voting: &Option<Voting>, height: Height) -> Option<&Voting> {
    voting.as_ref().filter(|voting| voting.height() == height)
}
