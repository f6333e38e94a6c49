//! Counts requests, errors and latencies, and reports them as text or JSON.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_admin::json::to_json;
use quorate_client::Error;
use serde::Serialize;
use serde_json::Value as Json;

use super::PREFIX;
use crate::args::{Bench, Workload};
use quorate_cli_io::exit::Code;
use quorate_cli_io::output::table;
use quorate_protocol::units::counted;

const QUANTILES: [(&str, f64); 5] =
    [("p50", 0.5), ("p90", 0.9), ("p99", 0.99), ("p99.9", 0.999), ("p99.99", 0.9999)];

/// Histograms range from a microsecond to over an hour, with three significant digits.
const NS_MIN: u64 = 1_000;
const NS_MAX: u64 = 4_000 * 1_000_000_000;
const DIGITS: u8 = 3;

/// The results of all reads, or of all writes.
#[derive(Clone, Debug)]
pub(crate) struct KindTally {
    /// The latencies of successful requests, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    pub(crate) failed: u64,
    /// The number of requests that succeeded during the measurement.
    pub(crate) answered_in_time: u64,
}

/// The results of the measurement, from `begin` to `end`.
///
/// Latency includes every request that *started* in that time, even if it was answered later: otherwise the slowest
/// would be missing. Throughput includes every request that was *answered* in that time.
#[derive(Clone, Debug)]
pub(crate) struct Measurements {
    begin: Instant,
    pub(crate) end: Instant,
    pub(crate) reads: KindTally,
    pub(crate) writes: KindTally,
    /// The number of requests in flight.
    pub(crate) unanswered: u64,
    pub(crate) last_error: Option<String>,
}

impl Measurements {
    pub(crate) fn new(begin: Instant, end: Instant) -> Self {
        let latency = Histogram::new_with_bounds(NS_MIN, NS_MAX, DIGITS);
        let latency = latency.expect("the bounds are in order");
        let none = KindTally { latency, failed: 0, answered_in_time: 0 };
        Self { begin, end, reads: none.clone(), writes: none, unanswered: 0, last_error: None }
    }

    /// Counts a request that is no longer in flight.
    pub(crate) fn count(
        &mut self,
        is_read: bool,
        start: Instant,
        ended: Instant,
        error: Option<&Error>,
    ) {
        self.unanswered -= 1;
        let is_in = |at: Instant| self.begin <= at && at < self.end;
        let started_in_time = is_in(start);
        let ended_in_time = is_in(ended);
        let counted = if is_read { &mut self.reads } else { &mut self.writes };
        counted.answered_in_time += u64::from(error.is_none() && ended_in_time);
        if !started_in_time {
            return;
        }
        match error {
            None => {
                let latency = u64::try_from((ended - start).as_nanos()).unwrap_or(u64::MAX);
                counted.latency.saturating_record(latency);
            }
            Some(error) => {
                counted.failed += 1;
                self.last_error = Some(error.to_string());
            }
        }
    }

    /// Ends the measurement early.
    pub(crate) fn end_early(&mut self, now: Instant) {
        self.end = self.end.min(now.max(self.begin));
    }

    /// The length of the measurement.
    pub(crate) fn time(&self) -> Duration {
        self.end - self.begin
    }

    pub(crate) fn failed(&self) -> u64 {
        self.reads.failed + self.writes.failed
    }

    /// Returns the number of successful requests.
    pub(crate) fn answered(&self) -> u64 {
        self.reads.latency.len() + self.writes.latency.len()
    }
}

#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) plan: Bench,
    pub(crate) tally: Measurements,
    pub(crate) interrupted: bool,
}

#[derive(Serialize)]
struct ReportJson<'a> {
    quorate: &'static str,
    workload: WorkloadJson,
    clients: u32,
    connections: u32,
    level: String,
    timeout_ms: u64,
    warmup_ms: u64,
    duration_ms: u64,
    measured_ms: u64,
    interrupted: bool,
    rate: Option<u32>,
    never_sent: u64,
    requests: BTreeMap<String, RequestsJson>,
    unanswered: u64,
    last_error: Option<&'a str>,
}

#[derive(Serialize)]
struct WorkloadJson {
    name: String,
    reads_percent: u8,
    value_bytes: u32,
    keys: u32,
    key_prefix: &'static str,
}

