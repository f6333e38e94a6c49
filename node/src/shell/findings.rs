//! The findings of a node or an observer about itself.

use std::time::Duration;

use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::BUCKETS_US;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::settings::Settings;
use quorate_protocol::units::size;

/// The disk space that should remain free beside a full log and another checkpoint.
const DISK_FREE_MIN: u64 = 1 << 30;

/// A link counts as poor above the first share of late heartbeats, and as good below the second.
const LATE_SHARE_POOR: f32 = 0.25;
const LATE_SHARE_GOOD: f32 = 0.12;

/// The remedy if leases, and not keys, fill the store.
const FEWER_LEASES: &str = "leases use most of the memory, so deleting keys will not help; stop the \
    client that creates them, and let them expire, or raise state_bytes_max; with access control, \
    `quorate status -v` names its user";

/// What the findings depend on, besides the status.
#[derive(Debug, Default)]
pub(super) struct Facts {
    pub(super) has_caught_up: bool,
    pub(super) disk_free_bytes: Option<u64>,
    /// The 99th percentile of the recent log writes.
    pub(super) log_write_us: Option<u64>,
    /// The time for which the oldest unfinished log write has been waiting.
    pub(super) log_waits_for: Duration,
    /// The 99th percentile of the delays of the core thread's recent ticks.
    pub(super) tick_delay_us: Option<u64>,
    /// The shortest recent round trip to each node.
    pub(super) round_trips: Vec<(NodeId, Duration)>,
    /// The share of each node's recent answers to heartbeats that were late.
    pub(super) late_shares: Vec<(NodeId, f32)>,
    pub(super) is_drained: bool,
    /// For the coordinator, the shortest recent time in which each member acknowledged a batch.
    pub(super) member_times: Vec<(NodeId, Duration)>,
    /// The reason why calls do not reach the coordinator.
    pub(super) cannot_forward: Option<String>,
    /// For the coordinator, the reason why it refuses reads and writes.
    pub(super) disagreement: Option<String>,
    pub(super) displaced: Option<Finding>,
}

pub(super) fn of(status: &NodeStatus, settings: &Settings, facts: &Facts) -> Vec<Finding> {
    let suspended = status.shard.filter(|_| status.is_suspended).map(|shard| {
        let what =
            format!("{shard} has lost data or was replaced, so it is suspended and serves no keys");
        kinds::SHARD_SUSPENDED.found(what).remedy(format!(
            "run `quorate shard resume {}`, as described in docs/runbooks/shard-lost.md",
            shard.0
        ))
    });
    let displaced = facts.displaced.clone();
    let differing = facts
        .disagreement
        .as_ref()
        .map(|why| kinds::STATES_DIFFER.found(format!("reads and writes fail, because {why}")));
    // Without processor time, writes take long on any disk.
    let slow = short_of_processor(settings, facts).or_else(|| slow_disk(settings, facts));
    let drained = facts.is_drained.then(|| kinds::MACHINE_DRAINED.found("the machine was drained"));
    let network = slow_network(status, settings, facts).or_else(|| lossy_network(status, facts));
    let disk = [stalled_disk(settings, facts).or(slow), low_disk(status, settings, facts)];
    [suspended.or_else(|| standing(status, facts)), displaced, differing, store(status)]
        .into_iter()
        .chain(disk)
        .chain([slow_members(settings, facts), network, drained])
        .flatten()
        .collect()
}

/// Returns why the node cannot serve every kind of request.
fn standing(status: &NodeStatus, facts: &Facts) -> Option<Finding> {
    let catching_up = |what| Some(kinds::NODE_CATCHING_UP.found(what));
    let who = if status.role == Role::Observer { "observer" } else { "node" };
    match status.role {
        Role::Joining if status.cluster.is_none() => {
            Some(kinds::NO_CLUSTER.found("the machine is empty, and belongs to no cluster"))
        }
        Role::Joining | Role::Learner => catching_up("the node is not a member of the cluster yet"),
        _ if status.lost_data => catching_up("the node has lost data, and is catching up"),
        _ if !facts.has_caught_up => catching_up(&format!("the {who} has not caught up yet")),
        _ if status.is_behind => {
            let what = format!("the {who} has no contact with an active coordinator");
            Some(kinds::NODE_ISOLATED.found(what))
        }
        _ => facts.cannot_forward.as_ref().map(|why| {
            let is_observer = status.role == Role::Observer;
            let kind =
                if is_observer { kinds::OBSERVER_CANNOT_FORWARD } else { kinds::NODE_ISOLATED };
            kind.found(format!("the {who} cannot forward writes or confirm reads: {why}"))
        }),
    }
}

