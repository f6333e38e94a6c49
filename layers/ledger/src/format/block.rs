//! Blocks, and the signatures that decide them.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use quorate_protocol::list;
use serde::{Deserialize, Serialize};

use super::file::{LedgerFile, MACHINES_MAX};
use super::hash::{Hash, encode};
use super::ids::{Height, Seat};
use super::keys::{SecretKey, Signature};
use super::request::Request;
use super::statement::{Signed, Statement, VoteKind};
use super::tree::TreeHead;

pub const BLOCK_REQUESTS_MAX: usize = 1_024;
pub const BLOCK_BYTES_MAX: usize = 4 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub height: Height,
    /// The hash of the previous block.
    pub previous: Hash,
    /// The Merkle tree after the previous block.
    pub tree: TreeHead,
    /// The round in which this block was first proposed.
    pub round: u32,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    header: Header,
    #[serde(deserialize_with = "list::at_most::<_, _, BLOCK_REQUESTS_MAX>")]
    requests: Vec<Request>,
}

/// A block: its header, requests and hash. Cheap to clone.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(try_from = "Contents", into = "Contents")]
pub struct Block(Arc<(Header, Vec<Request>, OnceLock<Hash>)>);

impl Block {
    #[must_use]
    pub fn new(header: Header, requests: Vec<Request>) -> Self {
        Self(Arc::new((header, requests, OnceLock::new())))
    }

    /// Returns the block's hash. It is computed on first use, so that decoding stays cheap.
    #[must_use]
    pub fn hash(&self) -> &Hash {
        self.0.2.get_or_init(|| {
            let header_bytes = encode(&**self);
            let mut parts = vec![&b"quorate ledger block\0"[..], &header_bytes];
            parts.extend(self.requests().iter().flat_map(|it| [&it.id().0[..], &it.signature().0]));
            Hash::of(&parts)
        })
    }

    #[must_use]
    pub fn requests(&self) -> &[Request] {
        &self.0.1
    }

    #[must_use]
    pub fn bytes(&self) -> usize {
        self.requests().iter().map(Request::bytes).sum()
    }
}

impl PartialEq for Block {
    fn eq(&self, other: &Self) -> bool {
        self.hash() == other.hash()
    }
}

impl Eq for Block {}

impl Deref for Block {
    type Target = Header;

    fn deref(&self) -> &Header {
        &self.0.0
    }
}

impl TryFrom<Contents> for Block {
    type Error = &'static str;

    fn try_from(Contents { header, requests }: Contents) -> Result<Self, Self::Error> {
        let block = Self::new(header, requests);
        if block.bytes() > BLOCK_BYTES_MAX { Err("a block is too long") } else { Ok(block) }
    }
}

impl From<Block> for Contents {
    fn from(block: Block) -> Self {
        Self { header: *block, requests: block.requests().to_vec() }
    }
}

/// A block, signed by the proposer of a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub block: Block,
    pub round: u32,
    /// For a block that is proposed again, the round in which it had a [`Polka`].
    pub polka_round: Option<u32>,
    pub signature: Signature,
}

impl Proposal {
    #[must_use]
    pub fn sign(
        block: Block,
        (round, polka_round): (u32, Option<u32>),
        ledger: &Hash,
        key: &SecretKey,
    ) -> Self {
        let unsigned = Self { block, round, polka_round, signature: Signature([0; 64]) };
        Self { signature: unsigned.signed().statement.sign(ledger, key), ..unsigned }
    }

    #[must_use]
    pub fn signed(&self) -> Signed {
        let Self { ref block, round, polka_round, signature } = *self;
        let statement =
            Statement::Proposal { height: block.height, round, polka_round, block: *block.hash() };
        Signed { statement, signature }
    }
}

/// A vote. Its height is that of the enclosing message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub seat: Seat,
    pub round: u32,
    pub kind: VoteKind,
    pub block: Option<Hash>,
    pub signature: Signature,
}

impl Vote {
    /// Returns a copy of this vote, signed with `key`.
    #[must_use]
    pub fn sign(self, height: Height, ledger: &Hash, key: &SecretKey) -> Self {
        Self { signature: self.signed(height).statement.sign(ledger, key), ..self }
    }

    #[must_use]
    pub fn signed(&self, height: Height) -> Signed {
        let Self { round, kind, block, signature, .. } = *self;
        Signed { statement: Statement::Vote { height, round, kind, block }, signature }
    }

    #[must_use]
    pub fn is_signed(&self, height: Height, file: &LedgerFile) -> bool {
        let statement = self.signed(height).statement;
        let member = file.member(self.seat);
        member.is_some_and(|it| statement.is_signed(file.id(), &it.key, &self.signature))
    }
}

/// Votes of one kind for one block in one round, in ascending seat order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub round: u32,
    #[serde(deserialize_with = "list::at_most::<_, _, MACHINES_MAX>")]
    pub signatures: Vec<(Seat, Signature)>,
}

impl Certificate {
    pub fn votes(&self, kind: VoteKind, block: Hash) -> impl Iterator<Item = Vote> {
        let round = self.round;
        let vote = move |&(seat, signature): &(Seat, Signature)| Vote {
            seat,
            round,
            kind,
            block: Some(block),
            signature,
        };
        self.signatures.iter().map(vote)
    }

    /// Returns whether the certificate lists `2f + 1` distinct machines. Does not verify the signatures.
    #[must_use]
    pub fn has_quorum(&self, file: &LedgerFile) -> bool {
        self.signatures.len() >= file.strong_quorum()
            && self.signatures.is_sorted_by(|one, next| one.0 < next.0)
    }
}

/// Tendermint's word for `2f + 1` prevotes for one block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Polka {
    pub block: Hash,
    pub prevotes: Certificate,
}

/// A block with its commit certificate. With the certificate, the block can be verified no matter who sent it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    pub block: Block,
    pub precommits: Certificate,
}

impl Decided {
    /// Verifies the certificate. `file` must be the ledger file in effect at the block's height.
    #[must_use]
    pub fn is_certified(&self, file: &LedgerFile) -> bool {
        let mut votes = self.precommits.votes(VoteKind::Precommit, *self.block.hash());
        self.precommits.has_quorum(file) && votes.all(|it| it.is_signed(self.block.height, file))
    }
}
