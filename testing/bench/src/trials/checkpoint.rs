//! Compares write latency while a node writes a checkpoint with write latency between checkpoints.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::time::sleep;

use crate::data::{Data, Filling, fill};
use crate::load::{Measured, RunningLoad};
use crate::rows::ROWS;
use crate::sample::Sample;
use crate::store::Store;
use crate::stores::quorate::Quorate;
use crate::testbed::Testbed;

/// The benchmark rows that provide the loads. The first load fills the store's history, which makes up most of a
/// checkpoint.
pub(crate) const LOADS: [&str; 2] = ["write-64", "write-rate"];

/// The time after a checkpoint that still counts as checkpointing. During this time the node deletes the old checkpoint
/// and truncates its log.
pub(super) const AFTERMATH: Duration = Duration::from_secs(2);

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The results of one load, split by whether any node was writing a checkpoint.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Checkpoints {
    pub(crate) between: Sample,
    pub(crate) during: Sample,
}

pub(crate) async fn measure(
    testbed: &Testbed,
    data: &Arc<Data>,
    minutes: f64,
) -> Result<Vec<Checkpoints>> {
    let mut store = Quorate::start(testbed).await?;
    fill(&store, data, Filling::Shared).await?;
    let mut seen_at = None;
    let mut is_checkpointing = |store: &Quorate| {
        seen_at = store.is_writing_checkpoint().then(Instant::now).or(seen_at);
        seen_at.is_some_and(|at| at.elapsed() < AFTERMATH)
    };
    let mut all = Vec::new();
    for row in ROWS.iter().filter(|row| LOADS.contains(&row.name)) {
        let end = Instant::now() + Duration::from_secs_f64(minutes * 60.0);
        let mut running = RunningLoad::start(&store, data, row.load(1)).await?;
        let mut sums = [None::<Measured>, None];
        let mut is_last = false;
        while !is_last {
            let is_during = is_checkpointing(&store);
            let start = running.begin_next_window(store.processes())?;
            let before = running.answered();
            loop {
                sleep(POLL_INTERVAL).await;
                is_last = Instant::now() >= end;
                let has_changed = is_checkpointing(&store) != is_during;
                if is_last || has_changed && running.answered() > before {
                    break;
                }
            }
            let measured = running.finish_window(store.processes(), &start, is_last).await?;
            match &mut sums[usize::from(is_during)] {
                Some(sum) => sum.add(measured)?,
                none => *none = Some(measured),
            }
        }
        let [between, during] = sums.map(|sum| Some(Sample::new(Quorate::NAME, row.name, 1, sum?)));
        let both = between.zip(during).map(|(between, during)| Checkpoints { between, during });
        all.push(both.context("no checkpoint began or ended; raise --checkpoint-minutes")?);
    }
    Ok(all)
}
