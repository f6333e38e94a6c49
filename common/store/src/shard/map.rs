//! The shard map and the users, which the first shard maintains and the other shards copy. This module also handles
//! shards that are added, are removed, or lose data.

use std::collections::BTreeMap;

use quorate_protocol::access::SystemKey;
use quorate_protocol::command::{Answer, CommandError, Range, ShardAnswer, ShardError, UserCopy};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{LeaseId, Revision, ShardId};
use quorate_protocol::jump::REVISION_GAP;
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::record::Key;
use quorate_protocol::shard::{Owner, SHARDS_MAX, ShardMap, Site, Tenure, TenureEnd};

use super::Shard;
use crate::Store;
use crate::changes::Origin;

/// Returns whether a system key is copied to all shards. The state machine version is not copied, because each shard
/// has its own version.
pub(super) fn is_copied(key: &Key) -> bool {
    SystemKey::of(key).is_some_and(|key| key != SystemKey::StateMachineVersion)
}

impl Shard {
    /// Changes the shard map. Fails unless this is the first shard.
    fn edit_map(
        &mut self,
        at: EntryId,
        edit: impl FnOnce(&mut ShardMap),
    ) -> Result<(), CommandError> {
        if self.head.id != ShardId::FIRST {
            return Err(ShardError::NotFirst.into());
        }
        let mut map = self.head.map.clone();
        edit(&mut map);
        if map != self.head.map {
            self.edit(|head| head.map = ShardMap { version: at, ..map });
        }
        Ok(())
    }

    pub(super) fn claim(
        &mut self,
        shard: ShardId,
        revision: Revision,
        ranges: &[Range],
        at: EntryId,
    ) -> Result<Answer, CommandError> {
        if !self.head.map.shards.contains_key(&shard) {
            return Err(ShardError::NoShard(shard).into());
        }
        self.edit_map(at, |map| {
            for range in ranges {
                map.claim(range, Owner { shard, revision });
            }
        })?;
        Ok(Answer::Done)
    }

    /// Retires this shard. Fails while the shard owns a range, or has a prepared transaction, a decision or a slice in
    /// progress. This guarantees that a shard has no unfinished work when it is removed from the map.
    pub(super) fn retire(&mut self) -> Result<Answer, CommandError> {
        let head = &self.head;
        let is_moving = self.outgoing.is_some() || !head.reserved.is_empty();
        let is_committing = !self.parts.is_empty() || !self.decisions.is_empty();
        let owns = head.tenures.iter().any(|(_, tenure)| tenure.is_open());
        if head.id == ShardId::FIRST {
            return Err(ShardError::FirstStays.into());
        }
        if is_moving || is_committing || owns || head.is_suspended {
            return Err(ShardError::InUse(head.id).into());
        }
        self.edit(|head| head.is_retired = true);
        Ok(Answer::Done)
    }

    pub(super) fn remove(&mut self, shard: ShardId, at: EntryId) -> Result<Answer, CommandError> {
        if shard == ShardId::FIRST {
            return Err(ShardError::FirstStays.into());
        }
        if self.head.map.owners.iter().any(|(_, owner)| owner.shard == shard) {
            return Err(ShardError::InUse(shard).into());
        }
        self.edit_map(at, |map| drop(map.shards.remove(&shard)))?;
        Ok(Answer::Done)
    }
}

impl Store {
    pub(super) fn add_shard(
        &mut self,
        own: Site,
        new: Site,
        at: EntryId,
    ) -> Result<Answer, CommandError> {
        let shard = self.shard.get_or_insert_with(|| {
            let mut shard = Box::<Shard>::default();
            shard.edit(|head| {
                head.id = ShardId::FIRST;
                head.map.last = ShardId::FIRST;
                head.map.shards.insert(ShardId::FIRST, own);
                head.tenures = RangeMap::of(Tenure { end: TenureEnd::Open, ..Tenure::default() });
            });
            shard
        });
        let map = &shard.head.map;
        let known = map.shards.iter().find(|(_, site)| site.cluster == new.cluster);
        let id = known.map_or(map.last.next(), |(id, _)| *id);
        let is_full = map.shards.len() >= SHARDS_MAX || id > ShardId::LAST;
        if known.is_none() && is_full {
            return Err(
                ShardError::Invalid(format!("there can be {SHARDS_MAX} shards at most")).into()
            );
        }
        shard.edit_map(at, |map| {
            map.last = map.last.max(id);
            map.shards.insert(id, new);
        })?;
        Ok(Answer::Shard(ShardAnswer::Added(id)))
    }

