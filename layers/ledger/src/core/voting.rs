//! The rounds of one height. This is the only code that calls the voting library, and the only code that signs votes.
//!
//! The [`Input`]s have already been validated by `intake`. The same inputs always lead to the same signatures, so
//! replaying the inputs after a restart restores the block that this machine had locked (INV-18).

use std::collections::{BTreeMap, VecDeque};

use malachite_driver::{Driver, Input as Call, Output as Order, Step};
use malachite_types::{
    NilOrVal, PolkaCertificate, PolkaSignature, Round, SignedMessage, Timeout, TimeoutKind,
    Validity, VoteType,
};
use serde::{Deserialize, Serialize};

use super::library::{BareProposal, BareVote, ProposerOrder, Types};
use crate::format::{
    Block, Certificate, Decided, Gossip, Hash, Height, LedgerFile, Polka, Proposal, Seat,
    SecretKey, Signature, Vote, VoteKind,
};
use crate::state::State;

/// An input to the rounds of a height. Every input is logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Input {
    Proposal {
        proposal: Proposal,
        is_valid: bool,
    },
    Vote(Vote),
    Polka(Polka),
    /// A timer of the current round has expired.
    Timeout(Timer),
    /// The block that this machine proposes in the current round.
    OwnBlock(Block),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Timer {
    Propose,
    Prevote,
    Precommit,
}

#[derive(Debug)]
pub(super) enum Output {
    /// A newly signed message. Before the message is sent, the inputs that led to it must be durable.
    Broadcast(Gossip),
    Decided(Decided),
}

#[derive(Debug)]
pub(super) struct Voting {
    driver: Driver<Types>,
    file: LedgerFile,
    key: SecretKey,
    seat: Seat,
    /// The first vote of each machine per round and kind. The library ignores any later vote.
    votes: BTreeMap<(u32, VoteKind, Seat), Vote>,
    /// The polkas that arrived as complete certificates. Such a polka can include a lying machine's second vote, which
    /// `votes` does not hold.
    polkas: BTreeMap<u32, Polka>,
    /// The first proposal of each round, and any further proposal that has a polka.
    proposals: BTreeMap<u32, Vec<Proposal>>,
    /// The block that this machine has just built. It is kept until the library has turned it into a proposal.
    own_block: Option<Block>,
    /// The timers that the library has asked for in this round.
    timers: Vec<Timer>,
    wants_block: bool,
}

impl Voting {
    /// Starts round 0 of the next block. Returns `None` if `key` does not belong to a machine in the ledger file.
    pub(super) fn begin(state: &State, key: &SecretKey) -> Option<Self> {
        let seat = state.file().seat_of(&key.public())?;
        let seats = ProposerOrder(state.proposers());
        let mut voting = Self {
            driver: Driver::new(Types, state.next_height(), seats, seat, Default::default()),
            file: state.file().clone(),
            key: key.clone(),
            seat,
            votes: BTreeMap::new(),
            polkas: BTreeMap::new(),
            proposals: BTreeMap::new(),
            own_block: None,
            timers: Vec::new(),
            wants_block: false,
        };
        let outputs = voting.run(voting.new_round(0));
        assert!(outputs.is_empty(), "nothing is signed before there is a block");
        Some(voting)
    }

    pub(super) fn file(&self) -> &LedgerFile {
        &self.file
    }

    pub(super) fn height(&self) -> Height {
        self.driver.height()
    }

    pub(super) fn round(&self) -> u32 {
        self.driver.round().as_u32().expect("round 0 begins at once")
    }

    pub(super) fn proposer(&self, round: u32) -> Seat {
        *self.driver.validator_set().proposer(round)
    }

    /// Whether it is this machine's turn to make a block.
    pub(super) fn wants_block(&self) -> bool {
        self.wants_block && self.driver.step() == Step::Propose
    }

    /// Returns the timers of this round whose expiry would have an effect.
    pub(super) fn timers(&self) -> impl Iterator<Item = Timer> {
        self.timers.iter().copied().filter(|timer| match timer {
            Timer::Propose => self.driver.step() == Step::Propose,
            Timer::Prevote => self.driver.step() == Step::Prevote,
            Timer::Precommit => true,
        })
    }

