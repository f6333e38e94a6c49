//! The phases of a run.

use std::collections::BTreeSet;

use quorate_ledger::audit::Audit;
use quorate_ledger::format::{Claim, Decided, Height, use_toy_signatures};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;

use super::disasters::AWAY;
use super::host::Host;
use super::plan::{Conduct, Plan, Scenario};
use super::world::World;
use crate::rng::RngExt;
use crate::world::Outcome;

/// One in every `REAL_SIGNATURES_EVERY` seeds uses real signatures.
const REAL_SIGNATURES_EVERY: u64 = 100;

/// After the network heals, all requests must get a response within this time. It is long because the protocol's
/// timeouts have grown during the faults.
const CALM_MS_MAX: u64 = 90_000;
const WAIT_FOR_VOTERS_MS: u64 = 5_000;
const STEP_MS: u64 = 250;

pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    use_toy_signatures(!seed.is_multiple_of(REAL_SIGNATURES_EVERY));
    let mut rng = SeededRng::new(seed);
    let mut world = World::new(Plan::new(&mut rng), rng, is_traced);
    world.trace.log(|| format!("{:?}", world.plan));
    for (_, conduct) in &world.plan.machines {
        match conduct {
            Conduct::Honest | Conduct::RollsBack => {}
            Conduct::Twins => world.figures.fault("twins"),
            Conduct::Lies(lie) => world.figures.fault(lie.name()),
        }
    }
    match world.plan.scenario {
        Scenario::Fork => fork(&mut world),
        scenario => {
            storm(&mut world);
            if calm(&mut world, 3) == Calm::Reached {
                finish(&mut world, scenario);
            }
        }
    }
    use_toy_signatures(false);
    world.figures.entries = world.checks.blocks.len() as u64;
    world.figures.views = world.checks.blocks.iter().map(|it| u64::from(it.precommits.round)).sum();
    Outcome { figures: world.figures, violation: world.checks.violation, trace: world.trace.take() }
}

fn storm(world: &mut World) {
    let mut left = world.plan.faults_ms;
    let copy_at = world.rng.below(left);
    while left > 0 {
        if world.plan.scenario == Scenario::Rollback && left > copy_at {
            world.hosts.iter_mut().for_each(Host::copy_disk);
        }
        let pause = world.rng.between(20, 600).min(left);
        world.run_for(Millis(pause));
        world.cause_fault();
        left -= pause;
    }
}

#[derive(PartialEq, Eq)]
enum Calm {
    Reached,
    /// The run has failed, or more than `f` machines are faulty or have lost their votes for the current block.
    Stuck,
}

/// Heals the network, and checks that every honest request gets a response and that all honest machines run again, with
/// the same blocks.
fn calm(world: &mut World, calls: u32) -> Calm {
    if calls > 0 {
        world.heal();
        for host in world.hosts.iter_mut().filter(|it| it.conduct != Conduct::Honest) {
            host.side = if world.plan.liars_leave { AWAY } else { 0 };
        }
    }
    world.callers.iter_mut().for_each(|caller| caller.calls_left = Some(calls));
    world.wake_callers();
    let is_done = |world: &World| {
        let is_current = |host: &Host| {
            host.machine.is_some() && host.disk.blocks.len() == world.checks.blocks.len()
        };
        let mut honest =
            world.hosts.iter().filter(|it| it.conduct == Conduct::Honest && it.side == 0);
        world.callers.iter().all(|it| it.calls_left == Some(0) && it.pending.is_none())
            && honest.all(is_current)
    };
    for step in 0..CALM_MS_MAX / STEP_MS {
        if world.checks.violation.is_some() {
            return Calm::Stuck;
        } else if is_done(world) {
            return Calm::Reached;
        } else if step * STEP_MS > WAIT_FOR_VOTERS_MS && has_too_few_voters(world) {
            world.figures.count("waits rather than vote twice");
            return Calm::Stuck;
        }
        world.run_for(Millis(STEP_MS));
    }
    let heights: Vec<_> = world.hosts.iter().map(|host| host.disk.blocks.len()).collect();
    let waiting: Vec<_> =
        world.callers.iter().filter_map(|it| Some(&it.pending.as_ref()?.task)).collect();
    world.checks.unless(false, "liveness", || {
        format!("the heights are {heights:?}; unanswered: {waiting:?}")
    });
    Calm::Stuck
}

