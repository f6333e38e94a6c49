//! The ledger file, which lists the founding machines and administrators, and every later amendment. It contains no
//! secrets.
//!
//! A newer file is an older file with amendments appended, so any file is enough to verify the whole ledger from its
//! start. Each amendment is a motion that the administrators of the preceding version have approved.

use std::sync::Arc;

use quorate_protocol::list;
use serde::{Deserialize, Serialize};

use super::hash::{Hash, encode};
use super::ids::Seat;
use super::keys::PublicKey;
use super::motion::{
    ADMINISTRATORS_MAX, AdminAction, Administrators, Member, Motion, SignedMotion,
};

/// The version of the ledger's formats and state machine.
const FORMAT: u32 = 3;

/// The maximum number of machines. The number is limited because each block needs messages between all pairs of
/// machines.
pub const MACHINES_MAX: usize = 16;

const AMENDMENTS_MAX: usize = 256;
const TEXT_BYTES_MAX: usize = 255;

/// The machines and administrators of one version of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Setup {
    #[serde(deserialize_with = "list::at_most::<_, _, MACHINES_MAX>")]
    pub machines: Vec<Member>,
    pub administrators: Administrators,
}

/// All amendments of a file, as they are sent over the network. Decoding them verifies nothing: see
/// [`LedgerFile::extended_by`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendments(
    #[serde(deserialize_with = "list::at_most::<_, _, AMENDMENTS_MAX>")] pub Vec<SignedMotion>,
);

impl Amendments {
    /// Returns the number of the file that has these amendments.
    #[must_use]
    pub fn file_number(&self) -> u32 {
        1 + self.0.len() as u32
    }

    /// Returns whether these amendments include the [last replacement](LedgerFile::last_replacement) of some file. The
    /// number of a file would not show that, because a forged chain can contain other amendments.
    #[must_use]
    pub fn include(&self, replacement: Option<Hash>) -> bool {
        replacement.is_none_or(|id| self.0.iter().rev().any(|it| it.motion.id() == id))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Contents {
    format: u32,
    name: String,
    founding: Setup,
    amendments: Amendments,
}

/// A ledger file whose signatures have been verified. It lists exactly `3f + 1` machines, with distinct keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Contents", into = "Contents")]
pub struct LedgerFile {
    id: Hash,
    digest: Hash,
    contents: Arc<Contents>,
    current: Arc<Setup>,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    #[error(
        "the file has format {0}, but this program supports only format {FORMAT}; run `quorate \
         ledger export` with the release that wrote the file, and `import` into a new ledger"
    )]
    Format(u32),
    #[error("a ledger must have 4, 7, 10, 13 or 16 machines, not {0}")]
    Count(usize),
    #[error(
        "a ledger needs 1 to {ADMINISTRATORS_MAX} administrators, and a threshold between 1 and \
         their number"
    )]
    Threshold,
    #[error(
        "a name or an address is empty, has control characters, or is longer than {TEXT_BYTES_MAX} bytes"
    )]
    Text,
    #[error(
        "the key {0:.16} is used twice, or was retired; each machine and each administrator needs \
         its own key"
    )]
    KeyTwice(PublicKey),
    #[error("{0:.16} is not a valid public key")]
    BadKey(PublicKey),
    #[error("two machines have the address {0}")]
    AddressTwice(String),
    #[error("machine {0} does not exist")]
    NoSeat(Seat),
    #[error("the ledger file has reached the limit of {AMENDMENTS_MAX} amendments")]
    TooMany,
    #[error("the administrators' signatures do not match the file; get an unmodified copy")]
    Signature,
    #[error("{0}")]
    Malformed(String),
}

impl LedgerFile {
    /// Creates the first file of a new ledger.
    pub fn found(name: &str, founding: Setup) -> Result<Self, FileError> {
        let amendments = Amendments::default();
        Contents { format: FORMAT, name: name.to_owned(), founding, amendments }.try_into()
    }

