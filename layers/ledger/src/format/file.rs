//! The ledger file, which lists the administrator, the founding machines, and every later replacement. It contains no
//! secrets.
//!
//! A newer file is an older file with replacements appended, so any file is enough to verify the whole ledger from its
//! start.

use std::sync::Arc;

use quorate_protocol::list;
use serde::{Deserialize, Serialize};

use super::hash::{Hash, encode};
use super::ids::Seat;
use super::keys::{PublicKey, SecretKey, Signature};
use super::statement::Statement;

/// The version of the ledger's formats and state machine.
const FORMAT: u32 = 1;

/// The maximum number of machines. The number is limited because each block needs messages between all pairs of
/// machines.
pub const MACHINES_MAX: usize = 16;

const REPLACEMENTS_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 255;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Member {
    pub key: PublicKey,
    /// `HOST:PORT`.
    pub address: String,
}

/// Assigns a seat to a different machine, or changes the address of the machine in that seat.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replacement {
    pub seat: Seat,
    pub member: Member,
    signature: Signature,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    format: u32,
    name: String,
    administrator: PublicKey,
    #[serde(deserialize_with = "list::at_most::<_, _, MACHINES_MAX>")]
    founders: Vec<Member>,
    signature: Signature,
    #[serde(deserialize_with = "list::at_most::<_, _, REPLACEMENTS_MAX>")]
    replacements: Vec<Replacement>,
}

/// A ledger file whose signatures have been verified. It lists exactly `3f + 1` machines, with distinct keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Contents", into = "Contents")]
pub struct LedgerFile {
    id: Hash,
    contents: Arc<Contents>,
    members: Arc<Vec<Member>>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error(
        "the file has format {0}, but this program supports only format {FORMAT}; use a newer \
         release"
    )]
    Format(u32),
    #[error("a ledger must have 4, 7, 10, 13 or 16 machines, not {0}")]
    Count(usize),
    #[error(
        "a name or an address is empty, has control characters, or is longer than {TEXT_BYTES_MAX} bytes"
    )]
    Text,
    #[error("the key {0:.16} is used twice, or was retired; each machine needs its own new key")]
    KeyTwice(PublicKey),
    #[error("two machines have the address {0}")]
    AddressTwice(String),
    #[error("machine {0} does not exist")]
    NoSeat(Seat),
    #[error("the ledger has reached the limit of {REPLACEMENTS_MAX} replacements")]
    TooMany,
    #[error("the administrator's signature does not match the file; get an unmodified copy")]
    Signature,
    #[error("{0}")]
    Malformed(String),
}

impl LedgerFile {
    /// Creates the first file of a new ledger.
    pub fn found(
        name: &str,
        administrator: &SecretKey,
        founders: Vec<Member>,
    ) -> Result<Self, FileError> {
        let mut contents = Contents {
            format: FORMAT,
            name: name.to_owned(),
            administrator: administrator.public(),
            founders,
            signature: Signature([0; 64]),
            replacements: Vec::new(),
        };
        contents.signature = Statement::Founding.sign(&contents.id(), administrator);
        contents.try_into()
    }

