//! Defines the loads, and runs them on one store. Each load is one row of the results.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::data::{Data, Filling, fill};
use crate::load::{Action, Load, Times, drive};
use crate::sample::Sample;
use crate::store::Store;
use crate::testbed::Testbed;

/// A load with a name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// The heading of the row's results table.
    pub(crate) title: &'static str,
    action: Action,
    connections: usize,
    in_flight: usize,
    per_second: Option<u32>,
}

impl Row {
    pub(crate) fn load(&self, round: u32) -> Load {
        let Self { action, connections, in_flight, per_second, .. } = *self;
        Load { action, connections, in_flight, per_second, seed: u64::from(round) * 1_000_003 }
    }

    /// Returns whether requests are sent at a fixed rate.
    pub(crate) fn is_paced(&self) -> bool {
        self.per_second.is_some()
    }
}

/// A rate that every store can sustain.
const RATE: u32 = 5_000;

/// The name that selects all rows in `ROWS`, plus the "limit" row.
pub(crate) const LOADS: &str = "loads";

pub(crate) const ROWS: &[Row] = &[
    Row {
        name: "write-1",
        title: "Write, 1 client on a connection of its own",
        action: Action::Write,
        connections: 1,
        in_flight: 1,
        per_second: None,
    },
    Row {
        name: "write-64",
        title: "Write, 64 clients, one connection for each",
        action: Action::Write,
        connections: 64,
        in_flight: 1,
        per_second: None,
    },
    Row {
        name: "write-shared",
        title: "Write, one shared connection with 256 requests in flight",
        action: Action::Write,
        connections: 1,
        in_flight: 256,
        per_second: None,
    },
    Row {
        name: "read-1",
        title: "Read, 1 client on a connection of its own",
        action: Action::Read,
        connections: 1,
        in_flight: 1,
        per_second: None,
    },
    Row {
        name: "read-64",
        title: "Read, 64 clients, one connection for each",
        action: Action::Read,
        connections: 64,
        in_flight: 1,
        per_second: None,
    },
    Row {
        name: "read-shared",
        title: "Read, one shared connection with 256 requests in flight",
        action: Action::Read,
        connections: 1,
        in_flight: 256,
        per_second: None,
    },
    Row {
        name: "write-rate",
        title: "Write at a fixed rate of 5,000/s, 64 connections, latency from the intended start",
        action: Action::Write,
        connections: 64,
        in_flight: 1,
        per_second: Some(RATE),
    },
];

/// The resident memory of a store in one round: after it was filled, and after all loads.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Memory {
    pub(crate) round: u32,
    pub(crate) store: String,
    pub(crate) filled_largest_mb: f64,
    pub(crate) filled_total_mb: f64,
    pub(crate) after_largest_mb: f64,
    pub(crate) after_total_mb: f64,
}

/// Starts a store, fills it, runs the loads, and stops it. Appends to `samples` after each load, so that a later
/// failure loses nothing.
pub(crate) async fn round<S: Store>(
    testbed: &Testbed,
    data: &Arc<Data>,
    rows: &[Row],
    times: Times,
    round: u32,
    samples: &mut Vec<Sample>,
) -> Result<Memory> {
    let mut store = S::start(testbed).await.context("starting")?;
    fill(&store, data, Filling::Separate).await?;
    let filled = store.processes().resident();
    warm_up(&mut store, data, times.warm).await?;
    for row in rows {
        let measured = drive(&mut store, data, row.load(round), times).await.context(row.name)?;
        let sample = Sample::new(S::NAME, row.name, round, measured);
        eprintln!(
            "round {round}  {:<10} {:<13} {:>9.0}/s  p50 {:>7.0} us  p99 {:>7.0} us  {} errors",
            sample.store,
            sample.row,
            sample.per_second,
            sample.p50_us,
            sample.p99_us,
            sample.errors
        );
        samples.push(sample);
    }
    let after = store.processes().resident();
    let mb = |kb: u64| kb as f64 / 1_024.0;
    Ok(Memory {
        round,
        store: S::NAME.to_owned(),
        filled_largest_mb: mb(filled.largest_kb),
        filled_total_mb: mb(filled.total_kb),
        after_largest_mb: mb(after.largest_kb),
        after_total_mb: mb(after.total_kb),
    })
}

/// Runs unmeasured reads and writes, mainly for the JIT compiler of ZooKeeper's JVM.
async fn warm_up<S: Store>(store: &mut S, data: &Arc<Data>, warm: Duration) -> Result<()> {
    let times = Times { warm: Duration::ZERO, window: warm };
    for action in [Action::Write, Action::Read] {
        drive(store, data, Load::separate(action), times).await.context("warming up")?;
    }
    Ok(())
}