/// Whether the honest machines cannot decide their next block alone, because some of them have lost their votes for it.
/// That block may already exist on a Byzantine machine or on a spare, from which no member fetches blocks.
fn has_too_few_voters(world: &World) -> bool {
    let voters = |height: usize| {
        let file = world.checks.file_for(height);
        let honest = world.hosts.iter().filter(|it| it.conduct == Conduct::Honest);
        honest.filter(move |host| file.seat_of(&host.key.public()).is_some())
    };
    let is_held = |height: &usize| voters(*height).any(|host| host.disk.blocks.len() >= *height);
    let next = (1..=world.checks.blocks.len()).rfind(is_held).unwrap_or(0) + 1;
    let able = voters(next).filter(|host| !host.has_lost_votes_for(Height(next as u64)));
    able.count() < world.checks.file_for(next).strong_quorum()
}

fn finish(world: &mut World, scenario: Scenario) {
    match scenario {
        Scenario::Rollback => return world.roll_back_most(),
        Scenario::Leak => {
            while world.callers[0].has_duties(&world.plan) {
                if calm(world, 2) == Calm::Stuck {
                    return;
                }
            }
            let keys = world.leak_retired_keys();
            // The audit must start at block 0.
            world.audited = None;
            if world.rng.percent(50) {
                return world.mislead_founder(keys);
            }
            world.plant_history(&keys);
            if calm(world, 0) == Calm::Stuck {
                return;
            }
        }
        Scenario::Ordinary | Scenario::Fork => {}
    }
    let receipts = Vec::from_iter(world.callers.iter().filter_map(|it| it.last_receipt.clone()));
    let is_confirmed = world.audit(&receipts).is_some();
    world.checks.unless(is_confirmed, "audit", || "too few machines confirm it".to_owned());
    if world.checks.file.number() > 1 {
        world.figures.count("replacement");
    }
}

/// Audits blocks against the last receipt of each client.
fn audit_of(world: &World, blocks: &[Decided]) -> Result<Audit, String> {
    let mut audit = Audit::new(&world.plan.file, world.plan.limits);
    let receipts = world.callers[1..].iter().filter_map(|caller| caller.last_receipt.as_ref());
    receipts.flat_map(Claim::of).for_each(|claim| audit.compare(claim));
    for decided in blocks {
        audit.take(decided).map_err(|validation_error| {
            format!("block {}: {validation_error}", decided.block.height)
        })?;
    }
    Ok(audit)
}

/// Checks that, with `f + 1` liars, both sides of a partition issue strong receipts, and that the audit identifies
/// exactly the liars.
fn fork(world: &mut World) {
    // Keep the second twin of each pair unreachable until the split, because an earlier fork could leave one side too
    // small.
    let twins = world.hosts.iter_mut().filter(|host| host.conduct == Conduct::Twins);
    twins.skip(1).step_by(2).for_each(|host| host.side = AWAY);
    while world.callers[0].has_duties(&world.plan) && world.scheduler.now().0 < CALM_MS_MAX * 1_000
    {
        world.run_for(Millis(STEP_MS));
    }
    world.callers[0].calls_left = Some(0);
    world.run_for(Millis(world.plan.faults_ms / 10));
    world.split_evenly();
    // Skip the blocks that were in progress at the split, because they can still be the same on both sides.
    let common =
        world.hosts.iter().map(|host| host.disk.blocks.len() as u64).max().unwrap_or(0) + 2;
    let has_forked = |world: &World| {
        world.callers[1..]
            .iter()
            .all(|it| it.last_receipt.as_ref().is_some_and(|it| it.height.0 > common))
    };
    for _ in 0..CALM_MS_MAX / STEP_MS {
        if !has_forked(world) {
            world.run_for(Millis(STEP_MS));
        }
    }
    let size = |at: &usize| world.callers[*at + 1].last_receipt.as_ref().map(|it| it.head.size);
    let longer = [0, 1].into_iter().max_by_key(size).expect("there are two") as u8;
    let hosts = world.hosts.iter().filter(|host| host.side == longer);
    let blocks =
        &hosts.max_by_key(|host| host.disk.blocks.len()).expect("each side has hosts").disk.blocks;
    let named = audit_of(world, blocks).map(|audit| BTreeSet::from_iter(audit.liars()));
    let twins = world.hosts.iter().filter(|host| host.conduct == Conduct::Twins);
    let twins: BTreeSet<_> = twins.map(|host| host.key.public()).collect();
    world.checks.unless(named.as_ref() == Ok(&twins), "fork", || {
        format!("the audit names {named:?}, not {twins:?}")
    });
    world.figures.count("fork named");
}
