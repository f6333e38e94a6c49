//! A receipt: a request, its answer, the proof that both are in the tree, and the machines' signatures on that tree.
//!
//! A receipt is text that ends with a C2SP signed note. Only the canonical encoding is accepted, so changing any byte
//! makes verification fail.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use bytes::Bytes;
use quorate_protocol::exact;

use super::answer::{Outcome, Outcomes, leaf};
use super::file::LedgerFile;
use super::hash::{Hash, encode};
use super::ids::{Height, Seat};
use super::keys::{PublicKey, Signature};
use super::request::Request;
use super::statement::Statement;
use super::tree::TreeHead;

/// The first line of every receipt.
pub const RECEIPT_MARK: &str = "quorate receipt 2";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Receipt {
    /// The ledger file that lists the signing machines.
    pub file: LedgerFile,
    pub height: Height,
    pub request: Request,
    /// Encoded [`Outcomes`].
    pub outcomes: Bytes,
    pub index: u64,
    pub proof: Vec<Hash>,
    pub head: TreeHead,
    /// The signatures, in ascending seat order.
    pub signatures: Vec<(Seat, Signature)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadReceipt {
    #[error("the file is not a receipt that this release can read, or it was modified")]
    Malformed,
    #[error(
        "the receipt was truncated, or its line endings were changed; each line must end with a \
         single LF, so transfer the receipt as a file"
    )]
    LineEnds,
    #[error("the writer has not signed this request")]
    Request,
    #[error("the request and its result are not in the signed history")]
    NotIncluded,
    #[error("the signature of {0} is invalid")]
    Signature(Seat),
    #[error("too few machines signed the receipt to guarantee that one of them is honest")]
    TooFew,
    #[error(
        "your ledger file does not list enough of its signers; run `quorate ledger update`, and try \
         again"
    )]
    UnknownSigners,
    #[error("the receipt belongs to another ledger")]
    OtherLedger,
}

impl Receipt {
    /// Parses a receipt, and verifies it against the ledger file embedded in it. Use [`signers`](Self::signers) to
    /// check it against a trusted file.
    pub fn verify(text: &str) -> Result<Self, BadReceipt> {
        let has_other_ends = text.contains('\r') || !text.ends_with('\n') || text.ends_with("\n\n");
        if text.starts_with(RECEIPT_MARK) && has_other_ends {
            return Err(BadReceipt::LineEnds);
        }
        let receipt = Self::parse(text).filter(|it| it.to_text() == text);
        let receipt = receipt.ok_or(BadReceipt::Malformed)?;
        let Self { file, height, request, outcomes, index, proof, head, signatures } = &receipt;
        if !request.is_signed(file.id()) {
            return Err(BadReceipt::Request);
        }
        if !head.includes(*index, &leaf(*height, request.id(), outcomes), proof) {
            return Err(BadReceipt::NotIncluded);
        }
        for (seat, signature) in signatures {
            if !Statement::TreeHead(*head).is_signed(file.id(), &receipt.key(*seat), signature) {
                return Err(BadReceipt::Signature(*seat));
            }
        }
        receipt.signers(file)?;
        Ok(receipt)
    }

    /// Returns the machines whose signatures are valid under the `trusted` file. Fails if there are fewer than `f + 1`.
    pub fn signers(&self, trusted: &LedgerFile) -> Result<Vec<Seat>, BadReceipt> {
        if trusted.id() != self.file.id() {
            return Err(BadReceipt::OtherLedger);
        }
        // If the receipt's file is newer than the trusted file, count only the machines that the trusted file lists.
        // The administrators alone can sign a newer file, so that file proves nothing.
        let counts = |seat: &Seat| {
            trusted.extends(&self.file) || trusted.seat_of(&self.key(*seat)).is_some()
        };
        let signers: Vec<_> =
            self.signatures.iter().map(|(seat, _)| *seat).filter(counts).collect();
        match trusted.weak_quorum() {
            needed if signers.len() >= needed => Ok(signers),
            needed if self.signatures.len() >= needed => Err(BadReceipt::UnknownSigners),
            _ => Err(BadReceipt::TooFew),
        }
    }

