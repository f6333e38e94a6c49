//! Applies one entry: checks its session and its author's permissions, then runs its command.

use std::sync::Arc;

use quorate_protocol::access::{Author, Denial, Principal, Via};
use quorate_protocol::command::{Answer, Command, CommandError};
use quorate_protocol::entry::{Entry, Token};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::record::Key;

use crate::changes::Origin;
use crate::execution::{Execution, Request};
use crate::shard::Outcome;
use crate::snapshot::Snapshot;
use crate::{
    ApplyResult, DROPPED_AT_ONCE, FINGERPRINTS_MAX, Lease, SKIPPED_REVISION_MAX, Store,
    StoredAnswer, cost, shares,
};

impl Store {
    /// Applies the next entry. Returns `None` if the entry takes several slices. In that case, call
    /// [`apply_more`](Self::apply_more) until it returns the result.
    ///
    /// # Panics
    /// Panics if the entry does not follow the previous entry, or if the previous entry is not finished.
    pub fn apply(&mut self, entry: Entry) -> Option<ApplyResult> {
        let Entry { id: entry_id, time, author, token, command } = entry;
        assert!(entry_id.index.follows(self.applied.index), "entries are applied in order");
        assert!(entry_id.epoch >= self.applied.epoch, "the epochs of a log never decrease");
        assert!(self.execution.is_none(), "the entry before is finished first");
        self.periods.note(entry_id, time);
        self.entry_cost = 0;
        self.entry_surcharge = 0;
        let cost_before = self.cost();
        if let Some(result) = self.admit(entry_id, &author, token, &command) {
            self.finish_entry(entry_id);
            return Some(result);
        }
        let origin = Origin { time, user: author.who.name().cloned() };
        let request = Request { entry_id, token, origin, who: author.who };
        if let Err(error) = self.before_command(&request.who, &command) {
            return Some(self.record_answer(request, Answer::Failed(error)));
        }
        let answer = match command {
            Command::Txn(txn) | Command::Layer { txn, .. } => match self.before_txn(&txn) {
                Ok(()) => {
                    return self.run_slice(cost_before, Execution::of_txn(self, request, txn));
                }
                Err(error) => Answer::Failed(error),
            },
            Command::Revoke { lease, granted_at, key } => {
                match self.check_revoke(lease, granted_at, key.as_ref()) {
                    Ok(()) => {
                        return self
                            .run_slice(cost_before, Execution::of_revoke(self, request, lease));
                    }
                    Err(error) => Answer::Failed(error),
                }
            }
            Command::Grant { lease, ttl, key } => match self.before_grant(lease, key.as_ref()) {
                Ok(()) => {
                    let granted_at = entry_id.index;
                    let owner = self.owner(&request.who);
                    self.leases.grant(lease, Lease::new(granted_at, ttl, owner, key))
                }
                Err(error) => Answer::Failed(error),
            },
            Command::Shard(command) => match self.apply_shard(request, *command) {
                Outcome::Run(execution) => return self.run_slice(cost_before, *execution),
                Outcome::Answer(request, answer) => {
                    self.charge_entry(cost_before);
                    return Some(self.record_answer(request, answer));
                }
            },
            Command::Compact { revision } => {
                self.changes.compact(revision.min(self.compactable()));
                Answer::Done
            }
            Command::Shrink { revision } => {
                self.changes.compact(revision.min(self.revision));
                Answer::Done
            }
            Command::SkipTo { revision } => {
                if revision > self.revision {
                    self.revision = revision.min(SKIPPED_REVISION_MAX).max(self.revision);
                    self.changes.restart_history(self.revision, time);
                }
                Answer::Done
            }
            Command::Access(changes) => match self.before_access_change() {
                Ok(()) => {
                    if self.is_limited(&request.who) {
                        self.entry_surcharge = cost::OWN_PASSWORD;
                    }
                    self.change_access(changes, &request.origin)
                }
                Err(error) => Answer::Failed(error),
            },
            Command::Purge(step) => self.purge(step, entry_id.index, &request.origin),
            Command::RaiseVersion { to } => self.raise_state_machine_version(to, &request.origin),
            Command::Barrier => {
                self.on_new_epoch();
                Answer::Done
            }
        };
        self.charge_entry(cost_before);
        Some(self.record_answer(request, answer))
    }

