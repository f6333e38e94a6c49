//! The rows with slow disks. `strace` delays the syncs of a running process.

use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ENDPOINTS, Program, TIMEOUT};
use super::table::Table;
use crate::sample::Spread;

pub(super) const HUNG: &str = "hung-disk";
pub(super) const SLOW: &str = "slow-disks";

/// The time for which a row writes.
const WRITING: Duration = Duration::from_secs(4);

/// A write is abandoned after this time, because etcd drops the writes that it has forwarded to a failed leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

/// Delays every sync of a process, until it is dropped.
struct SlowSyncs(Child);

impl SlowSyncs {
    fn begin(cluster: &Cluster, process: usize, delay: Duration) -> Result<Self> {
        let inject = format!("--inject=fsync,fdatasync:delay_enter={}", delay.as_micros());
        let pid = cluster.processes.pid(process).to_string();
        let args = ["-fqq", "-o/dev/null", "--trace=fsync,fdatasync", &inject, "-p", &pid];
        Ok(Self(Command::new("strace").args(args).spawn().context("starting strace")?))
    }
}

impl Drop for SlowSyncs {
    fn drop(&mut self) {
        // strace may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Measures the longest pause of a client at a follower, when the leader's disk hangs.
pub(super) async fn hung(program: &Program, table: &mut Table) -> Result<()> {
    let cluster = program.start(HUNG).await?;
    let leader = cluster.leader().await?;
    let mut client = cluster.connect(leader + 1).await?;
    let _hung = SlowSyncs::begin(&cluster, leader, 3 * WRITING)?;
    let began = Instant::now();
    let mut written_at = began;
    let mut longest = Duration::ZERO;
    while written_at < began + WRITING {
        if let Ok(Ok(_)) = timeout(ATTEMPT_TIMEOUT, client.put("key", "value", None)).await {
            longest = longest.max(written_at.elapsed());
            written_at = Instant::now();
        } else {
            anyhow::ensure!(written_at.elapsed() < TIMEOUT, "writes did not resume");
            sleep(Duration::from_millis(1)).await;
        }
    }
    table.add(HUNG, program.name, &[("longest pause in ms", longest.as_secs_f64() * 1e3)]);
    Ok(())
}

/// Measures the latency of a put, and counts the new terms, when every sync of every machine is slow.
pub(super) async fn slow(program: &Program, delay: Duration, table: &mut Table) -> Result<()> {
    let cluster = program.start(SLOW).await?;
    let mut client = cluster.connect(cluster.leader().await?).await?;
    let term = client.status().await?.raft_term();
    let slow = (0..ENDPOINTS).map(|process| SlowSyncs::begin(&cluster, process, delay));
    let slow = slow.collect::<Result<Vec<_>>>()?;
    sleep(Duration::from_millis(200)).await;
    let began = Instant::now();
    let mut times = Vec::new();
    while began.elapsed() < WRITING {
        let sent = Instant::now();
        timeout(TIMEOUT, client.put("key", "value", None))
            .await
            .context("a put took too long")??;
        times.push(sent.elapsed().as_secs_f64() * 1e3);
    }
    drop(slow);
    let terms = client.status().await?.raft_term() - term;
    let median = Spread::of(times).context("nothing was written")?.median;
    table.add(SLOW, program.name, &[("median ms of a put", median), ("new terms", terms as f64)]);
    Ok(())
}
