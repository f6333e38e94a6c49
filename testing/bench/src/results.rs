//! The results of a run, as stored in `testing/bench/results/`.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::limit::Limit;
use crate::machine::Machine;
use crate::rows::{LOADS, ROWS};
use crate::store::Facts;
use crate::trials::checkpoint::Checkpoints;
use crate::trials::failover::Failover;
use crate::trials::memory::ManyKeys;
use crate::trials::nodes::Nodes;
use crate::trials::pair::Pair;
use crate::trials::restart::Restarts;
use crate::trials::stalls::Stalls;
use crate::trials::{self, catch_up::CatchUp};

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Results {
    pub(crate) machine: Machine,
    /// Given on the command line, as are commit and notes.
    pub(crate) date: String,
    pub(crate) commit: String,
    pub(crate) notes: Vec<String>,
    pub(crate) rounds: u32,
    pub(crate) window_seconds: f64,
    pub(crate) warm_seconds: f64,
    pub(crate) stores: Vec<Facts>,
    /// Failed measurements, each with the reason.
    pub(crate) left_out: Vec<(String, String)>,
    pub(crate) limits: Vec<Limit>,
    pub(crate) samples: Vec<Sample>,
    pub(crate) memory: Vec<Memory>,
    pub(crate) failovers: Vec<Failover>,
    pub(crate) hand_overs: Vec<Failover>,
    pub(crate) hangs: Vec<Failover>,
    pub(crate) catch_up: Option<CatchUp>,
    pub(crate) many_keys: Vec<ManyKeys>,
    pub(crate) nodes: Vec<Nodes>,
    pub(crate) stalls: Option<Stalls>,
    pub(crate) keys: Option<Pair>,
    pub(crate) tls: Option<Pair>,
    pub(crate) restarts: Vec<Restarts>,
    pub(crate) checkpoints: Vec<Checkpoints>,
    /// Later runs that replaced some rows.
    pub(crate) again: Vec<Rerun>,
}

/// A later run that replaced some rows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Rerun {
    pub(crate) rows: Vec<String>,
    pub(crate) date: String,
    pub(crate) commit: String,
    pub(crate) notes: Vec<String>,
    pub(crate) machine: Option<Machine>,
}

/// The suffix of a store's name in `left_out` if one of its rounds failed.
pub(crate) fn of_round(round: u32) -> String {
    format!("{OF_ROUND}{round}")
}

const OF_ROUND: &str = ", round ";

/// Replaces the results of the stores in `later`, and keeps those of other stores.
fn replace<T>(all: &mut Vec<T>, later: Vec<T>, store: impl Fn(&T) -> &String) {
    for new in later {
        match all.iter_mut().find(|old| store(old) == store(&new)) {
            Some(old) => *old = new,
            None => all.push(new),
        }
    }
}

/// One row of one store in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Sample {
    pub(crate) round: u32,
    pub(crate) store: String,
    pub(crate) row: String,
    pub(crate) operations: u64,
    pub(crate) errors: u64,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(crate) first_error: Option<String>,
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) p9999_us: f64,
    pub(crate) max_us: f64,
    /// The longest time without any answer.
    pub(crate) silence_us: f64,
    /// At a fixed rate: how late the generator's timer was.
    pub(crate) late_p99_us: f64,
    pub(crate) late_max_us: f64,
    /// Processor time of all server processes.
    pub(crate) servers_us_per_operation: f64,
    /// How many processors were busy: with the servers, with the generator, with anything else.
    pub(crate) servers_busy: f64,
    pub(crate) generator_busy: f64,
    pub(crate) others_busy: f64,
}

/// The resident memory of a store in one round: after it was filled, and after all loads.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Memory {
    pub(crate) round: u32,
    pub(crate) store: String,
    pub(crate) filled_largest_mb: f64,
    pub(crate) filled_total_mb: f64,
    pub(crate) after_largest_mb: f64,
    pub(crate) after_total_mb: f64,
}

/// The median of some figures, with the lowest and the highest.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

impl Spread {
    /// For a figure that was measured once.
    pub(crate) fn one(figure: f64) -> Self {
        Self { median: figure, least: figure, most: figure }
    }

    /// Returns `None` without figures.
    pub(crate) fn of(figures: impl IntoIterator<Item = f64>) -> Option<Self> {
        let mut sorted: Vec<f64> = figures.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let (least, most) = (*sorted.first()?, *sorted.last()?);
        let half = sorted.len() / 2;
        let median = match sorted.len() % 2 {
            1 => sorted[half],
            _ => f64::midpoint(sorted[half - 1], sorted[half]),
        };
        Some(Self { median, least, most })
    }
}