#[derive(Serialize)]
struct RequestsJson {
    answered: u64,
    per_second: u64,
    failed: u64,
    latency_us: Option<LatencyJson>,
}

impl Report {
    /// Returns the exit code, which is `Unavailable` if all requests failed.
    pub(crate) fn code(&self) -> Code {
        let all_failed = self.tally.answered() == 0 && self.tally.failed() > 0;
        if all_failed { Code::Unavailable } else { Code::Done }
    }

    /// The results of reads, writes, or both, with their names.
    fn kinds(&self) -> Vec<(&'static str, &KindTally)> {
        let reads = ("reads", &self.tally.reads);
        let writes = ("writes", &self.tally.writes);
        match self.plan.reads_percent() {
            _ if self.plan.workload == Workload::Transfer => vec![("transfers", writes.1)],
            0 => vec![writes],
            100 => vec![reads],
            _ => vec![reads, writes],
        }
    }

    fn per_second(&self, answered: u64) -> u64 {
        (answered as f64 / self.tally.time().as_secs_f64()).round() as u64
    }

    /// Returns the number of open-loop requests that were due but never sent because all clients were busy.
    fn never_sent(&self) -> u64 {
        let Measurements { unanswered, .. } = self.tally;
        let due = f64::from(self.plan.rate.unwrap_or(0)) * self.tally.time().as_secs_f64();
        (due as u64).saturating_sub(self.tally.answered() + self.tally.failed() + unanswered)
    }

    pub(crate) fn text(&self) -> String {
        let Self { plan, tally, interrupted } = self;
        let reads = plan.reads_percent();
        let keys = plan.keys;
        let bytes = plan.value_bytes;
        let requests = match plan.workload {
            Workload::Transfer => counted(keys, "key"),
            _ => {
                format!("{reads}% reads, {keys}, {bytes}-byte values", keys = counted(keys, "key"))
            }
        };
        let mut text = format!(
            "{:?}: {requests}, {}, {}, level {:?}\nmeasured for {:.2?} after a warm-up of {:?}{}\n",
            plan.workload,
            counted(plan.clients, "client"),
            counted(plan.connections(), "connection"),
            plan.consistency.level,
            tally.time(),
            plan.warmup,
            if *interrupted { ", then interrupted" } else { "" },
        );
        text += &match plan.rate {
            None => {
                "closed loop: each client waits for a response before its next request; latency is \
                 measured from sending\n"
                    .to_owned()
            }
            Some(rate) => format!(
                "open loop at {rate} per second; latency is measured from each request's scheduled start\n",
                rate = counted(rate, "request")
            ),
        };
        let head = ["", "succeeded", "per second"].into_iter();
        let head = head.chain(QUANTILES.map(|(name, _)| name)).chain(["max", "failed"]);
        let mut rows = vec![head.map(str::to_owned).collect()];
        for (name, counted) in self.kinds() {
            let KindTally { latency, failed, answered_in_time } = counted;
            let show = |ns| match latency.is_empty() {
                true => "-".to_owned(),
                false => format!("{:.2?}", Duration::from_nanos(ns)),
            };
            let per_second = self.per_second(*answered_in_time);
            let mut row = vec![name.to_owned(), latency.len().to_string(), per_second.to_string()];
            row.extend(QUANTILES.map(|(_, at)| show(latency.value_at_quantile(at))));
            row.extend([show(latency.max()), failed.to_string()]);
            rows.push(row);
        }
        text += &format!("\n{}\n", table(&rows));
        if let Some(error) = &tally.last_error {
            text += &format!("last error: {error}\n");
        }
        if tally.unanswered > 0 {
            text += &format!(
                "stopped waiting for {} without a response\n",
                counted(tally.unanswered, "request")
            );
        }
        if self.never_sent() > 0 {
            text += &format!(
                "THE REQUESTED RATE WAS NOT REACHED: {} could not be sent, so the real latencies are \
                 higher. Lower --rate, or raise --clients if the cluster is not the bottleneck\n",
                counted(self.never_sent(), "scheduled request")
            );
        }
        text + &format!(
            "the keys under {PREFIX} remain in the store; delete them with `quorate bench --clean`\n"
        )
    }