    pub(super) fn vote(&self, round: u32, kind: VoteKind, seat: Seat) -> Option<&Vote> {
        self.votes.get(&(round, kind, seat))
    }

    pub(super) fn votes(&self, round: u32) -> impl Iterator<Item = &Vote> {
        let all = (round, VoteKind::Prevote, Seat(0))..=(round, VoteKind::Precommit, Seat(u8::MAX));
        self.votes.range(all).map(|(_, vote)| vote)
    }

    pub(super) fn proposals(&self, round: u32) -> &[Proposal] {
        self.proposals.get(&round).map_or(&[], Vec::as_slice)
    }

    /// Returns the polka (`2f + 1` prevotes) for a block. The polka is sent with each precommit and each repeated
    /// proposal. Otherwise a lying machine could halt the ledger permanently by sending different prevotes to different
    /// machines.
    pub(super) fn polka(&self, round: u32, block: Hash) -> Option<Polka> {
        let whole = self.polkas.get(&round).filter(|polka| polka.block == block).cloned();
        whole.or_else(|| {
            Some(Polka { block, prevotes: self.certificate(round, VoteKind::Prevote, block)? })
        })
    }

    fn certificate(&self, round: u32, kind: VoteKind, block: Hash) -> Option<Certificate> {
        let votes = self.votes(round).filter(|it| it.kind == kind && it.block == Some(block));
        let signatures = votes.map(|vote| (vote.seat, vote.signature)).collect();
        Some(Certificate { round, signatures }).filter(|it| it.has_quorum(&self.file))
    }

    fn block(&self, hash: &Hash) -> Option<&Block> {
        let proposed = self.proposals.values().flatten().map(|proposal| &proposal.block);
        proposed.chain(&self.own_block).find(|block| block.hash() == hash)
    }

    /// The blocks that this machine has precommitted, in any round.
    pub(super) fn precommitted(&self) -> impl Iterator<Item = &Block> {
        let own = self.votes.values().filter(|it| it.seat == self.seat);
        own.filter(|it| it.kind == VoteKind::Precommit).filter_map(|it| self.block(&it.block?))
    }

    pub(super) fn take(&mut self, input: Input) -> Vec<Output> {
        let round = self.driver.round();
        let call = match input {
            Input::Proposal { proposal, is_valid } => self.keep_proposal(proposal, is_valid),
            Input::Vote(vote) => self.keep_vote(vote),
            Input::Polka(polka) => self.keep_polka(polka),
            Input::Timeout(timer) => {
                self.timers.retain(|it| *it != timer);
                Call::TimeoutElapsed(match timer {
                    Timer::Propose => Timeout::propose(round),
                    Timer::Prevote => Timeout::prevote(round),
                    Timer::Precommit => Timeout::precommit(round),
                })
            }
            Input::OwnBlock(block) => {
                let hash = *self.own_block.insert(block).hash();
                self.wants_block = false;
                Call::ProposeValue(round, hash)
            }
        };
        self.run(call)
    }

    fn keep_proposal(&mut self, proposal: Proposal, is_valid: bool) -> Call<Types> {
        let bare = BareProposal {
            height: self.height(),
            round: proposal.round.into(),
            block: *proposal.block.hash(),
            polka_round: proposal.polka_round.into(),
            seat: self.proposer(proposal.round),
        };
        self.proposals.entry(proposal.round).or_default().push(proposal);
        Call::Proposal(SignedMessage::new(bare, ()), Validity::from_bool(is_valid))
    }

    fn keep_vote(&mut self, vote: Vote) -> Call<Types> {
        let Vote { seat, round, kind, block, .. } =
            *self.votes.entry((vote.round, vote.kind, vote.seat)).or_insert(vote);
        let kind = if kind == VoteKind::Prevote { VoteType::Prevote } else { VoteType::Precommit };
        let block = block.map_or(NilOrVal::Nil, NilOrVal::Val);
        let bare = BareVote { height: self.height(), round: round.into(), kind, block, seat };
        Call::Vote(SignedMessage::new(bare, ()))
    }

