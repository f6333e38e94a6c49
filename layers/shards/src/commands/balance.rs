//! `shard balance`: plans moves that give each shard about the same size or load.

use std::collections::{BTreeMap, VecDeque};
use std::io::IsTerminal as _;
use std::ops::ControlFlow;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::router::ShardId;
use quorate_client::router::command::{Item, Range};
use quorate_client::{Key, LeaseId};
use serde::Serialize;
use serde_json::Value as Json;

use super::args::Measure;
use super::measure::{self, Load, Size};
use super::shards::{Report, ShardReports, Shards};
use super::{moves, ranges};
use quorate_cli_common::args::Format;
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::{
    CommandOutput, ask, print_data, print_message, progress, size, table,
};

/// The duration of the load measurement.
const LOAD_WINDOW: Duration = Duration::from_secs(2);

/// A move is allowed to miss its target amount by a fraction of `1 / TOLERANCE`, so that its range can end at a short
/// key. A shard counts as balanced if it deviates from the mean by at most twice that fraction.
const TOLERANCE: u64 = 10;

/// The minimum mean load, in requests per second. A lower load is only noise.
const LOAD_MIN: u64 = 10;

struct PlannedMove {
    from: ShardId,
    to: ShardId,
    range: Range,
    size: Size,
}

#[derive(Serialize)]
struct StepJson {
    from: u32,
    to: u32,
    range: Json,
    keys: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct PlanJson {
    moves: Vec<StepJson>,
    carried_out: bool,
}

pub(super) async fn balance(
    shards: &Shards,
    by: Measure,
    yes: bool,
    format: Format,
) -> Result<CommandOutput, Failure> {
    shards.expect_sharded()?;
    let mut survey = shards.survey().await;
    survey.expect_all()?;
    survey.reports.retain(|_, report| !report.status.is_retired);
    survey.reports.values().try_for_each(Report::expect_ready)?;
    if let Some(busy) = survey.reports.values().find(|it| it.moving().is_some()) {
        return Err(Failure::refused(format!(
            "{} is moving keys; wait for the move to finish, or run `quorate shard cancel`",
            busy.status.id
        )));
    }
    progress("measuring");
    let steps = plan(shards, &survey, by).await;
    progress("");
    let steps = steps?;
    if format == Format::Text && !steps.is_empty() {
        print_data(show(&steps))?;
    }
    let may_ask = format == Format::Text && std::io::stdin().is_terminal();
    let is_agreed = match (steps.is_empty(), yes) {
        (true, _) => false,
        (false, true) => true,
        (false, false) => may_ask && ask("Run this plan?")?,
    };
    if is_agreed {
        for PlannedMove { range, to, .. } in &steps {
            let keys = moves::carry_out(shards, range, *to).await?;
            print_message(&moves::describe(range, *to, keys));
        }
    }
    let note = match (steps.is_empty(), is_agreed) {
        (true, _) => "nothing to move: the shards are balanced",
        (false, true) => "done",
        (false, false) => "nothing was moved; add --yes to run the plan",
    };
    let step_json = |PlannedMove { from, to, range, size }: &PlannedMove| {
        let range = ranges::json(range);
        StepJson { from: from.0, to: to.0, range, keys: size.keys, bytes: size.bytes }
    };
    let moves: Vec<_> = steps.iter().map(step_json).collect();
    Ok(CommandOutput::done(note, PlanJson { moves, carried_out: is_agreed }))
}

fn show(steps: &[PlannedMove]) -> String {
    let mut lines = vec![["from", "to", "keys", "size", "range"].map(String::from)];
    lines.extend(steps.iter().map(|it| {
        let (from, to) = (it.from.0.to_string(), it.to.0.to_string());
        [from, to, it.size.keys.to_string(), size(it.size.bytes), ranges::show(&it.range)]
    }));
    table(&lines)
}

async fn weigh(
    shards: &Shards,
    survey: &ShardReports,
    by: Measure,
) -> Result<BTreeMap<ShardId, u64>, Failure> {
    if by == Measure::Size {
        // Count only the keys: every shard also stores the users, which do not move.
        let bytes = |it: &Report| if it.node.keys == 0 { 0 } else { it.node.memory.keys };
        return Ok(survey.reports.iter().map(|(id, report)| (*id, bytes(report))).collect());
    }
    let serving = || shards.iter().filter(|it| survey.reports.contains_key(&it.id));
    let loads = join_all(serving().map(|shard| measure::load(shard, LOAD_WINDOW))).await;
    weights_of(serving().map(|shard| shard.id).zip(loads))
}

/// Returns no weights if the shards are idle.
fn weights_of(
    loads: impl Iterator<Item = (ShardId, Option<Load>)>,
) -> Result<BTreeMap<ShardId, u64>, Failure> {
    let mut weights = BTreeMap::new();
    for (id, load) in loads {
        let load = load.ok_or_else(|| {
            Failure::unavailable(format!("cannot read the metrics of {id}, so its load is unknown"))
                .hint("see `quorate status`, or balance by size")
        })?;
        weights.insert(id, load.reads + load.writes);
    }
    let is_idle = weights.values().sum::<u64>() < LOAD_MIN * weights.len() as u64;
    Ok(if is_idle { BTreeMap::new() } else { weights })
}

async fn plan(
    shards: &Shards,
    survey: &ShardReports,
    by: Measure,
) -> Result<Vec<PlannedMove>, Failure> {
    let weights = weigh(shards, survey, by).await?;
    let owned = survey.reports.iter().map(|(id, it)| (*id, it.status.owned.clone().into()));
    let mut unplanned: BTreeMap<ShardId, VecDeque<Range>> = owned.collect();
    let mut steps: Vec<PlannedMove> = Vec::new();
    for (from, to, amount) in transfers(&weights) {
        let source = &survey.reports[&from];
        let wanted = match by {
            Measure::Size => amount,
            // Requests are not counted per key, so assume that all keys have the same load.
            Measure::Load => source.node.keys.saturating_mul(amount) / weights[&from],
        };
        let mut left = wanted;
        let rest = unplanned.get_mut(&from).expect("it has a weight");
        while left > wanted / TOLERANCE
            && let Some(range) = rest.pop_front()
        {
            let mut search = Search::new(by, left);
            measure::scan(&source.reader, &range, |item| search.next(item)).await?;
            let Some((end, size)) = search.finish() else { continue };
            left = left.saturating_sub(weight(size, by));
            let range = match end {
                Some(end) => {
                    rest.push_front(Range::Span(end.clone(), range.end()));
                    Range::Span(range.first().clone(), Some(end))
                }
                None => range,
            };
            steps.push(PlannedMove { from, to, range, size });
        }
    }
    for (id, target) in &survey.reports {
        let incoming = steps.iter().filter(|step| step.to == *id);
        moves::expect_capacity(target, incoming.map(|step| step.size.bytes).sum())?;
    }
    Ok(steps)
}

/// Returns the transfers from shards above the mean weight to shards below it, as (source, target, amount). Returns no
/// transfers if all shards are near the mean.
fn transfers(weights: &BTreeMap<ShardId, u64>) -> Vec<(ShardId, ShardId, u64)> {
    let mean = weights.values().sum::<u64>() / (weights.len() as u64).max(1);
    let mut transfers = Vec::new();
    if weights.values().all(|weight| weight.abs_diff(mean) <= 2 * mean / TOLERANCE) {
        return transfers;
    }
    let mut weights: Vec<_> = weights.iter().map(|(id, weight)| (*weight, *id)).collect();
    loop {
        weights.sort_unstable();
        let [(light, to), .., (heavy, from)] = &mut weights[..] else { return transfers };
        let amount = heavy.saturating_sub(mean).min(mean.saturating_sub(*light));
        if amount <= mean / TOLERANCE {
            return transfers;
        }
        *heavy -= amount;
        *light += amount;
        transfers.push((*from, *to, amount));
    }
}

fn weight(size: Size, by: Measure) -> u64 {
    match by {
        Measure::Size => size.bytes,
        Measure::Load => size.keys,
    }
}

/// Finds the key at which to split a range, so that the size or load of the keys before it is about `wanted`.
///
/// The search prefers to split at a short key. That keeps keys with a common prefix on one shard, and such keys are
/// often used together.
struct Search {
    by: Measure,
    wanted: u64,
    seen: Size,
    /// The last key, and whether it has a lease.
    last: Option<(Key, bool)>,
    best: Option<(Key, Size)>,
}

impl Search {
    fn new(by: Measure, wanted: u64) -> Self {
        Self { by, wanted, seen: Size::default(), last: None, best: None }
    }

