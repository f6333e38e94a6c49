//! Measures the cost of idle watches: their memory use, and their effect on the rate of puts to other keys.
//!
//! Two clusters of the same program are measured alternately, one with the watches and one without. No other program
//! runs at the same time, because an overloaded program would slow down the others.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ENDPOINTS, KEYS, Program, TIMEOUT};
use super::table::Table;
use super::watches::{WatchTarget, Watches};
use crate::load::{Action, Load, Times};

pub(super) const NAME: &str = "idle";

const WATCHES_PER_STREAM_MAX: usize = 10_000;

/// One in every `PREFIX_EVERY` watches is a prefix watch.
const PREFIX_EVERY: usize = 10;

/// The idle time before the cluster's memory use is read.
const REST: Duration = Duration::from_secs(1);

/// The extra time that all measurements together are allowed to take beyond their planned duration.
const OVERTIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) rounds: u32,
    pub(super) times: Times,
    pub(super) watches: usize,
}

/// Runs the measurement. Adds each result to the table immediately, so that a later failure does not lose it.
pub(super) async fn measure(program: &Program, plan: Plan, table: &mut Table) -> Result<()> {
    let mut plain = program.start("plain").await?;
    let mut watched = program.start("watched").await?;
    let targets: Vec<_> = (0..plan.watches).map(target).collect();
    let streams = plan.watches.div_ceil(WATCHES_PER_STREAM_MAX).next_multiple_of(ENDPOINTS);

    let empty_kb = watched.processes.resident().total_kb;
    let mut watches = Watches::create(&watched, &targets, streams).await?;
    let created = watches.created() as f64;
    let cpu = watched.processes.cpu();
    sleep(REST).await;
    let busy = watched.processes.cpu().saturating_sub(cpu).div_duration_f64(REST);
    let grown_kb = watched.processes.resident().total_kb.saturating_sub(empty_kb);
    let figures = [
        ("watches created", created),
        ("resident bytes per watch", grown_kb as f64 * 1_024.0 / created),
        ("processor ms/s at rest", busy * 1_000.0),
    ];
    table.add(NAME, program.name, &figures);

    let planned = (plan.times.warm + plan.times.window) * 2 * plan.rounds;
    let turns = async {
        for _ in 0..plan.rounds {
            let without = put_rate(&mut plain, plan.times).await.context("without watches")?;
            let with = put_rate(&mut watched, plan.times).await.context("with watches")?;
            let figures = [
                ("puts/s without watches", without),
                ("puts/s with watches", with),
                ("puts with / without", with / without),
            ];
            table.add(NAME, program.name, &figures);
        }
        anyhow::Ok(())
    };
    timeout(planned + OVERTIME, turns).await.context("the puts took too long")??;

    // Dead watches would cost nothing, so check that the first watch of each stream still delivers events.
    let mut client = watched.connect(0).await?;
    for target in &targets[..streams] {
        let put = client.put(target.key.as_str(), "", None);
        timeout(TIMEOUT, put).await.context("a put took too long")??;
    }
    watches.expect_events(streams).await?;
    eprintln!("{NAME} is done for {}", program.name);
    Ok(())
}

/// Returns the target of watch `number`. Targets sort between the keys of the load, but overlap neither those keys nor
/// each other.
fn target(number: usize) -> WatchTarget {
    let key = format!("key-{:05}/{number}/", number % KEYS);
    WatchTarget { key, is_prefix: number.is_multiple_of(PREFIX_EVERY) }
}

async fn put_rate(cluster: &mut Cluster, times: Times) -> Result<f64> {
    Ok(cluster.drive(Load::separate(Action::Write), 0, times).await?.per_second())
}
