//! Decides which ranges a shard owns after it has lost data, from the status of every shard.
//!
//! * A range that an available shard owns stays there.
//! * Otherwise the newest copy in any suspended shard wins. Each owner of a range continues above the last revision of
//!   the previous owner, so the copy whose tenure began at the higher revision is the newer one.
//! * A range without any copy is lost. It goes to its owner in the map if that shard is suspended, and otherwise to the
//!   suspended shard with the lowest number.
//!
//! The result does not depend on the order in which suspended shards are resumed. It is valid only while no slice can
//! arrive anywhere, so [`next_step`] first waits for moves, and fences off the slices that may still be in the network.

use std::collections::BTreeMap;

use quorate_protocol::command::{Range, ShardCommand};
use quorate_protocol::ids::{Epoch, Revision, ShardId};
use quorate_protocol::lineage::Lineage;
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::{ShardMap, Site, Tenure};

/// The status of each shard that is not gone.
pub type Statuses = BTreeMap<ShardId, ShardStatus>;

/// The next thing to do. Each step is followed by a new survey of all shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Wait(Obstacle),
    Send(ShardId, ShardCommand),
    /// The plan may be carried out once two consecutive surveys have given the same one.
    Ready(Plan),
}

/// The reason why there is no plan yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// This shard has not received the current map and the users yet.
    NoMap(ShardId),
    /// This shard has a newer map or newer users than the suspended first shard, or is missing from the survey.
    AheadOfFirst(ShardId),
    /// This shard's map has another cluster as the first shard.
    OtherFirst(ShardId),
    /// This shard is moving keys.
    Moving(ShardId),
}

/// The effect of resuming one shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The ranges that the shard will own.
    pub owned: Vec<Range>,
    /// The parts of `owned` of which the shard has no copy.
    pub lost: Vec<Range>,
    /// The parts of `owned` that had a later owner, whose copy is lost.
    pub outdated: Vec<Range>,
    /// The copies that the shard will delete, with the shard that keeps each range.
    pub dropped: Vec<(Range, ShardId)>,
    /// The number of each shard's last slice. If two surveys agree on these, no key has moved between them.
    slices: Vec<(ShardId, u64)>,
}

/// A shard's hold on a range. A greater hold wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Hold {
    Copy { after: Revision, from: Revision },
    Serving,
}

/// Returns the next step towards resuming the shard `id`. The shards in `gone` are permanently lost.
///
/// # Panics
/// Panics if `statuses` lacks the shard `id`.
#[must_use]
pub fn next_step(id: ShardId, gone: &[ShardId], statuses: &Statuses) -> Step {
    if let Some(obstacle) = obstacle(id, gone, statuses) {
        return Step::Wait(obstacle);
    }
    // A lost shard may have accepted a reservation. The source could then still give the keys away after the survey,
    // and nobody would own them.
    let moves_to_gone = |status: &&ShardStatus| {
        !status.is_suspended && status.order.as_ref().is_some_and(|(_, to)| gone.contains(to))
    };
    if let Some(source) = statuses.values().find(moves_to_gone) {
        return Step::Send(source.id, ShardCommand::Cancel { number: None, why: None });
    }
    match next_fence(id, gone, statuses) {
        Some((to, fence)) => Step::Send(to, fence),
        None => Step::Ready(plan(id, statuses)),
    }
}

/// Returns the plan that [`next_step`] will probably arrive at, without changing any shard.
///
/// # Errors
/// Fails if there is no plan yet.
pub fn preview(id: ShardId, gone: &[ShardId], statuses: &Statuses) -> Result<Plan, Obstacle> {
    obstacle(id, gone, statuses).map_or_else(|| Ok(plan(id, statuses)), Err)
}

/// Returns the highest revision that any shard knows of. A previous owner of the lost keys may have used it, so a shard
/// jumps past it before it is resumed.
#[must_use]
pub fn highest_revision(statuses: &Statuses) -> Revision {
    let owners = statuses.values().flat_map(|status| status.map.owners.iter());
    let claimed = owners.map(|(_, owner)| owner.revision);
    claimed.chain(statuses.values().map(|status| status.revision)).max().unwrap_or_default()
}

/// Returns the command that tells the shard `holder` of the recovered cluster at `site`, if the holder's map still has a
/// predecessor as `shard`. Every shard is told, because a suspended first shard spreads no changes of the map, and
/// cannot be resumed while a slice waits for the predecessor.
#[must_use]
pub fn succession(
    holder: &ShardStatus,
    shard: ShardId,
    site: &Site,
    lineage: &Lineage,
) -> Option<ShardCommand> {
    let old = holder.map.cluster_of(shard).filter(|old| lineage.succeeds(*old))?;
    match (holder.id, shard) {
        _ if holder.id == shard => None,
        (_, ShardId::FIRST) => {
            Some(ShardCommand::Relocate { shard, site: site.clone(), epoch: Epoch(0) })
        }
        _ => Some(ShardCommand::Succeed { shard, old, site: site.clone() }),
    }
}

