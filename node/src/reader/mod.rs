//! Serves reads, watches and a few listings from any replica of the state. Nodes and observers share this module.
//!
//! A driver keeps the calls that wait in [`WaitingCalls`], and lends them to a [`Reader`] together with its state.
//!
//! * `reads`: stale reads, and reads that the coordinator confirms.
//! * `watches`: calls that wait for changes.
//! * `prepared`: the age of a shard's prepared transactions.

mod reads;
mod watches;
mod prepared;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{CommandError, Range};
use quorate_protocol::ids::{NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{
    Cursors, KvResponse, NodeStatus, PermissionsReply, Principals, QUOTA_PAGE_MAX, QuotaPage,
    Refused, WhoAmI,
};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_store::{Action, Shares, Store};

use crate::core::event::CallId;

#[cfg(test)]
pub(crate) use reads::WaitingRead;

/// The waiting calls, and the cost that each user has incurred.
#[derive(Debug, Default)]
pub(crate) struct WaitingCalls {
    pub(crate) reads: reads::Reads,
    pub(crate) watches: watches::Watches,
    pub(crate) shares: Shares,
    pub(crate) prepared: prepared::PreparedTimes,
}

/// The destination of responses, which is a driver's list of outputs.
pub(crate) trait Answers {
    fn answer(&mut self, call: CallId, response: KvResponse);
}

/// A state at one moment, with the calls that wait for it.
pub(crate) struct Reader<'a> {
    pub(crate) now: Moment,
    pub(crate) me: NodeId,
    /// `None` while the state is missing or corrupt.
    pub(crate) store: Option<&'a Store>,
    /// An upper bound on how stale the state is. Stale reads are refused if this is `None`.
    pub(crate) age: Option<Millis>,
    /// The state is recent enough to authenticate users.
    pub(crate) has_caught_up: bool,
    /// The state may be too stale for a watch to wait for its next change.
    pub(crate) is_behind: bool,
    /// The approximate maximum size of the changes in one watch response.
    pub(crate) part_bytes: usize,
    pub(crate) waiting: &'a mut WaitingCalls,
    pub(crate) out: &'a mut dyn Answers,
}

impl<'a> Reader<'a> {
    /// Wakes reads and watches after the state has applied more entries or was replaced. Reads may then need another
    /// [`ask`](Self::ask).
    pub(crate) fn state_changed(&mut self) {
        self.note_prepared();
        self.wake_reads();
        self.wake_watchers();
    }

    /// Ends the calls that have timed out.
    pub(crate) fn tick(&mut self) {
        self.note_prepared();
        self.expire_reads();
        self.expire_watches();
    }

    fn note_prepared(&mut self) {
        if let Some(store) = self.store {
            self.waiting.prepared.update(self.now, store, self.age);
        }
    }

    /// Returns the state, if it authorizes `who` to perform `action`.
    fn store_for(&self, who: &Principal, action: Action<'_>) -> Result<&'a Store, Refused> {
        let store = self.store.filter(|_| self.has_caught_up).ok_or(Refused::NotServing)?;
        store.authorize(who, action)?;
        Ok(store)
    }

    /// Returns the cursors that the caller is allowed to change. The list can be long, so its cost is charged to the
    /// user, as for a read.
    pub(crate) fn cursors(&mut self, who: &Principal) -> Result<Cursors, Refused> {
        let store = self.store_for(who, Action::Inquire)?;
        self.waiting.shares.admit(store, who, self.now)?;
        let mut cursors = store.cursors();
        self.waiting.shares.charge_list(store, who, (cursors.len(), 0), self.now);
        cursors.retain(|it| store.authorize(who, Action::UseCursor(&it.cursor.name)).is_ok());
        Ok(Cursors(cursors))
    }

    pub(crate) fn quotas(&self, who: &Principal, keys: &Range) -> Result<QuotaPage, Refused> {
        let store = self.store_for(who, Action::Administer)?;
        Ok(QuotaPage(store.quotas_in(keys).take(QUOTA_PAGE_MAX).cloned().collect()))
    }

    /// A user may have thousands of grants, so the cost is charged to the user, as for a read.
    pub(crate) fn whoami(&mut self, who: &Principal) -> Result<Box<WhoAmI>, Refused> {
        let store = self.store_for(who, Action::Inquire)?;
        self.waiting.shares.admit(store, who, self.now)?;
        let permissions = store.permissions(who)?;
        let ranges = permissions.parts_of(&Range::all(), |_| true);
        let quotas = ranges.iter().flat_map(|range| store.quotas_in(range));
        let mut quotas: Vec<_> = quotas.take(QUOTA_PAGE_MAX).cloned().collect();
        quotas.dedup();
        self.waiting.shares.charge_list(store, who, (ranges.len() + quotas.len(), 0), self.now);
        let user = who.name().cloned();
        let roles = user.as_ref().and_then(|it| store.user(it)).unwrap_or_default().roles;
        Ok(Box::new(WhoAmI { user, roles, permissions, quotas: QuotaPage(quotas) }))
    }

    pub(crate) fn permissions(
        &self,
        who: &Principal,
        of: &Principals,
    ) -> Result<PermissionsReply, Refused> {
        let store = self.store_for(who, Action::Administer)?;
        let permissions = of.0.iter().map(|user| store.permissions(user)).collect();
        Ok(PermissionsReply { revision: store.revision(), permissions })
    }

    pub(crate) fn shard(&self, who: &Principal) -> Result<Option<Box<ShardStatus>>, Refused> {
        let store = self.store_for(who, Action::Inquire)?;
        let Some(mut status) = store.shard_status() else { return Ok(None) };
        let names_users = store.authorize(who, Action::Administer).is_ok();
        status.stalls.overdue = self.waiting.prepared.overdue(self.now, store, names_users);
        Ok(Some(Box::new(status)))
    }

    pub(crate) fn revision_at(
        &self,
        who: &Principal,
        time: Timestamp,
    ) -> Result<Result<Revision, CommandError>, Refused> {
        Ok(self.store_for(who, Action::Inquire)?.revision_at(time))
    }
}

/// Returns the refusal for a request that is meant for a shard, if the state is not that shard's.
pub(crate) fn other_shard(store: Option<&Store>, meant: Option<ShardId>) -> Option<Refused> {
    let (store, meant) = store.zip(meant)?;
    (store.shard_id() != Some(meant)).then_some(Refused::NotShard(meant))
}

/// Returns the fields of a node's status that describe the state. `bytes_max` is the state's size limit.
pub(crate) fn status_of(store: Option<&Store>, settings: &Settings, bytes_max: u64) -> NodeStatus {
    let live_bytes = store.map_or(0, Store::live_bytes) as u64;
    NodeStatus {
        revision: store.map(Store::revision).unwrap_or_default(),
        keys: store.map_or(0, Store::keys) as u64,
        state_bytes: store.map_or(0, Store::bytes) as u64,
        live_bytes,
        memory: store.map(Store::memory).unwrap_or_default(),
        access_is_on: store.is_some_and(Store::access_is_on),
        is_empty: store.is_some_and(Store::is_empty),
        state_machine_version: store.map_or(0, Store::state_machine_version),
        shard: store.and_then(Store::shard_id),
        is_suspended: store.is_some_and(Store::is_suspended),
        state_bytes_max: bytes_max,
        history_bytes_max: settings.history_bytes_max(bytes_max, live_bytes),
        pid: std::process::id(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..NodeStatus::default()
    }
}
