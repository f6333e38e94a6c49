//! Motions: the administrative actions, each of which needs the approval of `k` of the `n` administrators.
//!
//! Every motion names its predecessor, and the ledger accepts only one successor of each. A motion that was delayed
//! therefore cannot take effect after another one, even after one that changes nothing.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD as BASE64;
use quorate_protocol::access::Name;
use quorate_protocol::record::Key;
use quorate_protocol::{exact, list};
use serde::{Deserialize, Serialize};

use super::hash::{Hash, encode, from_hex};
use super::ids::Seat;
use super::keys::{PublicKey, SecretKey, Signature};
use super::statement::Statement;

pub const ADMINISTRATORS_MAX: usize = 16;

/// The maximum number of prefixes per writer.
pub const PREFIXES_MAX: usize = 16;
pub const PREFIX_BYTES_MAX: usize = 256;

/// The first line of a motion's file.
pub const MOTION_MARK: &str = "quorate motion 2";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub key: PublicKey,
    /// `HOST:PORT`.
    pub address: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterPermissions {
    /// The writer's name in the history.
    pub name: Name,
    /// The key prefixes under which the writer is allowed to write.
    #[serde(deserialize_with = "list::at_most::<_, _, PREFIXES_MAX>")]
    pub prefixes: Vec<Key>,
    /// The maximum total cost of the writer's requests over the ledger's lifetime. The cost includes their size in the
    /// blocks, their answers, the memory of the keys that they add, and the keys that they scan.
    pub quota_bytes: u64,
}

/// The keys that administer a ledger. They cannot write data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Administrators {
    /// The number of approvals that a motion needs.
    pub threshold: u8,
    #[serde(deserialize_with = "list::at_most::<_, _, ADMINISTRATORS_MAX>")]
    pub keys: Vec<PublicKey>,
}

impl Administrators {
    /// A single administrator.
    #[must_use]
    pub fn only(key: PublicKey) -> Self {
        Self { threshold: 1, keys: vec![key] }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AdminAction {
    /// Sets all permissions of a key.
    Allow(PublicKey, WriterPermissions),
    Revoke(PublicKey),
    /// Changes nothing, but invalidates every other motion with the same predecessor.
    Cancel,
    /// Assigns a seat to a different machine, or changes the address of the machine in that seat.
    Replace {
        seat: Seat,
        member: Member,
    },
    SetAdministrators(Administrators),
}

impl AdminAction {
    /// Returns whether the action produces a new version of the ledger file.
    #[must_use]
    pub fn amends_file(&self) -> bool {
        matches!(self, Self::Replace { .. } | Self::SetAdministrators(_))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Motion {
    /// The [digest](super::LedgerFile::digest) of the ledger file whose administrators must approve.
    pub file: Hash,
    /// The [request](LastMotion::request) of the preceding motion.
    pub after: Hash,
    pub action: AdminAction,
}

impl Motion {
    #[must_use]
    pub fn id(&self) -> Hash {
        Hash::of(&[b"quorate ledger motion\0", &encode(self)])
    }
}

/// The last motion that the ledger has accepted. Before the first motion, both hashes are the ledger's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastMotion {
    pub id: Hash,
    /// The id of the request that carried the motion. The next motion must name it. Unlike the motion's id, it depends on
    /// the approvals, so a motion's successor cannot be drafted before the motion is approved.
    pub request: Hash,
    /// Revoking a key that is not a writer does not count as a failure.
    pub has_failed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Approval {
    pub key: PublicKey,
    signature: Signature,
}

/// A motion with the approvals that it has so far, which have not necessarily been verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedMotion {
    pub motion: Motion,
    /// In ascending order of the keys.
    #[serde(deserialize_with = "list::at_most::<_, _, ADMINISTRATORS_MAX>")]
    pub approvals: Vec<Approval>,
}

impl SignedMotion {
    #[must_use]
    pub fn new(motion: Motion) -> Self {
        Self { motion, approvals: Vec::new() }
    }

    #[must_use]
    pub fn approved_by(mut self, ledger: &Hash, key: &SecretKey) -> Self {
        let signature = Statement::Motion(self.motion.id()).sign(ledger, key);
        self.add(Approval { key: key.public(), signature });
        self
    }

    /// Adds an approval. It replaces any earlier approval of the same key.
    pub fn add(&mut self, approval: Approval) {
        match self.approvals.binary_search_by_key(&approval.key, |it| it.key) {
            Ok(at) => self.approvals[at] = approval,
            Err(at) => self.approvals.insert(at, approval),
        }
    }

    /// Returns whether all approvals are valid, and come from distinct keys among `administrators`.
    #[must_use]
    pub fn has_only_valid_approvals(&self, ledger: &Hash, administrators: &Administrators) -> bool {
        let statement = Statement::Motion(self.motion.id());
        let is_valid = |Approval { key, signature }: &Approval| {
            administrators.keys.contains(key) && statement.is_signed(ledger, key, signature)
        };
        self.approvals.is_sorted_by(|one, next| one.key < next.key)
            && self.approvals.iter().all(is_valid)
    }

    #[must_use]
    pub fn is_approved(&self, ledger: &Hash, administrators: &Administrators) -> bool {
        self.approvals.len() >= usize::from(administrators.threshold)
            && self.has_only_valid_approvals(ledger, administrators)
    }

    /// Formats the file that the administrators pass around. It has no description of the action, because a reader
    /// could not trust one.
    #[must_use]
    pub fn to_text(&self) -> String {
        let mut text = format!("{MOTION_MARK}\nmotion {}\n", BASE64.encode(encode(&self.motion)));
        for Approval { key, signature } in &self.approvals {
            let _ = writeln!(text, "approval {key} {signature}");
        }
        text
    }

    #[must_use]
    pub fn from_text(text: &str) -> Option<Self> {
        let mut lines = text.strip_prefix(MOTION_MARK)?.trim().lines();
        let bytes = BASE64.decode(lines.next()?.strip_prefix("motion ")?).ok()?;
        let mut signed = Self::new(exact::decode(&bytes)?);
        for line in lines {
            let (key, signature) = line.strip_prefix("approval ")?.split_once(' ')?;
            let signature = Signature(from_hex(signature)?);
            signed.add(Approval { key: PublicKey(from_hex(key)?), signature });
        }
        Some(signed).filter(|it| it.approvals.len() <= ADMINISTRATORS_MAX)
    }
}
