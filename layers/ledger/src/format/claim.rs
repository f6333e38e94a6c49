//! A machine's verified signature on a tree head.

use serde::{Deserialize, Serialize};

use super::hash::Hash;
use super::keys::{PublicKey, Signature};
use super::receipt::Receipt;
use super::statement::Statement;
use super::tree::TreeHead;

/// A tree head with a machine's valid signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    pub head: TreeHead,
    pub key: PublicKey,
    signature: Signature,
}

impl Claim {
    /// Returns `None` if the signature is invalid.
    #[must_use]
    pub fn new(
        ledger: &Hash,
        key: PublicKey,
        head: TreeHead,
        signature: Signature,
    ) -> Option<Self> {
        let is_signed = Statement::TreeHead(head).is_signed(ledger, &key, &signature);
        is_signed.then_some(Self { head, key, signature })
    }

    /// Returns the claims in a verified receipt.
    #[must_use]
    pub fn of(receipt: &Receipt) -> Vec<Self> {
        let claim =
            |&(seat, signature)| Self { head: receipt.head, key: receipt.key(seat), signature };
        receipt.signatures.iter().map(claim).collect()
    }
}
