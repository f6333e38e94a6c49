//! Counts the calls of gRPC, under the names that etcd's alerts and dashboards use.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use quorate_transport::sync::Mutex;

/// The upper ends of the buckets, in seconds.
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

/// By the path of the method. A stream counts when it is opened or refused.
#[derive(Debug, Default)]
pub(crate) struct Counts(Mutex<BTreeMap<&'static str, OfMethod>>);

#[derive(Debug, Default)]
struct OfMethod {
    by_code: [u64; CODES.len()],
    /// The last one is for slower calls.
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

    /// In the text format of Prometheus. `kind` gives the `grpc_type` of a path.
    pub(crate) fn render(&self, text: &mut String, kind: impl Fn(&str) -> &'static str) {
        let methods = self.0.lock();
        let labels = |path: &str| {
            let (service, method) = path[1..].split_once('/').unwrap_or_default();
            format!("grpc_method={method:?},grpc_service={service:?},grpc_type={:?}", kind(path))
        };
        let name = "grpc_server_handled_total";
        let _ = writeln!(
            text,
            "# HELP {name} Answered calls, and opened streams.\n# TYPE {name} counter"
        );
        for (path, method) in &*methods {
            for (code, count) in CODES.iter().zip(method.by_code).filter(|(_, count)| *count > 0) {
                let _ = writeln!(text, "{name}{{grpc_code={code:?},{}}} {count}", labels(path));
            }
        }
        let name = "grpc_server_handling_seconds";
        let _ = writeln!(
            text,
            "# HELP {name} Calls, until their answer began.\n# TYPE {name} histogram"
        );
        for (path, method) in &*methods {
            let (labels, mut total) = (labels(path), 0);
            for (at, count) in method.by_time.iter().enumerate() {
                total += count;
                let end = BUCKETS.get(at).map_or_else(|| "+Inf".to_owned(), f64::to_string);
                let _ = writeln!(text, "{name}_bucket{{{labels},le={end:?}}} {total}");
            }
            let _ = writeln!(text, "{name}_sum{{{labels}}} {}", method.time.as_secs_f64());
            let _ = writeln!(text, "{name}_count{{{labels}}} {total}");
        }
    }
}
