//! The performance goals, and whether a run meets them.

use crate::data::KEYS;
use crate::document::count;
use crate::results::{Results, Sample, Spread};
use crate::trials::failover::Failover;
use crate::trials::nodes::{FEW, MANY};
use crate::trials::pair::Pair;

/// One goal and its measured value.
#[derive(Debug)]
pub(crate) struct Goal {
    pub(crate) what: String,
    pub(crate) at_least: Target,
    pub(crate) aim: Target,
    pub(crate) measured: Option<Spread>,
    /// A second condition: its description, and whether it holds.
    pub(crate) also: Option<(String, bool)>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Target {
    /// The least ratio allowed.
    Over(f64),
    /// The greatest ratio allowed.
    Under(f64),
    UnderMs(f64),
    UnderSeconds(f64),
}

impl Target {
    fn is_met(self, measured: f64) -> bool {
        match self {
            Self::Over(bound) => measured >= bound,
            Self::Under(bound) | Self::UnderMs(bound) | Self::UnderSeconds(bound) => {
                measured <= bound
            }
        }
    }

    pub(crate) fn shown(self) -> String {
        match self {
            Self::Over(bound) | Self::Under(bound) => format!("{bound}x"),
            Self::UnderMs(bound) => format!("{bound} ms"),
            Self::UnderSeconds(bound) => format!("{bound} s"),
        }
    }
}

impl Goal {
    fn new(
        what: impl Into<String>,
        [at_least, aim]: [Target; 2],
        measured: Option<Spread>,
    ) -> Self {
        Self { what: what.into(), at_least, aim, measured, also: None }
    }

    pub(crate) fn verdict(&self) -> &'static str {
        match self.measured {
            None => "not measured",
            Some(_) if self.is_missed() => "**missed**",
            Some(measured) if self.aim.is_met(measured.median) => "reached",
            Some(_) => "minimum reached",
        }
    }

    pub(crate) fn is_missed(&self) -> bool {
        let also_holds = self.also.as_ref().is_none_or(|(_, holds)| *holds);
        self.measured.is_some_and(|measured| !self.at_least.is_met(measured.median) || !also_holds)
    }

    /// Formats the measured value for the table.
    pub(crate) fn shown(&self) -> String {
        let Some(Spread { median, least, most }) = self.measured else { return String::new() };
        let shown = match self.aim {
            Target::UnderMs(_) => format!("{median:.0} ms"),
            Target::UnderSeconds(_) => format!("{median:.1} s"),
            _ if least == most => format!("{median:.2}x"),
            _ => format!("{median:.2}x ({least:.2} to {most:.2})"),
        };
        match &self.also {
            Some((words, _)) => format!("{shown}, {words}"),
            None => shown,
        }
    }
}

pub(crate) const RATE: fn(&Sample) -> f64 = |sample| sample.per_second;
const P50: fn(&Sample) -> f64 = |sample| sample.p50_us;
const P99: fn(&Sample) -> f64 = |sample| sample.p99_us;
pub(crate) const CPU: fn(&Sample) -> f64 = |sample| sample.servers_us_per_operation;

