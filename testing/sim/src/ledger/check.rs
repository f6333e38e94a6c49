//! The invariants that must hold while at most `f` machines are Byzantine.
//!
//! The blocks define the order, so checking linearizability needs no search. Each response must match the model at its
//! revision. A strong response must be at least as new as every strong response that was received before its call
//! started.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::caller::{CallResult, Strength, Task};
use quorate_ledger::core::{Effect, Input};
use quorate_ledger::format::{
    Action, AdminAction, Decided, Failure, Found, Gossip, Hash, Height, LastMotion, LedgerFile,
    Message, Outcome, PublicKey, Receipt, Request, SignedMotion, Statement, Vote, VoteKind,
};
use quorate_protocol::command::Txn;
use quorate_protocol::ids::Revision;

use super::model::{Model, Seen};
use crate::check::Violation;

/// A signed statement: the signer, the kind of vote (`None` for a proposal), and the block.
type Said = (PublicKey, Option<VoteKind>, Option<Hash>);

#[derive(Debug)]
pub(super) struct Checks {
    pub(super) violation: Option<Violation>,
    /// Whether to check. Checks are disabled once more than `f` machines are faulty.
    pub(super) is_on: bool,
    honest: BTreeSet<PublicKey>,
    /// The ledger's file as of the last block.
    pub(super) file: LedgerFile,
    /// The file under which each block was decided.
    files: Vec<LedgerFile>,
    /// The block with that file's last amendment.
    pub(super) amended_at: usize,
    /// The motions that have taken their place in the chain, in order.
    motions: Vec<LastMotion>,
    pub(super) blocks: Vec<Decided>,
    model: Model,
    /// Maps the hash of each signed request to the client call that it belongs to.
    signed: BTreeMap<Hash, u128>,
    /// The height and expected result of each call that is in a block. The result is `None` unless the call is a
    /// permitted transaction.
    applied: BTreeMap<u128, (Height, Option<Seen>)>,
    /// The calls that were reported as definitely not applied.
    refused: BTreeSet<u128>,
    writers: BTreeSet<PublicKey>,
    /// All statements that machines have sent under their own keys, by height and round.
    said: BTreeMap<(Height, u32), BTreeSet<Said>>,
    /// The newest revision of a strong answer.
    pub(super) strong_revision: Revision,
}

impl Checks {
    pub(super) fn new(file: &LedgerFile, honest: BTreeSet<PublicKey>, is_on: bool) -> Self {
        Self {
            violation: None,
            is_on,
            honest,
            file: file.clone(),
            files: Vec::new(),
            amended_at: 0,
            motions: vec![LastMotion { id: *file.id(), request: *file.id(), has_failed: false }],
            blocks: Vec::new(),
            model: Model::new(),
            signed: BTreeMap::new(),
            applied: BTreeMap::new(),
            refused: BTreeSet::new(),
            writers: BTreeSet::new(),
            said: BTreeMap::new(),
            strong_revision: Revision(0),
        }
    }

