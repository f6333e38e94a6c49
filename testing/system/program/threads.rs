//! Tests that a machine exits when one of its long-running threads dies, and reports that it is not ready while such a
//! thread hangs.
//!
//! To kill a thread, `strace` injects an error into the system call with which the thread polls its sockets. The
//! thread's runtime then panics.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_harness::{Fleet, Process, free_pairs, wait_until, within};

/// The threads that wait for sockets.
const KILLED_HERE: [&str; 9] = [
    "quorate",
    "server",
    "heartbeats",
    "shard-recovery",
    "http",
    "etcd",
    "mqtt",
    "relay",
    "keeper",
];

/// The threads that wait on a lock, so that `strace` cannot make them fail. Their panics are tested in
/// `node/src/shell/job_thread.rs` and `server/src/shell/tests.rs`.
const KILLED_IN_UNIT_TESTS: [&str; 3] = ["log", "checkpoint", "disk"];

/// Starts a machine with all gateways, and returns their addresses too.
fn machine() -> (Fleet, [String; 3]) {
    let mut fleet = Fleet::new(1);
    let ports = free_pairs().map(|port| format!("127.0.0.1:{port}"));
    let [http, etcd, mqtt] = &ports;
    fleet.start(0, 1, &["--http", http, "--etcd", etcd, "--mqtt", mqtt]);
    fleet.wait_whole(1);
    (fleet, ports)
}

#[test]
fn every_long_running_thread_is_killed_by_a_test() {
    let (fleet, _) = machine();
    let threads = fs::read_dir(format!("/proc/{}/task", fleet.pid(0))).unwrap();
    let names = threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("comm")).ok());
    // The runtime's workers for blocking calls end when they are idle.
    let names: BTreeSet<_> = names.filter(|name| !name.starts_with("tokio-")).collect();
    let tested = KILLED_HERE.iter().chain(&KILLED_IN_UNIT_TESTS).map(|name| format!("{name}\n"));
    assert_eq!(names, tested.collect());
}

/// The id of the thread with this name.
fn thread_id(pid: u32, name: &str) -> String {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let ids = threads.map(|thread| thread.unwrap().file_name().into_string().unwrap());
    let has_name = |id: &String| {
        fs::read_to_string(format!("/proc/{pid}/task/{id}/comm")).is_ok_and(|it| it.trim() == name)
    };
    // Choose the lowest id, because a short-lived worker thread inherits the name of the thread that started it.
    ids.filter(has_name).min_by_key(|id| id.parse::<u32>().unwrap()).expect(name)
}

#[test]
fn the_death_of_any_long_running_thread_ends_the_process() {
    for name in KILLED_HERE {
        let (mut fleet, ports) = machine();
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-o", "/dev/null", "-e", "inject=/^epoll_p?wait:error=EBADF", "-p"]);
        strace.arg(thread_id(fleet.pid(0), name)).stdin(Stdio::null());
        let mut strace = strace.spawn().unwrap();
        wait_until(&format!("the process ends with its {name} thread"), || {
            // Wake the gateways, which may be idle.
            for port in &ports {
                drop(TcpStream::connect(port));
            }
            fleet.exit_status(0).is_some()
        });
        strace.wait().unwrap();
        let log = fleet.log(0);
        assert!(log.contains("panicked"), "{name}: {log}");
        // A panic in the main thread or the server thread propagates, so the process exits with Rust's exit code for a
        // panic.
        let code = if matches!(name, "quorate" | "server") { 101 } else { 5 };
        assert_eq!(fleet.exit_status(0).unwrap().code(), Some(code), "{name}: {log}");
    }
}

#[tokio::test]
async fn readiness_fails_on_both_ports_while_a_thread_of_the_node_or_the_server_hangs() {
    // Start all machines at once, so that their 30-second timeouts run concurrently.
    let hung = ["heartbeats", "log", "checkpoint", "disk"].map(|name| {
        let (fleet, ports) = machine();
        let mut strace = Command::new("strace");
        strace.args(["-qq", "-o", "/dev/null", "-e", "inject=all:delay_enter=600s", "-p"]);
        (name, Process::spawn(strace.arg(thread_id(fleet.pid(0), name))), fleet, ports)
    });
    for (name, _, fleet, [http, etcd, _]) in &hung {
        for port in [http, etcd] {
            let expected = format!("the {name} thread is not making progress");
            let look = async || match readyz(port) {
                answer if answer.contains(&expected) => Ok(()),
                answer => Err(answer),
            };
            within(Duration::from_secs(90), &expected, look).await;
        }
        quorate_harness::assert_unready_everywhere(fleet, http, "thread_hung");
    }
}

fn readyz(address: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    io::read_to_string(stream).unwrap()
}
