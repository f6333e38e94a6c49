//! Measures how long writes stall when the leader is killed (SIGKILL), stopped (SIGTERM) or paused (SIGSTOP).
//!
//! One client writes in a closed loop. The gap is the longest time between two responses. The leader's process is then
//! restarted or resumed, and the next round starts when the cluster is healthy again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rustix::process::Signal;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::data::{Data, Filling, Rng, fill};
use crate::store::{Connection, Store};
use crate::testbed::Testbed;

/// The timeout of each step of a round: waiting for the old leader to exit, for writes to resume, and for the cluster
/// to be healthy.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before the first round and after each round.
const SETTLE: Duration = Duration::from_secs(1);

/// The write outages (gaps) of one store, one for each round.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Failover {
    pub(crate) store: String,
    pub(crate) gaps_ms: Vec<f64>,
    /// The longest gap of each round, including the time in which the old leader rejoins the cluster.
    pub(crate) with_return_ms: Vec<f64>,
    /// The time that the leader's process took to exit.
    pub(crate) ended_ms: Vec<f64>,
}

/// The way in which the leader fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    /// `kill -9`.
    Killed,
    /// SIGTERM.
    AskedToStop,
    /// SIGSTOP. The leader's connections stay open.
    Hangs,
}

/// The progress of the writer.
#[derive(Default)]
struct Progress {
    is_over: AtomicBool,
    written: AtomicU64,
    /// The longest gap since the last reset.
    gap_us: AtomicU64,
}

pub(crate) async fn measure<S: Store>(
    testbed: &Testbed,
    data: &Arc<Data>,
    rounds: u32,
    loss: Loss,
) -> Result<Failover> {
    let mut store = S::start(testbed).await?;
    fill(&store, data, Filling::Separate).await?;
    let progress = Arc::new(Progress::default());
    let connection = store.connect_with_failover().await?;
    let writer = tokio::spawn(write(connection, S::WRITE_TIMEOUT, data.clone(), progress.clone()));
    let mut gaps_ms = Vec::new();
    let mut with_return_ms = Vec::new();
    let mut ended_ms = Vec::new();
    sleep(SETTLE).await;
    for _ in 0..rounds {
        let [gap, with_return, ended] = round(&mut store, &progress, loss).await?;
        gaps_ms.push(gap);
        with_return_ms.push(with_return);
        ended_ms.push(ended);
    }
    progress.is_over.store(true, Ordering::Relaxed);
    writer.abort();
    Ok(Failover { store: S::NAME.to_owned(), gaps_ms, with_return_ms, ended_ms })
}

/// Returns `gaps_ms`, `with_return_ms` and `ended_ms` of one round.
async fn round<S: Store>(store: &mut S, progress: &Progress, loss: Loss) -> Result<[f64; 3]> {
    let leader = store.leader().await?;
    progress.gap_us.store(0, Ordering::Relaxed);
    let began = Instant::now();
    match loss {
        Loss::Killed => store.processes().kill(leader)?,
        Loss::AskedToStop => store.processes().signal(leader, Signal::TERM)?,
        Loss::Hangs => store.processes().signal(leader, Signal::STOP)?,
    }
    while loss != Loss::Hangs && !store.processes().has_exited(leader)? {
        if began.elapsed() > STEP_TIMEOUT {
            bail!("the leader has not ended after {} s", STEP_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(5)).await;
    }
    let ended = began.elapsed();
    let at_end = progress.written.load(Ordering::Relaxed);
    // The old leader may still have sent a response or two, so wait for 100 to be sure that the new leader is
    // responding.
    while progress.written.load(Ordering::Relaxed) < at_end + 100 {
        if began.elapsed() > STEP_TIMEOUT {
            bail!("no writes {} s after the leader was lost", STEP_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(5)).await;
    }
    let gap_ms = progress.gap_ms();
    match loss {
        Loss::Hangs => store.processes().signal(leader, Signal::CONT)?,
        _ => store.processes().restart(leader)?,
    }
    let began = Instant::now();
    while !store.is_healthy().await {
        if began.elapsed() > STEP_TIMEOUT {
            bail!("not healthy {} s after the process was started again", STEP_TIMEOUT.as_secs());
        }
        sleep(Duration::from_millis(100)).await;
    }
    sleep(SETTLE).await;
    Ok([gap_ms, progress.gap_ms(), ended.as_secs_f64() * 1_000.0])
}

impl Progress {
    fn gap_ms(&self) -> f64 {
        self.gap_us.load(Ordering::Relaxed) as f64 / 1_000.0
    }
}

async fn write<C: Connection>(
    mut connection: C,
    attempt_timeout: Duration,
    data: Arc<Data>,
    progress: Arc<Progress>,
) {
    let mut rng = Rng(0xfa11);
    let mut last = Instant::now();
    while !progress.is_over.load(Ordering::Relaxed) {
        let key = data.key(&mut rng);
        let value = data.value(&mut rng);
        match timeout(attempt_timeout, connection.write(key, value)).await {
            Ok(Ok(())) => {
                let gap_us = u64::try_from(last.elapsed().as_micros()).unwrap_or(u64::MAX);
                last = Instant::now();
                progress.gap_us.fetch_max(gap_us, Ordering::Relaxed);
                progress.written.fetch_add(1, Ordering::Relaxed);
            }
            _ => {
                sleep(Duration::from_millis(2)).await;
                // If this fails, the next write fails too and we try again.
                let _ = connection.reconnect().await;
            }
        }
    }
}