impl Results {
    /// Replaces the rows that a later run measured again. It must have measured all loads or none, since they are
    /// compared with one another.
    pub(crate) fn merge_rerun(&mut self, later: Self) -> Result<()> {
        let has_row = |row: &str| later.samples.iter().any(|sample| sample.row == row);
        let has_all = !later.limits.is_empty() && ROWS.iter().all(|row| has_row(row.name));
        let has_none = later.limits.is_empty() && later.samples.is_empty();
        ensure!(has_all || has_none, "some loads are missing; measure all of them again or none");
        let mut rows = Vec::new();
        let mut replaces = |row: &str, measured: bool| {
            rows.extend(measured.then(|| row.to_owned()));
            measured
        };
        if replaces(LOADS, has_all) {
            (self.samples, self.limits, self.memory) = (later.samples, later.limits, later.memory);
            (self.rounds, self.window_seconds) = (later.rounds, later.window_seconds);
            self.warm_seconds = later.warm_seconds;
            // Failed trials stay on the list.
            let is_of_rounds = |(what, _): &(String, String)| what.contains(OF_ROUND);
            self.left_out.retain(|left| !is_of_rounds(left));
            self.left_out.extend(later.left_out.into_iter().filter(is_of_rounds));
        }
        if replaces(trials::FAILOVER, !later.failovers.is_empty()) {
            replace(&mut self.failovers, later.failovers, |gaps| &gaps.store);
        }
        if replaces(trials::HAND_OVER, !later.hand_overs.is_empty()) {
            replace(&mut self.hand_overs, later.hand_overs, |gaps| &gaps.store);
        }
        if replaces(trials::HANG, !later.hangs.is_empty()) {
            replace(&mut self.hangs, later.hangs, |gaps| &gaps.store);
        }
        if replaces(trials::CATCH_UP, later.catch_up.is_some()) {
            self.catch_up = later.catch_up;
        }
        if replaces(trials::MEMORY, !later.many_keys.is_empty()) {
            replace(&mut self.many_keys, later.many_keys, |memory| &memory.store);
        }
        if replaces(trials::NODES, !later.nodes.is_empty()) {
            self.nodes = later.nodes;
        }
        if replaces(trials::STALLS, later.stalls.is_some()) {
            self.stalls = later.stalls;
        }
        if replaces(trials::CHECKPOINT, !later.checkpoints.is_empty()) {
            self.checkpoints = later.checkpoints;
        }
        if replaces(trials::TLS, later.tls.is_some()) {
            self.tls = later.tls;
        }
        if replaces(trials::RESTART, !later.restarts.is_empty()) {
            self.restarts = later.restarts;
        }
        if replaces(trials::KEYS, later.keys.is_some()) {
            self.keys = later.keys;
        }
        ensure!(!rows.is_empty(), "nothing was measured");
        for older in &mut self.again {
            older.rows.retain(|row| !rows.contains(row));
        }
        self.again.retain(|older| !older.rows.is_empty());
        let (date, commit, notes) = (later.date, later.commit, later.notes);
        self.again.push(Rerun { rows, date, commit, notes, machine: Some(later.machine) });
        Ok(())
    }

    /// A figure of one store and row, from each round.
    pub(crate) fn figures<'a>(
        &'a self,
        store: &'a str,
        row: &'a str,
        figure: impl Fn(&Sample) -> f64 + 'a,
    ) -> impl Iterator<Item = f64> + 'a {
        let mine = move |sample: &&Sample| sample.store == store && sample.row == row;
        self.samples.iter().filter(mine).map(figure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_were_measured_again_replace_the_older_ones() {
        let of = |commit: &str| Results { commit: commit.to_owned(), ..Results::default() };
        let failover = |store: &str, gap| Failover {
            store: store.to_owned(),
            gaps_ms: vec![gap],
            ..Failover::default()
        };
        let failovers = vec![failover("etcd", 1.0), failover("quorate", 1.0)];
        let mut whole = Results { failovers, ..of("one") };
        assert!(whole.merge_rerun(of("two")).is_err(), "nothing was measured");
        for commit in ["two", "three"] {
            let later = Results { failovers: vec![failover("quorate", 2.0)], ..of(commit) };
            whole.merge_rerun(later).unwrap();
            let gaps: Vec<_> = whole.failovers.iter().map(|gaps| gaps.gaps_ms[0]).collect();
            assert_eq!(gaps, [1.0, 2.0], "the other store keeps its own");
            assert_eq!((whole.again.len(), &*whole.again[0].commit), (1, commit));
        }
        assert_eq!(whole.commit, "one");
    }

    #[test]
    fn all_loads_are_replaced_or_none() {
        let sample = |row: &str| Sample { row: row.to_owned(), ..Sample::default() };
        let left = |what: &str| (what.to_owned(), "it was slow".to_owned());
        let all: Vec<_> = ROWS.iter().map(|row| sample(row.name)).collect();
        let mut whole = Results {
            left_out: vec![left("redis, failover"), left("redis, round 1")],
            ..Results::default()
        };
        let some = Results { samples: all[1..].to_vec(), ..Results::default() };
        assert!(whole.merge_rerun(some).is_err());
        let later = Results {
            samples: all.clone(),
            limits: vec![Limit::default()],
            left_out: vec![left("etcd, round 2")],
            ..Results::default()
        };
        whole.merge_rerun(later).unwrap();
        assert_eq!(whole.samples.len(), all.len());
        assert_eq!(whole.left_out, [left("redis, failover"), left("etcd, round 2")]);
        assert_eq!(whole.again[0].rows, [LOADS]);
    }

    #[test]
    fn the_median_of_figures() {
        let median = |figures: &[f64]| Spread::of(figures.iter().copied()).map(|all| all.median);
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }
}