    fn is_beyond(&self) -> bool {
        weight(self.seen, self.by) > self.wanted + self.wanted / TOLERANCE
    }

    fn next(&mut self, item: &Item) -> ControlFlow<()> {
        if self.is_beyond() && self.best.is_some() {
            return ControlFlow::Break(());
        }
        let seen = weight(self.seen, self.by);
        let is_leased = item.lease != LeaseId::NONE && item.ttl.is_none();
        // Do not split between two adjacent keys that both have leases, because they might belong to the queue of one
        // lock.
        let last = self.last.as_ref().filter(|(_, was_leased)| !(*was_leased && is_leased));
        if let Some((last, _)) = last.filter(|_| seen >= self.wanted - self.wanted / TOLERANCE) {
            let key = item.key.as_bytes();
            let common = last.as_bytes().iter().zip(key).take_while(|(a, b)| a == b).count();
            let end = Key::from(&key[..=common]);
            let rank = |end: &Key, size| (end.len(), weight(size, self.by).abs_diff(self.wanted));
            let is_better = |best: &(Key, Size)| rank(&end, self.seen) < rank(&best.0, best.1);
            if ranges::divided_lock(&end).is_none() && self.best.as_ref().is_none_or(is_better) {
                self.best = Some((end, self.seen));
            }
        }
        self.seen += Size::of(item);
        self.last = Some((item.key.clone(), is_leased));
        ControlFlow::Continue(())
    }

