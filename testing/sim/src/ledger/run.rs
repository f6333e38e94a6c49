//! The phases of a run.

use std::collections::BTreeSet;

use quorate_ledger::audit::{Audit, Claim};
use quorate_ledger::format::{Decided, use_toy_signatures};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;

use super::plan::{Conduct, Plan};
use super::world::World;
use crate::rng::RngExt;
use crate::world::Outcome;

/// One in every `REAL_SIGNATURES_EVERY` seeds uses real signatures.
const REAL_SIGNATURES_EVERY: u64 = 100;

/// After the network heals, all requests must get a response within this time. It is long because the protocol's
/// timeouts have grown during the faults.
const CALM_MS_MAX: u64 = 90_000;
const STEP_MS: u64 = 250;

pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    use_toy_signatures(!seed.is_multiple_of(REAL_SIGNATURES_EVERY));
    let mut rng = SeededRng::new(seed);
    let mut world = World::new(Plan::new(&mut rng), rng, is_traced);
    world.trace.log(|| format!("{:?}", world.plan));
    for (_, conduct) in &world.plan.machines {
        match conduct {
            Conduct::Honest => {}
            Conduct::Twins => world.figures.fault("twins"),
            Conduct::Lies(lie) => world.figures.fault(lie.name()),
        }
    }
    if world.plan.forks {
        fork(&mut world);
    } else {
        storm(&mut world);
        calm(&mut world);
        audit(&mut world);
    }
    use_toy_signatures(false);
    world.figures.entries = world.checks.blocks.len() as u64;
    world.figures.views = world.checks.blocks.iter().map(|it| u64::from(it.precommits.round)).sum();
    Outcome { figures: world.figures, violation: world.checks.violation, trace: world.trace.take() }
}

fn storm(world: &mut World) {
    let mut left = world.plan.faults_ms;
    while left > 0 {
        let pause = world.rng.between(20, 600).min(left);
        world.run_for(Millis(pause));
        world.cause_fault();
        left -= pause;
    }
}

/// Heals the network, and checks that every honest request gets a response and that all honest machines end with the
/// same blocks.
fn calm(world: &mut World) {
    world.heal();
    for host in world.hosts.iter_mut().filter(|it| it.conduct != Conduct::Honest) {
        host.side = if world.plan.liars_leave { u8::MAX } else { 0 };
    }
    world.callers.iter_mut().for_each(|caller| caller.calls_left = Some(3));
    let is_done = |world: &World| {
        let mut honest = world.hosts.iter().filter(|it| it.conduct == Conduct::Honest);
        world.callers.iter().all(|it| it.calls_left == Some(0) && it.pending.is_none())
            && honest.all(|it| it.blocks.len() == world.checks.blocks.len())
    };
    for _ in 0..CALM_MS_MAX / STEP_MS {
        if is_done(world) || world.checks.violation.is_some() {
            return;
        }
        world.run_for(Millis(STEP_MS));
    }
    let heights: Vec<_> = world.hosts.iter().map(|host| host.blocks.len()).collect();
    let waiting: Vec<_> =
        world.callers.iter().filter_map(|it| Some(&it.pending.as_ref()?.task)).collect();
    world.checks.unless(false, "liveness", || {
        format!("the heights are {heights:?}; unanswered: {waiting:?}")
    });
}

/// Audits blocks against the last receipt of each client.
fn audit_of(world: &World, blocks: &[Decided]) -> Result<Audit, String> {
    let mut audit = Audit::new(&world.plan.file, world.plan.limits);
    let receipts = world.callers.iter().filter_map(|caller| caller.last_receipt.as_ref());
    receipts.flat_map(Claim::of).for_each(|claim| audit.compare(claim));
    for decided in blocks {
        audit.take(decided).map_err(|validation_error| {
            format!("block {}: {validation_error}", decided.block.height)
        })?;
    }
    Ok(audit)
}

fn audit(world: &mut World) {
    let audit = audit_of(world, &world.checks.blocks);
    let is_clean =
        audit.as_ref().is_ok_and(|it| it.contradicted().len() == 0 && it.open().count() == 0);
    world.checks.unless(is_clean, "audit", || format!("{:?}", audit.map(|it| it.liars())));
    if world.checks.file.number() > 1 {
        world.figures.count("replacement");
    }
}

/// Checks that, with `f + 1` liars, both sides of a partition issue strong receipts, and that the audit identifies
/// exactly the liars.
fn fork(world: &mut World) {
    // Keep the second twin of each pair unreachable until the split, because an earlier fork could leave one side too
    // small.
    let twins = world.hosts.iter_mut().filter(|host| host.conduct == Conduct::Twins);
    twins.skip(1).step_by(2).for_each(|host| host.side = u8::MAX);
    world.run_for(Millis(world.plan.faults_ms / 10));
    world.split_evenly();
    // Skip the blocks that were in progress at the split, because they can still be the same on both sides.
    let common = world.hosts.iter().map(|host| host.blocks.len() as u64).max().unwrap_or(0) + 2;
    let has_forked = |world: &World| {
        world
            .callers
            .iter()
            .all(|it| it.last_receipt.as_ref().is_some_and(|it| it.height.0 > common))
    };
    for _ in 0..CALM_MS_MAX / STEP_MS {
        if !has_forked(world) {
            world.run_for(Millis(STEP_MS));
        }
    }
    let size = |at: &usize| world.callers[*at].last_receipt.as_ref().map(|it| it.head.size);
    let longer = [0, 1].into_iter().max_by_key(size).expect("there are two") as u8;
    let hosts = world.hosts.iter().filter(|host| host.side == longer);
    let blocks = &hosts.max_by_key(|host| host.blocks.len()).expect("each side has hosts").blocks;
    let named = audit_of(world, blocks).map(|audit| BTreeSet::from_iter(audit.liars()));
    let twins = world.hosts.iter().filter(|host| host.conduct == Conduct::Twins);
    let twins: BTreeSet<_> = twins.map(|host| host.key.public()).collect();
    world.checks.unless(named.as_ref() == Ok(&twins), "fork", || {
        format!("the audit names {named:?}, not {twins:?}")
    });
    world.figures.count("fork named");
}