    /// Applies the next entry with all its slices, for a store that answers no requests meanwhile.
    pub fn replay(&mut self, entry: Entry) {
        let mut result = self.apply(entry);
        while result.is_none() {
            result = self.apply_more();
        }
    }

    fn check_revoke(
        &mut self,
        lease: LeaseId,
        granted_at: Option<Index>,
        key: Option<&Key>,
    ) -> Result<(), CommandError> {
        self.before_lease_lookup(key)?;
        match self.leases.get(lease) {
            Some(found) if granted_at.is_none_or(|at| at == found.granted_at) => {
                self.before_revoke(lease, granted_at)
            }
            _ => Err(CommandError::NoLease { lease }),
        }
    }

    /// Returns the result of an entry that must not be executed, or `None` if the entry should run.
    ///
    /// The session check takes precedence over the permission check, so the retry of an executed request gets its
    /// stored result even if permissions have changed since.
    fn admit(
        &mut self,
        entry_id: EntryId,
        author: &Author,
        token: Option<Token>,
        command: &Command,
    ) -> Option<ApplyResult> {
        let permissions = self.authorize_command(author, command);
        if let Some(token) = token {
            // A gateway's session always has an owner, even while access control is off. The session holds the results
            // of all users, and it remains in use after access control is turned on.
            let owner = match author.via {
                Via::Gateway => Principal::Machine.account(),
                Via::ObserverGateway => Principal::Observer.account(),
                Via::Direct | Via::Observer => self.owner(&author.who),
            };
            // An unauthenticated client's request may have been ordered before access control was turned on. It must
            // not get any user's results.
            let is_anonymous = owner.is_none() && self.access_is_on();
            if is_anonymous && self.sessions.is_owned(token.client) {
                return Some(ApplyResult::Denied(Denial::NoLogin));
            }
            if let Some(result) = self.sessions.admit(token, owner, entry_id.index) {
                return Some(result);
            }
        }
        permissions.err().map(ApplyResult::Denied)
    }

    /// Runs one slice of an entry. All cost since `cost_before` is counted as the cost of applying the entry.
    fn run_slice(&mut self, cost_before: u64, mut execution: Execution) -> Option<ApplyResult> {
        let answer = execution.advance(self);
        self.charge_entry(cost_before);
        let Some(answer) = answer else {
            self.execution = Some(Box::new(execution));
            return None;
        };
        Some(self.record_answer(execution.request, answer))
    }

    fn charge_entry(&mut self, cost_before: u64) {
        let cost = self.cost() - cost_before;
        self.turn.apply_cost += cost;
        self.entry_cost += cost;
    }

    /// Runs the next slice of the entry in progress. Returns `None` if more slices remain.
    pub fn apply_more(&mut self) -> Option<ApplyResult> {
        let execution = self.execution.take()?;
        self.run_slice(self.cost(), *execution)
    }

    fn record_answer(&mut self, request: Request, answer: Answer) -> ApplyResult {
        let Request { entry_id, token, origin: Origin { user, .. }, .. } = request;
        self.entry_cost += shares::sending_cost(&answer);
        self.count_work(user.as_ref(), self.entry_cost);
        let stored = Arc::new(StoredAnswer { entry_id, user, answer });
        if let Some(token) = token {
            self.sessions.keep(token, &stored);
        }
        self.finish_entry(entry_id);
        ApplyResult::Answer(stored)
    }

    fn finish_entry(&mut self, entry_id: EntryId) {
        assert!(self.execution.is_none(), "an entry is finished only after its last slice");
        self.applied = entry_id;
        self.leases.remove_unused_ttls();
        self.fingerprints.push_back(self.fingerprint());
        if self.fingerprints.len() > FINGERPRINTS_MAX {
            self.fingerprints.pop_front();
        }
        let needed = self.snapshots.values().filter_map(Snapshot::needs_changes_from).min();
        self.changes.drop_old(needed, self.watched, DROPPED_AT_ONCE);
    }
}
