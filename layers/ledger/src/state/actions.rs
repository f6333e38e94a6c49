//! Executes the requests of a block.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_protocol::access::{Author, Name, Principal, Proof, Serial};
use quorate_protocol::command::{Answer, Command, Range, SCANNED_BYTES_MAX, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_store::ApplyResult;

use super::State;
use crate::format::{
    Action, Block, Failure, Hash, Height, Outcome, Outcomes, PublicKey, Request, Rights,
    WRITERS_MAX, Writer, encode,
};

/// The maximum size of one writer's answers in one block. Once a writer reaches this size, its further actions in the
/// block fail. They also fail once the writer's actions in the block have together reached the scan limit of a single
/// transaction.
const ANSWER_BYTES_OF_WRITER_MAX: usize = 4 << 20;

const PREFIX_BYTES_MAX: usize = 256;

/// The resources that a writer has used in one block.
#[derive(Default)]
struct Share {
    answer_bytes: usize,
    scanned: u64,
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
        if let Some(writer) = self.chain.writers.get_mut(&request.writer) {
            writer.used_bytes += request.bytes() as u64;
        }
        let Some(actions) = request.decode_actions() else {
            return Outcomes(vec![Outcome::Failed(Failure::Malformed)]);
        };
        let mut outcomes = Vec::new();
        for action in actions {
            let scanned_before = self.store.scanned();
            let is_spent = share.answer_bytes >= ANSWER_BYTES_OF_WRITER_MAX
                || share.scanned >= SCANNED_BYTES_MAX;
            let outcome = match is_spent {
                true => Err(Failure::Busy),
                false => self.run_action(height, &request.writer, action),
            };
            let outcome = outcome.unwrap_or_else(Outcome::Failed);
            share.scanned += self.store.scanned() - scanned_before;
            share.answer_bytes += encode(&outcome).len();
            outcomes.push(outcome);
        }
        Outcomes(outcomes)
    }

    fn run_action(
        &mut self,
        height: Height,
        writer: &PublicKey,
        action: Action,
    ) -> Result<Outcome, Failure> {
        let administrator = *self.file().administrator();
        match action {
            Action::Txn(txn) => return self.run_txn(writer, txn),
            _ if *writer != administrator => return Err(Failure::NotAdministrator),
            Action::Allow(key, _) | Action::Revoke(key) if key == administrator => {
                return Err(Failure::BadWriter);
            }
            Action::Allow(key, rights) => self.allow(height, key, rights)?,
            Action::Revoke(key) => drop(self.chain.writers.remove(&key).ok_or(Failure::NoWriter)?),
            Action::Replace(replacement) => {
                let next = self.file().with(replacement);
                self.chain.file = next.map_err(|_| Failure::BadReplacement)?;
            }
        }
        Ok(Outcome::Done)
    }

    fn allow(&mut self, height: Height, key: PublicKey, rights: Rights) -> Result<(), Failure> {
        let writers = &mut self.chain.writers;
        let old = writers.get(&key);
        let has_room = old.is_some() || writers.len() < WRITERS_MAX;
        let is_taken = writers.iter().any(|(its, it)| *its != key && it.rights.name == rights.name);
        if !has_room || is_taken || rights.prefixes.iter().any(|it| it.len() > PREFIX_BYTES_MAX) {
            return Err(Failure::BadWriter);
        }
        let used_bytes = old.map_or(0, |it| it.used_bytes);
        writers.insert(key, Writer { rights, since: height, used_bytes });
        Ok(())
    }

    fn run_txn(&mut self, writer: &PublicKey, txn: Txn) -> Result<Outcome, Failure> {
        // An earlier request in this block may have revoked the writer.
        let rights = &self.chain.writers.get(writer).ok_or(Failure::NoWriter)?.rights;
        if txn.validation_error().is_some() {
            return Err(Failure::Malformed);
        }
        for footprint in txn.footprints() {
            let range = &*footprint.range;
            if footprint.lease != LeaseId::NONE || footprint.cursor.is_some() {
                return Err(Failure::NeedsClock);
            }
            if footprint.grows && range.first().is_empty() {
                return Err(Failure::Malformed);
            }
            let is_allowed = || rights.prefixes.iter().any(|it| Range::prefix(it).covers(range));
            if footprint.writes && !is_allowed() {
                return Err(Failure::Denied(range.clone()));
            }
        }
        if txn.grows() && self.store.live_bytes() as u64 >= self.chain.limits.state_bytes {
            return Err(Failure::Full);
        }
        match self.command(Some(rights.name.clone()), Command::Txn(txn)) {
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
