//! Reports about a shard, for clients and the shard recovery task.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::SystemKey;
use quorate_protocol::command::{Range, UserCopy};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::jump::REVISION_GAP;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::shard_recovery::{RecoveryStatus, RecoveryWork, ShardStatus, Stalls};
use quorate_protocol::shard::Tenure;

use super::Head;
use super::map::is_copied;
use crate::Store;

impl Head {
    fn recovery_status(&self) -> RecoveryStatus {
        let mut copies = Vec::new();
        if self.is_suspended {
            let held = self.tenures.iter().filter(|(_, tenure)| tenure.is_open());
            copies.extend(held.map(|(range, tenure)| (range, *tenure)));
        }
        RecoveryStatus {
            copies,
            last_slice: self.number,
            taken: self.taken.iter().map(|(source, number)| (*source, *number)).collect(),
            reserved: self.reserved.iter().map(|(source, it)| (*source, it.number)).collect(),
        }
    }

    /// Returns whether this shard must send a claim to the first shard. A claim can be needed even if the map already
    /// shows the correct owner. If a range has moved away and back, clients might still have hints for the intermediate
    /// owner, and only a newer claim replaces those hints.
    ///
    /// The shard also renews a claim that has fallen far behind its `revision`, for example after a revision jump. If
    /// the shard is lost while the clock is wrong, its successor continues at [`REVISION_GAP`] above the claim, which
    /// must be above all of this shard's revisions.
    fn must_claim(&self, revision: Revision) -> bool {
        let recent = Revision(revision.0.saturating_sub(REVISION_GAP / 2));
        let is_claimed = |(range, tenure): (Range, &Tenure)| {
            let mut owners = self.map.owners.values(&range);
            owners.all(|(_, owner)| {
                owner.shard == self.id && owner.revision >= tenure.from.max(recent)
            })
        };
        !self.is_suspended && !self.tenures.iter().filter(|(_, it)| it.is_open()).all(is_claimed)
    }
}

impl Store {
    /// Returns the status of this shard, or `None` if the cluster was never sharded.
    #[must_use]
    pub fn shard_status(&self) -> Option<ShardStatus> {
        let shard = self.shard.as_ref()?;
        let head = &shard.head;
        let owned = head.tenures.runs(&Range::all(), Tenure::is_open).into_iter();
        let mut prepared = BTreeMap::new();
        for (it, _) in shard.prepared.values() {
            *prepared.entry(it.attempt.deciding_shard).or_default() += 1;
        }
        Some(ShardStatus {
            id: head.id,
            revision: self.revision,
            map: head.map.clone(),
            owned: owned.filter(|(_, is_open)| *is_open).map(|(range, _)| range).collect(),
            users_at: self.users_copied_at().unwrap_or(self.access_changed),
            order: head.order.clone(),
            failure: head.failure.clone(),
            outgoing: shard.outgoing.as_ref().map(|(slice, _)| (slice.range.clone(), slice.to)),
            prepared: prepared.into_iter().collect(),
            decisions: shard.decisions.len() as u32,
            is_suspended: head.is_suspended,
            is_retired: head.is_retired,
            recovery: head.recovery_status(),
            // The node fills this in.
            stalls: Stalls::default(),
        })
    }

    /// Returns the first shard's revision as of which this shard's users are current. Returns `None` if the users here
    /// are the original.
    fn users_copied_at(&self) -> Option<Revision> {
        let head = &self.shard.as_ref()?.head;
        (head.id != ShardId::FIRST || self.is_authoritative().is_err()).then_some(head.users_at)
    }

    /// Returns a number that changes when the shard recovery task has new work to do immediately.
    #[must_use]
    pub fn recovery_work_version(&self) -> u64 {
        self.shard.as_ref().map_or(0, |shard| shard.version.wrapping_add(self.access_changed.0))
    }

    #[must_use]
    pub fn recovery_work(&self) -> Option<RecoveryWork> {
        let shard = self.shard.as_ref()?;
        Some(RecoveryWork {
            version: self.recovery_work_version(),
            status: self.shard_status()?,
            must_claim: shard.head.must_claim(self.revision),
            prepared: shard.prepared.values().map(|(it, _)| it.attempt).collect(),
            decisions: shard.decisions.values().map(|(decision, _)| decision.clone()).collect(),
        })
    }

    /// Returns the users that changed after revision `after`, for another shard. Returns all users if the history does
    /// not reach back that far.
    #[must_use]
    pub fn copy_users(&self, after: Option<Revision>) -> UserCopy {
        let all = SystemKey::all();
        let copied_at = self.users_copied_at();
        // Our history does not show when the users of a copy changed at the first shard.
        let after = after.filter(|_| copied_at.is_none());
        let changed = after.and_then(|after| self.keys_changed_after(after));
        let after = after.filter(|_| changed.is_some());
        let keys: BTreeSet<Key> = match changed {
            Some(changed) => changed.map(Key::from).filter(Key::is_system).collect(),
            None => self.records.keys(&all).collect(),
        };
        let value =
            |key| self.records.get(key).inspect(|it| self.check(it)).map(|it| it.to_content().0);
        let records = keys.iter().filter(|key| is_copied(key)).map(|key| (key.clone(), value(key)));
        UserCopy { after, at: copied_at.unwrap_or(self.revision), records: records.collect() }
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::range_map::RangeMap;
    use quorate_protocol::shard::{Owner, TenureEnd};

    use super::*;

    #[test]
    fn a_shard_renews_its_claims_after_a_jump() {
        let tenures = RangeMap::of(Tenure { end: TenureEnd::Open, ..Tenure::default() });
        let mut head = Head { id: ShardId(2), tenures, ..Head::default() };
        head.map.claim(&Range::all(), Owner { shard: head.id, revision: Revision(7) });
        assert!(!head.must_claim(Revision(5_000)));

        let jumped = Revision(1_800_000_000_000_000);
        assert!(head.must_claim(jumped));
        head.map.claim(&Range::all(), Owner { shard: head.id, revision: jumped });
        assert!(!head.must_claim(jumped));
    }
}
