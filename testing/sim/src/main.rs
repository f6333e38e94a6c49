//! `quorate-sim`: runs seeds and reports violations.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use quorate_sim::{Subject, count_costs, run_one, run_seeds};

/// Simulates whole clusters under faults, one seed each, and checks their guarantees.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim", version)]
struct Args {
    /// Simulate MQTT brokers and devices instead of a cluster.
    #[arg(long)]
    mqtt: bool,
    /// Simulate two to four shards and their clients instead of a cluster.
    #[arg(long, conflicts_with = "mqtt")]
    shards: bool,
    /// Simulate a ledger with Byzantine machines instead of a cluster.
    #[arg(long, conflicts_with_all = ["mqtt", "shards"])]
    ledger: bool,
    /// Simulate spools and sinks instead of a cluster.
    #[arg(long, conflicts_with_all = ["mqtt", "shards", "ledger"])]
    sites: bool,
    /// Simulate an archive instead of a cluster.
    #[arg(long, conflicts_with_all = ["mqtt", "shards", "ledger", "sites"])]
    archive: bool,
    /// With --shards: run this number of shards once, and count the messages and bytes of common operations.
    #[arg(long, value_name = "SHARDS", num_args = 1.., requires = "shards", value_parser = clap::value_parser!(u32).range(3..=256))]
    costs: Vec<u32>,
    /// The number of seeds to run.
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    start: u64,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "start"])]
    seed: Option<u64>,
    /// Write a trace of that seed to this file; `-` is standard output.
    #[arg(long, value_name = "FILE", requires = "seed")]
    trace: Option<PathBuf>,
    /// The number of seeds to run in parallel [default: the number of cores].
    #[arg(long)]
    jobs: Option<usize>,
    /// Continue after the first violation.
    #[arg(long)]
    keep_going: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    if !args.costs.is_empty() {
        return print_costs(&args.costs, args.seed.unwrap_or(args.start));
    }
    match args.seed {
        Some(seed) => run_single(args.subject(), seed, args.trace),
        None => run_batch(&args),
    }
}

impl Args {
    fn subject(&self) -> Subject {
        match self {
            Self { mqtt: true, .. } => Subject::Mqtt,
            Self { shards: true, .. } => Subject::Shards,
            Self { ledger: true, .. } => Subject::Ledger,
            Self { sites: true, .. } => Subject::Sites,
            Self { archive: true, .. } => Subject::Archive,
            _ => Subject::Cluster,
        }
    }

    fn jobs(&self) -> usize {
        let cores = || std::thread::available_parallelism().ok().map(usize::from);
        self.jobs.or_else(cores).unwrap_or(1)
    }

    fn range(&self) -> Range<u64> {
        self.start..self.start.saturating_add(self.seeds)
    }
}

/// Silences panic messages, which would come from all threads at once. Panics become violations, and are printed at the
/// end.
fn silence_panics() {
    std::panic::set_hook(Box::new(|_| {}));
}

fn print_costs(counts: &[u32], seed: u64) -> ExitCode {
    println!("| shards | work | messages | bytes |\n| ---: | --- | ---: | ---: |");
    for shards in counts {
        match count_costs(*shards, seed) {
            Ok(costs) => {
                for (work, traffic) in costs {
                    println!("| {shards} | {work} | {} | {} |", traffic.messages, traffic.bytes);
                }
            }
            Err(violation) => {
                println!("{shards} shards, seed {seed}: {}: {}", violation.checker, violation.what);
                return ExitCode::FAILURE;
            }
        }
    }
    ExitCode::SUCCESS
}

fn run_single(subject: Subject, seed: u64, trace_file: Option<PathBuf>) -> ExitCode {
    let (figures, violation, trace) = run_one(subject, seed, trace_file.is_some());
    if let (Some(path), Some(trace)) = (trace_file, trace) {
        if path.as_os_str() == "-" {
            print!("{trace}");
        } else if let Err(why) = std::fs::write(&path, trace) {
            eprintln!("cannot write {}: {why}; give --trace another path", path.display());
            return ExitCode::from(2);
        }
    }
    println!("{figures}");
    match violation {
        None => {
            println!("seed {seed}: no violation");
            ExitCode::SUCCESS
        }
        Some(violation) => {
            println!("seed {seed}: {}: {}", violation.checker, violation.what);
            ExitCode::FAILURE
        }
    }
}

fn run_batch(args: &Args) -> ExitCode {
    let jobs = args.jobs();
    let seeds = args.range();
    let begun = Instant::now();
    silence_panics();
    let batch = run_seeds(args.subject(), seeds.clone(), jobs, !args.keep_going);
    let took = begun.elapsed().as_secs_f64();
    for failed in &batch.failed {
        println!("seed {}: {}: {}", failed.seed, failed.violation.checker, failed.violation.what);
        println!("replay: {}", args.subject().replay(failed.seed));
    }
    println!("{}", batch.figures);
    println!(
        "{} seeds from {} in {took:.1} s ({:.0} a minute on {jobs} threads): {} violations",
        batch.figures.seeds,
        seeds.start,
        batch.figures.seeds as f64 * 60.0 / took.max(0.001),
        batch.failed.len(),
    );
    if batch.failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
