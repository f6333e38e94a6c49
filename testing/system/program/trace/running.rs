//! Looks into a cluster that was started without any trace option.

use std::process::Stdio;

use quorate_harness::attacks::web;
use quorate_harness::traces::chrome_rules;
use quorate_harness::traces::stage::Stage;
use quorate_harness::{Fleet, Process, free_address, run_ok, stderr, wait_until};
use serde_json::Value as Json;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn one_command_records_a_failover_and_can_be_repeated() {
    let mut fleet = Fleet::new(3);
    for line in [
        "certs init",
        "certs issue m0 m1 m2",
        "certs issue --client root",
        "certs issue --client ann",
    ] {
        run_ok(fleet.dir(), &words(line));
    }
    for at in 0..3 {
        fleet.start(at, 3, &["--tls", &format!("quorate-certs/m{at}")]);
    }
    let run = |user: &str, args: &[&str]| {
        let mut command = fleet.command(args);
        let program = command.get_program().to_owned();
        command
            .env("Q", program)
            .env("QUORATE_TLS", format!("quorate-certs/{user}"))
            .output()
            .unwrap()
    };
    wait_until("all are members", || run("root", &["status"]).status.success());
    for user in ["root", "ann"] {
        assert!(run("root", &["user", "add", user, "--certificate"]).status.success());
    }
    wait_until("every node knows of the users", || {
        stderr(&run("ann", &words("trace record 1ms")))
            .contains("quorate: n1 was not recorded: permission denied")
    });
    let output = run("root", &words("trace record -- false"));
    assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));

    let mut pid = Json::Null;
    wait_until("the cluster is whole, and has a coordinator", || {
        let status: Json =
            serde_json::from_slice(&run("root", &["status", "--json"]).stdout).unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        pid =
            nodes.find(|it| it["role"] == "coordinator").map_or(Json::Null, |it| it["pid"].clone());
        status["may_lose"] == 1 && !pid.is_null()
    });
    let script =
        format!("$Q write a 1 && kill -9 {pid} && $Q write b 2 --timeout 30s && $Q read b");
    let output = run("root", &["trace", "record", "--", "sh", "-c", &script]);
    assert!(
        output.status.success() && stderr(&output).contains("not recorded to the end"),
        "{output:?}"
    );
    let timeline = std::fs::read_to_string(fleet.dir().join("timeline.json")).unwrap();
    chrome_rules::check(&timeline);
    assert!(timeline.contains(": takeover\""), "a second recording has spans too");
    assert_eq!(timeline.matches("client: events").count(), 1, "the clients share a row");

    let mut stage = Stage::start();
    stage.browser.open(&fleet.dir().join("timeline.html"), "");
    let rows = stage.run(
        "[...document.querySelectorAll('#contents button')].flatMap((chapter) => {
           chapter.click();
           return [...document.querySelectorAll('.sequence button')].map((row) => row.ariaLabel);
         }).join()",
    );
    for row in [
        "to registry: vote for n",
        "accepts requests",
        ": write b",
        "syncs to disk",
        "to client: OK",
    ] {
        assert!(rows.as_str().unwrap().contains(row), "no {row} in {rows}");
    }
}

#[test]
fn why_names_a_frozen_coordinator() {
    let fleet = Fleet::founded(3);
    let pid = fleet.pid(fleet.coordinator());
    let name = format!("n{}", fleet.status()["coordinator"]);
    let script =
        format!("$Q write a 1 && kill -STOP {pid} && $Q write b 2 --timeout 30s; kill -CONT {pid}");
    let mut record = fleet.command(&["trace", "record", "--", "sh", "-c", &script]);
    let program = record.get_program().to_owned();
    assert!(record.env("Q", program).output().unwrap().status.success());
    let why = fleet.run_ok(&words("trace why timeline.logs --key b --limit 1"));
    let longest = why.split(", ").next().unwrap();
    assert!(longest.contains(&format!("unresponsive coordinator {name} until n")), "{why}");
}

#[test]
fn an_abandoned_recording_ends_and_the_dashboard_records_too() {
    let mut fleet = Fleet::new(1);
    let http = free_address();
    fleet.start(0, 1, &["--http", &http]);
    fleet.wait_whole(1);
    let log = fleet.dir().join("recorder");
    let first = Process::spawn_logged(&mut fleet.command(&words("trace record 1h")), &log);
    wait_until("it records", || std::fs::read_to_string(&log).unwrap().contains("recording for"));
    assert!(stderr(&fleet.run(&words("trace record 1s"))).contains("another recording"));
    drop(first);
    wait_until("the machine has stopped", || {
        fleet.run(&words("trace record 1ms")).status.success()
    });
    let (code, page) = web::call(&http, "POST /api/trace", "", "");
    assert!(code == 200 && page.contains("\"log\":\"n1.1\""), "{code} {page:.500}");

    let mut curl = std::process::Command::new("curl");
    let head = curl.args(words(&format!("-si -X PUT -d v {http}/v1/kv/k"))).output().unwrap();
    assert!(quorate_harness::stdout(&head).contains(";desc=\"n1\""), "{head:?}");
    assert!(stderr(&fleet.run(&words("write k v -v"))).contains("completed by n1"));
    fleet.run_ok(&words("write k v --trace own"));
    assert!(fleet.run_ok(&words("trace why own")).starts_with("write k took "));
}

#[test]
fn a_separate_server_waits_for_its_nodes_and_is_recorded() {
    let fleet = Fleet::new(1);
    let start = |line: &str| Process::spawn(fleet.command(&words(line)).stderr(Stdio::null()));
    let _server = start(&format!("server --nodes 2 --listen {}", fleet.addresses[0]));
    let _first = start("node --data first");
    wait_until("it waits", || {
        stderr(&fleet.run(&words("write k v --timeout 1s"))).contains("2 live nodes")
    });
    let _second = start("node --data second");
    fleet.run_ok(&words("write k v --timeout 30s"));
    fleet.run_ok(&words("trace record 1s"));
    assert!(fleet.dir().join("timeline.logs/server1.1.govec").exists());
}

#[test]
fn the_times_of_a_write_include_the_wait_for_a_silent_machine() {
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = listener.local_addr().unwrap();
    let write = format!("write k v -v --server {},{silent}", fleet.addresses[0]);
    // On a busy computer, another wait can be the longest.
    wait_until("the machine is named", || {
        stderr(&fleet.run(&words(&write))).contains(&format!("longest wait: the machine {silent}"))
    });
}

#[test]
fn the_write_of_a_killed_client_has_the_time_that_it_waited() {
    let fleet = Fleet::new(1);
    let _silent = std::net::TcpListener::bind(&fleet.addresses[0]).unwrap();
    let client = Process::spawn(&mut fleet.command(&words("write k v --timeout 5m --trace own")));
    let has_waited_seconds = || {
        let text = quorate_harness::stdout(&fleet.run(&words("trace why own --key k")));
        text.lines().count() == 1 && text.contains(" s: still waiting")
    };
    wait_until("the trace shows the wait", has_waited_seconds);
    drop(client);
    assert!(has_waited_seconds());
}
