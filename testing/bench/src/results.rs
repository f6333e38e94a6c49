//! Everything that a run measured.

use serde::Serialize;

use crate::limit::Limit;
use crate::machine::Machine;
use crate::rows::Memory;
use crate::sample::{Sample, Spread};
use crate::store::{Facts, Store};
use crate::stores::quorate::Quorate;
use crate::trials::catch_up::CatchUp;
use crate::trials::checkpoint::Checkpoints;
use crate::trials::failover::Failover;
use crate::trials::memory::ManyKeys;
use crate::trials::nodes::Nodes;
use crate::trials::pair::Pair;
use crate::trials::restart::Restarts;

#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Results {
    pub(crate) machine: Machine,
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
    pub(crate) keys: Option<Pair>,
    pub(crate) tls: Option<Pair>,
    pub(crate) restarts: Vec<Restarts>,
    pub(crate) checkpoints: Vec<Checkpoints>,
}

impl Results {
    /// Returns the values of one metric for a store and row, one per round.
    pub(crate) fn figures<'a>(
        &'a self,
        store: &'a str,
        row: &'a str,
        figure: impl Fn(&Sample) -> f64 + 'a,
    ) -> impl Iterator<Item = f64> + 'a {
        let mine = move |sample: &&Sample| sample.store == store && sample.row == row;
        self.samples.iter().filter(mine).map(figure)
    }

    /// Quorate's figure divided by that of another store. Each ratio is taken within one round, because the speed of
    /// the machine varies.
    pub(crate) fn ratio(
        &self,
        row: &str,
        other: &str,
        figure: fn(&Sample) -> f64,
    ) -> Option<Spread> {
        let ratios = (1..=self.rounds).filter_map(|round| {
            let of = |store: &str| {
                let is_wanted = |sample: &&Sample| {
                    sample.round == round && sample.store == store && sample.row == row
                };
                self.samples.iter().find(is_wanted).map(figure)
            };
            Some(of(Quorate::NAME)? / of(other)?)
        });
        Spread::of(ratios)
    }
}