/// A goal relative to another store: its name, the row, the other store, the figure, the minimum and the aim.
type Ratio = (&'static str, &'static str, &'static str, fn(&Sample) -> f64, Target, Target);

const RATIOS: &[Ratio] = {
    use Target::{Over, Under};
    &[
        ("write p50, 1 client, vs etcd", "write-1", "etcd", P50, Under(0.55), Under(0.45)),
        ("writes/s, 64 clients, vs etcd", "write-64", "etcd", RATE, Over(5.0), Over(7.0)),
        ("writes/s, 64 clients, vs ZooKeeper", "write-64", "zookeeper", RATE, Over(1.8), Over(2.5)),
        ("writes/s, 64 clients, vs Redis", "write-64", "redis", RATE, Over(1.2), Over(1.7)),
        ("writes/s, 256 in flight, vs etcd", "write-shared", "etcd", RATE, Over(8.0), Over(15.0)),
        (
            "writes/s, 256 in flight, vs NATS (no fsync)",
            "write-shared",
            "nats",
            RATE,
            Over(2.5),
            Over(5.0),
        ),
        ("write p99, 64 clients, vs etcd", "write-64", "etcd", P99, Under(0.3), Under(0.2)),
        ("reads/s, 64 clients, vs etcd", "read-64", "etcd", RATE, Over(6.0), Over(9.0)),
        (
            "reads/s, 64 clients, vs ZooKeeper (stale)",
            "read-64",
            "zookeeper",
            RATE,
            Over(1.3),
            Over(2.0),
        ),
        ("reads/s, 256 in flight, vs etcd", "read-shared", "etcd", RATE, Over(10.0), Over(18.0)),
        ("CPU per write, 64 clients, vs Redis", "write-64", "redis", CPU, Under(1.0), Under(0.7)),
    ]
};

/// The lowest write rate allowed while a node catches up, relative to the rate without it.
const KEPT_MIN: f64 = 0.7;

/// All goals, in the order of the table.
pub(crate) fn goals(results: &Results) -> Vec<Goal> {
    use Target::{Under, UnderMs};
    let ratios = RATIOS.iter().map(|(what, row, other, figure, at_least, aim)| {
        Goal::new(*what, [*at_least, *aim], ratio(results, row, other, *figure))
    });
    let mut goals: Vec<_> = ratios.collect();
    goals.push(Goal::new(
        "write p50, 1 client, vs the row \"limit\"",
        [Under(1.6), Under(1.25)],
        against_limit(results),
    ));
    let gaps = gaps(&results.failovers);
    goals.push(Goal::new(
        "median gap in writes after `kill -9` of the coordinator",
        [UnderMs(150.0), UnderMs(50.0)],
        gaps,
    ));
    goals.push(Goal::new(
        "worst gap in writes after `kill -9` of the coordinator",
        [UnderMs(600.0), UnderMs(300.0)],
        gaps.map(|gaps| Spread { median: gaps.most, ..gaps }),
    ));
    goals.extend(trial_goals(results));
    goals
}

/// The goals of the trials.
fn trial_goals(results: &Results) -> Vec<Goal> {
    use Target::{Over, Under, UnderMs, UnderSeconds};
    let gap = gaps(&results.hand_overs);
    let hand_over = Goal::new("median gap in a hand-over", [UnderMs(50.0), UnderMs(10.0)], gap);

    let catch_up = results.catch_up.as_ref();
    let missed = catch_up.map_or(1_000_000, |measured| measured.missed_writes);
    let mut catch_up_goal = Goal::new(
        format!("catch-up of a node that missed {} writes", count(missed as f64)),
        [UnderSeconds(20.0), UnderSeconds(8.0)],
        catch_up.map(|measured| Spread::one(measured.back_seconds)),
    );
    catch_up_goal.also = catch_up.map(|measured| {
        let kept = measured.kept();
        let words =
            format!("at {:.0}% of the rate (must be {:.0}%)", kept * 100.0, KEPT_MIN * 100.0);
        (words, kept >= KEPT_MIN)
    });

    let keys = results.keys.as_ref();
    let many = keys.map_or(10_000_000, |keys| keys.other.keys);
    let with_keys = Goal::new(
        format!("throughput with {} keys, vs {} keys", count(many as f64), count(KEYS as f64)),
        [Over(0.7), Over(0.9)],
        keys.and_then(throughput_ratio),
    );

    let stalls = results.stalls.as_ref();
    let minutes = stalls.map_or(10.0, |stalls| stalls.minutes);
    let stall = Goal::new(
        format!("worst write stall in a {minutes}-minute run at half load"),
        [UnderMs(100.0), UnderMs(30.0)],
        stalls.map(|stalls| Spread::one(stalls.sample.max_us / 1_000.0)),
    );

    let of_store = |name| results.many_keys.iter().find(|many| many.store == name);
    let (ours, theirs) = (of_store("quorate"), of_store("etcd"));
    let keys = ours.map_or(1_000_000, |ours| ours.keys);
    let memory = Goal::new(
        format!("memory of a node with {} keys, vs etcd", count(f64::from(keys))),
        [Under(1.0), Under(0.5)],
        ours.zip(theirs)
            .map(|(ours, theirs)| Spread::one(ours.largest_mb[1] / theirs.largest_mb[1])),
    );
    let nodes = Goal::new(
        format!("total CPU per write with {MANY} nodes, vs {FEW}"),
        [Under(3.0), Under(2.3)],
        cost_of_nodes(results),
    );
    vec![hand_over, catch_up_goal, with_keys, stall, memory, nodes]
}

/// Quorate's gaps.
fn gaps(of: &[Failover]) -> Option<Spread> {
    let quorate = of.iter().find(|failover| failover.store == "quorate")?;
    Spread::of(quorate.gaps_ms.iter().copied())
}

/// The lower of the ratios for writes and for reads.
fn throughput_ratio(keys: &Pair) -> Option<Spread> {
    let ratios = [keys.ratio("write-64", RATE)?, keys.ratio("read-64", RATE)?];
    ratios.into_iter().min_by(|one, other| one.median.total_cmp(&other.median))
}

/// The processor time of a write with many nodes, divided by that with few.
fn cost_of_nodes(results: &Results) -> Option<Spread> {
    let of = |nodes: usize| {
        let mine = results.nodes.iter().filter(move |measured| measured.nodes == nodes);
        mine.map(|measured| (measured.sample.round, CPU(&measured.sample)))
    };
    Spread::of(of(MANY).filter_map(|(round, many)| {
        let few = of(FEW).find(|(other, _)| *other == round)?;
        Some(many / few.1)
    }))
}

/// Quorate's figure divided by another store's. Computed within each round, since the speed of the machine varies.
pub(crate) fn ratio(
    results: &Results,
    row: &str,
    other: &str,
    figure: fn(&Sample) -> f64,
) -> Option<Spread> {
    let rounds = (1..=results.rounds).filter_map(|round| {
        let one = |store: &str| {
            let mine = |sample: &&Sample| {
                sample.round == round && sample.store == store && sample.row == row
            };
            results.samples.iter().find(mine).map(figure)
        };
        Some(one("quorate")? / one(other)?)
    });
    Spread::of(rounds)
}

fn against_limit(results: &Results) -> Option<Spread> {
    let rounds = results.limits.iter().filter_map(|limit| {
        let same = results.samples.iter().filter(|sample| sample.round == limit.round);
        let mut mine = same.filter(|sample| sample.store == "quorate" && sample.row == "write-1");
        Some(mine.next()?.p50_us / limit.total_us())
    });
    Spread::of(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(store: &str, round: u32, per_second: f64) -> Sample {
        Sample {
            round,
            store: store.to_owned(),
            row: "write-64".to_owned(),
            operations: 1,
            errors: 0,
            first_error: None,
            per_second,
            p50_us: 1.0,
            p99_us: 1.0,
            p999_us: 1.0,
            p9999_us: 1.0,
            max_us: 1.0,
            silence_us: 1.0,
            late_p99_us: 0.0,
            late_max_us: 0.0,
            servers_us_per_operation: 1.0,
            servers_busy: 1.0,
            generator_busy: 1.0,
            others_busy: 0.0,
        }
    }

    #[test]
    fn a_ratio_is_the_median_of_the_rounds() {
        let rates = [("quorate", [60.0, 40.0, 50.0]), ("etcd", [10.0, 8.0, 20.0])];
        let mut results = Results { rounds: 3, ..Results::default() };
        for (store, rates) in rates {
            let samples = rates.iter().zip(1..).map(|(rate, round)| sample(store, round, *rate));
            results.samples.extend(samples);
        }
        let measured = ratio(&results, "write-64", "etcd", RATE);
        assert_eq!(measured, Some(Spread { median: 5.0, least: 2.5, most: 6.0 }));
        let goals = goals(&results);
        let verdicts: Vec<_> = goals.iter().map(Goal::verdict).collect();
        assert_eq!(verdicts[1], "minimum reached");
        assert_eq!(verdicts.iter().filter(|verdict| **verdict == "not measured").count(), 18);
    }

    #[test]
    fn a_goal_is_missed_if_its_second_condition_fails() {
        let mut goal = Goal::new("back", [Target::UnderSeconds(20.0); 2], Some(Spread::one(4.0)));
        assert_eq!((goal.verdict(), goal.shown().as_str()), ("reached", "4.0 s"));
        goal.also = Some(("at half".to_owned(), false));
        assert_eq!((goal.verdict(), goal.shown().as_str()), ("**missed**", "4.0 s, at half"));
    }
}
