//! Cross-shard transactions, using two-phase commit: the participants prepare, the deciding shard decides, and the
//! participants finish.
//!
//! A prepared transaction can no longer fail. Its locks prevent changes to its keys, so running its writes again at
//! commit has the same effect as the first run.

use std::sync::Arc;

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::{
    ATTEMPTS_MAX, Answer, Attempt, CommandError, Delete, Lifetime, Operation, Put, Range,
    ShardAnswer, ShardError, Txn,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, Index, LeaseId, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::shard_recovery::Decision;

use super::ownership::needs;
use super::{Digest, Outcome, Shard};
use crate::Store;
use crate::execution::{Execution, Request};
use crate::hooks::TxnHook;
use crate::prepared::{Mode, Prepared};
use crate::record::Record;
use crate::records::LEASE_BYTES;

/// The maximum number of locked ranges that are not single keys. Each request is compared with all of them.
const SPANS_MAX: usize = 1_024;

impl Shard {
    pub(crate) fn keep_prepared(&mut self, prepared: Arc<Prepared>) {
        self.remove_prepared(prepared.attempt.id);
        let digest = Digest::of(&prepared);
        self.digest.add(digest);
        self.locks.take(&prepared);
        self.prepared.insert(prepared.attempt.id, (prepared, digest));
    }

    pub(crate) fn remove_prepared(&mut self, attempt: AttemptId) {
        if let Some((prepared, digest)) = self.prepared.remove(&attempt) {
            self.digest.remove(digest);
            self.locks.release(&prepared);
        }
    }

    pub(crate) fn decide(&mut self, decision: Decision) {
        self.forget(&[decision.attempt]);
        let digest = Digest::of(&decision);
        self.digest.add(digest);
        self.decisions.insert(decision.attempt, (decision, digest));
        self.version += 1;
    }

    pub(super) fn forget(&mut self, attempts: &[AttemptId]) -> Answer {
        for (_, digest) in attempts.iter().filter_map(|attempt| self.decisions.remove(attempt)) {
            self.digest.remove(digest);
        }
        Answer::Done
    }

    /// Returns whether an attempt has committed. If it has not, this call ensures that it never will.
    pub(super) fn resolve(
        &mut self,
        now: EntryId,
        attempt: Attempt,
    ) -> Result<Answer, CommandError> {
        if attempt.deciding_shard != self.head.id {
            return Err(ShardError::NoShard(attempt.deciding_shard).into());
        }
        let commit = self.decisions.contains_key(&attempt.id);
        if !commit && self.head.is_suspended {
            // Refuse to answer, because the decision might have been in the data that this shard lost.
            return Err(ShardError::Suspended(self.head.id).into());
        }
        if !commit {
            // Cap the horizon at the current entry. Otherwise one attempt with a forged start entry would abort all
            // later attempts.
            let above = EntryId {
                index: Index(attempt.start_index.index.0.saturating_add(1)),
                ..attempt.start_index
            };
            self.edit(|head| head.horizon = head.horizon.max(above.min(now)));
        }
        Ok(Answer::Shard(ShardAnswer::Resolved { commit }))
    }

    /// Runs the checks that `Prepare` and `Commit` share. `named` lists the other shards.
    fn admits_attempt(&self, txn: &Txn, named: &[ShardId]) -> Result<(), CommandError> {
        if let Some(why) = txn.validation_error_across_shards() {
            return Err(ShardError::Invalid(why.to_owned()).into());
        }
        self.admits(txn)?;
        let is_unknown =
            |shard: &&ShardId| **shard == self.head.id || !self.head.map.shards.contains_key(shard);
        match named.iter().find(is_unknown) {
            Some(shard) => Err(ShardError::NoShard(*shard).into()),
            None if self.head.is_retired => Err(ShardError::NoShard(self.head.id).into()),
            None => Ok(()),
        }
    }
}

impl Store {
    pub(super) fn prepare(&self, request: Request, attempt: Attempt, txn: Txn) -> Outcome {
        match self.draft_prepared(&request.who, attempt, &txn) {
            Ok(prepared) => self.run_with(request, txn, TxnHook::Prepare(Arc::new(prepared))),
            Err(error) => Outcome::Answer(request, Answer::Failed(error)),
        }
    }

    fn run_with(&self, request: Request, txn: Txn, hook: TxnHook) -> Outcome {
        Outcome::Run(Box::new(Execution::of_txn(self, request, txn).with_hook(hook)))
    }

    fn draft_prepared(
        &self,
        who: &Principal,
        attempt: Attempt,
        txn: &Txn,
    ) -> Result<Prepared, CommandError> {
        let shard = self.shard()?;
        shard.admits_attempt(txn, &[attempt.deciding_shard])?;
        let locks: Vec<_> = needs(txn).collect();
        let leases: Vec<_> =
            txn.footprints().map(|it| it.lease).filter(|it| *it != LeaseId::NONE).collect();
        let spans = locks.iter().filter(|(range, _)| matches!(range, Range::Span(..))).count();
        if spans > SPANS_MAX / 4 {
            let why =
                format!("a transaction across shards has at most {} ranges in each", SPANS_MAX / 4);
            return Err(ShardError::Invalid(why).into());
        }
        let has_room =
            shard.prepared.len() < ATTEMPTS_MAX && shard.locks.spans() + spans <= SPANS_MAX;
        if !has_room
            || shard.prepared.contains_key(&attempt.id)
            || self.is_wanted(shard, &locks, &leases)
        {
            return Err(CommandError::Locked);
        }
        let writes = txn.then.iter().filter_map(|operation| match operation.clone() {
            Operation::Get(_) => None,
            Operation::Put(put) => Some(Operation::Put(Put { previous: false, ..put })),
            Operation::Delete(delete) => Some(Operation::Delete(Delete::of(delete.range))),
            other => Some(other),
        });
        let user = who.name().cloned();
        let owner = self.owner(who);
        Ok(Prepared {
            attempt,
            user,
            owner,
            writes: Txn::of(writes.collect::<Vec<_>>()),
            locks,
            leases,
        })
    }

    /// Returns whether these locks would block a slice or a lease revocation that is already waiting for locks.
    fn is_wanted(&self, shard: &Shard, locks: &[(Range, Mode)], leases: &[LeaseId]) -> bool {
        let ranges = || locks.iter().map(|(range, _)| range);
        let head = &shard.head;
        let holds_up = |wanted: &LeaseId| {
            let keys = self.leases.get(*wanted).map(|lease| &lease.keys);
            let has_key = |range: &Range| {
                keys.is_some_and(|it| it.range::<Key, _>(range.bounds()).next().is_some())
            };
            leases.contains(wanted) || ranges().any(has_key)
        };
        head.wanted.as_ref().is_some_and(|wanted| ranges().any(|range| range.overlaps(wanted)))
            || head.wanted_leases.iter().any(holds_up)
    }

    pub(super) fn commit(
        &self,
        request: Request,
        attempt: Attempt,
        txn: Txn,
        others: Vec<ShardId>,
    ) -> Outcome {
        let checked = self.shard().and_then(|shard| {
            shard.admits_attempt(&txn, &others)?;
            if attempt.deciding_shard != shard.head.id {
                return Err(ShardError::NoShard(attempt.deciding_shard).into());
            }
            // A lost predecessor may have had higher epochs, so its attempts are recognized by their index.
            if !(shard.head.horizon..request.entry_id).contains(&attempt.start_index)
                || attempt.start_index.index < self.founded_at
            {
                return Err(ShardError::TooLate.into());
            }
            let has_room =
                shard.decisions.len() < ATTEMPTS_MAX && !shard.decisions.contains_key(&attempt.id);
            if has_room { Ok(()) } else { Err(CommandError::Locked) }
        });
        match checked {
            Ok(()) => self.run_with(
                request,
                txn,
                TxnHook::Decide(Decision { attempt: attempt.id, others }),
            ),
            Err(error) => Outcome::Answer(request, Answer::Failed(error)),
        }
    }

    pub(super) fn finish(
        &mut self,
        mut request: Request,
        attempt: AttemptId,
        commit: bool,
    ) -> Outcome {
        let shard = match self.shard_mut() {
            Ok(shard) => shard,
            Err(error) => return Outcome::Answer(request, Answer::Failed(error)),
        };
        match shard.prepared.get(&attempt).filter(|_| commit) {
            Some((prepared, _)) => {
                request.origin.user.clone_from(&prepared.user);
                let writes = prepared.writes.clone();
                self.run_with(request, writes, TxnHook::Unlock(attempt))
            }
            None => {
                shard.remove_prepared(attempt);
                Outcome::Answer(request, Answer::Done)
            }
        }
    }

    /// Returns the keys to which prepared transactions write a value, each with the maximum size of that value. Returns
    /// nothing if none of them writes in this range.
    pub(crate) fn prepared_values(&self, range: &Range) -> impl Iterator<Item = (&Key, usize)> {
        let shard = self.shard.as_deref().filter(|shard| shard.locks.blocks(range, Mode::Shared));
        let prepared = shard.into_iter().flat_map(|shard| shard.prepared.values());
        prepared.flat_map(|(prepared, _)| &prepared.writes.then).filter_map(|operation| {
            let (key, bytes, lifetime) = match operation {
                Operation::Put(put) => {
                    let bytes = put.value.as_ref().map(|value| value.len() + put.headers.len());
                    (&put.key, bytes, put.lifetime)
                }
                Operation::Add(add) => {
                    (&add.key, Some("-9223372036854775808".len()), Lifetime::Unchanged)
                }
                _ => return None,
            };
            let old = self.records.get(key);
            let has_ttl = match (operation, old) {
                (Operation::Add(add), None) => add.ttl.is_some(),
                (_, Some(old)) if lifetime == Lifetime::Unchanged => {
                    old.metadata().expiry.ttl.is_some()
                }
                _ => lifetime.ttl().is_some(),
            };
            let bytes = bytes.or(old.map(Record::bytes))?;
            Some((key, bytes + if has_ttl { LEASE_BYTES + key.len() } else { 0 }))
        })
    }

    /// Returns the number of keys that prepared transactions may still attach to a lease.
    pub(crate) fn prepared_attachments(&self, lease: LeaseId) -> usize {
        self.shard.as_ref().map_or(0, |shard| shard.locks.of_lease(lease))
    }

    /// Returns each prepared transaction with its owner, in the order of their ids.
    pub fn prepared(&self) -> impl Iterator<Item = (&Attempt, Option<&Name>)> {
        let prepared = self.shard.iter().flat_map(|shard| shard.prepared.values());
        prepared.map(|(prepared, _)| (&prepared.attempt, prepared.owner.as_ref()))
    }

    /// Returns a hash that changes whenever [`prepared`](Self::prepared) does.
    #[must_use]
    pub fn shard_hash(&self) -> u128 {
        self.shard.as_deref().map_or(0, Shard::hash)
    }

    /// Returns the user who owns the prepared transaction of this attempt, if it has an owner.
    #[must_use]
    pub fn owner_of_attempt(&self, attempt: AttemptId) -> Option<&Name> {
        self.shard.as_ref()?.prepared.get(&attempt)?.0.owner.as_ref()
    }
}
