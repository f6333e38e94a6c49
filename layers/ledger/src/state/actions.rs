//! Executes the requests of a block, and charges their cost to their writers.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::access::{Author, Name, Principal, Proof, Serial};
use quorate_protocol::command::{Answer, Command, Operation, Range, SCANNED_BYTES_MAX, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_store::ApplyResult;

use super::{RECORD_BYTES, State};
use crate::format::{
    Action, Block, Failure, Hash, Height, Outcome, Outcomes, PublicKey, Request, Writer, encode,
};

/// The maximum size of one writer's answers in one block. Once a writer reaches this size, its further actions in the
/// block fail. They also fail once the writer's actions in the block have together reached the scan limit of a single
/// transaction.
const ANSWER_BYTES_OF_WRITER_MAX: usize = 4 << 20;

/// The amount of scanning that costs one byte of quota. The largest scan costs 8 MiB.
const SCANNED_PER_QUOTA_BYTE: u64 = 64;

/// The amount by which a writer may exceed its quota within a block, because the cost of an action is known only after
/// it has run.
const OVERDRAFT_BYTES: u64 = 1 << 20;

/// The resources that a writer has used in one block.
#[derive(Default)]
struct Share {
    answer_bytes: usize,
    scanned: u64,
}

/// A put without a value copies the old value into the history and the audit's log, at a cost that no quota would pay.
fn has_put_without_value(txn: &Txn) -> bool {
    txn.then.iter().chain(&txn.otherwise).any(|operation| match operation {
        Operation::Put(put) => put.value.is_none(),
        Operation::Txn(inner) => has_put_without_value(inner),
        _ => false,
    })
}

impl State {
    /// Returns the id of each request, and its encoded outcomes.
    pub(super) fn run(&mut self, block: &Block) -> Vec<(Hash, Bytes)> {
        let mut shares = BTreeMap::new();
        let answer = |request: &Request| {
            let share = shares.entry(request.writer).or_default();
            (*request.id(), encode(&self.run_request(block.height, request, share)).into())
        };
        block.requests().iter().map(answer).collect()
    }

    fn run_request(&mut self, height: Height, request: &Request, share: &mut Share) -> Outcomes {
        let writer = &request.writer;
        self.charge(writer, request.bytes() as u64);
        let Some(actions) = request.decode_actions() else {
            return Outcomes(vec![Outcome::Failed(Failure::Malformed)]);
        };
        let mut outcomes = Vec::new();
        for action in actions {
            let scanned_before = self.store.scanned();
            let memory_before = self.store.live_bytes();
            let is_spent = share.answer_bytes >= ANSWER_BYTES_OF_WRITER_MAX
                || share.scanned >= SCANNED_BYTES_MAX;
            let outcome = match action {
                _ if is_spent => Err(Failure::Busy),
                Action::Txn(txn) => self.run_txn(writer, txn),
                Action::Administer(motion) => self.administer(height, request, motion),
            };
            let outcome = outcome.unwrap_or_else(Outcome::Failed);
            let scanned = self.store.scanned() - scanned_before;
            let answer_bytes = encode(&outcome).len();
            let memory = self.store.live_bytes().saturating_sub(memory_before);
            share.scanned += scanned;
            share.answer_bytes += answer_bytes;
            self.charge(writer, scanned / SCANNED_PER_QUOTA_BYTE + (answer_bytes + memory) as u64);
            outcomes.push(outcome);
        }
        Outcomes(outcomes)
    }

    fn charge(&mut self, writer: &PublicKey, bytes: u64) {
        if let Some(writer) = self.chain.writers.get_mut(writer) {
            writer.used_bytes += bytes;
        }
    }

    fn run_txn(&mut self, writer: &PublicKey, txn: Txn) -> Result<Outcome, Failure> {
        // An earlier request in this block may have revoked the writer.
        let Writer { permissions, used_bytes, .. } =
            self.chain.writers.get(writer).ok_or(Failure::NoWriter)?;
        if txn.validation_error().is_some() || has_put_without_value(&txn) {
            return Err(Failure::Malformed);
        }
        let new_keys = if txn.grows() { txn.count() as u64 } else { 0 };
        let bytes_max = permissions.quota_bytes.saturating_add(OVERDRAFT_BYTES);
        if used_bytes + new_keys * RECORD_BYTES > bytes_max {
            return Err(Failure::OverQuota);
        }
        for footprint in txn.footprints() {
            let range = &*footprint.range;
            if footprint.lease != LeaseId::NONE
                || footprint.ttl.is_some()
                || footprint.cursor.is_some()
            {
                return Err(Failure::NeedsClock);
            }
            if footprint.grows && range.first().is_empty() {
                return Err(Failure::Malformed);
            }
            let is_allowed =
                || permissions.prefixes.iter().any(|it| Range::prefix(it).covers(range));
            if footprint.writes && !is_allowed() {
                return Err(Failure::Denied(range.clone()));
            }
        }
        if txn.grows() && self.store.live_bytes() as u64 >= self.chain.limits.state_bytes {
            return Err(Failure::Full);
        }
        match self.command(Some(permissions.name.clone()), Command::Txn(txn)) {
            Answer::Txn(result) => Ok(Outcome::Txn(result)),
            Answer::Failed(error) => Err(Failure::Store(error)),
            Answer::Done | Answer::Shard(_) => unreachable!("a transaction has a result"),
        }
    }

    /// Applies a command to the store. The store has no users, and uses the name `by` only in its history.
    pub(super) fn command(&mut self, by: Option<Name>, command: Command) -> Answer {
        let user = |name| Principal::user(name, Proof::Certificate(Serial([0; 16])));
        let author = Author { who: by.map_or(Principal::Machine, user), ..Author::MACHINE };
        let last = self.store.applied();
        let id = EntryId { index: Index(last.index.0 + 1), ..last };
        let mut result = self.store.apply(Entry { author, ..Entry::of(id, command) });
        loop {
            match result {
                None => result = self.store.apply_more(),
                Some(ApplyResult::Answer(stored)) => return stored.answer.clone(),
                Some(_) => unreachable!("there are no sessions and no users"),
            }
        }
    }
}
