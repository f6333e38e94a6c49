//! The points at which `apply` and `execution` call the module `shard`.
//!
//! In a store that was never sharded, each hook succeeds and changes nothing. The only other way into that module is
//! [`Store::apply_shard`], which runs the commands that exist only for shards.
//!
//! A hook that fails rejects the command, and its error is the answer. So hooks are part of the state machine: a change
//! to their results or their order needs a new [version](Store::state_machine_version).

use std::sync::Arc;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, CommandError, Txn};
use quorate_protocol::ids::{AttemptId, Index, LeaseId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::shard_recovery::Decision;

use crate::Store;
use crate::prepared::Prepared;

impl Store {
    /// Called before each command. A shard that has lost its whole state accepts almost none.
    pub(crate) fn before_command(
        &self,
        who: &Principal,
        command: &Command,
    ) -> Result<(), CommandError> {
        self.admits_without_map(who, command)
    }

    /// Called before a transaction runs. In a shard, fails unless the shard owns all of the transaction's keys and none
    /// of them is locked.
    pub(crate) fn before_txn(&self, txn: &Txn) -> Result<(), CommandError> {
        self.admits(txn)
    }

    /// Called before a lease is granted. A shard must own the key that determines the lease's shard, and no lease with
    /// the same id may be in transit from another shard.
    pub(crate) fn before_grant(
        &self,
        lease: LeaseId,
        key: Option<&Key>,
    ) -> Result<(), CommandError> {
        self.owns_key(key)?;
        if self.is_reserved(lease) { Err(CommandError::LeaseExists { lease }) } else { Ok(()) }
    }

    /// Called before the lease of a `Revoke` is looked up. A shard must own the key that determines the lease's shard.
    pub(crate) fn before_lease_lookup(&self, key: Option<&Key>) -> Result<(), CommandError> {
        self.owns_key(key)
    }

    /// Called before an existing lease is revoked. In a shard, fails if the lease or any of its keys is locked.
    pub(crate) fn before_revoke(
        &mut self,
        lease: LeaseId,
        granted_at: Option<Index>,
    ) -> Result<(), CommandError> {
        self.may_revoke(lease, granted_at)
    }

    /// Called before users or roles change. Only the first shard may change them.
    pub(crate) fn before_access_change(&self) -> Result<(), CommandError> {
        self.keeps_users()
    }

    pub(crate) fn on_new_epoch(&mut self) {
        if let Some(shard) = &mut self.shard {
            shard.open_epoch();
        }
    }
}

/// An action that runs at the end of a transaction that is one step of a two-phase commit. Ordinary transactions have
/// no hook.
#[derive(Debug)]
pub(crate) enum TxnHook {
    /// Saves this prepared transaction if the conditions hold. The changes are always undone.
    Prepare(Arc<Prepared>),
    /// Records this decision if the conditions hold.
    Decide(Decision),
    /// Finishes the prepared transaction of this attempt, and releases its locks.
    Unlock(AttemptId),
}

impl TxnHook {
    /// Whether the changes are undone even if every operation succeeds.
    pub(crate) fn is_dry_run(&self) -> bool {
        matches!(self, Self::Prepare(_))
    }

    /// Whether the transaction was accepted earlier, and so must not fail.
    pub(crate) fn is_promised(&self) -> bool {
        matches!(self, Self::Unlock(_))
    }

    /// Called after all operations have run, if their changes are kept. `succeeded` is true if the conditions held.
    pub(crate) fn after_commit(self, store: &mut Store, succeeded: bool) {
        let Some(shard) = &mut store.shard else { return };
        match self {
            Self::Decide(decision) if succeeded => shard.decide(decision),
            Self::Unlock(attempt) => shard.remove_prepared(attempt),
            Self::Decide(_) | Self::Prepare(_) => {}
        }
    }

    /// Called after the changes were undone. `succeeded` is true if the conditions of a dry run held and no operation
    /// failed.
    pub(crate) fn after_undo(self, store: &mut Store, succeeded: bool) {
        let Some(shard) = &mut store.shard else { return };
        match self {
            Self::Prepare(part) if succeeded => shard.keep_prepared(part),
            // A prepared transaction can fail only if its shard has lost data. Its locks must still be released.
            Self::Unlock(attempt) => shard.remove_prepared(attempt),
            Self::Prepare(_) | Self::Decide(_) => {}
        }
    }
}
