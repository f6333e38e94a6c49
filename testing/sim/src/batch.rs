//! Runs a range of seeds on several threads.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::check::Violation;
use crate::figures::Figures;
use crate::{archive, ledger, mqtt, shards, sites, world};

/// The system to simulate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subject {
    /// Servers, nodes and clients.
    Cluster,
    /// MQTT brokers and devices, over one store.
    Mqtt,
    /// Shards, their recovery tasks and their clients.
    Shards,
    /// A ledger with its Byzantine machines and its clients.
    Ledger,
    /// Spools and sinks, over one store.
    Sites,
    /// The uploaders and the readers of an archive.
    Archive,
}

impl Subject {
    /// The command that replays a seed.
    #[must_use]
    pub fn replay(self, seed: u64) -> String {
        let flag = match self {
            Self::Cluster => "",
            Self::Mqtt => " --mqtt",
            Self::Shards => " --shards",
            Self::Ledger => " --ledger",
            Self::Sites => " --sites",
            Self::Archive => " --archive",
        };
        format!("cargo run --release -p quorate-sim --{flag} --seed {seed} --trace -")
    }
}

/// A seed with a violation.
#[derive(Clone, Debug)]
pub struct Failed {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The property that the run violated.
    pub violation: Violation,
}

/// The results of a batch.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// The sum of all runs.
    pub figures: Figures,
    /// The seeds with a violation, in ascending order.
    pub failed: Vec<Failed>,
}

/// Runs one seed. Returns its statistics, its violation if there is one, and a trace if `is_traced`.
#[must_use]
pub fn run_one(
    subject: Subject,
    seed: u64,
    is_traced: bool,
) -> (Figures, Option<Violation>, Option<String>) {
    let run = catch_unwind(AssertUnwindSafe(|| match subject {
        Subject::Cluster => world::run(seed, is_traced),
        Subject::Mqtt => mqtt::run(seed, is_traced),
        Subject::Shards => shards::run(seed, is_traced),
        Subject::Ledger => ledger::run(seed, is_traced),
        Subject::Sites => sites::run(seed, is_traced),
        Subject::Archive => archive::run(seed, is_traced),
    }));
    match run {
        Ok(outcome) => (outcome.figures, outcome.violation, outcome.trace),
        Err(why) => (Figures::default(), Some(Violation::of_panic(&*why)), None),
    }
}

/// Runs seeds on `jobs` threads. With `stop_early`, no seed is started after the first violation.
#[must_use]
pub fn run_seeds(subject: Subject, seeds: Range<u64>, jobs: usize, stop_early: bool) -> Batch {
    let next = AtomicU64::new(seeds.start);
    let batch = Mutex::new(Batch::default());
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        break;
                    }
                    let (figures, violation, _) = run_one(subject, seed, false);
                    let mut batch = batch.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    batch.figures.add(&figures);
                    if let Some(violation) = violation {
                        batch.failed.push(Failed { seed, violation });
                        if stop_early {
                            next.store(seeds.end, Ordering::Relaxed);
                        }
                    }
                }
            });
        }
    });
    let mut batch = batch.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner);
    batch.failed.sort_by_key(|failed| failed.seed);
    batch
}