    pub fn from_json(text: &str) -> Result<Self, FileError> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }
        let malformed = |error: serde_json::Error| FileError::Malformed(error.to_string());
        match serde_json::from_str(text).map_err(malformed)? {
            Version { format: FORMAT } => {
                serde_json::from_str::<Contents>(text).map_err(malformed)?.try_into()
            }
            Version { format } => Err(FileError::Format(format)),
        }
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

    /// Returns a hash of this version of the file: the id of its last amendment, or else the ledger's id.
    #[must_use]
    pub fn digest(&self) -> Hash {
        self.digest
    }

    /// Returns the start of the digest, for people to compare.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("{:.32}", self.digest)
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.contents.name
    }

    #[must_use]
    pub fn administrators(&self) -> &Administrators {
        &self.current.administrators
    }

    #[must_use]
    pub fn is_administrator(&self, key: &PublicKey) -> bool {
        self.administrators().keys.contains(key)
    }

    #[must_use]
    pub fn amendments(&self) -> &Amendments {
        &self.contents.amendments
    }

    /// Returns the file's number: 1 for the first file, plus one for each amendment.
    #[must_use]
    pub fn number(&self) -> u32 {
        self.amendments().file_number()
    }

    pub fn members(&self) -> impl ExactSizeIterator<Item = (Seat, &Member)> {
        self.current.machines.iter().enumerate().map(|(at, member)| (Seat(at as u8 + 1), member))
    }

    #[must_use]
    pub fn member(&self, seat: Seat) -> Option<&Member> {
        self.current.machines.get(usize::from(seat.0).checked_sub(1)?)
    }

    #[must_use]
    pub fn seat_of(&self, key: &PublicKey) -> Option<Seat> {
        self.members().find(|(_, member)| member.key == *key).map(|(seat, _)| seat)
    }

    /// Returns the seat that a key holds, or held before it was replaced.
    #[must_use]
    pub fn seat_ever_of(&self, key: &PublicKey) -> Option<Seat> {
        let later = self.amendments().0.iter().filter_map(|it| match &it.motion.action {
            AdminAction::Replace { seat, member } => Some((*seat, member)),
            _ => None,
        });
        let founders = (1..).map(Seat).zip(&self.contents.founding.machines);
        founders.chain(later).find(|(_, member)| member.key == *key).map(|(seat, _)| seat)
    }

    /// Returns whether a machine of this file has been replaced in `newer`. The keys of replaced machines may have
    /// leaked, so a certificate under this file then proves nothing.
    #[must_use]
    pub fn has_retired_keys(&self, newer: &Self) -> bool {
        let is_retired = |(_, member): (Seat, &Member)| newer.seat_of(&member.key).is_none();
        newer.number() > self.number() && self.members().any(is_retired)
    }

    /// Returns the id of the last amendment that has retired a key.
    #[must_use]
    pub fn last_replacement(&self) -> Option<Hash> {
        let mut keys: Vec<_> = self.contents.founding.machines.iter().map(|it| it.key).collect();
        let mut last = None;
        for SignedMotion { motion, .. } in &self.amendments().0 {
            if let AdminAction::Replace { seat, member } = &motion.action
                && std::mem::replace(&mut keys[usize::from(seat.0 - 1)], member.key) != member.key
            {
                last = Some(motion);
            }
        }
        last.map(Motion::id)
    }

    /// Returns whether `digest` is that of an earlier version of this file.
    #[must_use]
    pub fn follows(&self, digest: Hash) -> bool {
        self.amendments().0.iter().any(|it| it.motion.file == digest)
    }

    /// Returns the number of machines, `3f + 1`.
    #[must_use]
    pub fn machines(&self) -> usize {
        self.current.machines.len()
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

    /// Returns the first version of this file.
    #[must_use]
    pub fn first(&self) -> Self {
        let contents = Contents { amendments: Amendments::default(), ..(*self.contents).clone() };
        let current = Arc::new(contents.founding.clone());
        Self { id: self.id, digest: self.id, contents: Arc::new(contents), current }
    }

    /// Returns whether this file equals `other`, or is `other` with more amendments appended.
    #[must_use]
    pub fn extends(&self, other: &Self) -> bool {
        let next = self.amendments().0.get(other.amendments().0.len());
        self.id == other.id && next.map_or(self.digest, |it| it.motion.file) == other.digest
    }

    /// Returns the newer file that has these amendments, or `None` if they are not a valid continuation of this file.
    /// Verifies only the amendments that this file lacks, and stops at the first invalid one.
    #[must_use]
    pub fn extended_by(&self, all: &Amendments) -> Option<Self> {
        let new = all.0.get(self.amendments().0.len()..).filter(|new| !new.is_empty())?;
        new.iter().cloned().try_fold(self.clone(), Self::with).ok()
    }

    /// Returns the next version of the file. A new file takes effect only once its amendment is in a block.
    pub fn with(mut self, amendment: SignedMotion) -> Result<Self, FileError> {
        let motion = &amendment.motion;
        let continues = motion.file == self.digest && motion.action.amends_file();
        if !continues || !amendment.is_approved(&self.id, self.administrators()) {
            return Err(FileError::Signature);
        }
        self.current = Arc::new(self.setup_after(&motion.action)?);
        self.digest = motion.id();
        Arc::make_mut(&mut self.contents).amendments.0.push(amendment);
        Ok(self)
    }

    /// Returns the setup that an action would produce. Fails if the action is invalid for this file.
    pub fn setup_after(&self, action: &AdminAction) -> Result<Setup, FileError> {
        let mut setup = (*self.current).clone();
        match action {
            AdminAction::Allow(..) | AdminAction::Revoke(_) | AdminAction::Cancel => {
                return Ok(setup);
            }
            _ if self.amendments().0.len() == AMENDMENTS_MAX => return Err(FileError::TooMany),
            AdminAction::Replace { seat, member } => {
                let old = self.member(*seat).ok_or(FileError::NoSeat(*seat))?;
                // Never reuse the key of a replaced machine. A new disk has no record of that key's votes, so the key
                // could vote twice.
                if member.key != old.key && self.seat_ever_of(&member.key).is_some() {
                    return Err(FileError::KeyTwice(member.key));
                }
                setup.machines[usize::from(seat.0 - 1)] = member.clone();
            }
            AdminAction::SetAdministrators(new) => {
                if let Some(key) = new.keys.iter().find(|key| self.seat_ever_of(key).is_some()) {
                    return Err(FileError::KeyTwice(*key));
                }
                setup.administrators = new.clone();
            }
        }
        setup.check()?;
        Ok(setup)
    }
}