    pub(crate) fn json(&self) -> Json {
        let Self { plan, tally, interrupted } = self;
        let ms = |time: Duration| time.as_millis() as u64;
        let name = |of: &dyn std::fmt::Debug| format!("{of:?}").to_lowercase();
        let requests = self.kinds().into_iter().map(|(name, counted)| {
            let per_second = self.per_second(counted.answered_in_time);
            let requests = RequestsJson {
                answered: counted.latency.len(),
                per_second,
                failed: counted.failed,
                latency_us: latency_us(counted),
            };
            (name.to_owned(), requests)
        });
        to_json(ReportJson {
            quorate: env!("CARGO_PKG_VERSION"),
            workload: WorkloadJson {
                name: name(&plan.workload),
                reads_percent: plan.reads_percent(),
                value_bytes: plan.value_bytes,
                keys: plan.keys,
                key_prefix: PREFIX,
            },
            clients: plan.clients,
            connections: plan.connections(),
            level: name(&plan.consistency.level),
            timeout_ms: ms(plan.timeout),
            warmup_ms: ms(plan.warmup),
            duration_ms: ms(plan.duration),
            measured_ms: ms(tally.time()),
            interrupted: *interrupted,
            rate: plan.rate,
            never_sent: self.never_sent(),
            requests: requests.collect(),
            unanswered: tally.unanswered,
            last_error: tally.last_error.as_deref(),
        })
    }
}

#[derive(Serialize)]
struct LatencyJson {
    mean: f64,
    max: f64,
    #[serde(flatten)]
    quantiles: BTreeMap<&'static str, f64>,
}

/// Returns the latency statistics in microseconds, or `None` if no request succeeded.
fn latency_us(KindTally { latency, .. }: &KindTally) -> Option<LatencyJson> {
    let us = |ns| ns as f64 / 1_000.0;
    (!latency.is_empty()).then(|| LatencyJson {
        mean: latency.mean() / 1_000.0,
        max: us(latency.max()),
        quantiles: QUANTILES.map(|(name, at)| (name, us(latency.value_at_quantile(at)))).into(),
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    /// Creates the report of a one-second run with latencies of 1 to 100 ms and one failed request.
    fn report(args: &[&str]) -> Report {
        let args = Cli::parse_from([&["quorate", "bench", "--duration", "1s"], args].concat());
        let Command::Bench(plan) = args.command else { panic!("a bench") };
        let begin = Instant::now();
        let mut tally = Measurements::new(begin, begin + plan.duration);
        let error = Error::Unavailable { why: "away".to_owned() };
        for n in 0..=100 {
            tally.unanswered += 1;
            let error = (n == 0).then_some(&error);
            tally.count(false, begin, begin + Duration::from_millis(n), error);
        }
        Report { plan, tally, interrupted: false }
    }

    #[test]
    fn a_report_has_percentiles_and_errors() {
        let text = report(&[]).text();
        let writes = text.lines().find(|line| line.starts_with("writes")).unwrap();
        let cells: Vec<_> = writes.split_whitespace().collect();
        assert_eq!((cells[1], cells[2], cells[9]), ("100", "100", "1"), "{text}");
        assert!(cells[3].starts_with("50.0") && cells[8].starts_with("100.0"), "{text}");
        assert!(text.contains("last error: unavailable: away\n"), "{text}");
    }

    #[test]
    fn a_missed_rate_is_reported() {
        assert_eq!(report(&["--rate", "101"]).never_sent(), 0);
        let text = report(&["--rate", "300"]).text();
        assert!(text.contains("199 scheduled requests could not be sent"), "{text}");
    }

    #[test]
    fn late_answers_and_failures_count() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let mut tally = Measurements::new(at(100), at(200));
        let mut count = |start, ended, error: Option<&Error>| {
            tally.unanswered += 1;
            tally.count(false, at(start), at(ended), error);
        };
        // Started in the warm-up, answered in time.
        count(99, 101, None);
        // Started in time, answered long after the end.
        count(199, 499, None);
        count(150, 150, Some(&Error::Unavailable { why: "away".to_owned() }));
        let Measurements { writes, last_error, .. } = tally;
        assert_eq!((writes.latency.len(), writes.answered_in_time, writes.failed), (1, 1, 1));
        assert!(writes.latency.max().abs_diff(300_000_000) <= 300_000, "{}", writes.latency.max());
        assert_eq!(last_error.as_deref(), Some("unavailable: away"));
    }
}
