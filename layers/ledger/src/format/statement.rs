//! Everything that a key can sign. The signed bytes include the kind of statement and the ledger's id, so a signature
//! cannot be reused for another purpose.

use std::fmt;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Serialize};

use super::hash::{Hash, encode};
use super::ids::Height;
use super::keys::{PublicKey, SecretKey, Signature};
use super::tree::TreeHead;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum VoteKind {
    Prevote,
    Precommit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Statement {
    /// The id of a motion, signed by an administrator.
    Motion(Hash),
    /// The id of a request, signed by a writer.
    Request(Hash),
    Proposal {
        height: Height,
        round: u32,
        /// The earlier round in which `2f + 1` machines prevoted for this block, if there is one.
        polka_round: Option<u32>,
        block: Hash,
    },
    Vote {
        height: Height,
        round: u32,
        kind: VoteKind,
        /// `None` is a vote for no block.
        block: Option<Hash>,
    },
    /// A tree head, signed by a machine that has applied a block. The signed bytes are a C2SP checkpoint, so other
    /// programs can verify them.
    TreeHead(TreeHead),
}

impl Statement {
    #[must_use]
    pub fn sign(&self, ledger: &Hash, key: &SecretKey) -> Signature {
        key.sign_bytes(&self.bytes(ledger))
    }

    #[must_use]
    pub fn is_signed(&self, ledger: &Hash, key: &PublicKey, signature: &Signature) -> bool {
        key.verifies(&self.bytes(ledger), signature)
    }

    pub(super) fn bytes(&self, ledger: &Hash) -> Vec<u8> {
        match self {
            Self::TreeHead(TreeHead { size, root }) => {
                let root = BASE64_STANDARD.encode(root.0);
                format!("quorate-ledger/{ledger}\n{size}\n{root}\n").into_bytes()
            }
            _ => [b"quorate ledger 2\0", &ledger.0[..], &encode(self)].concat(),
        }
    }

    /// Returns whether the two statements contradict each other, so that an honest machine would never sign both.
    #[must_use]
    pub fn contradicts(&self, other: &Self) -> bool {
        let is_same_slot = match (self, other) {
            (Self::Proposal { height, round, .. }, Self::Proposal { height: h, round: r, .. }) => {
                (height, round) == (h, r)
            }
            (
                Self::Vote { height, round, kind, .. },
                Self::Vote { height: h, round: r, kind: k, .. },
            ) => (height, round, kind) == (h, r, k),
            (Self::TreeHead(one), Self::TreeHead(other)) => one.size == other.size,
            _ => false,
        };
        is_same_slot && self != other
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signed {
    pub statement: Statement,
    pub signature: Signature,
}

/// Two contradictory statements signed by the same key. Anybody can verify the evidence, and an honest machine never
/// produces any.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    pub key: PublicKey,
    pub signed: [Signed; 2],
}

impl Evidence {
    #[must_use]
    pub fn holds(&self, ledger: &Hash) -> bool {
        let [one, other] = &self.signed;
        let is_real = |it: &Signed| it.statement.is_signed(ledger, &self.key, &it.signature);
        one.statement.contradicts(&other.statement) && is_real(one) && is_real(other)
    }
}

/// Describes what the machine did, in a form that completes the sentence "The machine has ...".
impl fmt::Display for Evidence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.signed[0].statement {
            Statement::Proposal { height, round, .. } => {
                write!(f, "signed two proposals for block {height} in round {round}")
            }
            Statement::Vote { height, round, .. } => {
                write!(f, "signed two conflicting votes for block {height} in round {round}")
            }
            Statement::TreeHead(head) => {
                write!(f, "signed two different histories of {} requests", head.size)
            }
            _ => f.write_str("signed two conflicting statements"),
        }
    }
}
