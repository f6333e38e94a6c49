//! Compares two clusters of Quorate that differ in one point: the number of keys, or TLS. Both run all the time and are
//! loaded in turns, because the speed of a virtual machine varies.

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

/// How often each load runs. Many short turns even out the speed of the machine.
const ROUNDS: u32 = 30;

/// A turn is this many times shorter than a row of the loads.
const TURN_DIVISOR: u32 = 5;

const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);

/// The same loads on two clusters.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Pair {
    /// With [`KEYS`] keys, and without TLS.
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
    /// A figure of the other cluster divided by that of the usual one, from each round.
    pub(crate) fn ratio(&self, row: &str, figure: fn(&Sample) -> f64) -> Option<Spread> {
        let rounds = self.other.figures(row, figure).zip(self.usual.figures(row, figure));
        Spread::of(rounds.map(|(other, usual)| other / usual))
    }
}

impl Side {
    /// A figure of one row, from each round.
    pub(crate) fn figures(
        &self,
        row: &str,
        figure: fn(&Sample) -> f64,
    ) -> impl Iterator<Item = f64> {
        self.samples.iter().filter(move |sample| sample.row == row).map(figure)
    }
}

/// Compares the usual cluster with one that has this many keys, and TLS or not.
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

/// Waits until no node writes a checkpoint, or has just done so. It would slow both clusters, as they share a disk.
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
