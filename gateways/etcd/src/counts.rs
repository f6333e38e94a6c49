//! Counts gRPC calls, under the metric names that etcd's alerts and dashboards use.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_metrics::{Buckets, Scrape};
use quorate_transport::sync::Mutex;

/// The upper bounds of the histogram buckets, in seconds.
const BUCKETS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The names of gRPC's status codes.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// Call counts by method path. A stream is counted when it is opened or refused.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<BTreeMap<&'static str, OfMethod>>);

#[derive(Debug, Default)]
struct OfMethod {
    by_code: [u64; CODES.len()],
    /// The latency histogram. The last element counts calls that are slower than every bucket.
    by_time: [u64; BUCKETS.len() + 1],
    time: Duration,
}

impl Counts {
    pub(crate) fn note(&self, path: &'static str, code: usize, took: Duration) {
        let mut methods = self.0.lock();
        let method = methods.entry(path).or_default();
        method.by_code[code] += 1;
        method.by_time[BUCKETS.partition_point(|end| *end < took.as_secs_f64())] += 1;
        method.time += took;
    }

    /// Adds the counts to `scrape`. `kind` gives the `grpc_type` of a path.
    pub(crate) fn render(&self, scrape: &mut Scrape, kind: impl Fn(&str) -> &'static str) {
        let mut handled = Vec::new();
        let mut times = Vec::new();
        for (path, counts) in &*self.0.lock() {
            let (service, method) = path[1..].split_once('/').unwrap_or_default();
            let labels = vec![
                ("grpc_method", method.to_owned()),
                ("grpc_service", service.to_owned()),
                ("grpc_type", kind(path).to_owned()),
            ];
            for (code, count) in
                CODES.into_iter().zip(counts.by_code).filter(|(_, count)| *count > 0)
            {
                let mut with_code = vec![("grpc_code", code.to_owned())];
                with_code.extend_from_slice(&labels);
                handled.push((with_code, count));
            }
            times
                .push((labels, Buckets::new(&BUCKETS, &counts.by_time, counts.time.as_secs_f64())));
        }
        scrape.counters(
            "grpc_server_handled_total",
            "Number of completed gRPC calls and opened streams.",
            handled,
        );
        scrape.histograms(
            "grpc_server_handling_seconds",
            "Time from the start of a gRPC call to the start of its response.",
            times,
        );
    }
}