    /// Returns whether this store could become a shard: it has no keys, leases, cursors or users.
    fn is_empty(&self) -> bool {
        let is_data =
            |(key, _): (&Key, _)| SystemKey::of(key) != Some(SystemKey::StateMachineVersion);
        self.leases.iter().len() == 0 && !self.records.range(&Range::all()).any(is_data)
    }

    pub(super) fn sync(
        &mut self,
        you: ShardId,
        map: ShardMap,
        users: Option<UserCopy>,
        at: EntryId,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        let first = |map: &ShardMap| map.shards.get(&ShardId::FIRST).map(|site| site.cluster);
        let has_all_users = users.as_ref().is_some_and(|users| users.after.is_none());
        match &self.shard {
            _ if you == ShardId::FIRST => return Err(ShardError::NoShard(you).into()),
            Some(shard) if shard.head.id == you && first(&shard.head.map) == first(&map) => {}
            None if self.is_empty() && has_all_users => self.join(you, &map, at),
            // Do not join without the users, or this shard would have access control off by mistake.
            None if self.is_empty() => {
                return Ok(Answer::Shard(ShardAnswer::Synced {
                    map: EntryId::ZERO,
                    users_at: Revision(0),
                }));
            }
            _ => return Err(ShardError::NotEmpty.into()),
        }
        let ours = self.shard()?.head.users_at;
        let users = users.filter(|it| it.at > ours && it.after.is_none_or(|after| after <= ours));
        let users_at = users.as_ref().map_or(ours, |users| users.at);
        if let Some(UserCopy { after, records, .. }) = users {
            let all = SystemKey::all();
            let replaced = self.records.range(&all).filter(|_| after.is_none());
            let mut writes: BTreeMap<_, _> = replaced.map(|(key, _)| (key.clone(), None)).collect();
            writes.extend(records);
            let rules = self.state_machine_version();
            let is_known =
                |key: &Key| SystemKey::of(key).is_some_and(|it| it.since_version() <= rules);
            writes.retain(|key, _| is_copied(key) && is_known(key));
            self.write_system(writes, origin);
        }
        let map = self.shard_mut()?.edit(|head| {
            head.users_at = users_at;
            if map.version > head.map.version {
                head.map = map;
            }
            head.map.version
        });
        Ok(Answer::Shard(ShardAnswer::Synced { map, users_at }))
    }

    /// Turns this store into a shard that owns nothing. Advances the revision so that existing watchers learn of the
    /// change.
    fn join(&mut self, id: ShardId, map: &ShardMap, at: EntryId) {
        self.revision = self.revision.next();
        self.owners_changed = self.revision;
        let tenures = RangeMap::of(Tenure { changed: self.revision, ..Tenure::default() });
        let shard = self.shard.get_or_insert_default();
        shard.edit(|head| (head.id, head.tenures) = (id, tenures));
        // If the map assigns keys to this shard, it existed before and has lost all its data.
        shard.open_epoch(at, map.owners.iter().any(|(_, owner)| owner.shard == id));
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
        // Our claims must be newer than those of any previous owner.
        let claimed =
            head.map.owners.iter().map(|(_, owner)| owner.revision).max().unwrap_or_default();
        // A lost owner kept creating revisions after its last claim. Skip past those revisions, because they might have
        // been used as fencing tokens.
        let gap = if is_new || claimed > self.revision { REVISION_GAP } else { 0 };
        let least = Revision(claimed.0.saturating_add(gap));
        self.revision = self.revision.max(least.min(crate::SKIPPED_REVISION_MAX));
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
        let shard = self.shard_mut()?;
        // Prepared transactions for keys that have since moved away were finished long ago.
        let stale = shard.parts.values().filter(|(part, _)| !part.is_within(&tenures));
        for attempt in stale.map(|(part, _)| part.attempt.id).collect::<Vec<_>>() {
            shard.remove_part(attempt);
        }
        shard.edit(|head| {
            head.tenures = tenures;
            head.is_suspended = false;
            head.order = None;
            head.wanted = None;
            if head.id == ShardId::FIRST {
                // Raise the map's version, because the other shards might have a newer map that this shard has lost.
                // They claim their ranges again when they receive this map.
                head.map.version = at;
            }
        });
        Ok(Answer::Done)
    }
}
