//! Runs `quorate bench` against real processes. The tests check its output format and exit codes, but not the measured
//! performance.

use std::process::Output;

use quorate_harness::{Detached, quorate, run_ok, stderr, stdout, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

fn cluster() -> Detached {
    Detached::start(&["--temporary", "--nodes", "3"])
}

fn run(cluster: &Detached, args: &[&str]) -> Output {
    quorate(cluster.dir(), &[&["bench"], args].concat()).output().unwrap()
}

#[track_caller]
fn json(output: &Output) -> Json {
    serde_json::from_str(&stdout(output)).unwrap_or_else(|_| panic!("{}", stderr(output)))
}

/// The value of a key.
fn read(cluster: &Detached, key: &str) -> Option<String> {
    let output = quorate(cluster.dir(), &["read", key]).output().unwrap();
    output.status.success().then(|| stdout(&output).trim_end().to_owned())
}

#[test]
fn a_bench_reports_its_results_and_leaves_other_keys_alone() {
    let cluster = cluster();
    run_ok(cluster.dir(), &["write", "mine", "precious"]);
    let short = ["--duration", "3s", "--warmup", "100ms", "--clients", "8", "--keys", "200"];
    let output = run(&cluster, &[&short[..], &["--workload", "mixed", "-o", "json"]].concat());
    assert_eq!(output.status.code(), Some(0), "{}{}", stdout(&output), stderr(&output));
    assert_eq!(stderr(&output), "", "progress is for terminals only");
    let json = json(&output);
    for kind in ["reads", "writes"] {
        assert!(json["requests"][kind]["answered"].as_u64().unwrap() > 0, "{json}");
    }

    let open = ["--workload", "zipf", "--level", "stale", "--connections", "1", "--rate", "50"];
    let output = run(&cluster, &[&short[..], &open].concat());
    assert_eq!(output.status.code(), Some(0), "{}{}", stdout(&output), stderr(&output));
    for said in ["scheduled start", "1 connection, level Stale", "--clean"] {
        assert!(stdout(&output).contains(said), "{said}: {}", stdout(&output));
    }
    let output = run(&cluster, &["--clean"]);
    assert_eq!(stderr(&output), "deleted 200 keys with the prefix bench/\n");
    assert_eq!(read(&cluster, "bench/00000007"), None);

    let transfer = ["--workload", "transfer", "--keys", "2", "--clients", "1", "-o", "json"];
    let output = run(&cluster, &[&transfer[..], &["--duration", "3s", "--warmup", "0"]].concat());
    assert!(self::json(&output)["requests"]["transfers"]["answered"].as_u64().unwrap() > 0);
    let balance = |key| read(&cluster, key).unwrap().parse::<i64>().unwrap();
    assert_eq!(balance("bench/a/00000000"), -balance("bench/b/00000000"));
    assert_eq!(read(&cluster, "mine").as_deref(), Some("precious"));
}

#[test]
fn an_interrupted_bench_prints_its_results_so_far() {
    let cluster = cluster();
    let args = ["bench", "--duration", "60m", "--warmup", "0", "--keys", "4", "-o", "json"];
    let bench = quorate(cluster.dir(), &args).spawn().unwrap();
    // Wait for the second key, because a preliminary check writes the first key before the measurement starts.
    wait_until("it measures", || read(&cluster, "bench/00000001").is_some());
    kill_process(Pid::from_child(&bench), Signal::INT).unwrap();
    let output = bench.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let json = json(&output);
    assert_eq!((&json["interrupted"], &json["duration_ms"]), (&true.into(), &3_600_000.into()));
    assert!(json["measured_ms"].as_u64().unwrap() < 3_600_000);
    assert!(json["requests"]["writes"]["answered"].as_u64().unwrap() > 0, "{json}");
}

#[test]
fn a_bench_that_cannot_work_fails_at_once() {
    let strict = Detached::start(&["--temporary", "--nodes", "1", "--alphanumeric"]);
    let output = run(&strict, &["--duration", "60m"]);
    assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
    assert!(stderr(&output).contains("key_pattern"), "{}", stderr(&output));
    run_ok(strict.dir(), &["settings", "set", "key_pattern", ""]);
    wait_until("the node has the new setting", || {
        quorate(strict.dir(), &["write", "bench/", "1"]).output().unwrap().status.success()
    });
    let output = run(&strict, &["--duration", "60m", "--value-bytes", "2000000"]);
    assert_eq!(output.status.code(), Some(3), "{}", stderr(&output));
    assert!(stderr(&output).contains("--value-bytes"), "{}", stderr(&output));
    let dir = strict.stop();

    let closed = ["bench", "--server", "127.0.0.1:1", "--duration", "60m"];
    let output = quorate(dir.path(), &closed).output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(stderr(&output).contains("--server"), "{}", stderr(&output));
    assert_eq!(stdout(&output), "");
}
