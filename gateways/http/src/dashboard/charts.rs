//! Records the rates and latencies of the last few minutes, so that the charts already have data when the dashboard
//! opens.

use std::collections::{BTreeMap, VecDeque};

use quorate_admin::json::to_json;
use quorate_protocol::metrics::{BUCKETS_US, Histogram, Metrics};
use serde::Serialize;
use serde_json::Value as Json;

/// Five minutes, at one point a second.
const POINTS_MAX: usize = 300;

/// The counters of the nodes that answered, by address.
pub(super) type Sample = BTreeMap<String, Metrics>;

#[derive(Default)]
pub(super) struct Charts {
    /// The last sample, and when it was taken.
    last: Option<(u64, Sample)>,
    points: VecDeque<Point>,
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

impl Charts {
    /// Adds a point for the time since the last sample. Each node counts only the requests that it answered itself.
    pub(super) fn add(&mut self, at_ms: u64, sample: Sample, serves: bool) {
        if let Some((before_ms, before)) = &self.last {
            let mut reads = Histogram::default();
            let mut changes = Histogram::default();
            for (address, now) in &sample {
                let Some(before) = before.get(address) else { continue };
                add_growth(&mut reads, &before.reads, &now.reads);
                add_growth(&mut changes, &before.changes, &now.changes);
            }
            let elapsed_ms = at_ms.saturating_sub(*before_ms).max(1);
            let rate =
                |it: &Histogram| (it.counts.iter().sum::<u64>() * 1_000).div_ceil(elapsed_ms);
            let longest_us = BUCKETS_US[BUCKETS_US.len() - 1];
            let quantile = |part| changes.quantile_us(part).map(|us| us.min(longest_us));
            if self.points.len() == POINTS_MAX {
                self.points.pop_front();
            }
            self.points.push_back(Point {
                at_ms,
                serves,
                reads: rate(&reads),
                changes: rate(&changes),
                p50_us: quantile(0.5),
                p99_us: quantile(0.99),
            });
        }
        self.last = Some((at_ms, sample));
    }

    /// Returns the points as JSON, oldest first.
    pub(super) fn json(&self) -> Json {
        to_json(&self.points)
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

    #[test]
    fn a_point_adds_up_what_the_nodes_answered_since_the_last_one() {
        let sample = |counts: [u64; 2]| {
            let node = |(at, count): (usize, u64)| {
                let mut metrics = Metrics::default();
                metrics.changes.counts[3] = count;
                (at.to_string(), metrics)
            };
            counts.into_iter().enumerate().map(node).collect()
        };
        let mut charts = Charts::default();
        charts.add(0, sample([100, 50]), true);
        charts.add(2_000, sample([110, 60]), true);
        charts.add(3_000, sample([110, 0]), true);
        let points = charts.json();
        assert_eq!([&points[0]["changes"], &points[0]["p50_us"]], [10, 1_000]);
        assert_eq!(points[1]["changes"], 0);
    }
}
