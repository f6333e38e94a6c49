//! Suspends a shard that has lost data, and resumes it.
//!
//! Such a shard may have forgotten that it gave a range away, or that it decided a transaction. Its keys are therefore
//! only *copies*, which it does not serve. An operator compares the copies of all shards, and then sends `Resume`.

use quorate_protocol::access::Principal;
use quorate_protocol::command::{
    Answer, Command, CommandError, Get, GetResult, Range, ShardCommand, ShardError,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, Index, LeaseId, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::record::Key;
use quorate_protocol::shard::{ShardIdentity, Tenure, TenureEnd};

use super::{Head, Shard};
use crate::Store;
use crate::changes::Origin;
use crate::read::Budget;

/// The approximate size of one page of [`Store::held_keys`].
const PAGE_BYTES: u32 = 1 << 20;

/// Returns a slice number higher than any that an older history may have used.
fn numbers_after(epoch: Epoch) -> u64 {
    epoch.0.min(u64::from(u32::MAX - 1)) << 32
}

/// Returns the version of a map that changes in the entry `at`. The old version can be ahead of the log, because a
/// first shard that was replaced continues the map of its predecessor.
pub(super) fn version_after(old: EntryId, at: EntryId) -> EntryId {
    at.max(EntryId { index: Index(old.index.0.saturating_add(1)), ..old })
}

impl Head {
    /// Returns whether the shard has lost its whole state, and has not received the map and the users again.
    pub(super) fn awaits_map(&self) -> bool {
        self.is_suspended && self.map.shards.is_empty()
    }
}

impl Shard {
    pub(super) fn mark_suspended(&mut self, at: EntryId) {
        self.edit(|head| {
            head.is_suspended = true;
            head.horizon = at;
            head.number = head.number.max(numbers_after(at.epoch));
        });
    }

    pub(super) fn fence(&mut self, from: ShardId, number: u64) -> Answer {
        self.edit(|head| {
            if from != head.id {
                let taken = head.taken.entry(from).or_default();
                *taken = number.max(*taken);
                head.reserved.retain(|source, it| *source != from || it.number > number);
            } else if head.is_suspended {
                // Leave room above the number, so that counting up cannot overflow.
                head.number = head.number.max(number.min(numbers_after(Epoch(u64::MAX))));
            }
        });
        Answer::Done
    }
}

impl Store {
    /// Returns the identity that the registry must keep. Returns `None` if the cluster is not a shard.
    #[must_use]
    pub fn shard_identity(&self) -> Option<ShardIdentity> {
        Some(ShardIdentity {
            id: self.shard_id()?,
            state_machine_version: self.state_machine_version(),
        })
    }

    /// Returns whether this is a shard that serves no keys because it has lost data.
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.shard.as_ref().is_some_and(|shard| shard.head.is_suspended)
    }

    /// Returns whether this is a shard that has lost its whole state, and has not received the map and the users again.
    #[must_use]
    pub fn awaits_map(&self) -> bool {
        self.shard.as_ref().is_some_and(|shard| shard.head.awaits_map())
    }

    /// Fails if the shard awaits the map, unless the command helps it to get there. Such a shard has no users, so it
    /// cannot tell what a client is allowed to do.
    pub(crate) fn admits_without_map(
        &self,
        who: &Principal,
        command: &Command,
    ) -> Result<(), CommandError> {
        let Some(shard) = self.shard.as_ref().filter(|it| it.head.awaits_map()) else {
            return Ok(());
        };
        let is_needed = match command {
            Command::Barrier | Command::RaiseVersion { .. } | Command::SkipTo { .. } => true,
            Command::Shard(command) => matches!(**command, ShardCommand::Sync { .. }),
            _ => false,
        };
        match is_needed && *who == Principal::Machine {
            true => Ok(()),
            false => Err(ShardError::Suspended(shard.head.id).into()),
        }
    }

    /// Suspends the shard `id`. A state that does not know that it is a shard becomes one, without a map.
    pub(super) fn suspend_as(
        &mut self,
        id: ShardId,
        at: EntryId,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        if self.shard_id().is_some_and(|own| own != id) {
            return Err(ShardError::NoShard(id).into());
        }
        if self.shard.is_none() {
            // The keys of a first shard can date from before it had other shards. They are the oldest possible copy.
            let has_copy = id == ShardId::FIRST && !self.is_empty();
            let end = if has_copy { TenureEnd::Open } else { TenureEnd::Unknown };
            self.revision = self.revision.next();
            self.owners_changed = self.revision;
            let tenure = Tenure { end, changed: self.revision, ..Tenure::default() };
            self.shard.get_or_insert_default().edit(|head| {
                head.id = id;
                head.tenures = RangeMap::of(tenure);
                head.is_suspended = true;
            });
        }
        self.suspend(at, origin);
        Ok(Answer::Done)
    }

    /// Suspends this shard, because it might have lost ranges, prepared transactions or decisions that other shards
    /// rely on.
    pub(crate) fn suspend(&mut self, at: EntryId, origin: &Origin) {
        let revision = self.revision;
        let Some(shard) = &mut self.shard else { return };
        if shard.head.id == ShardId::FIRST && !shard.head.is_suspended {
            // Note how current our users are, because another shard may have a newer copy of them.
            shard.edit(|head| head.users_at = revision);
        }
        shard.mark_suspended(at);
        // The slice may have arrived long ago, and the target may have lost its record of that. Delivering it again
        // could give the range a second owner.
        self.take_back_slice(at, origin);
    }

    /// Returns one page of the keys that this store holds in a range, whether or not it owns them.
    ///
    /// # Errors
    /// Fails like a read of the range.
    pub fn held_keys(&self, range: Range) -> Result<GetResult, CommandError> {
        let get = Get { bytes_max: Some(PAGE_BYTES), ..Get::of(range) };
        self.get(&get, self.revision, &mut Budget::default())
    }

    /// Deletes the keys of a range, unless the shard is available and clients may have written them.
    pub(super) fn discard(
        &mut self,
        range: &Range,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        if self.shard()?.head.is_suspended && !self.remove_range(range, origin).is_empty() {
            self.revision = self.revision.next();
        }
        Ok(Answer::Done)
    }

    /// Makes this shard own exactly these ranges, and deletes the keys of all other ranges.
    pub(super) fn resume(
        &mut self,
        owned: &[Range],
        at: EntryId,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        let head = &self.shard()?.head;
        // A shard that never owned a range is allowed to take over the ranges of a permanently lost shard.
        let is_new = head.tenures.iter().all(|(_, tenure)| tenure.end == TenureEnd::Unknown);
        if !head.is_suspended && !is_new {
            return Ok(Answer::Done);
        }
        // No slice is under way during a resume, so any reservation is left over from the lost history.
        let forgets_reservations = head.is_suspended;
        // Our claims must be newer than those of any previous owner.
        let claimed =
            head.map.owners.iter().map(|(_, owner)| owner.revision).max().unwrap_or_default();
        // The operator has already jumped past the revisions of a lost owner. A higher claim is therefore one of a running
        // shard, and a gap above it would put the revision ahead of the clock.
        self.revision = self.revision.max(claimed.min(crate::SKIPPED_REVISION_MAX));
        let revision = self.revision.next();
        // Reset all tenures, so that no watch can continue across this revision.
        let lost =
            Tenure { after: revision, from: revision, end: TenureEnd::Unknown, changed: revision };
        let mut tenures = RangeMap::of(lost);
        let open = Tenure { end: TenureEnd::Open, ..lost };
        owned.iter().for_each(|range| tenures.set(range, &open));
        for (range, _) in tenures.iter().filter(|(_, tenure)| !tenure.is_open()) {
            self.remove_range(&range, origin);
        }
        let is_lost = |key: &Key| !tenures.get(key).is_open();
        let lost = self
            .leases
            .iter()
            .filter(|(_, it)| it.keys.is_empty() && it.key.as_ref().is_some_and(is_lost));
        for lease in lost.map(|(id, _)| id).collect::<Vec<LeaseId>>() {
            self.leases.remove(lease);
        }
        self.revision = revision;
        self.owners_changed = revision;
        // Mark the users as changed, because the other shards might have user changes that the first shard has lost.
        self.access_changed = revision;
        // A client may have a map from a lost cluster, whose epochs were higher than ours. It takes our addresses only
        // from a map with a higher version. The revision has jumped to the time of day, so it is above all epochs.
        let map_at = at.max(EntryId::new(revision.0, 0));
        let shard = self.shard_mut()?;
        // Prepared transactions for keys that have since moved away were finished long ago.
        let stale = shard.prepared.values().filter(|(prepared, _)| !prepared.is_within(&tenures));
        for attempt in stale.map(|(prepared, _)| prepared.attempt.id).collect::<Vec<_>>() {
            shard.remove_prepared(attempt);
        }
        shard.edit(|head| {
            head.tenures = tenures;
            head.is_suspended = false;
            head.order = None;
            head.wanted = None;
            if forgets_reservations {
                head.reserved.clear();
            }
            if head.id == ShardId::FIRST {
                // Raise the map's version, because the other shards might have a newer map that this shard has lost.
                // They claim their ranges again when they receive this map.
                head.map.version = version_after(head.map.version, map_at);
            }
        });
        Ok(Answer::Done)
    }
}
