//! Tests the `--http` port with hostile clients, and during an outage.

use std::io::{Read, Write};
use std::net::TcpStream;

use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web;
use quorate_harness::{Fleet, TIMEOUT, free_address, run_ok, wait_until};

/// Sends these bytes on a new connection.
fn send(address: &str, bytes: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(bytes).unwrap();
    stream
}

fn request(address: &str, path: &str, headers: &str) -> TcpStream {
    send(address, format!("GET {path} HTTP/1.0\r\n{headers}\r\n").as_bytes())
}

pub(crate) fn get(address: &str, path: &str) -> String {
    std::io::read_to_string(request(address, path, "")).unwrap()
}

/// Starts all machines of a fleet. Returns the address of the first one's `--http`.
fn start(fleet: &mut Fleet, more: &[&str]) -> String {
    let http = free_address();
    let machines = fleet.addresses.len();
    fleet.start(0, machines, &[&["--http", &http], more].concat());
    for machine in 1..machines {
        fleet.start(machine, machines, more);
    }
    wait_until("it listens", || TcpStream::connect(&http).is_ok());
    wait_until("it serves", || get(&http, "/metrics").contains("\nquorate_serves 1\n"));
    http
}

#[test]
fn the_metrics_of_the_last_machine_say_that_the_cluster_does_not_serve() {
    let mut fleet = Fleet::new(3);
    let http = start(&mut fleet, &[]);
    fleet.kill(1);
    fleet.kill(2);
    wait_until("it says so", || get(&http, "/metrics").contains("\nquorate_serves 0\n"));
}

#[test]
fn a_connection_without_a_request_is_closed() {
    let mut fleet = Fleet::new(1);
    let http = start(&mut fleet, &[]);
    send(&http, b"").read_to_end(&mut Vec::new()).unwrap();
}

#[test]
fn many_wrong_passwords_at_once_take_little_memory() {
    let mut fleet = Fleet::new(1);
    run_ok(fleet.dir(), &["certs", "init"]);
    run_ok(fleet.dir(), &["certs", "issue", "machine"]);
    let tls = ["--tls", "quorate-certs/machine"];
    let http = start(&mut fleet, &tls);
    let mut add = fleet.command(&[&["user", "add", "root"][..], &tls].concat());
    assert!(add.env("QUORATE_NEW_PASSWORD", "right").status().unwrap().success());
    assert!(get(&http, "/api/cluster").contains("log in"));

    let as_root = "Authorization: Basic cm9vdDpiYWQ=\r\n";
    let attempts: Vec<_> = (0..48).map(|_| request(&http, "/api/cluster", as_root)).collect();
    for attempt in attempts {
        assert!(!std::io::read_to_string(attempt).unwrap().contains("200 OK"));
    }
    let status = std::fs::read_to_string(format!("/proc/{}/status", fleet.pid(0))).unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    let peak_kib: u64 = peak.trim_end_matches("kB").trim().parse().unwrap();
    assert!(peak_kib < 300 << 10, "{peak}");
}

#[test]
fn a_cluster_with_tls_takes_no_edit_without_a_login() {
    let mut fleet = Fleet::new(1);
    run_ok(fleet.dir(), &["certs", "init"]);
    run_ok(fleet.dir(), &["certs", "issue", "machine"]);
    let http = start(&mut fleet, &["--tls", "quorate-certs/machine"]);
    fleet.run_ok(&["auth", "disable", "--tls", "quorate-certs/machine"]);
    let edit = b"POST /v1/txn HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
        Content-Type: application/json\r\nContent-Length: 0\r\n\r\n";
    let answer = std::io::read_to_string(send(&http, edit)).unwrap();
    assert!(answer.contains("changes require a login"), "{answer}");
}

#[tokio::test]
async fn only_administrators_see_the_prefixes_of_quotas() {
    let machine = Machine::with_passwords().await;
    machine.run_ok("root", &["quota", "set", "app/secret/", "1KiB"]);
    machine.run_ok("root", &["write", "app/secret/k", &"v".repeat(300)]);
    for (port, login, shows) in [
        (&machine.http, String::new(), false),
        (&machine.etcd, String::new(), false),
        (&machine.http, web::basic("alice", PASSWORD), false),
        (&machine.http, web::basic("root", PASSWORD), true),
    ] {
        let (_, text) = web::get(port, "/metrics", &login);
        assert!(text.contains("\nquorate_quota_used_percent_max 50"), "{text}");
        assert_eq!(text.contains("app/secret/"), shows, "{text}");
    }
}

#[tokio::test]
async fn a_write_beyond_a_quota_gets_507() {
    let machine = Machine::with_passwords().await;
    machine.run_ok("root", &["quota", "set", "app/", "1KiB"]);
    let login = web::basic("alice", PASSWORD);
    let (code, text) = web::call(&machine.http, "PUT /v1/kv/app/k", &login, &"v".repeat(2_000));
    assert!(code == 507 && text.contains("quota"), "{text}");
}