fn is_text(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.contains(char::is_control)
}

impl Setup {
    fn check(&self) -> Result<(), FileError> {
        let count = self.machines.len();
        // The number of machines must be `3f + 1`. With any other number, two strong quorums might overlap only in
        // lying machines.
        if count % 3 != 1 || !(4..=MACHINES_MAX).contains(&count) {
            return Err(FileError::Count(count));
        }
        let Administrators { threshold, keys } = &self.administrators;
        if keys.len() > ADMINISTRATORS_MAX || !(1..=keys.len()).contains(&usize::from(*threshold)) {
            return Err(FileError::Threshold);
        }
        let all: Vec<_> = self.machines.iter().map(|it| &it.key).chain(keys).collect();
        for (at, key) in all.iter().enumerate() {
            if all[..at].contains(key) {
                return Err(FileError::KeyTwice(**key));
            }
            if !key.is_valid() {
                return Err(FileError::BadKey(**key));
            }
        }
        for (at, Member { address, .. }) in self.machines.iter().enumerate() {
            if !is_text(address) {
                return Err(FileError::Text);
            }
            if self.machines[..at].iter().any(|it| it.address == *address) {
                return Err(FileError::AddressTwice(address.clone()));
            }
        }
        Ok(())
    }
}

impl TryFrom<Contents> for LedgerFile {
    type Error = FileError;

    fn try_from(mut contents: Contents) -> Result<Self, FileError> {
        if contents.format != FORMAT {
            return Err(FileError::Format(contents.format));
        }
        if !is_text(&contents.name) {
            return Err(FileError::Text);
        }
        contents.founding.check()?;
        let amendments = std::mem::take(&mut contents.amendments);
        let id = Hash::of(&[b"quorate ledger file\0", &encode(&contents)]);
        let current = Arc::new(contents.founding.clone());
        let first = Self { id, digest: id, contents: Arc::new(contents), current };
        amendments.0.into_iter().try_fold(first, Self::with)
    }
}

impl From<LedgerFile> for Contents {
    fn from(file: LedgerFile) -> Self {
        Arc::unwrap_or_clone(file.contents)
    }
}