    fn keep_polka(&mut self, polka: Polka) -> Call<Types> {
        let mut polka_signatures = Vec::new();
        for vote in polka.prevotes.votes(VoteKind::Prevote, polka.block) {
            self.votes.entry((vote.round, vote.kind, vote.seat)).or_insert(vote);
            polka_signatures.push(PolkaSignature::new(vote.seat, ()));
        }
        let round = polka.prevotes.round;
        let value_id = polka.block;
        self.polkas.insert(round, polka);
        let height = self.height();
        let round = round.into();
        Call::PolkaCertificate(PolkaCertificate { height, round, value_id, polka_signatures })
    }

    fn new_round(&self, round: u32) -> Call<Types> {
        Call::NewRound(self.height(), round.into(), self.proposer(round))
    }

    /// Calls the voting library, and passes the library's outputs back to it as inputs until it produces no more
    /// outputs.
    fn run(&mut self, first: Call<Types>) -> Vec<Output> {
        let mut outputs = Vec::new();
        let mut calls = VecDeque::from([first]);
        while let Some(call) = calls.pop_front() {
            for order in self.driver.process(call).expect("its inputs were checked") {
                match order {
                    Order::NewRound(_, round) => {
                        self.timers.clear();
                        self.wants_block = false;
                        // Queue this call first, because the library expects it before any other input.
                        calls.push_front(self.new_round(number(round)));
                    }
                    Order::GetValue(..) => {
                        self.wants_block = true;
                        self.timers.push(Timer::Propose);
                    }
                    Order::ScheduleTimeout(timeout) => self.timers.push(match timeout.kind {
                        TimeoutKind::Propose => Timer::Propose,
                        TimeoutKind::Prevote => Timer::Prevote,
                        _ => Timer::Precommit,
                    }),
                    Order::Propose(bare) => calls.extend(self.sign_proposal(&bare, &mut outputs)),
                    Order::Vote(bare) => calls.extend(self.sign_vote(&bare, &mut outputs)),
                    // Use the round of the proposal. The round in `Decide` is the current one, which may be later than
                    // the round of the precommits.
                    Order::Decide(_, bare) => {
                        let block = self.block(&bare.block).expect("it was proposed").clone();
                        let precommits = self
                            .certificate(number(bare.round), VoteKind::Precommit, bare.block)
                            .expect("the library has counted the same votes");
                        outputs.push(Output::Decided(Decided { block, precommits }));
                        return outputs;
                    }
                }
            }
        }
        outputs
    }

    /// Signs a proposal, unless this key has already signed a proposal in the round. The earlier proposal can date from
    /// before a rollback of this machine's disk.
    fn sign_proposal(&mut self, bare: &BareProposal, out: &mut Vec<Output>) -> Option<Call<Types>> {
        let round = number(bare.round);
        let polka_round = bare.polka_round.as_u32();
        if !self.proposals(round).is_empty() {
            return None;
        }
        let block = self.block(&bare.block).expect("we gave the library this hash").clone();
        let proposal = Proposal::sign(block, (round, polka_round), self.file.id(), &self.key);
        let polka = polka_round.and_then(|round| self.polka(round, bare.block));
        out.push(Output::Broadcast(Gossip::Proposal(proposal.clone(), polka)));
        Some(self.keep_proposal(proposal, true))
    }

    /// Signs a vote, unless this key has already cast a vote of that kind in the round.
    fn sign_vote(&mut self, bare: &BareVote, out: &mut Vec<Output>) -> Option<Call<Types>> {
        let round = number(bare.round);
        let is_prevote = bare.kind == VoteType::Prevote;
        let kind = if is_prevote { VoteKind::Prevote } else { VoteKind::Precommit };
        if self.vote(round, kind, self.seat).is_some() {
            return None;
        }
        let block = if let NilOrVal::Val(block) = bare.block { Some(block) } else { None };
        let unsigned = Vote { seat: self.seat, round, kind, block, signature: Signature([0; 64]) };
        let vote = unsigned.sign(self.height(), self.file.id(), &self.key);
        let polka = block.filter(|_| !is_prevote).and_then(|it| self.polka(round, it));
        out.push(Output::Broadcast(Gossip::Votes(vec![vote], polka)));
        Some(self.keep_vote(vote))
    }
}

fn number(round: Round) -> u32 {
    round.as_u32().expect("the library orders nothing outside a round")
}
