//! Compares two Quorate clusters that differ only in the number of keys or in the use of TLS. The load alternates
//! between the two running clusters, because the speed of a virtual machine varies over time.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::data::{Data, Filling, KEYS, fill};
use crate::load::{Times, drive};
use crate::rows::ROWS;
use crate::sample::{Sample, Spread};
use crate::store::Store;
use crate::stores::quorate::{Quorate, Setup};
use crate::testbed::Testbed;
use crate::trials::checkpoint::{AFTERMATH, POLL_INTERVAL};

/// The number of times that each load runs. Many short runs average out variations in the machine's speed.
const ROUNDS: u32 = 30;

/// Each run is shorter than a regular benchmark row by this factor.
const TURN_DIVISOR: u32 = 5;

const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

/// The same loads on two clusters.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Pair {
    /// The baseline cluster, with [`KEYS`] keys and without TLS.
    pub(crate) usual: Side,
    pub(crate) other: Side,
}

/// The results of one cluster.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Side {
    pub(crate) keys: usize,
    pub(crate) samples: Vec<Sample>,
    /// The memory of the largest process at the end.
    pub(crate) largest_mb: f64,
}

impl Pair {
    /// Returns the spread of the per-round ratios of a metric: the other cluster divided by the baseline.
    pub(crate) fn ratio(&self, row: &str, figure: fn(&Sample) -> f64) -> Option<Spread> {
        let rounds = self.other.figures(row, figure).zip(self.usual.figures(row, figure));
        Spread::of(rounds.map(|(other, usual)| other / usual))
    }
}

impl Side {
    /// Returns the values of one metric for a row, one per round.
    pub(crate) fn figures(
        &self,
        row: &str,
        figure: fn(&Sample) -> f64,
    ) -> impl Iterator<Item = f64> {
        self.samples.iter().filter(move |sample| sample.row == row).map(figure)
    }
}

/// Compares the baseline cluster with one that has `keys` keys and, if `tls` is set, uses TLS.
pub(crate) async fn measure(
    testbed: &Testbed,
    times: Times,
    keys: usize,
    tls: bool,
) -> Result<Pair> {
    let times = Times { warm: times.warm / TURN_DIVISOR, window: times.window / TURN_DIVISOR };
    let mut usual = Cluster::fill(testbed, Setup::default(), KEYS).await?;
    let setup = Setup { name: "other", tls, ..Setup::default() };
    let mut other = Cluster::fill(testbed, setup, keys).await?;
    let mut turns = [&mut usual, &mut other];
    for row in ROWS {
        for round in 1..=ROUNDS {
            for turn in 0..turns.len() {
                let finished = timeout(CHECKPOINT_TIMEOUT, finish_checkpoints(&turns));
                finished.await.context("a checkpoint does not end")?;
                let Cluster { store, data, samples } = &mut turns[turn];
                let measured =
                    drive(store, data, row.load(round), times).await.context(row.name)?;
                samples.push(Sample::new(Quorate::NAME, row.name, round, measured));
            }
            turns.reverse();
        }
        eprintln!("pair  {} is done", row.name);
    }
    Ok(Pair { usual: usual.end(KEYS), other: other.end(keys) })
}

/// Waits until no node is writing or has just written a checkpoint. A checkpoint would slow down both clusters, as they
/// share a disk.
async fn finish_checkpoints(clusters: &[&mut Cluster]) {
    let is_writing = || clusters.iter().any(|cluster| cluster.store.is_writing_checkpoint());
    while is_writing() {
        while is_writing() {
            sleep(POLL_INTERVAL).await;
        }
        sleep(AFTERMATH).await;
    }
}

/// A running cluster, and its results so far.
struct Cluster {
    store: Quorate,
    data: Arc<Data>,
    samples: Vec<Sample>,
}

impl Cluster {
    async fn fill(testbed: &Testbed, setup: Setup<'_>, keys: usize) -> Result<Self> {
        let store = Quorate::start_with(testbed, setup).await?;
        let data = Arc::new(Data::new(keys));
        fill(&store, &data, Filling::Shared).await?;
        Ok(Self { store, data, samples: Vec::new() })
    }

    fn end(mut self, keys: usize) -> Side {
        let largest_mb = self.store.processes().resident().largest_kb as f64 / 1_024.0;
        Side { keys, samples: self.samples, largest_mb }
    }
}