    /// Returns the key at which to split (`None` to move the whole range), and the size of the keys that would move.
    /// Returns `None` if no move would improve the balance.
    fn finish(self) -> Option<(Option<Key>, Size)> {
        let is_beyond = self.is_beyond();
        let (end, size) = match self.best {
            Some((end, size)) if is_beyond => (Some(end), size),
            _ => (None, self.seen),
        };
        (size.keys > 0 && weight(size, self.by) < 2 * self.wanted).then_some((end, size))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_whose_load_is_unknown_is_not_taken_for_an_idle_one() {
        let busy = (ShardId(1), Some(Load { reads: 900, writes: 100 }));
        assert!(weights_of([busy, (ShardId(2), None)].into_iter()).is_err());
        assert!(weights_of([busy, (ShardId(2), Some(Load::default()))].into_iter()).is_ok());
    }

    #[test]
    fn heavy_shards_give_to_light_ones_until_all_are_near_the_mean() {
        let plan = |weights: &[u64]| {
            let weights = (1..).map(ShardId).zip(weights.iter().copied()).collect();
            let transfers = transfers(&weights).into_iter();
            transfers.map(|(from, to, amount)| (from.0, to.0, amount)).collect::<Vec<_>>()
        };
        assert_eq!(plan(&[900, 0, 0]), [(1, 2, 300), (1, 3, 300)]);
        assert_eq!(plan(&[400, 500, 0]), [(2, 3, 200), (1, 3, 100)]);
        for even in [&[][..], &[7], &[0, 0], &[115, 85]] {
            assert_eq!(plan(even), []);
        }
    }

    /// Runs a search over keys of equal weight. Keys that end with `!` have a lease, and those with `~` a TTL.
    fn cut(keys: &[String], wanted: u64) -> Option<(Option<String>, u64)> {
        let mut search = Search::new(Measure::Load, wanted);
        let _ = keys.iter().try_for_each(|key| {
            let lease = LeaseId(key.ends_with(['!', '~']).into());
            search.next(&Item {
                key: key.as_str().into(),
                value: Default::default(),
                headers: Default::default(),
                created: Default::default(),
                modified: Default::default(),
                changes: 1,
                lease,
                ttl: key.ends_with('~').then(Default::default),
                time: Default::default(),
            })
        });
        search.finish().map(|(end, size)| (end.map(|end| end.to_string()), size.keys))
    }

    fn keys(prefix: &str, count: u32, suffix: &str) -> Vec<String> {
        (0..count).map(|number| format!("{prefix}{number:03}{suffix}")).collect()
    }

    #[test]
    fn a_cut_prefers_the_end_of_a_prefix_and_spares_the_queue_of_a_lock() {
        let two = [keys("a/", 95, ""), keys("b/", 105, "")].concat();
        assert_eq!(cut(&two, 100), Some((Some("b".to_owned()), 95)));
        assert_eq!(cut(&two, 50), Some((Some("a/05".to_owned()), 50)));
        assert_eq!(cut(&two, 500), Some((None, 200)));
        let locked = [keys("a/", 70, "!"), keys("b/", 70, "")].concat();
        assert_eq!(cut(&locked, 50), Some((Some("b".to_owned()), 70)));
        assert_eq!(cut(&locked, 20), None);
        assert_eq!(cut(&keys("a/", 70, "~"), 20), Some((Some("a/02".to_owned()), 20)));
        assert_eq!(cut(&[], 20), None);
    }
}
