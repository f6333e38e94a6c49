//! The slots of a table, grouped by their owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::access::Principal;

use super::{Occupant, SEARCHED_MAX, SlotId};
use crate::admission::audit;
use crate::admission::owner::Owner;

/// An occupant and its weight.
pub(super) type Weighted = (Arc<Occupant>, usize);

/// Slots, grouped by their owner.
#[derive(Debug, Default)]
pub(super) struct SlotsByOwner {
    pub(super) slots: BTreeMap<SlotId, (Owner, Weighted)>,
    pub(super) weight: usize,
    /// The weight of the ports that have a reserve.
    pub(super) reserved_weight: usize,
    /// The slots of each owner and their weight. Contains no empty sets.
    pub(super) of_owner: BTreeMap<Owner, (BTreeSet<SlotId>, usize)>,
    /// For each owner, the weight of its slots and its oldest slot.
    pub(super) ranking: BTreeSet<(usize, Reverse<SlotId>)>,
}

impl SlotsByOwner {
    pub(super) fn share(&self, owner: &Owner) -> usize {
        self.of_owner.get(owner).map_or(0, |(_, weight)| *weight)
    }

    /// Returns the slots of an owner, the oldest first.
    pub(super) fn ids_of(&self, owner: &Owner) -> impl DoubleEndedIterator<Item = SlotId> + Clone {
        self.of_owner.get(owner).into_iter().flat_map(|(ids, _)| ids).copied()
    }

    pub(super) fn occupant(&self, id: SlotId) -> &Occupant {
        let (_, (occupant, _)) = &self.slots[&id];
        occupant
    }

    /// Returns the owner with the largest share, and that share.
    pub(super) fn largest(&self) -> Option<(&Owner, usize)> {
        self.ranking.last().map(|(weight, Reverse(id))| (&self.slots[id].0, *weight))
    }

    /// Chooses one of an owner's oldest slots, and an idle one first.
    pub(super) fn loser(
        &self,
        owner: &Owner,
        may_go: impl Fn(&Occupant) -> bool + Copy,
    ) -> Option<SlotId> {
        let oldest = self.ids_of(owner).take(SEARCHED_MAX);
        let mut candidates = oldest.filter(|id| may_go(self.occupant(*id)));
        candidates.clone().find(|id| self.occupant(*id).is_idle()).or_else(|| candidates.next())
    }

    /// Chooses the slot that the newest quarter, or the newest [`SEARCHED_MAX`], has pushed out. It passes over busy slots,
    /// and over owners with less than `share`.
    pub(super) fn recent_loser(&self, share: usize) -> Option<SlotId> {
        let recent = (self.slots.len() / 4).min(SEARCHED_MAX);
        let mut older = self.slots.iter().rev().take(4 * SEARCHED_MAX).skip(recent.checked_sub(1)?);
        let found = older.find(|(_, (owner, (it, _)))| it.is_idle() && self.share(owner) >= share);
        found.map(|(id, _)| *id)
    }

    pub(super) fn limit_growth(&mut self, bytes_max: usize) {
        while self.slots.values().map(|(_, (it, _))| it.growth_bytes()).sum::<usize>() > bytes_max {
            let growth = |id: &SlotId| self.occupant(*id).growth_bytes();
            let shares = self.of_owner.values().map(|(ids, _)| ids);
            let share = shares.max_by_key(|ids| ids.iter().map(growth).sum::<usize>());
            let grown = share.into_iter().flatten().copied().filter(|id| growth(id) > 0);
            let id = grown.max_by_key(|id| (self.occupant(*id).is_idle(), growth(id)));
            let id = id.expect("the sum is not zero");
            let why = "closed a connection: the connections of its port hold too much memory";
            audit::refusal(&self.occupant(id).origin, &Principal::Unauthenticated, why);
            self.evict(id);
        }
    }

    pub(super) fn insert(&mut self, owner: Owner, id: SlotId, (occupant, weight): Weighted) {
        self.change(owner.clone(), |ids, share| {
            assert!(ids.insert(id));
            *share += weight;
        });
        self.weight += weight;
        self.reserved_weight += occupant.reserved(weight);
        self.slots.insert(id, (owner, (occupant, weight)));
    }

    pub(super) fn evict(&mut self, id: SlotId) {
        self.remove(id).expect("the slot was just chosen").0.evict();
    }

    pub(super) fn remove(&mut self, id: SlotId) -> Option<Weighted> {
        let (owner, (occupant, weight)) = self.slots.remove(&id)?;
        self.change(owner, |ids, share| {
            assert!(ids.remove(&id));
            *share -= weight;
        });
        self.weight -= weight;
        self.reserved_weight -= occupant.reserved(weight);
        Some((occupant, weight))
    }

    /// Changes an owner's slots, and updates the ranking.
    fn change(&mut self, owner: Owner, change: impl FnOnce(&mut BTreeSet<SlotId>, &mut usize)) {
        let rank = |ids: &BTreeSet<SlotId>, share| Some((share, Reverse(*ids.first()?)));
        let (mut ids, mut share) = self.of_owner.remove(&owner).unwrap_or_default();
        if let Some(before) = rank(&ids, share) {
            self.ranking.remove(&before);
        }
        change(&mut ids, &mut share);
        if let Some(after) = rank(&ids, share) {
            self.ranking.insert(after);
            self.of_owner.insert(owner, (ids, share));
        }
    }
}
