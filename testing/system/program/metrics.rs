//! The frozen names of the metrics, the metrics of the process and of etcd, and the cost of an idle process.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Instant, SystemTime};

use quorate_harness::{Fleet, TIMEOUT, assert_frozen_metrics, free_address, wait_until};

/// Fetches the metrics from an address. Returns an empty string if nothing listens there yet.
fn scrape(address: &str) -> String {
    let Ok(mut stream) = TcpStream::connect(address) else { return String::new() };
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    std::io::read_to_string(stream).unwrap()
}

fn value(text: &str, name: &str) -> Option<f64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
}

#[test]
fn both_ports_describe_the_process_and_only_one_has_the_names_of_etcd() {
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let mut fleet = Fleet::new(1);
    let http = free_address();
    let etcd = free_address();
    let before = now();
    fleet.start(0, 1, &["--http", &http, "--etcd", &etcd]);
    fleet.wait_whole(1);
    for (port, has_etcd) in [(&http, false), (&etcd, true)] {
        wait_until("it has worked", || {
            value(&scrape(port), "process_cpu_seconds_total") > Some(0.0)
        });
        let text = scrape(port);
        let process = |name: &str| value(&text, &format!("process_{name}")).unwrap();
        // Allow some slack, because the system's boot time is known only in whole seconds.
        assert!((before - 2.0..now() + 1.0).contains(&process("start_time_seconds")), "{text}");
        assert!((1e6..process("virtual_memory_bytes")).contains(&process("resident_memory_bytes")));
        assert!((5.0..process("max_fds")).contains(&process("open_fds")), "{text}");
        assert_eq!(text.contains("\netcd_"), has_etcd, "{text}");
    }
}

#[test]
fn the_metrics_of_version_1_0_keep_their_names_types_and_labels() {
    let mut fleet = Fleet::new(1);
    let http = free_address();
    let etcd = free_address();
    fleet.start(0, 1, &["--http", &http, "--etcd", &etcd]);
    fleet.wait_whole(1);
    fleet.run_ok(&["write", "k", "v"]);
    // The tests of TLS, cursors, MQTT, shards, observers, gRPC, the sink and the ledger check the other groups.
    assert_frozen_metrics(&scrape(&http), "machine");
    let text = scrape(&etcd);
    for group in ["machine", "observers", "etcd", "grpc"] {
        assert_frozen_metrics(&text, group);
    }
}

#[test]
fn history_does_not_count_for_the_alerts_about_size() {
    let mut fleet = Fleet::new(1);
    let etcd = free_address();
    fleet.start(0, 1, &["--etcd", &etcd]);
    fleet.wait_whole(1);
    for _ in 0..10 {
        fleet.run_ok(&["write", "k", &"v".repeat(100_000)]);
    }
    let text = scrape(&etcd);
    let of = |name| value(&text, name).unwrap();
    let size = of("etcd_mvcc_db_total_size_in_bytes");
    assert!((1e5..2e5).contains(&size) && of("quorate_state_bytes") > 9e5, "{text}");
    assert_eq!(of("etcd_mvcc_db_total_size_in_use_in_bytes"), size);
    assert_eq!(of("etcd_server_quota_backend_bytes"), of("quorate_state_bytes_max"));
    assert_eq!(of("etcd_debugging_mvcc_keys_total"), 1.0);
    assert_eq!(of("etcd_server_proposals_failed_total"), 0.0);
    assert!(of("etcd_disk_wal_fsync_duration_seconds_count") >= 10.0);
    assert!(of("etcd_disk_backend_commit_duration_seconds_count") >= 10.0);
    assert_eq!(of("etcd_server_id{server_id=\"1\"}"), 1.0);
}

#[test]
fn the_metrics_of_etcd_follow_a_failover_and_the_loss_of_the_majority() {
    let mut fleet = Fleet::new(3);
    let ports = [free_address(), free_address(), free_address()];
    for (machine, port) in ports.iter().enumerate() {
        fleet.start(machine, 3, &["--etcd", port]);
    }
    fleet.wait_whole(3);
    let of = |machine: usize, name: &str| {
        value(&scrape(&ports[machine]), &format!("etcd_server_{name}")).unwrap()
    };
    let leader_of = |machines: &[usize]| {
        let mut leaders = Vec::new();
        wait_until("all follow one leader", || {
            leaders = machines.iter().copied().filter(|it| of(*it, "is_leader") == 1.0).collect();
            leaders.len() == 1 && machines.iter().all(|it| of(*it, "has_leader") == 1.0)
        });
        leaders[0]
    };
    let first = leader_of(&[0, 1, 2]);
    let others = [(first + 1) % 3, (first + 2) % 3];
    let changes = of(others[0], "leader_changes_seen_total");
    fleet.kill(first);
    let last = leader_of(&others);
    wait_until("it is counted", || of(others[0], "leader_changes_seen_total") > changes);
    fleet.kill(others[usize::from(others[0] == last)]);
    wait_until("it has no leader", || of(last, "has_leader") + of(last, "is_leader") == 0.0);
}

/// Returns the number of voluntary context switches of all threads of a process.
fn wake_ups(pid: u32) -> u64 {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let counts = threads.filter_map(|thread| {
        let status = std::fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
        let count =
            status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?;
        count.trim().parse::<u64>().ok()
    });
    counts.sum()
}

/// Checks that idle machines reduce their tick rate. At the full rate, timer ticks alone would cause 150 wake-ups a
/// second.
#[test]
fn idle_machines_come_to_rest() {
    let fleet = Fleet::founded(3);
    let all = || (0..3).map(|machine| wake_ups(fleet.pid(machine))).sum::<u64>();
    let mut last = (Instant::now(), all());
    wait_until("they wake rarely", || {
        let seconds = last.0.elapsed().as_secs_f64();
        if seconds < 1.0 {
            return false;
        }
        let (_, before) = std::mem::replace(&mut last, (Instant::now(), all()));
        (last.1.saturating_sub(before) as f64) < 3.0 * 130.0 * seconds
    });
}
