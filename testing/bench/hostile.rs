//! Measures what a hostile machine of a ledger costs: the latency of a write under each attack, against the latency with
//! that machine down.
//!
//! ```text
//! cargo build --release -p quorate-ledger-cli && cargo bench -p quorate-system-tests --bench hostile
//! ```

#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "a benchmark prints, and may panic")]

#[path = "../system/ledger/hostile.rs"]
mod hostile;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use hostile::{Attack, Hostile};
use quorate_ledger::{Ledger, LedgerFile, Options, SecretKey};

const DURATION: Duration = Duration::from_secs(8);

/// A local ledger, which is stopped when this value is dropped.
struct Local(tempfile::TempDir);

impl Local {
    fn run(&self, args: &[&str]) {
        let mut command = Command::new(quorate_harness::executable("quorate-ledger"));
        assert!(command.args(args).current_dir(&self.0).output().unwrap().status.success());
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(Path::new(".quorate").join(name))).unwrap()
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.run(&["down"]);
    }
}

/// Writes one value after another, and returns the mean, p50 and p99 of the latency in milliseconds.
async fn measure(ledger: &Ledger) -> [f64; 3] {
    let mut latencies = Vec::new();
    let end = Instant::now() + DURATION;
    while Instant::now() < end {
        let begun = Instant::now();
        ledger.write("key", vec![0; 100], Options::default()).await.unwrap();
        latencies.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    latencies.sort_by(f64::total_cmp);
    let count = latencies.len();
    [
        latencies.iter().sum::<f64>() / count as f64,
        latencies[count / 2],
        latencies[count * 99 / 100],
    ]
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let local = Local(tempfile::tempdir().unwrap());
    local.run(&["up", "--detach"]);
    local.run(&["kill", "4"]);
    let file = LedgerFile::from_json(&local.read("ledger.json")).unwrap();
    let key = SecretKey::from_text(&local.read("machine-4/key")).unwrap();
    let ledger = Ledger::new(file.clone(), SecretKey::from_text(&local.read("writer.key")));
    println!(
        "| the fourth machine | mean | p50 | p99 | mean against down |\n| --- | --- | --- | --- | --- |"
    );
    let down = measure(&ledger).await;
    let print = |name: &str, [mean, p50, p99]: [f64; 3]| {
        println!("| {name} | {mean:.1} ms | {p50:.1} ms | {p99:.1} ms | {:.2}x |", mean / down[0]);
    };
    print("down", down);
    for attack in Attack::ALL {
        let hostile = Hostile::start(file.clone(), key.clone(), attack);
        let figures = measure(&ledger).await;
        assert!(hostile.is_under_way());
        print(&format!("{attack:?}"), figures);
    }
}
