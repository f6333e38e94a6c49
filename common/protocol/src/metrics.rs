//! The metrics that a node reports: latencies, refusals and slow requests.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use crate::access::Name;
use crate::list;

/// The upper bounds of the buckets of a [`Histogram`], in microseconds. One additional bucket counts all larger values.
pub const BUCKETS_US: [u64; 16] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000,
];

/// The number of slow requests that a node keeps.
pub const SLOW_MAX: usize = 20;

/// The maximum number of users in the list of users who cause the most work.
pub const COSTLIEST_MAX: usize = 5;

/// The maximum number of quotas in a node's metrics.
pub const FULLEST_MAX: usize = 256;

/// The limit on the list of request counts. It exceeds the number of possible pairs of operation and outcome.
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

    /// Returns the measurements that were added since this histogram was `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        let counts = std::array::from_fn(|at| self.counts[at] - earlier.counts[at]);
        Self { counts, sum_us: self.sum_us - earlier.sum_us }
    }

    /// Returns an upper bound for a quantile such as 0.99, or `None` if there are no measurements. A quantile beyond
    /// the last bucket counts as that bucket's end.
    #[must_use]
    pub fn quantile_us(&self, quantile: f64) -> Option<u64> {
        let total: u64 = self.counts.iter().sum();
        let wanted = (total as f64 * quantile).ceil() as u64;
        let mut sum = 0;
        let at = self.counts.iter().position(|count| {
            sum += count;
            sum >= wanted.max(1)
        });
        at.map(|at| BUCKETS_US[at.min(BUCKETS_US.len() - 1)])
    }
}

/// The metrics that a node has collected since it started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metrics {
    /// This machine's clock, in milliseconds since 1970.
    pub now_ms: u64,
    pub version: String,
    pub disk_free_bytes: u64,
    /// The memory that this machine has available for the state.
    pub state_bytes_max: u64,
    /// The latency of reads, from arrival to response.
    pub reads: Histogram,
    /// The latency of changes, from arrival to response.
    pub changes: Histogram,
    /// The number of requests that were refused, for any reason.
    pub refused: u64,
    /// The number of requests that were refused for lack of permission. `refused` includes them.
    pub denied: u64,
    /// The latency of log writes, including the sync.
    pub log: Histogram,
    /// The time from when this node orders a batch until a majority has stored it.
    pub commit: Histogram,
    /// The time spent applying committed entries.
    pub apply: Histogram,
    /// The slowest recent requests, slowest first.
    #[serde(deserialize_with = "list::at_most::<_, _, SLOW_MAX>")]
    pub slow: Vec<SlowRequest>,
    /// The time that changes wait between arriving and being ordered.
    pub queue: Histogram,
    pub counts: Counts,
    /// The users who have caused the most work on this node, in descending order.
    #[serde(deserialize_with = "list::at_most::<_, _, COSTLIEST_MAX>")]
    pub costliest: Vec<UserCost>,
    /// The work of all users on this node.
    pub work: u64,
    /// The [`FULLEST_MAX`] fullest quotas, sorted by prefix.
    pub quotas: Vec<QuotaUsage>,
    /// The number of all quotas.
    pub quota_count: u64,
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

impl QuotaUsage {
    /// Returns the usage in percent, rounded down. The result can exceed 100 if the quota was lowered.
    #[must_use]
    pub fn percent(&self) -> u64 {
        self.bytes.saturating_mul(100) / self.bytes_max.max(1)
    }
}

/// The resources that one user has consumed on a node since the node started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserCost {
    pub user: Name,
    /// The work for the user's reads and changes. One unit is the time it takes to hash one byte.
    pub work: u64,
    /// The memory that the user's leases and stored answers take now.
    pub bytes: u64,
}

/// Counters and gauges for Prometheus.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counts {
    /// The completed requests, as tuples of operation, outcome and count.
    #[serde(deserialize_with = "list::at_most::<_, _, REQUEST_COUNTS_MAX>")]
    pub requests: Vec<(String, String, u64)>,
    /// The number of times that this node saw another node become the coordinator.
    pub elections: u64,
    /// The number of watches currently waiting on this node.
    pub watchers: u64,
    /// The number of leases currently in this node's state.
    pub leases: u64,
    /// The cluster's limit for the state: the setting, or the memory of the smallest machine.
    pub state_bytes_max: u64,
}

/// A slow request and its phases.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlowRequest {
    /// The time of the response, in milliseconds since 1970.
    pub at_ms: u64,
    /// The kind of request and the start of its first key.
    pub what: String,
    pub total_us: u64,
    /// The time from arrival until the request was ordered.
    pub queue_us: u64,
    /// The time from ordering until a majority had the request on disk.
    pub commit_us: u64,
    /// The time from the commit until the request was applied and answered.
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
        assert_eq!(histogram.quantile_us(1.0), Some(10_000_000));
        assert_eq!(Histogram::default().quantile_us(0.5), None);
        assert_eq!((counts[0], counts[1], counts[15], counts[16]), (2, 1, 1, 1));
    }
}