    pub(super) fn unless(
        &mut self,
        holds: bool,
        checker: &'static str,
        what: impl FnOnce() -> String,
    ) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { checker, what: what() });
        }
    }

    /// Stops checking the votes and blocks of a machine that follows a forged chain.
    pub(super) fn note_misled(&mut self, key: &PublicKey) {
        self.honest.remove(key);
    }

    pub(super) fn note_signed(&mut self, request: &Request, call: u128) {
        self.signed.insert(*request.id(), call);
    }

    pub(super) fn note_refused(&mut self, call: u128) {
        self.refused.insert(call);
        let is_applied = self.applied.contains_key(&call);
        self.unless(!is_applied || !self.is_on, "refusals", || {
            format!("call {call:x} was refused, and is in a block")
        });
    }

    /// Checks an effect that a machine has executed.
    pub(super) fn effect(&mut self, key: &PublicKey, effect: &Effect) {
        let is_honest = self.honest.contains(key);
        match effect {
            _ if !self.is_on => {}
            Effect::Send { message, .. } => self.message(key, message),
            Effect::Keep(decided) if is_honest => self.block(decided),
            Effect::Accuse(evidence) => {
                let is_true =
                    evidence.holds(self.file.id()) && !self.honest.contains(&evidence.key);
                self.unless(is_true, "evidence", || {
                    format!("{key:?} accuses wrongly: {evidence:?}")
                });
            }
            Effect::Diverged => self.unless(false, "agreement", || format!("{key:?} has diverged")),
            Effect::Log(height, Input::Vote(vote)) if is_honest => {
                let said = self.said.range((*height, 0)..=(*height, u32::MAX));
                let mut honest =
                    said.filter(|(_, all)| all.iter().any(|it| self.honest.contains(&it.0)));
                // Allow a margin, because the machine has not yet sent its own votes from this batch.
                let reached = honest.next_back().map_or(0, |((_, round), _)| *round) + 2;
                self.unless(vote.round <= reached, "bounds", || format!("{key:?} keeps {vote:?}"));
            }
            _ => {}
        }
    }

    fn message(&mut self, key: &PublicKey, Message { height, gossip }: &Message) {
        match gossip {
            Gossip::Votes(votes, _) => {
                let seat = self.file.seat_ever_of(key);
                for vote in votes.iter().filter(|vote| Some(vote.seat) == seat) {
                    if self.says(key, (*height, vote.round), Some(vote.kind), vote.block) {
                        self.lock(key, *height, vote);
                    }
                }
            }
            Gossip::Proposal(proposal, _) => {
                let signed = proposal.signed();
                if Statement::is_signed(&signed.statement, self.file.id(), key, &signed.signature) {
                    self.says(key, (*height, proposal.round), None, Some(*proposal.block.hash()));
                }
            }
            Gossip::Heartbeat { .. } | Gossip::Requests(_) => {}
        }
    }

    /// Records a statement. Returns whether it is new and comes from an honest machine.
    fn says(
        &mut self,
        key: &PublicKey,
        at: (Height, u32),
        kind: Option<VoteKind>,
        block: Option<Hash>,
    ) -> bool {
        let said = self.said.entry(at).or_default();
        if !said.insert((*key, kind, block)) || !self.honest.contains(key) {
            return false;
        }
        let count = said.iter().filter(|it| (it.0, it.1) == (*key, kind)).count();
        self.unless(count == 1, "signatures", || {
            format!("{key:?} has signed twice at {at:?}: {kind:?}")
        });
        true
    }

    /// Checks the locking rule. After precommitting a block, a machine is allowed to prevote for another block only if
    /// the other block has since received a polka (`2f + 1` prevotes).
    fn lock(&mut self, key: &PublicKey, height: Height, vote: &Vote) {
        let Some(block) = vote.block.filter(|_| vote.kind == VoteKind::Prevote) else { return };
        let mut is_free = true;
        for (_, said) in self.said.range((height, 0)..(height, vote.round)) {
            let precommitted =
                said.iter().find(|it| (it.0, it.1) == (*key, Some(VoteKind::Precommit)));
            if let Some(locked) = precommitted.and_then(|it| it.2) {
                is_free = locked == block;
            }
            let prevotes =
                said.iter().filter(|it| (it.1, it.2) == (Some(VoteKind::Prevote), Some(block)));
            // Count only honest prevotes, because a Byzantine machine might have sent its prevote only inside a polka.
            is_free |= prevotes.filter(|it| self.honest.contains(&it.0)).count()
                >= self.file.weak_quorum();
        }
        self.unless(is_free, "locks", || {
            format!("{key:?} breaks its lock at block {height}: {vote:?}")
        });
    }

    /// The file under which the block at this height was decided, or will be.
    pub(super) fn file_for(&self, height: usize) -> &LedgerFile {
        self.files.get(height - 1).unwrap_or(&self.file)
    }

    fn block(&mut self, decided: &Decided) {
        let block = &decided.block;
        let height = decided.block.height;
        if let Some(first) = self.blocks.get(height.0 as usize - 1) {
            let is_same = first.block.hash() == block.hash();
            return self.unless(is_same, "agreement", || format!("there are two blocks {height}"));
        }
        let is_certified = decided.is_certified(&self.file);
        self.unless(is_certified, "agreement", || format!("block {height} was never decided"));
        self.blocks.push(decided.clone());
        self.files.push(self.file.clone());
        for request in block.requests() {
            let Some(call) = self.signed.get(request.id()).copied() else {
                return self.unless(false, "forgery", || format!("nobody has signed {request:?}"));
            };
            let seen = self.apply(request);
            let is_read = matches!(request.decode_actions().as_deref(), Some([Action::Txn(it)]) if it.is_read());
            let is_first = self.applied.insert(call, (height, seen)).is_none();
            self.unless(is_first || is_read, "at most once", || {
                format!("call {call:x} is in two blocks")
            });
            let is_refused = self.refused.contains(&call);
            self.unless(!is_refused, "refusals", || {
                format!("call {call:x} was refused, and is in a block")
            });
        }
    }

    fn apply(&mut self, request: &Request) -> Option<Seen> {
        for action in request.decode_actions()? {
            match action {
                Action::Txn(txn)
                    if self.writers.contains(&request.writer) && !is_forbidden(&txn) =>
                {
                    return Some(self.model.apply(&txn));
                }
                Action::Txn(_) => {}
                Action::Administer(signed) => self.administer(*request.id(), signed),
            }
        }
        None
    }

    fn administer(&mut self, request: Hash, signed: SignedMotion) {
        let is_approved = signed.approvals.len() >= self.file.administrators().threshold.into();
        let is_next = self.motions.last().is_some_and(|it| it.request == signed.motion.after);
        if !is_approved || !is_next || signed.motion.file != self.file.digest() {
            return;
        }
        self.motions.push(LastMotion { id: signed.motion.id(), request, has_failed: false });
        match signed.motion.action {
            AdminAction::Allow(key, _) => drop(self.writers.insert(key)),
            AdminAction::Revoke(key) => drop(self.writers.remove(&key)),
            AdminAction::Cancel => {}
            _ => {
                self.file = self.file.clone().with(signed).expect("the workload's are valid");
                self.amended_at = self.blocks.len();
            }
        }
    }

    /// Checks a call that succeeded. `floors` holds the minimum revision of a strong response, and the minimum revision
    /// of any response.
    pub(super) fn answer(
        &mut self,
        call: u128,
        task: &Task,
        floors: (Revision, Revision),
        done: &CallResult,
    ) -> Revision {
        let (revision, is_true) = match (task, done) {
            _ if !self.is_on => return Revision(0),
            (_, CallResult::Ordered(receipt)) => self.ordered(call, receipt),
            (Task::Read(txn, _), CallResult::Found(Found::Read(revision, Ok(result)), _)) => {
                (Some(*revision), self.model.read(txn, *revision) == Some(Seen::of(result)))
            }
            (Task::Watch(watch), CallResult::Found(Found::Changes(changes, up_to), _)) => {
                let got = changes
                    .iter()
                    .map(|it| (it.revision, it.key.clone(), it.item.clone().map(|it| it.value)));
                (
                    None,
                    self.model.changes(&watch.range, watch.after.revision, up_to.revision)
                        == Some(got.collect()),
                )
            }
            (Task::Watch(watch), CallResult::Found(Found::Compacted(oldest), _)) => {
                (None, *oldest > watch.after.revision)
            }
            (Task::Permissions(_), CallResult::Found(Found::Permissions(found), _)) => {
                (None, self.motions.contains(&found.last_motion))
            }
            _ => (None, false),
        };
        self.unless(is_true, "answers", || format!("{task:?} has got {done:?}"));
        let Some(revision) = revision else { return Revision(0) };
        let is_strong =
            matches!(task, Task::Submit(_, Strength::Strong) | Task::Read(_, Strength::Strong));
        let floor = if is_strong { floors.0.max(floors.1) } else { floors.1 };
        self.unless(revision >= floor, "linearizability", || {
            format!("{task:?} is at revision {revision}, after an answer at {floor}")
        });
        if is_strong {
            self.strong_revision = self.strong_revision.max(revision);
        }
        revision
    }

    fn ordered(&mut self, call: u128, receipt: &Receipt) -> (Option<Revision>, bool) {
        let is_sound =
            Receipt::verify(&receipt.to_text()).is_ok_and(|it| it.signers(&self.file).is_ok());
        self.unless(is_sound, "receipts", || format!("it does not verify: {receipt:?}"));
        let Some((height, expected)) = self.applied.get(&call) else { return (None, false) };
        let has_place = receipt
            .request
            .motion()
            .map(|it| self.motions.iter().any(|last| last.id == it.motion.id()));
        let seen = match receipt.decode_outcomes().pop() {
            Some(Outcome::Txn(result)) => Some(Seen::of(&result)),
            // An equal motion may have taken its place in another request.
            Some(Outcome::Failed(Failure::Superseded | Failure::NotApproved)) => None,
            _ if has_place == Some(false) => return (None, false),
            Some(Outcome::Done | Outcome::Failed(Failure::Denied(_) | Failure::NoWriter)) => None,
            _ => return (None, false),
        };
        (seen.as_ref().map(|it| it.revision), *height == receipt.height && seen == *expected)
    }
}

/// Writers may change only the keys that begin with `k`.
fn is_forbidden(txn: &Txn) -> bool {
    txn.footprints().any(|it| it.writes && !it.range.first().as_bytes().starts_with(b"k"))
}
