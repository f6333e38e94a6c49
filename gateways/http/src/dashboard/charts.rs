//! Request rates and latencies for the dashboard's charts. Each machine keeps them in memory, so the charts are already
//! filled when the page opens.

use std::collections::{BTreeMap, VecDeque};

use quorate_admin::json::to_json;
use quorate_protocol::metrics::{Histogram, Metrics};
use serde::Serialize;
use serde_json::Value as Json;

/// The number of points in a chart, for every time range.
const POINTS_MAX: usize = 300;

/// The time ranges that the page offers. The first is the default.
const RANGES: [TimeRange; 3] = [
    TimeRange { name: "5m", length_ms: 5 * 60_000 },
    TimeRange { name: "1h", length_ms: 60 * 60_000 },
    TimeRange { name: "24h", length_ms: 24 * 60 * 60_000 },
];

/// The counters of the nodes that responded, by address.
pub(super) type Sample = BTreeMap<String, Metrics>;

/// The period that a chart covers.
#[derive(Clone, Copy)]
pub(super) struct TimeRange {
    name: &'static str,
    pub(super) length_ms: u64,
}

#[derive(Default)]
pub(super) struct Charts {
    /// The last sample, and when it was taken.
    last: Option<(u64, Sample)>,
    /// One series for each time range, by the name of the range.
    series: BTreeMap<&'static str, Series>,
}

#[derive(Default)]
struct Series {
    points: VecDeque<Point>,
    /// The measurements since the last point.
    pending: Interval,
}

/// The requests of all nodes during one period.
#[derive(Default)]
struct Interval {
    elapsed_ms: u64,
    had_outage: bool,
    reads: Histogram,
    changes: Histogram,
}

#[derive(Serialize)]
struct Point {
    at_ms: u64,
    serves: bool,
    reads: u64,
    changes: u64,
    p50_us: Option<u64>,
    p99_us: Option<u64>,
}

impl TimeRange {
    /// Returns the range with this name, or the default range.
    pub(super) fn named(name: Option<&str>) -> Self {
        RANGES.into_iter().find(|range| Some(range.name) == name).unwrap_or(RANGES[0])
    }
}

impl Charts {
    /// Records the requests since the last sample. Each node reports only the requests that it answered, so the counts
    /// of all nodes are added.
    pub(super) fn add(&mut self, at_ms: u64, sample: Sample, is_available: bool) {
        if let Some((before_ms, before)) = &self.last {
            for range in RANGES {
                let Series { points, pending } = self.series.entry(range.name).or_default();
                pending.elapsed_ms += at_ms.saturating_sub(*before_ms);
                pending.had_outage |= !is_available;
                for (address, now) in &sample {
                    let Some(before) = before.get(address) else { continue };
                    add_growth(&mut pending.reads, &before.reads, &now.reads);
                    add_growth(&mut pending.changes, &before.changes, &now.changes);
                }
                if pending.elapsed_ms >= range.length_ms / POINTS_MAX as u64 {
                    if points.len() == POINTS_MAX {
                        points.pop_front();
                    }
                    points.push_back(std::mem::take(pending).point(at_ms));
                }
            }
        }
        self.last = Some((at_ms, sample));
    }

    /// Returns the points of a time range, oldest first. The last point may cover a shorter period than the others.
    pub(super) fn json(&self, range: TimeRange) -> Json {
        let (Some(series), Some((at_ms, _))) = (self.series.get(range.name), &self.last) else {
            return Json::Array(Vec::new());
        };
        let newest = (series.pending.elapsed_ms > 0).then(|| series.pending.point(*at_ms));
        to_json(series.points.iter().chain(&newest).collect::<Vec<_>>())
    }
}

impl Interval {
    fn point(&self, at_ms: u64) -> Point {
        let rate =
            |it: &Histogram| (it.counts.iter().sum::<u64>() * 1_000).div_ceil(self.elapsed_ms);
        let quantile = |part| self.changes.quantile_us(part);
        Point {
            at_ms,
            serves: !self.had_outage,
            reads: rate(&self.reads),
            changes: rate(&self.changes),
            p50_us: quantile(0.5),
            p99_us: quantile(0.99),
        }
    }
}

/// Adds the increase from `before` to `now` to `sum`. Counters that decreased because the node restarted add nothing.
fn add_growth(sum: &mut Histogram, before: &Histogram, now: &Histogram) {
    for (at, count) in sum.counts.iter_mut().enumerate() {
        *count += now.counts[at].saturating_sub(before.counts[at]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of two nodes. `counts` gives the number of writes that each node has answered, all within a
    /// millisecond.
    fn sample(counts: [u64; 2]) -> Sample {
        let node = |(at, count): (usize, u64)| {
            let mut metrics = Metrics::default();
            metrics.changes.counts[3] = count;
            (at.to_string(), metrics)
        };
        counts.into_iter().enumerate().map(node).collect()
    }

    #[test]
    fn a_point_adds_up_what_the_nodes_answered_since_the_last_one() {
        let mut charts = Charts::default();
        charts.add(0, sample([100, 50]), true);
        charts.add(2_000, sample([110, 60]), true);
        charts.add(3_000, sample([110, 0]), true);
        let points = charts.json(TimeRange::named(None));
        assert_eq!([&points[0]["changes"], &points[0]["p50_us"]], [10, 1_000]);
        assert_eq!(points[1]["changes"], 0);
    }

    #[test]
    fn a_long_range_averages_the_rates_and_keeps_a_short_outage() {
        let mut charts = Charts::default();
        for second in 0..=2 * 3_600 {
            charts.add(second * 1_000, sample([second / 2 * 20, 0]), second != 100);
        }
        let points = |name| charts.json(TimeRange::named(Some(name))).as_array().unwrap().clone();
        let outages = |name| points(name).iter().filter(|it| it["serves"] == false).count();
        assert_eq!(["5m", "1h", "24h"].map(|name| points(name).len()), [300, 300, 25]);
        assert!(points("1h").iter().all(|point| point["changes"] == 10));
        assert_eq!(["1h", "24h"].map(outages), [0, 1]);
    }
}
