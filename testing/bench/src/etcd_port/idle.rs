//! What idle watches cost: memory, and the rate of puts to other keys.
//!
//! Two clusters of one program take turns, one with the watches and one without. No other program runs meanwhile, since
//! one that is overwhelmed would slow the others.

use std::time::Duration;

use anyhow::{Context, Result};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ENDPOINTS, KEYS, Program, TIMEOUT};
use super::table::Table;
use super::watches::{WatchTarget, Watches};
use crate::load::{Action, Load, Times};

pub(super) const NAME: &str = "idle";

const WATCHES_PER_STREAM_MAX: usize = 10_000;

/// One of this many watches is on a prefix.
const PREFIX_EVERY: usize = 10;

/// How long the cluster rests before its memory is read.
const REST: Duration = Duration::from_secs(1);

/// All turns together may take this much longer than planned.
const OVERTIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) rounds: u32,
    pub(super) times: Times,
    pub(super) watches: usize,
}

/// Adds figures to the table as they come, so that a failure keeps what was reached.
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

    // Dead watches would cost nothing, so the first one of each stream must still deliver.
    let mut client = watched.connect(0).await?;
    for target in &targets[..streams] {
        let put = client.put(target.key.as_str(), "", None);
        timeout(TIMEOUT, put).await.context("a put took too long")??;
    }
    watches.expect_events(streams).await?;
    eprintln!("{NAME} is done for {}", program.name);
    Ok(())
}

/// Watches sort between the keys of the load, but match neither these nor each other.
fn target(number: usize) -> WatchTarget {
    let key = format!("key-{:05}/{number}/", number % KEYS);
    WatchTarget { key, is_prefix: number.is_multiple_of(PREFIX_EVERY) }
}

async fn put_rate(cluster: &mut Cluster, times: Times) -> Result<f64> {
    Ok(cluster.drive(Load::separate(Action::Write), 0, times).await?.per_second())
}
