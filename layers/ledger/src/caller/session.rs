//! The state that a client keeps between calls.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

use crate::format::{
    Amendments, Anchor, Height, LedgerFile, PublicKey, Seat, SecretKey, Signature, Statement,
    TreeHead,
};

/// The time for which fetched terms are reused. The anchor in the terms takes far longer to expire.
const TERMS_AGE_MAX: Millis = Millis(1_000);

/// The number of verified signatures cached for each machine. All requests in a block share one signature.
const CHECKED_MAX: usize = 4;

#[derive(Debug)]
pub struct LedgerSession {
    file: LedgerFile,
    identity: Option<SecretKey>,
    terms: Option<(Moment, Anchor, Height)>,
    /// The newest revision in any answer.
    revision: Revision,
    /// The newer ledger file that each machine has reported.
    newer_files: BTreeMap<Seat, LedgerFile>,
    checked: BTreeMap<PublicKey, VecDeque<(TreeHead, Signature)>>,
    differed: BTreeSet<Seat>,
}

impl LedgerSession {
    /// Creates a session. A session without an identity can only read.
    #[must_use]
    pub fn new(file: LedgerFile, identity: Option<SecretKey>) -> Self {
        Self {
            file,
            identity,
            terms: None,
            revision: Revision(0),
            newer_files: BTreeMap::new(),
            checked: BTreeMap::new(),
            differed: BTreeSet::new(),
        }
    }

    #[must_use]
    pub fn file(&self) -> &LedgerFile {
        &self.file
    }

    #[must_use]
    pub fn identity(&self) -> Option<&SecretKey> {
        self.identity.as_ref()
    }

    /// Returns the machines that gave provably wrong answers since the last call of this method.
    pub fn take_differed(&mut self) -> BTreeSet<Seat> {
        std::mem::take(&mut self.differed)
    }

    /// Records a ledger file reported by a machine, and adopts the newest file that `f + 1` machines have reached. The
    /// administrators' signatures on a file are not enough, because they do not prove that the amendment was included
    /// in a block.
    pub fn hear_of_file(&mut self, from: Seat, amendments: &Amendments) {
        let Some(file) = self.file.extended_by(amendments) else { return };
        self.newer_files.insert(from, file);
        let heard = || self.newer_files.values();
        let is_vouched_for = |file: &&LedgerFile| {
            heard().filter(|other| other.extends(file)).count() >= self.file.weak_quorum()
        };
        let newest = heard().filter(is_vouched_for).max_by_key(|file| file.number());
        if let Some(newest) = newest.cloned() {
            self.adopt(&newest);
        }
    }

    /// Changes to a file that `f + 1` machines have confirmed, if it is newer.
    pub fn adopt(&mut self, file: &LedgerFile) {
        if file.number() > self.file.number() && file.extends(&self.file) {
            self.file = file.clone();
            self.newer_files.clear();
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn see(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    pub(super) fn terms(&self, now: Moment) -> Option<(Anchor, Height)> {
        let (at, anchor, since) = self.terms?;
        (now.since(at) < TERMS_AGE_MAX).then_some((anchor, since))
    }

    pub(super) fn set_terms(&mut self, now: Moment, anchor: Anchor, since: Height) {
        self.terms = Some((now, anchor, since));
    }

    pub(super) fn forget_terms(&mut self) {
        self.terms = None;
    }

    pub(super) fn suspect(&mut self, seats: impl IntoIterator<Item = Seat>) {
        self.differed.extend(seats);
    }

    pub(super) fn is_signed(&mut self, seat: Seat, head: TreeHead, signature: Signature) -> bool {
        let Some(key) = self.file.member(seat).map(|member| member.key) else { return false };
        let checked = self.checked.entry(key).or_default();
        if checked.contains(&(head, signature)) {
            return true;
        }
        let is_signed = Statement::TreeHead(head).is_signed(self.file.id(), &key, &signature);
        if is_signed {
            checked.push_front((head, signature));
            checked.truncate(CHECKED_MAX);
        }
        is_signed
    }
}
