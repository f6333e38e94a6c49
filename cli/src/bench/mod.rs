//! `quorate bench`: measures the throughput and latency of a cluster.
//!
//! * `load`: sends the requests; `report`: counts them, and prints the results.
//!
//! A run has these steps:
//!
//! 1. Write one key, to check that the cluster accepts it.
//! 2. Write all keys, if the workload reads.
//! 3. Warm up.
//! 4. Measure.
//! 5. Wait for the requests in flight, whose latency also counts.
//!
//! A report never shows the mean latency without percentiles, or the throughput without the error count.

mod load;
mod report;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_client::Error;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Delete, Operation, Range, Txn};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::args::{Bench, Workload};
use load::{Load, LoadRun};
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_data, print_message, progress};
use quorate_cli_io::process::raise_open_files;
use quorate_cli_io::signals::Signals;
use quorate_protocol::units::counted;
use report::Report;

/// The prefix of all keys that a benchmark writes.
const PREFIX: &str = "bench/";

/// The grace period for sending overdue requests after the run ends, and for awaiting responses after an interrupt.
const GRACE: Duration = Duration::from_secs(1);

/// Runs a benchmark and prints its report.
pub(crate) async fn bench(plan: Bench) -> Result<Code, Failure> {
    check(&plan)?;
    let target = ClusterTarget::with_login(&plan.connect)?;
    if plan.clean {
        return clean(&target, plan.timeout).await;
    }
    let mut signals = Signals::listen(&[Signal::INT])?;
    let prepared = tokio::select! {
        prepared = prepare(plan, &target) => prepared,
        _ = signals.next() => Err(interrupted_early()),
    };
    progress("");
    let measured = measure(prepared?, &mut signals).await;
    progress("");
    let report = measured?;
    match report.plan.output.format() {
        Format::Text => {
            print_data(report.text())?;
            if cfg!(debug_assertions) {
                print_message(
                    "warning: this is a debug build, which is slow; for meaningful results, build with \
                     `cargo build --release`",
                );
            }
        }
        Format::Json => print_data(format!("{}\n", report.json()))?,
    }
    Ok(report.code())
}

/// Checks for conflicting arguments that clap cannot detect.
fn check(plan: &Bench) -> Result<(), Failure> {
    if plan.reads.is_some() && !matches!(plan.workload, Workload::Mixed | Workload::Zipf) {
        return Err(Failure::usage(
            "--reads applies only to the mixed and zipf workloads; omit it, or add --workload mixed",
        ));
    }
    let allows_batch = plan.workload != Workload::Transfer && plan.batch <= plan.keys;
    if plan.batch > 1 && !allows_batch {
        return Err(Failure::usage(
            "--batch cannot be used with --workload transfer, and must not exceed --keys",
        ));
    }
    let connections = plan.connections();
    if connections > plan.clients {
        return Err(Failure::usage(format!(
            "--connections {connections} exceeds the number of clients; use --clients {connections} or \
             more, or fewer connections"
        )));
    }
    Ok(())
}

/// Deletes the keys of earlier runs.
async fn clean(target: &ClusterTarget, timeout: Duration) -> Result<Code, Failure> {
    let delete = Txn::of([Operation::Delete(Delete::of(Range::prefix(&PREFIX.into())))]);
    let options = ChangeOptions::default().timeout(timeout);
    let committed = target.connect(timeout).await?.txn_with(delete, options).await?;
    print_message(&format!(
        "deleted {} with the prefix {PREFIX}",
        counted(committed.result.deleted(), "key")
    ));
    Ok(Code::Done)
}

/// Connects, tries one write, and writes all keys if the workload reads.
async fn prepare(plan: Bench, target: &ClusterTarget) -> Result<Arc<Load>, Failure> {
    let timeout = plan.timeout;
    let connections = plan.connections();
    let mut load = Load::new(plan, target.connect(timeout).await?);
    load.write_first(0).await.map_err(explain)?;

    raise_open_files();
    progress("connecting");
    for _ in 1..connections {
        load.clients.push(target.connect(timeout).await?);
    }
    let load = Arc::new(load);
    if load.plan.reads_percent() > 0 {
        progress("writing the keys");
        load.write_all().await.map_err(explain)?;
    }
    Ok(load)
}

/// Explains why the first requests may have failed.
fn explain(error: Error) -> Failure {
    let hint = match &error {
        Error::Refused(refused) if refused.is_permanent() => {
            "the benchmark writes keys with the prefix bench/; check that key_pattern and your \
             permissions allow those keys, and that --value-bytes is within the cluster's limit"
        }
        _ => {
            "check with `quorate status` that the cluster is available; a busy cluster may need a \
             longer --timeout"
        }
    };
    Failure::from(error).hint(hint)
}

fn interrupted_early() -> Failure {
    Failure::unavailable("interrupted before anything was measured")
}

/// Runs all clients and collects the results. The first interrupt ends the measurement, and the second abandons the
/// requests in flight.
async fn measure(load: Arc<Load>, signals: &mut Signals) -> Result<Report, Failure> {
    progress("measuring");
    let run = LoadRun::begin(load);
    let mut clients = run.clients();
    let mut ended = pin!(async {
        while let Some(client) = clients.join_next().await {
            client.expect("no client panics");
        }
    });
    let interrupted = tokio::select! {
        () = &mut ended => false,
        _ = signals.next() => true,
    };
    if interrupted {
        run.tally().end_early(Instant::now());
        tokio::select! {
            _ = timeout(GRACE, ended) => {}
            _ = signals.next() => {}
        }
    }
    let tally = run.tally().clone();
    if tally.time().is_zero() {
        return Err(interrupted_early());
    }
    Ok(Report { plan: run.load.plan.clone(), tally, interrupted })
}