fn obstacle(id: ShardId, gone: &[ShardId], statuses: &Statuses) -> Option<Obstacle> {
    let own = &statuses[&id];
    if own.map.shards.is_empty() {
        return Some(Obstacle::NoMap(id));
    }
    // A cluster that has forgotten that it is a shard may hold keys, but does not report them until it is reminded.
    for (shard, _) in statuses.iter().filter(|(_, it)| it.map.shards.is_empty() && !it.is_suspended)
    {
        if own.map.owners.iter().any(|(_, owner)| owner.shard == *shard) {
            return Some(Obstacle::NoMap(*shard));
        }
    }
    for (shard, status) in statuses.iter().filter(|(_, it)| !it.map.shards.is_empty()) {
        if status.map.cluster_of(ShardId::FIRST) != own.map.cluster_of(ShardId::FIRST) {
            return Some(Obstacle::OtherFirst(*shard));
        }
        let is_ahead = status.map.version > own.map.version || status.users_at > own.users_at;
        if id == ShardId::FIRST && own.is_suspended && is_ahead {
            return Some(Obstacle::AheadOfFirst(*shard));
        }
        // A shard that only this map lists may own ranges.
        let is_unseen = |other: &&ShardId| {
            let is_removed = statuses.values().any(|it| it.map.has_removed(**other));
            !statuses.contains_key(other) && !gone.contains(other) && !is_removed
        };
        if let Some(unseen) = status.map.shards.keys().find(is_unseen) {
            return Some(Obstacle::AheadOfFirst(*unseen));
        }
        // A suspended shard does not carry out its order.
        let order = status.order.as_ref().filter(|_| !status.is_suspended);
        let mut moves = order.into_iter().chain(&status.outgoing);
        if moves.any(|(range, to)| !range.is_empty() && !gone.contains(to)) {
            return Some(Obstacle::Moving(*shard));
        }
    }
    // With an older map, the shard would take a stale copy that lists its predecessor for news, and suspend itself again.
    let first = statuses.get(&ShardId::FIRST).filter(|it| !it.is_suspended)?;
    (own.is_suspended && own.map.version < first.map.version).then_some(Obstacle::NoMap(id))
}

/// Returns a `Fence` that a shard still needs. A slice could otherwise arrive after the survey, because its source has
/// forgotten it, or because its target has forgotten that it has already arrived.
fn next_fence(
    id: ShardId,
    gone: &[ShardId],
    statuses: &Statuses,
) -> Option<(ShardId, ShardCommand)> {
    let number_in = |numbers: &[(ShardId, u64)], source: ShardId| {
        numbers.iter().find(|(from, _)| *from == source).map_or(0, |(_, number)| *number)
    };
    // A shard without a map takes no slices, and is fenced when it is resumed.
    let targets = || statuses.values().filter(|it| !it.awaits_map());
    let mut sources: Vec<_> = gone.iter().map(|from| (*from, u64::MAX, true)).collect();
    for (from, status) in statuses {
        let mut number = status.recovery.last_slice;
        if status.is_suspended {
            let seen = targets().map(|it| &it.recovery).flat_map(|it| [&it.taken, &it.reserved]);
            number = seen.fold(number, |number, seen| number.max(number_in(seen, *from)));
        }
        sources.push((*from, number, status.is_suspended));
    }
    for (from, number, has_lost_data) in sources {
        for target in targets().filter(|it| has_lost_data || it.id == id) {
            let fenced = match target.id == from {
                true => target.recovery.last_slice,
                false => number_in(&target.recovery.taken, from),
            };
            if fenced < number {
                return Some((target.id, ShardCommand::Fence { from, number }));
            }
        }
    }
    None
}

/// Returns the ranges that a shard serves or has a copy of.
fn holds(status: &ShardStatus) -> Vec<(Range, Hold)> {
    let copy = |it: &Tenure| Hold::Copy { after: it.after, from: it.from };
    match status.is_suspended {
        false => status.owned.iter().map(|range| (range.clone(), Hold::Serving)).collect(),
        true => {
            status.recovery.copies.iter().map(|(range, it)| (range.clone(), copy(it))).collect()
        }
    }
}

fn plan(id: ShardId, statuses: &Statuses) -> Plan {
    let mut map = ShardMap::default();
    let mut best = RangeMap::of(None);
    for (shard, status) in statuses {
        map.merge(&status.map);
        for (range, hold) in holds(status) {
            best.update(&range, |best| *best = Some((hold, *shard)).max(*best));
        }
    }
    let is_suspended = |shard: &ShardId| statuses.get(shard).is_some_and(|it| it.is_suspended);
    // A shard that is not suspended is being resumed as the replacement of lost shards.
    let lowest_suspended = statuses.keys().copied().find(is_suspended);
    let heir = lowest_suspended.filter(|_| is_suspended(&id)).unwrap_or(id);
    let mut owned = RangeMap::of(false);
    let mut lost = RangeMap::of(false);
    let mut outdated = RangeMap::of(false);
    for (range, best) in best.iter() {
        for (piece, claim) in map.owners.cut(&range) {
            let unheld = || if is_suspended(&claim.shard) { claim.shard } else { heir };
            if best.map_or_else(unheld, |(_, shard)| shard) != id {
                continue;
            }
            owned.set(&piece, &true);
            match best {
                None => lost.set(&piece, &true),
                Some((Hold::Copy { from, .. }, _))
                    if claim.shard != id && claim.revision > *from =>
                {
                    outdated.set(&piece, &true);
                }
                Some(_) => {}
            }
        }
    }
    let mut dropped = Vec::new();
    for range in &statuses[&id].owned {
        let keepers = best.runs(range, |best| best.map_or(id, |(_, shard)| shard));
        dropped.extend(keepers.into_iter().filter(|(_, keeper)| *keeper != id));
    }
    Plan {
        owned: marked(&owned),
        lost: marked(&lost),
        outdated: marked(&outdated),
        dropped,
        slices: statuses.iter().map(|(shard, it)| (*shard, it.recovery.last_slice)).collect(),
    }
}

fn marked(ranges: &RangeMap<bool>) -> Vec<Range> {
    ranges.iter().filter(|(_, is_marked)| **is_marked).map(|(range, _)| range).collect()
}

#[cfg(test)]
mod tests;