    pub fn from_json(text: &str) -> Result<Self, FileError> {
        let contents = serde_json::from_str::<Contents>(text);
        contents.map_err(|error| FileError::Malformed(error.to_string()))?.try_into()
    }

    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("plain data") + "\n"
    }

    /// Returns the hash of block 0, which is the same in all files of a ledger.
    #[must_use]
    pub fn id(&self) -> &Hash {
        &self.id
    }

    /// Returns a hash of the whole file, for people to compare. Comparing ids is not enough, because the administrator
    /// alone can create a different file with the same id.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("{:.32}", Hash::of(&[&encode(self)]))
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.contents.name
    }

    #[must_use]
    pub fn administrator(&self) -> &PublicKey {
        &self.contents.administrator
    }

    /// Returns the file's number: 1 for the first file, plus one for each replacement.
    #[must_use]
    pub fn number(&self) -> u32 {
        1 + self.contents.replacements.len() as u32
    }

    pub fn members(&self) -> impl ExactSizeIterator<Item = (Seat, &Member)> {
        self.members.iter().enumerate().map(|(at, member)| (Seat(at as u8 + 1), member))
    }

    #[must_use]
    pub fn member(&self, seat: Seat) -> Option<&Member> {
        self.members.get(usize::from(seat.0).checked_sub(1)?)
    }

    #[must_use]
    pub fn seat_of(&self, key: &PublicKey) -> Option<Seat> {
        self.members().find(|(_, member)| member.key == *key).map(|(seat, _)| seat)
    }

    /// Returns the seat that a key holds, or held before it was replaced.
    #[must_use]
    pub fn seat_ever_of(&self, key: &PublicKey) -> Option<Seat> {
        let replacement = self.contents.replacements.iter().find(|it| it.member.key == *key);
        replacement.map(|it| it.seat).or_else(|| self.as_of(1).seat_of(key))
    }

    /// Returns the number of machines, `3f + 1`.
    #[must_use]
    pub fn machines(&self) -> usize {
        self.members.len()
    }

    /// Returns `f`, the number of lying machines that the ledger tolerates.
    #[must_use]
    pub fn liars_max(&self) -> usize {
        self.machines() / 3
    }

    /// Returns `f + 1`. Any set of that many machines includes an honest one.
    #[must_use]
    pub fn weak_quorum(&self) -> usize {
        self.liars_max() + 1
    }

    /// Returns `2f + 1`. Any two sets of that many machines share an honest one.
    #[must_use]
    pub fn strong_quorum(&self) -> usize {
        2 * self.liars_max() + 1
    }

    /// Returns the earlier version of this file that has the given number. Returns this file if `number` is higher than
    /// this file's number.
    #[must_use]
    pub fn as_of(&self, number: u32) -> Self {
        let contents = Contents { replacements: Vec::new(), ..(*self.contents).clone() };
        let members = Arc::new(contents.founders.clone());
        let first = Self { id: self.id, contents: Arc::new(contents), members };
        let kept = self.contents.replacements.iter().take(number.saturating_sub(1) as usize);
        kept.cloned().fold(first, Self::push)
    }

    /// Returns whether this file equals `other`, or is `other` with more replacements appended.
    #[must_use]
    pub fn extends(&self, other: &Self) -> bool {
        self.id == other.id && self.contents.replacements.starts_with(&other.contents.replacements)
    }

    /// Signs a machine replacement, which produces the next ledger file. The replacement takes effect only once the
    /// machines have included it in a block.
    #[must_use]
    pub fn replacement(&self, seat: Seat, member: Member, by: &SecretKey) -> Replacement {
        let signature = self.statement(seat, &member).sign(&self.id, by);
        Replacement { seat, member, signature }
    }

    /// Returns the next file, with `replacement` appended.
    pub fn with(&self, replacement: Replacement) -> Result<Self, FileError> {
        let Replacement { seat, member, signature } = &replacement;
        let old = self.member(*seat).ok_or(FileError::NoSeat(*seat))?;
        if self.contents.replacements.len() == REPLACEMENTS_MAX {
            return Err(FileError::TooMany);
        }
        // Never reuse the key of a replaced machine. A new disk has no record of that key's votes, so the key could
        // vote twice.
        if member.key != old.key && self.seat_ever_of(&member.key).is_some() {
            return Err(FileError::KeyTwice(member.key));
        }
        if !self.statement(*seat, member).is_signed(&self.id, self.administrator(), signature) {
            return Err(FileError::Signature);
        }
        self.clone().push(replacement).checked()
    }

    fn statement(&self, seat: Seat, member: &Member) -> Statement {
        let last = self.contents.replacements.last();
        let before = last.map_or(self.contents.signature, |it| it.signature);
        Statement::Replacement(Hash::of(&[&encode(&(before, seat, member))]))
    }

    fn push(mut self, replacement: Replacement) -> Self {
        let at = usize::from(replacement.seat.0 - 1);
        Arc::make_mut(&mut self.members)[at] = replacement.member.clone();
        Arc::make_mut(&mut self.contents).replacements.push(replacement);
        self
    }

    fn checked(self) -> Result<Self, FileError> {
        let is_text = |text: &str| {
            (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
        };
        if !is_text(self.name()) || !self.members.iter().all(|it| is_text(&it.address)) {
            return Err(FileError::Text);
        }
        for (at, member) in self.members.iter().enumerate() {
            let before = &self.members[..at];
            if member.key == *self.administrator() || before.iter().any(|it| it.key == member.key) {
                return Err(FileError::KeyTwice(member.key));
            }
            if before.iter().any(|it| it.address == member.address) {
                return Err(FileError::AddressTwice(member.address.clone()));
            }
        }
        Ok(self)
    }
}

impl Contents {
    fn id(&self) -> Hash {
        let founding = (self.format, &self.name, self.administrator, &self.founders);
        Hash::of(&[b"quorate ledger file\0", &encode(&founding)])
    }
}

impl TryFrom<Contents> for LedgerFile {
    type Error = FileError;

    fn try_from(mut contents: Contents) -> Result<Self, FileError> {
        let count = contents.founders.len();
        if contents.format != FORMAT {
            return Err(FileError::Format(contents.format));
        }
        // The number of machines must be `3f + 1`. With any other number, two strong quorums might overlap only in
        // lying machines.
        if count % 3 != 1 || !(4..=MACHINES_MAX).contains(&count) {
            return Err(FileError::Count(count));
        }
        let id = contents.id();
        if !Statement::Founding.is_signed(&id, &contents.administrator, &contents.signature) {
            return Err(FileError::Signature);
        }
        let replacements = std::mem::take(&mut contents.replacements);
        let members = Arc::new(contents.founders.clone());
        let first = Self { id, contents: Arc::new(contents), members }.checked()?;
        replacements.into_iter().try_fold(first, |file, next| file.with(next))
    }
}

impl From<LedgerFile> for Contents {
    fn from(file: LedgerFile) -> Self {
        Arc::unwrap_or_clone(file.contents)
    }
}
