//! Adapts the ledger's types to the traits of the voting library.
//!
//! The library receives block hashes instead of blocks, and receives no signatures, because it verifies neither blocks
//! nor signatures.

use malachite_types as library;
use malachite_types::{NilOrVal, Round, SignedExtension, VoteType};

use crate::format::{Hash, Height, Seat};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Types;

/// The proposers of a height, in their order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProposerOrder(pub(super) Vec<Seat>);

impl ProposerOrder {
    pub(super) fn proposer(&self, round: u32) -> &Seat {
        &self.0[round as usize % self.0.len()]
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BareProposal {
    pub(super) height: Height,
    pub(super) round: Round,
    pub(super) block: Hash,
    pub(super) polka_round: Round,
    pub(super) seat: Seat,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BareVote {
    pub(super) height: Height,
    pub(super) round: Round,
    pub(super) kind: VoteType,
    pub(super) block: NilOrVal<Hash>,
    pub(super) seat: Seat,
}

impl library::Context for Types {
    type Address = Seat;
    type Height = Height;
    type ProposalPart = Self;
    type Proposal = BareProposal;
    type Validator = Seat;
    type ValidatorSet = ProposerOrder;
    type Timeouts = library::LinearTimeouts;
    type Value = Hash;
    type Vote = BareVote;
    type Extension = ();
    type SigningScheme = Self;

    fn select_proposer<'a>(&self, seats: &'a ProposerOrder, _: Height, round: Round) -> &'a Seat {
        seats.proposer(round.as_u32().unwrap_or(0))
    }

    fn new_proposal(
        &self,
        height: Height,
        round: Round,
        block: Hash,
        polka_round: Round,
        seat: Seat,
    ) -> BareProposal {
        BareProposal { height, round, block, polka_round, seat }
    }

    fn new_prevote(
        &self,
        height: Height,
        round: Round,
        block: NilOrVal<Hash>,
        seat: Seat,
    ) -> BareVote {
        BareVote { height, round, kind: VoteType::Prevote, block, seat }
    }

    fn new_precommit(
        &self,
        height: Height,
        round: Round,
        block: NilOrVal<Hash>,
        seat: Seat,
    ) -> BareVote {
        BareVote { height, round, kind: VoteType::Precommit, block, seat }
    }
}

impl library::Height for Height {
    const ZERO: Self = Self(0);
    const INITIAL: Self = Self(1);

    fn increment_by(&self, blocks: u64) -> Self {
        self.plus(blocks)
    }

    fn decrement_by(&self, blocks: u64) -> Option<Self> {
        self.0.checked_sub(blocks).map(Self)
    }

    fn as_u64(&self) -> u64 {
        self.0
    }
}

impl library::Value for Hash {
    type Id = Self;

    fn id(&self) -> Self {
        *self
    }
}

impl library::Address for Seat {}

impl library::Validator<Types> for Seat {
    fn address(&self) -> &Self {
        self
    }

    fn public_key(&self) -> &() {
        &()
    }

    fn voting_power(&self) -> u64 {
        1
    }
}

impl library::ValidatorSet<Types> for ProposerOrder {
    fn count(&self) -> usize {
        self.0.len()
    }

    fn total_voting_power(&self) -> u64 {
        self.0.len() as u64
    }

    fn get_by_address(&self, seat: &Seat) -> Option<&Seat> {
        self.0.iter().find(|it| *it == seat)
    }

    fn get_by_index(&self, index: usize) -> Option<&Seat> {
        self.0.get(index)
    }
}

impl library::Proposal<Types> for BareProposal {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &Hash {
        &self.block
    }

    fn take_value(self) -> Hash {
        self.block
    }

    fn pol_round(&self) -> Round {
        self.polka_round
    }

    fn validator_address(&self) -> &Seat {
        &self.seat
    }
}

impl library::Vote<Types> for BareVote {
    fn height(&self) -> Height {
        self.height
    }

    fn round(&self) -> Round {
        self.round
    }

    fn value(&self) -> &NilOrVal<Hash> {
        &self.block
    }

    fn take_value(self) -> NilOrVal<Hash> {
        self.block
    }

    fn vote_type(&self) -> VoteType {
        self.kind
    }

    fn validator_address(&self) -> &Seat {
        &self.seat
    }

    fn extension(&self) -> Option<&SignedExtension<Types>> {
        None
    }

    fn take_extension(&mut self) -> Option<SignedExtension<Types>> {
        None
    }

    fn extend(self, _: SignedExtension<Types>) -> Self {
        self
    }
}

impl library::ProposalPart<Self> for Types {
    fn is_first(&self) -> bool {
        true
    }

    fn is_last(&self) -> bool {
        true
    }
}

impl library::SigningScheme for Types {
    type DecodingError = !;
    type Signature = ();
    type PublicKey = ();
    type PrivateKey = ();

    fn decode_signature(_: &[u8]) -> Result<(), !> {
        Ok(())
    }

    fn encode_signature((): &()) -> Vec<u8> {
        Vec::new()
    }

    fn decode_public_key(_: &[u8]) -> Result<(), !> {
        Ok(())
    }

    fn encode_public_key((): &()) -> Vec<u8> {
        Vec::new()
    }
}
