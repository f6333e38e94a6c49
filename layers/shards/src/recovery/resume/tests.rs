use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::shard_recovery::RecoveryStatus;
use quorate_protocol::shard::{Owner, Site, TenureEnd};

use super::*;

const ONE: ShardId = ShardId(1);
const TWO: ShardId = ShardId(2);

fn from_m() -> Range {
    Range::Span("m".into(), None)
}

fn before_m() -> Range {
    Range::Span("".into(), Some("m".into()))
}

/// A suspended shard of two, with copies that it acquired after these revisions.
fn suspended(id: ShardId, copies: &[(Range, u64)]) -> (ShardId, ShardStatus) {
    let site = |id: ShardId| (id, Site { cluster: ClusterId(id.0.into()), addresses: Vec::new() });
    let map = ShardMap { shards: [ONE, TWO].map(site).into(), last: TWO, ..ShardMap::default() };
    let copy = |(range, after): &(Range, u64)| {
        let from = Revision(after + 1);
        (
            range.clone(),
            Tenure { after: Revision(*after), from, end: TenureEnd::Open, changed: from },
        )
    };
    let recovery =
        RecoveryStatus { copies: copies.iter().map(copy).collect(), ..Default::default() };
    let owned = copies.iter().map(|(range, _)| range.clone()).collect();
    (id, ShardStatus { id, map, owned, is_suspended: true, recovery, ..ShardStatus::default() })
}

fn ready(id: ShardId, statuses: &Statuses) -> Plan {
    match next_step(id, &[], statuses) {
        Step::Ready(plan) => plan,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_newer_copy_wins_although_no_map_knows_of_the_move() {
    let statuses = [suspended(ONE, &[(Range::all(), 0)]), suspended(TWO, &[(from_m(), 50)])].into();
    let first = ready(ONE, &statuses);
    assert_eq!((first.owned, first.dropped), (vec![before_m()], vec![(from_m(), TWO)]));
    let second = ready(TWO, &statuses);
    assert_eq!((second.owned, second.dropped, second.lost), (vec![from_m()], vec![], vec![]));
}

#[test]
fn a_range_without_a_copy_goes_to_exactly_one_shard() {
    let mut statuses: Statuses = [suspended(ONE, &[(before_m(), 0)]), suspended(TWO, &[])].into();
    assert_eq!(ready(ONE, &statuses).lost, [from_m()]);
    assert_eq!(ready(TWO, &statuses).owned, []);
    let claim = Owner { shard: TWO, revision: Revision(51) };
    statuses.get_mut(&ONE).unwrap().map.claim(&from_m(), claim);
    assert_eq!(ready(ONE, &statuses).owned, [before_m()]);
    assert_eq!(ready(TWO, &statuses).lost, [from_m()]);
}

#[test]
fn a_copy_is_reported_as_outdated_if_a_later_owner_has_lost_its_own() {
    let mut statuses: Statuses = [suspended(ONE, &[(Range::all(), 0)]), suspended(TWO, &[])].into();
    let claim = Owner { shard: TWO, revision: Revision(51) };
    statuses.get_mut(&TWO).unwrap().map.claim(&from_m(), claim);
    assert_eq!(ready(ONE, &statuses).outdated, [from_m()]);
}

#[test]
fn a_slice_that_its_source_has_forgotten_is_fenced_off_first() {
    let mut statuses: Statuses = [suspended(ONE, &[(Range::all(), 0)]), suspended(TWO, &[])].into();
    statuses.get_mut(&TWO).unwrap().recovery.reserved = vec![(ONE, 7)];
    let fence = ShardCommand::Fence { from: ONE, number: 7 };
    assert_eq!(next_step(ONE, &[], &statuses), Step::Send(ONE, fence.clone()));
    statuses.get_mut(&ONE).unwrap().recovery.last_slice = 7;
    assert_eq!(next_step(ONE, &[], &statuses), Step::Send(TWO, fence));
}

#[test]
fn a_move_to_a_lost_shard_is_cancelled_first() {
    let (_, mut source) = suspended(ONE, &[(Range::all(), 0)]);
    source.is_suspended = false;
    source.order = Some((from_m(), TWO));
    let cancel = ShardCommand::Cancel { number: None, why: None };
    assert_eq!(next_step(ONE, &[TWO], &[(ONE, source)].into()), Step::Send(ONE, cancel));
}

#[test]
fn a_shard_waits_for_the_map_of_a_serving_first_shard() {
    let mut statuses: Statuses = [suspended(ONE, &[(Range::all(), 0)]), suspended(TWO, &[])].into();
    statuses.get_mut(&ONE).unwrap().map.version = EntryId::new(1, 9);
    // A suspended first shard spreads no map.
    ready(TWO, &statuses);
    statuses.get_mut(&ONE).unwrap().is_suspended = false;
    assert_eq!(next_step(TWO, &[], &statuses), Step::Wait(Obstacle::NoMap(TWO)));
}

#[test]
fn the_first_shard_waits_for_newer_users() {
    let mut statuses: Statuses = [suspended(ONE, &[(Range::all(), 0)]), suspended(TWO, &[])].into();
    statuses.get_mut(&TWO).unwrap().users_at = Revision(9);
    assert_eq!(next_step(ONE, &[], &statuses), Step::Wait(Obstacle::AheadOfFirst(TWO)));
}
