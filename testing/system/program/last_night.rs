//! What the record of events and the logs tell somebody who did not see the faults.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_harness::attacks::web;
use quorate_harness::{Fleet, Process, TIMEOUT, free_address, wait_until};
use rustix::process::Signal;
use serde_json::Value as Json;

/// The largest difference between a pause in the record and the client's.
const TOLERANCE_MS: u64 = 300;

/// The time for which a node must have seen the cluster work before it measures a pause.
const SETTLING: Duration = Duration::from_millis(1_500);

fn events(fleet: &Fleet) -> Vec<Json> {
    let lines = fleet.run_ok(&["events", "--json"]);
    lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Returns the machine of the coordinator, and the name of its node.
fn coordinator(fleet: &Fleet) -> (usize, String) {
    (fleet.coordinator(), format!("n{}", fleet.status()["coordinator"]))
}

/// Writes without a break while `fault` runs and until the cluster is whole again. Checks that the longest pause in the
/// new events is the one that the client saw, and returns their text.
fn story(fleet: &mut Fleet, fault: impl FnOnce(&mut Fleet)) -> String {
    let is_over = AtomicBool::new(false);
    let addresses = fleet.addresses.clone();
    let write = async || {
        let client = quorate_client::Client::connect(&addresses).await.unwrap();
        let began = Instant::now();
        let mut written_at = began;
        let mut longest = Duration::ZERO;
        while !is_over.load(Ordering::Relaxed) && began.elapsed() < TIMEOUT * 2 {
            if client.write("k", "v").await.is_ok() {
                longest = longest.max(written_at.elapsed());
                written_at = Instant::now();
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        longest.as_millis() as u64
    };
    let before = events(fleet).last().unwrap()["at_ms"].as_u64();
    let measured_ms = std::thread::scope(|scope| {
        let writer = scope.spawn(|| tokio::runtime::Runtime::new().unwrap().block_on(write()));
        std::thread::sleep(SETTLING);
        fault(fleet);
        fleet.wait_whole(3);
        std::thread::sleep(SETTLING);
        is_over.store(true, Ordering::Relaxed);
        writer.join().unwrap()
    });
    let mut new = events(fleet);
    new.retain(|it| it["at_ms"].as_u64() > before);
    let text = Vec::from_iter(new.iter().map(|it| it["text"].as_str().unwrap())).join("\n");
    let longest = new.iter().max_by_key(|it| it["pause_ms"].as_u64()).unwrap();
    let told_ms = longest["pause_ms"].as_u64().unwrap();
    assert!(told_ms + TOLERANCE_MS >= measured_ms, "{measured_ms} ms: {text}");
    let is_bound = longest["pause_is_bound"] == true;
    assert!(is_bound || told_ms <= measured_ms + TOLERANCE_MS, "{measured_ms} ms: {text}");
    text
}

fn wait_for_successor(fleet: &Fleet, name: &str) {
    let told = format!("took over from {name}");
    let count = || fleet.run_ok(&["events"]).matches(&told).count();
    wait_until("another node is the coordinator", || {
        let status = fleet.status();
        status["serves"] == true && format!("n{}", status["coordinator"]) != name && count() > 0
    });
}

#[test]
fn events_tell_a_kill_a_freeze_and_a_drain() {
    let fleet = &mut Fleet::founded(3);
    assert!(fleet.run_ok(&["events"]).contains("The cluster started on n1, n2 and n3"));
    for signal in [Signal::KILL, Signal::STOP] {
        let (machine, name) = coordinator(fleet);
        let text = story(fleet, |fleet| {
            fleet.signal(machine, signal);
            wait_for_successor(fleet, &name);
            if signal == Signal::STOP {
                return fleet.signal(machine, Signal::CONT);
            }
            fleet.kill(machine);
            fleet.start(machine, 3, &[]);
        });
        assert!(
            text.contains(&format!("took over from {name}, which stopped responding. n")),
            "{text}"
        );
        assert!(text.contains(" voted for n") && !text.contains("at most"), "{text}");
        assert!(text.contains(&format!("{name} is a member again.")), "{text}");
        assert!(!text.contains("after a stall"), "{text}");
    }
    let (_, name) = coordinator(fleet);
    let text = story(fleet, |fleet| drop(fleet.run_ok(&["machine", "drain", &name])));
    assert!(
        text.contains(&format!("took over from {name}, which was drained. Writes paused")),
        "{text}"
    );
}

#[test]
fn events_tell_an_outage_and_survive_a_restart_of_all_machines() {
    let fleet = &mut Fleet::founded(3);
    let restart = |fleet: &mut Fleet, machines: &[usize]| {
        machines.iter().for_each(|at| fleet.signal(*at, Signal::KILL));
        machines.iter().for_each(|at| fleet.kill(*at));
        std::thread::sleep(Duration::from_secs(2));
        machines.iter().for_each(|at| fleet.start(*at, 3, &[]));
    };
    let others = [1, 2].map(|it| (fleet.coordinator() + it) % 3);
    let outage = story(fleet, |fleet| restart(fleet, &others));
    assert!(
        outage.contains("no majority without n") || outage.contains("had restarted"),
        "{outage}"
    );
    let text = story(fleet, |fleet| restart(fleet, &[0, 1, 2]));
    assert!(text.contains("had restarted") && text.contains("paused for at most"), "{text}");
    assert!(fleet.run_ok(&["events"]).contains("The cluster started"));
}

/// Delays each sync of a machine's log until the result is dropped.
fn stall_disk(fleet: &Fleet, machine: usize, delay: &str) -> Process {
    let inject = format!("inject=fdatasync:delay_enter={delay}");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", &inject, "-p"]);
    Process::spawn(strace.arg(fleet.pid(machine).to_string()))
}

#[test]
fn a_stalled_disk_is_named_in_the_log_and_an_ordinary_load_logs_nothing() {
    let mut fleet = Fleet::new(1);
    let http = free_address();
    fleet.start(0, 1, &["--http", &http]);
    fleet.wait_whole(1);
    let run = |line: &str| {
        let mut command = fleet.command(&Vec::from_iter(line.split(' ')));
        quorate_harness::succeeds(
            command.envs([("QUORATE_NEW_PASSWORD", "pw"), ("QUORATE_PASSWORD", "pw")]),
        )
    };
    for line in [
        "role allow app app/",
        "user add ann",
        "user add bob",
        "user grant ann app",
        "user add root",
    ] {
        run(line);
    }
    let ann = web::basic("ann", "pw");
    let write = || assert!(web::call(&http, "PUT /v1/kv/app/k", &ann, "v").0 < 300);
    let ordinary = || fleet.log(0).lines().filter(|it| !it.contains("slow ")).count();
    write();
    let before = ordinary();
    (0..30).for_each(|_| write());
    assert_eq!(ordinary(), before, "{}", fleet.log(0));
    assert_eq!(fleet.log(0).matches("user ann logged in with a password").count(), 1);

    assert_eq!(web::get(&http, "/v1/events", &web::basic("ssword", "")).0, 401);
    assert!(fleet.log(0).contains("no such user") && !fleet.log(0).contains("ssword\n"));
    assert!(web::get(&http, "/v1/events", &ann).1.contains("The cluster started on n1"));

    run("user passwd bob --user bob");
    run("whoami --user bob");
    assert_eq!(
        fleet.log(0).matches("user bob connected to the kv").count(),
        2,
        "one for each password"
    );
    let usage = run("status -v --user root");
    assert!(usage.contains("bob (work ") && !usage.contains("usage   bob"), "{usage}");

    let _stall = stall_disk(&fleet, 0, "400ms");
    wait_until("the log names the disk", || {
        write();
        let log = fleet.log(0);
        let mut slow = log.lines().filter(|it| it.contains(r#"slow request: write "app/k" took"#));
        log.contains("slow disk: ") && slow.any(|it| it.contains("longest wait: the disk of n1"))
    });
}

#[test]
fn events_name_a_coordinator_whose_disk_stalls() {
    let fleet = &mut Fleet::founded(3);
    let (machine, name) = coordinator(fleet);
    let text = story(fleet, |fleet| {
        let _stall = stall_disk(fleet, machine, "5s");
        wait_for_successor(fleet, &name);
    });
    assert!(
        text.contains(&format!("from {name}, which resigned because its disk had stalled")),
        "{text}"
    );
}

#[test]
fn a_planned_restart_is_not_blamed_on_the_disk() {
    let fleet = &mut Fleet::founded(3);
    let machine = (fleet.coordinator() + 1) % 3;
    fleet.signal(machine, Signal::TERM);
    wait_until("it has stopped", || fleet.has_ended(machine));
    fleet.run_ok(&["write", "k", "v"]);
    // A member that has acknowledged nothing for this long is evicted as soon as it is back.
    std::thread::sleep(Duration::from_millis(2_500));
    fleet.start(machine, 3, &[]);
    fleet.wait_whole(3);
    let text = fleet.run_ok(&["events"]);
    assert!(!text.contains("disk"), "{text}");
}
