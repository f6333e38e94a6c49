//! A node's measurements of itself: latencies, refusals, slow requests.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::access::Name;
use crate::list;

/// The upper bounds of the buckets of a [`Histogram`], in microseconds. One more bucket takes the rest.
pub const BUCKETS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// How many slow requests are kept.
pub const SLOW_MAX: usize = 20;

/// How many users are named as the costliest.
pub const COSTLIEST_MAX: usize = 5;

/// More than there are pairs of an operation and an outcome.
const REQUEST_COUNTS_MAX: usize = 256;

/// The clock of this machine, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(now.as_millis()).unwrap_or(u64::MAX)
}

/// A latency histogram.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Histogram {
    /// The number of measurements in each bucket.
    pub counts: [u64; BUCKETS_US.len() + 1],
    /// The sum of all measurements.
    pub sum_us: u64,
}

impl Histogram {
    /// Adds one measurement.
    pub fn record(&mut self, us: u64) {
        self.counts[BUCKETS_US.partition_point(|end| *end < us)] += 1;
        self.sum_us = self.sum_us.saturating_add(us);
    }

    /// An upper bound for this quantile (0.99, say); `None` without measurements.
    #[must_use]
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let total: u64 = self.counts.iter().sum();
        let wanted = (total as f64 * quantile).ceil() as u64;
        let mut sum = 0;
        let at = self.counts.iter().position(|count| {
            sum += count;
            sum >= wanted.max(1)
        });
        at.map(|at| BUCKETS_US.get(at).copied().unwrap_or(u64::MAX))
    }
}

/// What a node has measured since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metrics {
    /// This machine's clock, in milliseconds since 1970.
    pub now_ms: u64,
    pub version: String,
    pub disk_free_bytes: u64,
    /// How much memory this machine has for the state.
    pub state_bytes_max: u64,
    /// Reads, from arrival to answer.
    pub reads: Histogram,
    /// Changes, from arrival to answer.
    pub changes: Histogram,
    /// How many requests were refused, for any reason.
    pub refused: u64,
    /// How many of those were refused for lack of permission.
    pub denied: u64,
    /// Log writes, including the sync.
    pub log: Histogram,
    /// Batches, from being ordered here to being stored by a majority.
    pub commit: Histogram,
    /// Applying committed entries.
    pub apply: Histogram,
    /// The slowest recent requests, slowest first.
    #[serde(deserialize_with = "list::at_most::<_, _, SLOW_MAX>")]
    pub slow: Vec<SlowRequest>,
    /// Changes, from arrival until they are ordered.
    pub queue: Histogram,
    pub counts: Counts,
    /// The users who have cost this node most, the costliest first.
    #[serde(deserialize_with = "list::at_most::<_, _, COSTLIEST_MAX>")]
    pub costliest: Vec<UserCost>,
    #[serde(with = "crate::since::Since::<22>")]
    pub quotas: Vec<QuotaUsage>,
}

/// A quota, and how much of it is used in one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaUsage {
    pub prefix: String,
    pub bytes_max: u64,
    /// The bytes of keys, values and headers, and a constant for each key.
    pub bytes: u64,
    pub keys: u64,
}

/// What one user has cost a node since it started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCost {
    pub user: Name,
    /// The work for the user's reads and changes. One unit is the time it takes to hash one byte.
    pub work: u64,
    /// The memory that the user's leases and stored answers take now.
    pub bytes: u64,
}

/// Counters and levels for Prometheus.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// Answered requests: the operation, the outcome, and how many.
    #[serde(deserialize_with = "list::at_most::<_, _, REQUEST_COUNTS_MAX>")]
    pub requests: Vec<(String, String, u64)>,
    /// How often it saw another node become the coordinator.
    pub elections: u64,
    /// The watches that wait here now.
    pub watchers: u64,
    /// The leases in its state now.
    pub leases: u64,
    /// The cluster's limit for the state: the setting, or the memory of the smallest machine.
    pub state_bytes_max: u64,
}

/// A slow request and its phases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// When it was answered, in milliseconds since 1970.
    pub at_ms: u64,
    /// The kind of request and the start of its first key.
    pub what: String,
    pub total_us: u64,
    /// The time until it was ordered.
    pub queue_us: u64,
    /// Then, until a majority had it on disk.
    pub commit_us: u64,
    /// Then, until it was applied and answered.
    pub apply_us: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_in_the_first_bucket_that_reaches_it() {
        let mut histogram = Histogram::default();
        for us in [0, 100, 101, 10_000_000, u64::MAX] {
            histogram.record(us);
        }
        let counts = histogram.counts;
        assert_eq!(histogram.quantile_us(0.4), Some(100));
        assert_eq!(histogram.quantile_us(0.5), Some(250));
        assert_eq!(Histogram::default().quantile_us(0.5), None);
        assert_eq!((counts[0], counts[1], counts[15], counts[16]), (2, 1, 1, 1));
    }
}