fn store(status: &NodeStatus) -> Option<Finding> {
    let (bytes, max) = (status.live_bytes, status.state_bytes_max);
    let usage = format!("it uses {}, and the limit is {}", size(bytes), size(max));
    let finding = match () {
        () if status.is_full() => {
            kinds::STORE_FULL.found(format!("the store is full, so writes are refused: {usage}"))
        }
        () if bytes > max / 10 * 8 => {
            kinds::STORE_FILLING.found(format!("the store is almost full: {usage}"))
        }
        () => return None,
    };
    Some(if status.memory.leases > status.memory.keys {
        finding.remedy(FEWER_LEASES)
    } else {
        finding
    })
}

fn stalled_disk(settings: &Settings, facts: &Facts) -> Option<Finding> {
    let waits = facts.log_waits_for;
    (waits > Duration::from(settings.suspect_after_ms) * 2).then(|| {
        let seconds = waits.as_secs_f32();
        kinds::DISK_STALLED
            .found(format!("a write has been waiting for the disk for {seconds:.1} s"))
    })
}

fn slow_disk(settings: &Settings, facts: &Facts) -> Option<Finding> {
    let us = facts.log_write_us.filter(|us| us / 1_000 * 4 > settings.suspect_after_ms.0)?;
    let or_more = if Some(&us) == BUCKETS_US.last() { " or more" } else { "" };
    let what = format!("the disk is slow: p99 write latency is {} ms{or_more}", us / 1_000);
    Some(kinds::DISK_SLOW.found(what))
}

fn short_of_processor(settings: &Settings, facts: &Facts) -> Option<Finding> {
    let us = facts.tick_delay_us.filter(|us| us / 1_000 * 4 > settings.suspect_after_ms.0)?;
    let is_disk_slower = facts.log_write_us.is_some_and(|write_us| write_us > 4 * us);
    let what =
        format!("the node lacks processor time: its timers are late by {} ms (p99)", us / 1_000);
    (!is_disk_slower).then(|| kinds::PROCESSOR_SHORT.found(what))
}

fn slow_network(status: &NodeStatus, settings: &Settings, facts: &Facts) -> Option<Finding> {
    let is_long =
        |(_, time): &&(NodeId, Duration)| *time * 4 > Duration::from(settings.suspect_after_ms) * 3;
    let far = Vec::from_iter(facts.round_trips.iter().filter(is_long));
    let &&(other, time) = far.iter().max_by_key(|(_, time)| *time)?;
    // If all others are far away, this node is the distant one.
    let me = status.node?;
    let (distant, from) =
        if far.len() == facts.round_trips.len() { (me, other) } else { (other, me) };
    let ms = time.as_millis() as u64;
    let enough = (3 * ms).div_ceil(1_000);
    let remedy = format!(
        "if the machines are that far apart, run `quorate settings set` with `resign_after {}s`, `activation_timeout {}s`, \
         `voting_window {enough}s` and `suspect_after {enough}s`, in this order",
        4 * enough,
        3 * enough,
    );
    let what = format!("{distant} is far away: a round trip from {from} takes {ms} ms");
    Some(kinds::NETWORK_SLOW.found(what).remedy(remedy))
}

fn lossy_network(status: &NodeStatus, facts: &Facts) -> Option<Finding> {
    let &(other, share) = facts.late_shares.iter().max_by(|one, next| one.1.total_cmp(&next.1))?;
    // If no link of this node is good, this node is the cause.
    let is_good =
        |(node, share): &(NodeId, f32)| *share < LATE_SHARE_GOOD && !status.suspects.contains(node);
    let has_good_link = facts.late_shares.iter().any(is_good);
    let (cause, peer) = if has_good_link { (other, status.node?) } else { (status.node?, other) };
    (share > LATE_SHARE_POOR).then(|| {
        kinds::MACHINE_CUT_OFF.found(format!(
            "{cause} loses packets or pauses: {:.0}% of the heartbeats between it and {peer} are late",
            share * 100.0
        ))
    })
}

