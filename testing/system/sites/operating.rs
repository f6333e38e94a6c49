//! Tests the user-facing side of observers: `up`, `--via` and `--max-age`, `status`, `doctor`, the HTTP port, and
//! backups.

use std::io::Write as _;
use std::net::TcpStream;
use std::process::Output;

use quorate_harness::{
    Detached, Fleet, TIMEOUT, assert_frozen_metrics, free_address, is_alive, quorate, run_ok,
    run_script, runtime, stderr, stdout, wait_until,
};
use serde_json::Value as Json;

use super::observers::{Observer, signal};

/// Checks the exit code, and that standard output or standard error contains `said`.
#[track_caller]
fn expect(output: &Output, code: i32, said: &str) {
    let all = stdout(output) + &stderr(output);
    assert!(output.status.code() == Some(code) && all.contains(said), "{}: {all}", output.status);
}

fn json(output: &Output) -> Json {
    serde_json::from_str(&stdout(output)).unwrap_or_default()
}

/// Returns the complete response to a GET request.
fn get(address: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

/// The value of the first series with this name.
fn metric(address: &str, name: &str) -> Option<f64> {
    let text = get(address, "/metrics");
    let line = text.lines().find(|line| line.split([' ', '{']).next() == Some(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Waits until the observer has caught up with the cluster's current state.
fn catch_up(observer: &Observer) {
    observer.run_ok(&["list", "--count"]);
}

#[test]
fn up_starts_observers_keeps_them_and_down_stops_them() {
    let (cluster, said) = Detached::start_and_listen(&["--nodes", "1", "--observers", "2"]);
    let observers = |cluster: &Detached| -> Vec<(String, u32)> {
        let all = runtime(cluster.dir()).unwrap()["observers"].as_array().unwrap().clone();
        let pid = |it: &Json| u32::try_from(it["process"]["pid"].as_u64().unwrap()).unwrap();
        all.iter().map(|it| (it["address"].as_str().unwrap().to_owned(), pid(it))).collect()
    };
    let first = observers(&cluster);
    assert!(said.contains(&format!("observer 2 {}", first[1].0)), "{said}");
    run_ok(cluster.dir(), &["write", "k", "v"]);

    signal(first[0].1, "KILL");
    wait_until("it has ended", || !is_alive(first[0].1));
    run_ok(cluster.dir(), &["up", "restart"]);
    let second = observers(&cluster);
    assert_eq!(run_ok(cluster.dir(), &["read", "k", "--via", &second[0].0]), "v\n");
    assert_eq!(second[1], first[1]);

    let dir = cluster.stop();
    assert!(!second.iter().any(|(_, pid)| is_alive(*pid)));
    let via = ["read", "k", "--via", &second[0].0, "--timeout", "100ms"];
    expect(&quorate(dir.path(), &via).output().unwrap(), 5, "check --via");
    let cluster = Detached::start_in(dir, &[]);
    let third = observers(&cluster);
    assert_eq!(third.len(), 2);
    assert_eq!(run_ok(cluster.dir(), &["read", "k", "--via", &third[1].0]), "v\n");
}

#[test]
fn a_read_via_an_address_is_answered_there_or_not_at_all() {
    let mut fleet = Fleet::founded(3);
    let observer = Observer::of(&fleet, &[]);
    fleet.run_ok(&["write", "k", "v"]);
    let id = observer.status().unwrap().node.unwrap();
    let status = fleet.status();
    let mut places = vec![(observer.address.clone(), id.to_string())];
    for (machine, server) in fleet.addresses.iter().enumerate() {
        let mut nodes = status["nodes"].as_array().unwrap().iter();
        let node = nodes.find(|node| node["pid"] == fleet.pid(machine)).unwrap();
        let name = format!("n{}", node["id"]);
        places.push((node["address"].as_str().unwrap().to_owned(), name.clone()));
        places.push((server.clone(), name));
    }
    for (address, name) in &places {
        let answered = format!("{name} answered");
        expect(&fleet.run(&["read", "k", "-v", "--via", address]), 0, &answered);
        expect(&fleet.run(&["list", "-v", "--level", "stale", "--via", address]), 0, &answered);
    }

    let gone = (fleet.coordinator() + 1) % 3;
    fleet.kill(gone);
    let servers = fleet.addresses.join(",");
    let gone = &fleet.addresses[gone];
    let shell = |line: String| run_script(fleet.dir(), &["shell", "--server", &servers], line);
    expect(&shell(format!("read k -v --via {}", observer.address)), 0, &format!("{id} answered"));
    expect(&shell(format!("read k --timeout 200ms --via {gone}")), 5, gone);
}

#[test]
fn max_age_refuses_an_old_read_and_one_of_unknown_age() {
    let mut fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "k", "v"]);
    let mut observer = Observer::of(&fleet, &[]);
    catch_up(&observer);
    expect(&observer.run(&["read", "k", "--max-age", "1h", "-v"]), 0, "no other node was asked");
    fleet.kill(0);
    wait_until("it is too old", || {
        !observer.run(&["read", "k", "--max-age", "50ms"]).status.success()
    });
    expect(
        &observer.run(&["read", "k", "--max-age", "50ms"]),
        5,
        "old; the read allows at most 50ms",
    );
    assert_eq!(observer.run_ok(&["read", "k", "--max-age", "1h"]), "v\n");

    observer.stop();
    observer.start();
    let unknown = "the age of its data is unknown";
    for command in [&["read", "k"][..], &["list"], &["ls"], &["backup", "-"]] {
        expect(&observer.run(&[command, &["--max-age", "1h"]].concat()), 5, unknown);
    }
    let shell = |flags: &[&str], line| {
        run_script(fleet.dir(), &[&["shell", "--server", &observer.address], flags].concat(), line)
    };
    expect(&shell(&[], "read k --max-age 1h"), 5, unknown);
    expect(&shell(&["--max-age", "1h"], "read k --level stale"), 5, unknown);
    let stale = observer.run(&["read", "k", "--level", "stale", "-v", "--json"]);
    expect(&stale, 0, unknown);
    assert_eq!(json(&stale).get("age_ms"), Some(&Json::Null));
    expect(&observer.run(&["status"]), 5, "unknown");
}

#[test]
fn status_doctor_and_metrics_show_an_observer_from_both_sides() {
    let [at_machine, at_observer] = [(); 2].map(|()| free_address());
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &["--http", &at_machine]);
    fleet.wait_whole(1);
    let observer = Observer::of(&fleet, &["--http", &at_observer]);
    fleet.run_ok(&["write", "k", "v"]);
    let id = observer.status().unwrap().node.unwrap().to_string();
    let name = format!("the observer {id} at {}", observer.address);
    wait_until("it has no lag", || {
        let shown = &fleet.status()["observers"][0];
        shown["id"] == id
            && shown["state"] == "following"
            && shown["lag"] == 0
            && shown["source"] == 1
    });
    expect(&fleet.run(&["status"]), 0, &format!("{id}  {}  following  n1", observer.address));
    assert!(stdout(&fleet.run(&["doctor"])).contains(&format!("ok  {name} is following")));
    assert_eq!(metric(&at_machine, "quorate_observer_lag"), Some(0.0));
    assert_frozen_metrics(&get(&at_machine, "/metrics"), "observers");
    // An observer does not count as a machine, even if `--server` lists its address together with the machines'
    // addresses.
    let both = format!("{},{}", fleet.addresses[0], observer.address);
    let status = json(&fleet.run(&["status", "--json", "--server", &both]));
    assert_eq!(
        [&status["nodes"], &status["observers"]].map(|it| it.as_array().unwrap().len()),
        [1, 1]
    );

    expect(&observer.run(&["status"]), 0, "this observer is following its cluster");
    let doctor = stdout(&observer.run(&["doctor"]));
    assert!(
        doctor.contains("is following the cluster") && !doctor.contains("not following"),
        "{doctor}"
    );
    assert!(get(&at_observer, "/readyz").contains(" 200 "));
    assert_eq!(metric(&at_observer, "quorate_serves"), Some(1.0));
    assert_eq!(metric(&at_observer, "quorate_observer_following"), Some(1.0));

    // The cluster must notice that the observer is gone, and vice versa.
    signal(observer.pid(), "STOP");
    wait_until("it is silent", || fleet.status()["observers"][0]["state"] == "silent");
    expect(&fleet.run(&["status"]), 0, &format!("warning {name} is silent"));
    expect(&fleet.run(&["doctor"]), 7, &format!("{name} is silent: the observer has not reported"));
    assert_eq!(metric(&at_machine, "quorate_observer_following"), Some(0.0));
    fleet.kill(0);
    signal(observer.pid(), "CONT");
    wait_until("it is behind", || observer.run(&["status"]).status.code() == Some(5));
    expect(&observer.run(&["status"]), 5, "the observer is not following its cluster");
    expect(&observer.run(&["doctor"]), 5, "[observer_not_following]");
    assert!(get(&at_observer, "/readyz").contains(" 503 "));
    assert!(get(&at_observer, "/healthz").contains(" 200 "));
    assert_eq!(metric(&at_observer, "quorate_observer_following"), Some(0.0));
}

#[test]
fn an_operators_command_says_that_it_needs_a_machine() {
    let fleet = Fleet::founded(1);
    let observer = Observer::of(&fleet, &[]);
    for command in
        ["machine drain 1", "machine add 127.0.0.1:1", "upgrade finish", "settings set one_copy on"]
    {
        let words: Vec<_> = command.split(' ').collect();
        expect(&observer.run(&words), 5, "requires a machine of the cluster");
    }
    assert_eq!(observer.run_ok(&["settings"]), fleet.run_ok(&["settings"]));
}

#[test]
fn an_observer_and_its_files_give_the_same_backup_as_the_cluster() {
    let mut fleet = Fleet::founded(1);
    fleet.run_ok(&["settings", "set", "history_bytes", "7MiB"]);
    fleet.run_ok(&["role", "allow", "app", "app/"]);
    fleet.run_ok(&["write", "lock", "held", "--ttl", "1h"]);
    // More than one page.
    for at in 0..12 {
        fleet.run_ok(&["write", &format!("app/{at}"), &"v".repeat(100_000)]);
    }
    let mut observer = Observer::of(&fleet, &[]);
    wait_until("it has the setting", || {
        observer.run_ok(&["settings"]) == fleet.run_ok(&["settings"])
    });
    // The first line has the time, and the last one has a checksum of it.
    let body = |backup: String| {
        backup.split_once('\n').unwrap().1.trim_end().rsplit_once('\n').unwrap().0.to_owned()
    };
    let wanted = body(fleet.run_ok(&["backup", "-"]));
    let exported = fleet.run_ok(&["export", "-", "--prefix", "app/1"]);
    assert!(wanted.contains(r#"{"system":"#) && wanted.contains("7MiB"));
    // Avoid `assert_eq!`, because the backups are too long to print.
    assert!(body(observer.run_ok(&["backup", "-"])) == wanted);
    fleet.kill(0);
    assert!(body(observer.run_ok(&["backup", "-", "--level", "stale"])) == wanted);

    observer.stop();
    let dir = fleet.dir();
    let data = observer.data.to_str().unwrap();
    let made = fleet.run(&["backup", "all.jsonl", "--from", data]);
    expect(&made, 0, "last write was at");
    expect(&fleet.run(&["backup", "none", "--from", "all.jsonl"]), 2, "is a file");
    expect(&fleet.run(&["backup", "none", "--from", data, "--max-age", "1s"]), 2, "--max-age");
    assert!(body(std::fs::read_to_string(dir.join("all.jsonl")).unwrap()) == wanted);
    assert!(fleet.run_ok(&["export", "-", "--prefix", "app/1", "--from", data]) == exported);

    let mut bytes = std::fs::read(observer.data.join("checkpoint")).unwrap();
    bytes[5_000] ^= 1;
    std::fs::write(observer.data.join("checkpoint"), &bytes).unwrap();
    expect(&fleet.run(&["backup", "none", "--from", data]), 3, "is damaged");
    expect(&fleet.run(&["backup", "none", "--from", "."]), 3, "has no data of a cluster");
    let mut names = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
    assert!(!names.any(|name| name.to_string_lossy().starts_with("none")));
}