    /// Returns the signers that have been replaced since they signed. Their keys may have leaked, because a leaked key
    /// is a common reason for a replacement.
    #[must_use]
    pub fn retired(&self, present: &LedgerFile) -> Vec<Seat> {
        let signers = self.signatures.iter().map(|(seat, _)| *seat);
        let is_retired = |key: PublicKey| {
            present.seat_of(&key).is_none() && present.seat_ever_of(&key).is_some()
        };
        signers.filter(|seat| is_retired(self.key(*seat))).collect()
    }

    /// Returns whether enough of the signers are still machines of the ledger. That is `f + 1` at first, and `2f + 1`
    /// once a machine has been replaced: a liar with a retired key can mislead the honest machines that have missed the
    /// replacement, and there may be `f` of those.
    #[must_use]
    pub fn stands_alone(&self, present: &LedgerFile) -> bool {
        let signers =
            self.signatures.iter().filter(|(seat, _)| present.seat_of(&self.key(*seat)).is_some());
        let has_retired_keys = present.first().has_retired_keys(present);
        signers.count()
            >= if has_retired_keys { present.strong_quorum() } else { present.weak_quorum() }
    }

    /// Returns one outcome for each action. The list is empty only if more than `f` machines have lied.
    #[must_use]
    pub fn decode_outcomes(&self) -> Vec<Outcome> {
        exact::decode(&self.outcomes).map(|Outcomes(all)| all).unwrap_or_default()
    }

    /// The key of a machine that has signed.
    #[must_use]
    pub fn key(&self, seat: Seat) -> PublicKey {
        self.file.member(seat).expect("only members sign").key
    }

    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = format!("{RECEIPT_MARK}\n");
        let mut line = |name: &str, value: String| {
            let _ = writeln!(text, "{name} {value}");
        };
        line("ledger", BASE64.encode(encode(&self.file)));
        line("block", self.height.to_string());
        line("request", BASE64.encode(encode(&*self.request)));
        line("signature", BASE64.encode(self.request.signature().0));
        line("answer", BASE64.encode(&self.outcomes));
        line("index", self.index.to_string());
        self.proof.iter().for_each(|hash| line("proof", BASE64.encode(hash.0)));
        let note = Statement::TreeHead(self.head).bytes(self.file.id());
        let _ = writeln!(text, "\n{}", String::from_utf8_lossy(&note));
        for (seat, signature) in &self.signatures {
            let name = seat.to_string();
            // The byte 1 stands for Ed25519.
            let key_id = Hash::of(&[name.as_bytes(), b"\n\x01", &self.key(*seat).0]);
            let signed = BASE64.encode([&key_id.0[..4], &signature.0].concat());
            let _ = writeln!(text, "\u{2014} {name} {signed}");
        }
        text
    }

    /// Parses a receipt, skipping the fields that `to_text` computes from other fields. To verify the skipped fields,
    /// the caller compares the input with the output of `to_text`.
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.splitn(3, "\n\n");
        let mut fields = parts.next()?.lines().skip(1).map(|line| Some(line.split_once(' ')?.1));
        let bytes = |text: &str| BASE64.decode(text).ok();
        let hash = |text: &str| Some(Hash(bytes(text)?.try_into().ok()?));
        let file: LedgerFile = exact::decode(&bytes(fields.next()??)?)?;
        let height = Height(fields.next()??.parse().ok()?);
        let body = exact::decode(&bytes(fields.next()??)?)?;
        let signature = Signature(bytes(fields.next()??)?.try_into().ok()?);
        let request = Request::try_from((body, signature)).ok()?;
        let outcomes = bytes(fields.next()??)?.into();
        let index = fields.next()??.parse().ok()?;
        let proof = fields.map(|field| hash(field?)).collect::<Option<_>>()?;
        let mut note = parts.next()?.lines().skip(1);
        let head = TreeHead { size: note.next()?.parse().ok()?, root: hash(note.next()?)? };
        let signatures = parts.next()?.lines().map(|line| {
            let (name, signed) = line.split_once(' ')?.1.split_once(' ')?;
            let seat = name.parse().ok().filter(|seat| file.member(*seat).is_some())?;
            Some((seat, Signature(bytes(signed)?.get(4..)?.try_into().ok()?)))
        });
        let signatures: Vec<(Seat, _)> = signatures.collect::<Option<_>>()?;
        let is_distinct = signatures.is_sorted_by(|one, next| one.0 < next.0);
        is_distinct.then_some(Self {
            file,
            height,
            request,
            outcomes,
            index,
            proof,
            head,
            signatures,
        })
    }
}