fn slow_members(settings: &Settings, facts: &Facts) -> Option<Finding> {
    let slow =
        facts.member_times.iter().filter(|(_, took)| *took * 4 > settings.suspect_after_ms.into());
    let each: Vec<_> = slow
        .map(|(node, took)| format!("{node} needs {} ms or more for every write", took.as_millis()))
        .collect();
    (!each.is_empty()).then(|| kinds::MEMBER_SLOW.found(each.join(", and ")))
}

fn low_disk(status: &NodeStatus, settings: &Settings, facts: &Facts) -> Option<Finding> {
    // An observer has no log.
    let log_bytes_max = if status.role == Role::Observer { 0 } else { settings.log_bytes_max };
    let wanted =
        log_bytes_max.saturating_sub(status.log_bytes) + status.state_bytes + DISK_FREE_MIN;
    let free = facts.disk_free_bytes.filter(|free| *free < wanted)?;
    Some(kinds::DISK_LOW.found(format!("low disk space: {} MiB free", free >> 20)))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::ClusterId;
    use quorate_protocol::ids::ShardId;

    use super::*;

    fn findings(change: fn(&mut NodeStatus, &mut Facts)) -> Vec<Finding> {
        let mut status =
            NodeStatus { role: Role::Member, state_bytes_max: 1_000, ..NodeStatus::default() };
        let mut facts = Facts { has_caught_up: true, ..Facts::default() };
        change(&mut status, &mut facts);
        of(&status, &Settings::default(), &facts)
    }

    #[test]
    fn each_problem_has_one_finding() {
        type Change = fn(&mut NodeStatus, &mut Facts);
        let table: [(Change, &str); 21] = [
            (
                |_, facts| {
                    (facts.disk_free_bytes, facts.log_write_us) = (Some(1 << 40), Some(1_000));
                },
                "",
            ),
            (|it, _| it.role = Role::TakingOver, ""),
            (|it, _| (it.role, it.is_behind) = (Role::Learner, true), "node_catching_up"),
            (|it, _| it.role = Role::Joining, "no_cluster"),
            (
                |it, _| (it.role, it.cluster) = (Role::Joining, Some(ClusterId(1))),
                "node_catching_up",
            ),
            (
                |_, facts| facts.displaced = Some(kinds::SHARD_DISPLACED.found("")),
                "shard_displaced",
            ),
            (|it, _| it.lost_data = true, "node_catching_up"),
            (|_, facts| facts.has_caught_up = false, "node_catching_up"),
            (|it, _| it.is_behind = true, "node_isolated"),
            (|_, facts| facts.cannot_forward = Some(String::new()), "node_isolated"),
            (
                |it, facts| (it.role, facts.cannot_forward) = (Role::Observer, Some(String::new())),
                "observer_cannot_forward",
            ),
            (|it, _| (it.shard, it.is_suspended) = (Some(ShardId(2)), true), "shard_suspended"),
            (|_, facts| facts.disagreement = Some(String::new()), "states_differ"),
            (|it, _| it.live_bytes = 801, "store_filling"),
            (|it, _| it.live_bytes = 1_001, "store_full"),
            (|_, facts| facts.log_write_us = Some(1_000_000), "disk_slow"),
            (|_, facts| facts.log_waits_for = Duration::from_secs(2), "disk_stalled"),
            (
                |_, facts| {
                    (facts.log_write_us, facts.tick_delay_us) = (Some(1_000_000), Some(500_000));
                },
                "processor_short",
            ),
            (
                |it, facts| {
                    (it.node, facts.round_trips) =
                        (Some(NodeId(1)), vec![(NodeId(2), Duration::from_millis(600))]);
                },
                "network_slow",
            ),
            (
                |it, facts| {
                    (it.node, facts.late_shares) = (Some(NodeId(1)), vec![(NodeId(2), 0.5)]);
                },
                "machine_cut_off",
            ),
            (|_, facts| facts.disk_free_bytes = Some(1 << 30), "disk_low"),
        ];
        for (change, wanted) in table {
            assert_eq!(String::from_iter(findings(change).into_iter().map(|it| it.code)), wanted);
        }
    }

    #[test]
    fn the_remedy_for_a_full_store_names_what_fills_it() {
        let keys = findings(|it, _| (it.live_bytes, it.memory.keys) = (2_000, 2_000));
        assert!(keys[0].remedy.starts_with("delete keys"));
        let leases = findings(|it, _| (it.live_bytes, it.memory.leases) = (2_000, 2_000));
        assert_eq!(leases[0].remedy, FEWER_LEASES);
    }
}
