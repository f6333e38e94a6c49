//! The rows with many keys: the memory that a key takes, and the time that a restart takes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use etcd_client::{CompactionOptions, Txn, TxnOp};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ENDPOINTS, Program};
use super::table::Table;

/// The name of each row, and the length of its keys.
pub(super) const ROWS: [(&str, usize); 2] = [("keys-16", 16), ("keys-60", 60)];

const VALUE_BYTES: usize = 100;

/// etcd allows 128 operations in a transaction.
const PUTS_AT_ONCE: usize = 100;

/// The history is compacted after this many keys, so that it does not count as the memory of the keys.
const COMPACTED_EVERY: usize = 20_000;

const RESTARTS: usize = 3;
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) async fn measure(
    program: &Program,
    (row, key_bytes): (&'static str, usize),
    keys: usize,
    table: &mut Table,
) -> Result<()> {
    let mut cluster = program.start(row).await?;
    let follower = (cluster.leader().await? + 1) % ENDPOINTS;
    let empty = cluster.processes.resident_bytes(follower);
    let overhead = |cluster: &Cluster| {
        let grown = cluster.processes.resident_bytes(follower).saturating_sub(empty);
        grown as f64 / keys as f64 - (key_bytes + VALUE_BYTES) as f64
    };
    fill(&cluster, keys, key_bytes).await?;
    table.add(row, program.name, &[("bytes beside key and value", overhead(&cluster))]);
    for _ in 0..RESTARTS {
        cluster.processes.kill(follower)?;
        let began = Instant::now();
        cluster.processes.restart(follower)?;
        // Connecting includes a linearizable read.
        let serves = async {
            while cluster.connect(follower).await.is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(RESTART_TIMEOUT, serves).await.context("the restart took too long")?;
        let restart = ("ms for a restart", began.elapsed().as_secs_f64() * 1e3);
        sleep(Duration::from_secs(1)).await;
        table.add(row, program.name, &[("the same after a restart", overhead(&cluster)), restart]);
    }
    Ok(())
}

/// Writes the keys in a scattered order.
async fn fill(cluster: &Cluster, keys: usize, key_bytes: usize) -> Result<()> {
    let mut client = cluster.connect(cluster.leader().await?).await?;
    for first in (0..keys).step_by(PUTS_AT_ONCE) {
        let put = |number: usize| {
            let scattered = (number as u32).wrapping_mul(2_654_435_761);
            TxnOp::put(format!("{scattered:/>key_bytes$x}"), [b'v'; VALUE_BYTES], None)
        };
        let end = keys.min(first + PUTS_AT_ONCE);
        let written =
            client.txn(Txn::new().and_then(Vec::from_iter((first..end).map(put)))).await?;
        if end.is_multiple_of(COMPACTED_EVERY) {
            let revision = written.header().context("a response has no header")?.revision();
            client.compact(revision, Some(CompactionOptions::new())).await?;
        }
    }
    Ok(())
}
