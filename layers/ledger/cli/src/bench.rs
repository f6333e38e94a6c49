//! `bench`: measures a ledger with closed-loop clients, each of which waits for a response before it sends its next
//! request.
//!
//! The JSON has a subset of the fields of `quorate bench`, so that one script can compare both stores.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Instant;

use futures::future::join_all;
use hdrhistogram::Histogram;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::logging;
use quorate_cli_common::output::{CommandOutput, print_data};
use quorate_client::router::command::{Operation, Put, Txn};
use quorate_client::{Key, Value};
use quorate_ledger::{Error, Ledger};
use serde::Serialize;

use crate::args::{Bench, Workload};
use crate::connect::{FoundLedger, failure};

/// The approximate size of each transaction that fills the store with keys before a read benchmark.
const FILL_BYTES: u32 = 64 << 10;

/// The measured results. Latency covers the requests that start during the measurement, and throughput covers those
/// that finish during it.
struct LedgerMeasurements {
    latency_us: Histogram<u64>,
    answered_in_time: u64,
    failed: u64,
    last_error: Option<String>,
}

#[derive(Serialize)]
struct ReportJson {
    requests: BTreeMap<&'static str, RequestsJson>,
    last_error: Option<String>,
}

#[derive(Serialize)]
struct RequestsJson {
    answered: u64,
    per_second: u64,
    failed: u64,
    latency_us: LatencyJson,
}

#[derive(Serialize)]
struct LatencyJson {
    p50: u64,
    p99: u64,
    max: u64,
}

pub(crate) async fn bench(plan: &Bench) -> Result<Code, Failure> {
    if plan.batch > plan.keys {
        return Err(Failure::usage("--batch must not be larger than --keys"));
    }
    let _trace = logging::trace_only("client", &plan.request.tracing);
    let ledger = FoundLedger::require(&plan.request.ledger.which)?.connect()?;
    // Write at least one key, to check that the ledger accepts these writes.
    let needed = if plan.workload == Workload::Read { plan.keys } else { 1 };
    let step = (FILL_BYTES / plan.value_bytes).clamp(1, 500);
    for first in (0..needed).step_by(step as usize) {
        write(&ledger, plan, first, step.min(needed - first)).await.map_err(failure)?;
    }
    let tally = measure(&ledger, plan).await;
    let all_failed = tally.latency_us.is_empty() && tally.failed > 0;
    report(plan, tally).for_command(plan.request.format()).map(print_data).transpose()?;
    Ok(if all_failed { Code::Unavailable } else { Code::Done })
}

async fn measure(ledger: &Ledger, plan: &Bench) -> LedgerMeasurements {
    let begin = Instant::now() + plan.warmup;
    let measured = begin..begin + plan.duration;
    let count = if plan.workload == Workload::Read { 1 } else { plan.batch };
    let latency_us = Histogram::new(3).expect("three digits are within its limit");
    let tally = RefCell::new(LedgerMeasurements {
        latency_us,
        answered_in_time: 0,
        failed: 0,
        last_error: None,
    });
    let next_key = Cell::new(0);
    let client = |_| async {
        while Instant::now() < measured.end {
            let first = next_key.replace((next_key.get() + count) % plan.keys);
            let started = Instant::now();
            let outcome = match plan.workload {
                Workload::Write => write(ledger, plan, first, count).await,
                Workload::Read => ledger.read(key(first), plan.request.options()).await.map(drop),
            };
            let ended = Instant::now();
            let mut tally = tally.borrow_mut();
            if outcome.is_ok() && measured.contains(&ended) {
                tally.answered_in_time += u64::from(count);
            }
            match outcome {
                _ if !measured.contains(&started) => {}
                Ok(()) => {
                    let micros = (ended - started).as_micros() as u64;
                    tally.latency_us.record_n(micros, count.into()).expect("it grows as needed");
                }
                Err(error) => {
                    tally.failed += u64::from(count);
                    tally.last_error = Some(error.to_string());
                }
            }
        }
    };
    join_all((0..plan.clients).map(client)).await;
    tally.into_inner()
}

async fn write(ledger: &Ledger, plan: &Bench, first: u32, count: u32) -> Result<(), Error> {
    let value = Value::from(vec![b'x'; plan.value_bytes as usize]);
    let put = |number| Operation::Put(Put::of(key(number % plan.keys), value.clone()));
    let puts: Vec<_> = (first..first + count).map(put).collect();
    ledger.txn(Txn::of(puts), plan.request.options()).await.map(drop)
}

fn key(number: u32) -> Key {
    format!("bench/{number:08}").into()
}

fn report(plan: &Bench, tally: LedgerMeasurements) -> CommandOutput {
    let LedgerMeasurements { latency_us, answered_in_time, failed, last_error } = tally;
    let kind = if plan.workload == Workload::Read { "reads" } else { "writes" };
    let per_second = (answered_in_time as f64 / plan.duration.as_secs_f64()).round() as u64;
    let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| latency_us.value_at_quantile(quantile));
    let mut text = format!(
        "{per_second} {kind} per second; p50 {p50} µs, p99 {p99} µs, max {max} µs; {failed} failed"
    );
    if let Some(error) = &last_error {
        text += &format!("\nlast error: {error}");
    }
    let answered = latency_us.len();
    let requests =
        RequestsJson { answered, per_second, failed, latency_us: LatencyJson { p50, p99, max } };
    CommandOutput::text(
        text,
        ReportJson { requests: BTreeMap::from([(kind, requests)]), last_error },
    )
}
