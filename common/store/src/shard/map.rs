//! The shard map and the users, which the first shard maintains and the other shards copy. This module also handles
//! shards that are added or removed.
//!
//! A suspended first shard may have lost changes to the map and the users, so it takes any newer copy from the other
//! shards. It makes no new version of either, because that would hide the newer copies.

use std::collections::BTreeMap;

use quorate_protocol::access::SystemKey;
use quorate_protocol::command::{Answer, CommandError, Range, ShardAnswer, ShardError, UserCopy};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Epoch, Revision, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::record::Key;
use quorate_protocol::shard::{Owner, SHARDS_MAX, ShardMap, Site, Tenure, TenureEnd};

use super::Shard;
use super::recovery::version_after;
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
            let version = version_after(map.version, at);
            self.edit(|head| head.map = ShardMap { version, ..map });
        }
        Ok(())
    }

    /// Updates the addresses of a shard that is in the map.
    pub(super) fn relocate(
        &mut self,
        shard: ShardId,
        site: Site,
        epoch: Epoch,
        at: EntryId,
    ) -> Result<Answer, CommandError> {
        if self.head.id != ShardId::FIRST {
            return self.follow_first(shard, site);
        }
        if self.head.map.cluster_of(shard) != Some(site.cluster) {
            return Err(ShardError::NoShard(shard).into());
        }
        // Ignore the late report of a deposed coordinator.
        if self.site_epochs.get(&shard).is_some_and(|known| epoch < *known) {
            return Ok(Answer::Done);
        }
        let mut epochs = self.site_epochs.clone();
        epochs.retain(|shard, _| self.head.map.shards.contains_key(shard));
        epochs.insert(shard, epoch);
        self.set_site_epochs(epochs);
        match self.head.is_suspended {
            true => self.note_addresses(shard, site),
            false => self.edit_map(at, |map| drop(map.shards.insert(shard, site)))?,
        }
        Ok(Answer::Done)
    }

    /// Puts a recovered cluster in the place of its predecessor.
    pub(super) fn succeed(
        &mut self,
        shard: ShardId,
        old: ClusterId,
        site: Site,
        at: EntryId,
    ) -> Result<Answer, CommandError> {
        if self.head.map.cluster_of(shard) != Some(old) {
            return Err(ShardError::NoShard(shard).into());
        }
        let mut epochs = self.site_epochs.clone();
        epochs.remove(&shard);
        self.set_site_epochs(epochs);
        self.edit(|head| head.map.shards.insert(shard, site));
        // Only the first shard makes new versions, and only while it is not suspended.
        if self.head.id == ShardId::FIRST && !self.head.is_suspended {
            self.edit(|head| head.map.version = version_after(head.map.version, at));
        }
        Ok(Answer::Done)
    }

    /// Records that this shard's state now belongs to the cluster at `site`.
    pub(crate) fn move_to(&mut self, site: Site) {
        let id = self.head.id;
        let mut epochs = self.site_epochs.clone();
        epochs.remove(&id);
        self.set_site_epochs(epochs);
        if self.head.map.shards.contains_key(&id) {
            self.note_addresses(id, site);
        }
    }

    /// Updates a shard's addresses at a suspended first shard, which must be able to reach all shards to be resumed.
    fn note_addresses(&mut self, shard: ShardId, site: Site) {
        self.edit(|head| head.map.shards.insert(shard, site));
    }

    /// Points another shard's copy of the map to the new machines of the first shard.
    fn follow_first(&mut self, shard: ShardId, site: Site) -> Result<Answer, CommandError> {
        if shard != ShardId::FIRST {
            return Err(ShardError::NotFirst.into());
        }
        if self.head.map.shards.get(&shard) != Some(&site) {
            self.edit(|head| {
                head.map.shards.insert(shard, site);
                head.map.version = version_after(head.map.version, EntryId::ZERO);
            });
        }
        Ok(Answer::Done)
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
        let is_committing = !self.prepared.is_empty() || !self.decisions.is_empty();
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
    /// Fails if this is a suspended first shard, which must not change the map or the users.
    pub(super) fn is_authoritative(&self) -> Result<(), CommandError> {
        let is_first = self.shard_id() == Some(ShardId::FIRST);
        match is_first && self.is_suspended() {
            true => Err(ShardError::Suspended(ShardId::FIRST).into()),
            false => Ok(()),
        }
    }

    pub(super) fn shard_to_edit_map(&mut self) -> Result<&mut Shard, CommandError> {
        self.is_authoritative()?;
        self.shard_mut()
    }

    pub(super) fn add_shard(
        &mut self,
        own: Site,
        (id, new): (ShardId, Site),
        at: EntryId,
    ) -> Result<Answer, CommandError> {
        let is_authoritative = self.is_authoritative();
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
        let id = known.map_or(id, |(id, _)| *id);
        let is_full = map.shards.len() >= SHARDS_MAX || id > ShardId::LAST;
        if known.is_none() && is_full {
            return Err(
                ShardError::Invalid(format!("there can be {SHARDS_MAX} shards at most")).into()
            );
        }
        if let Err(error) = is_authoritative {
            known.ok_or(error)?;
            shard.note_addresses(id, new);
            return Ok(Answer::Shard(ShardAnswer::Added(id)));
        }
        if known.is_none() && id <= map.last {
            return Err(ShardError::Invalid(format!(
                "another command has used the id of {id} meanwhile; see `quorate shard list`"
            ))
            .into());
        }
        shard.edit_map(at, |map| {
            map.last = map.last.max(id);
            map.shards.insert(id, new);
        })?;
        Ok(Answer::Shard(ShardAnswer::Added(id)))
    }

    pub(super) fn sync(
        &mut self,
        you: ShardId,
        map: ShardMap,
        users: Option<UserCopy>,
        at: EntryId,
        origin: &Origin,
    ) -> Result<Answer, CommandError> {
        // A shard must not have a map without the users, or its access control would be off by mistake.
        let has_all_users = users.as_ref().is_some_and(|users| users.after.is_none());
        let needs_all_users = ShardAnswer::Synced { map: EntryId::ZERO, users_at: Revision(0) };
        let was_shard =
            you == ShardId::FIRST || map.owners.iter().any(|(_, owner)| owner.shard == you);
        if self.shard.is_none() && was_shard {
            // This cluster has lost its state and its registry.
            self.suspend_as(you, at, origin)?;
        }
        let is_same_system = |shard: &Shard| {
            let first = shard.head.map.cluster_of(ShardId::FIRST);
            shard.head.id == you && first.is_none_or(|_| first == map.cluster_of(ShardId::FIRST))
        };
        match &self.shard {
            _ if you == ShardId::FIRST && self.is_authoritative().is_ok() => {
                return Err(ShardError::NoShard(you).into());
            }
            Some(shard) if !is_same_system(shard) => return Err(ShardError::NotEmpty.into()),
            Some(shard) if has_all_users || !shard.head.awaits_map() => {}
            None if !self.is_empty() => return Err(ShardError::NotEmpty.into()),
            None if has_all_users => self.join(you, was_shard, at),
            _ => return Ok(Answer::Shard(needs_all_users)),
        }
        let ours = self.shard()?.head.users_at;
        let users = users.filter(|it| it.at > ours && it.after.is_none_or(|after| after <= ours));
        let users_at = users.as_ref().map_or(ours, |users| users.at);
        if let Some(UserCopy { after, records, .. }) = users {
            let all = SystemKey::all();
            let replaced = self.records.keys(&all).filter(|_| after.is_none());
            let mut writes: BTreeMap<_, _> = replaced.map(|key| (key, None)).collect();
            writes.extend(records);
            writes.retain(|key, _| is_copied(key) && SystemKey::of(key).is_some());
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
    fn join(&mut self, id: ShardId, has_lost_data: bool, at: EntryId) {
        self.revision = self.revision.next();
        self.owners_changed = self.revision;
        let tenures = RangeMap::of(Tenure { changed: self.revision, ..Tenure::default() });
        let shard = self.shard.get_or_insert_default();
        shard.edit(|head| (head.id, head.tenures) = (id, tenures));
        if has_lost_data {
            shard.mark_suspended(at);
        }
    }
}
