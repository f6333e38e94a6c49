//! Restarts, snapshots, and new histories.

use std::time::Instant;

use quorate_client::Client;
use quorate_client::router::command::Txn;
use quorate_client::router::{Level, ReadOptions};
use quorate_harness::{Fleet, stdout, succeeds, wait_until};
use quorate_node::checkpoint;
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::AGE_UNKNOWN;

use super::secured::assert_fails;
use crate::sites::observers::Observer;

/// Waits until a stale read at the observer gives this value.
#[track_caller]
pub(super) fn wait_for_value(observer: &Observer, key: &str, value: &str) {
    wait_until(&format!("the observer has {key} = {value}"), || {
        stdout(&observer.run(&["read", key, "--level", "stale"])).trim_end() == value
    });
}

fn revision_of(observer: &Observer) -> Revision {
    observer.status().unwrap().revision
}

#[tokio::test]
async fn a_planned_stop_saves_and_the_restart_needs_no_cluster() {
    let mut fleet = Fleet::founded(1);
    let mut observer = Observer::of(&fleet, &[]);
    // The observer writes its first checkpoint immediately, and the next one only after a while.
    wait_until("it has a checkpoint", || observer.data.join("checkpoint").exists());
    fleet.run_ok(&["write", "k", "saved"]);
    wait_for_value(&observer, "k", "saved");
    observer.stop();
    fleet.kill(0);

    observer.start();
    let client = Client::connect([&observer.address]).await.unwrap();
    let read = client
        .router()
        .query(Txn::get("k"), ReadOptions::default().level(Level::Stale))
        .await
        .unwrap();
    assert_eq!(
        (read.value().cloned(), read.heard_ms_ago),
        (Some("saved".into()), Some(AGE_UNKNOWN.0))
    );
    for command in [&["read", "k"][..], &["write", "k", "lost"]] {
        let output = observer.run(&[command, &["--timeout", "200ms"]].concat());
        assert_fails(&output, "unavailable");
    }

    fleet.start(0, 1, &[]);
    observer.wait_current();
    assert_eq!(observer.run_ok(&["read", "k"]), "saved\n");
}

#[tokio::test]
async fn an_observer_that_was_away_for_longer_than_the_log_copies_the_state() {
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &["--log-segment-bytes", "1048576"]);
    fleet.wait_whole(1);
    fleet.run_ok(&["settings", "set", "log_tail_bytes", "1MiB"]);
    fleet.run_ok(&["settings", "set", "log_bytes_max", "64MiB"]);
    fleet.run_ok(&["write", "gone", "soon"]);
    let mut observer = Observer::of(&fleet, &[]);
    observer.stop();

    let client = Client::connect(&fleet.addresses).await.unwrap();
    client.delete("gone").await.unwrap();
    for n in 0..70 {
        client.write(format!("large/{n}"), vec![b'x'; 500 << 10]).await.unwrap();
    }
    let log_bytes = || fleet.status()["nodes"][0]["log_bytes"].as_u64().unwrap();
    wait_until("the log is shortened", || log_bytes() < 16 << 20);

    observer.start();
    observer.wait_current();
    assert!(observer.log().contains("the state is copied"));
    assert_eq!(observer.status().unwrap().keys, 70);
    assert!(!observer.data.join("checkpoint.older").exists(), "it is the same history");
    // After the snapshot transfer, the observer follows the log again. The majority read also checks that its
    // fingerprint matches the cluster's.
    observer.run_ok(&["write", "k", "v"]);
    assert_eq!(observer.run_ok(&["read", "k"]), "v\n");
}

#[track_caller]
fn assert_older_is_kept(observer: &Observer, revision: Revision) {
    let older = checkpoint::load_file(&observer.data.join("checkpoint.older"), None);
    assert_eq!(older.unwrap().expect("it is kept").revision(), revision);
    assert!(revision_of(observer) > revision);
    assert!(observer.log().contains("the last state of the old history was kept"));
}

#[test]
fn an_observer_follows_a_rebuild_that_has_lost_nothing() {
    let mut fleet = Fleet::founded(1);
    let observer = Observer::of(&fleet, &[]);
    fleet.run_ok(&["write", "k", "old"]);
    wait_for_value(&observer, "k", "old");
    let before = revision_of(&observer);

    fleet.kill(0);
    std::fs::remove_dir_all(fleet.dir().join("data-0/server")).unwrap();
    fleet.start(0, 1, &[]);
    wait_until("it is rebuilt", || fleet.run(&["rebuild", "--yes"]).status.success());
    observer.run_ok(&["write", "k", "new", "--timeout", "60s"]);
    wait_for_value(&observer, "k", "new");
    // The observer's state is part of the new history, so it has lost nothing.
    assert!(revision_of(&observer).0 > before.0 + 1_000);
    assert_eq!(observer.run_ok(&["read", "k"]), "new\n");
}

#[test]
fn an_observer_follows_a_second_rebuild_from_the_same_copy() {
    let mut fleet = Fleet::founded(1);
    let observer = Observer::of(&fleet, &[]);
    let stop_and_run = |fleet: &mut Fleet, script: &str| {
        fleet.kill(0);
        succeeds(std::process::Command::new("sh").args(["-ec", script]).current_dir(fleet.dir()));
        fleet.start(0, 1, &[]);
    };
    let rebuild_and_write = |fleet: &Fleet, value: &str| {
        wait_until("it is rebuilt", || fleet.run(&["rebuild", "--yes"]).status.success());
        fleet.run_ok(&["write", "k", value, "--timeout", "60s"]);
        wait_for_value(&observer, "k", value);
    };
    let epoch = || observer.status().and_then(|status| status.view).map(|view| view.epoch);
    stop_and_run(&mut fleet, "rm -r data-0/server; cp -a data-0 copy");
    rebuild_and_write(&fleet, "first");
    let first_jump = Instant::now();
    for _ in 0..3 {
        let before = epoch();
        stop_and_run(&mut fleet, "true");
        wait_until("the epoch rises", || epoch() > before);
    }
    let highest = epoch();
    wait_until("the next jump will differ", || first_jump.elapsed().as_secs() >= 2);

    stop_and_run(&mut fleet, "rm -r data-0; mv copy data-0");
    rebuild_and_write(&fleet, "second");
    assert!(observer.data.join("checkpoint.older-2").exists());
    wait_until("it has the new view", || epoch().is_some_and(|now| Some(now) < highest));
}

/// Starts three machines and an observer, and writes the key `lost` to only the observer and two machines. Those two
/// machines then lose their node data. If `servers_too` is set, all machines also lose their registry data.
fn lose_a_write(servers_too: bool) -> (Fleet, Observer, Revision) {
    let mut fleet = Fleet::founded(3);
    let observer = Observer::of(&fleet, &[]);
    fleet.run_ok(&["write", "k", "old"]);
    wait_until("all nodes have it", || {
        let status = fleet.status();
        let nodes = status["nodes"].as_array().cloned().unwrap_or_default();
        nodes.len() == 3 && nodes.iter().all(|it| it["keys"] == 1)
    });
    let survivor = (fleet.coordinator() + 1) % 3;
    fleet.kill(survivor);
    fleet.run_ok(&["write", "lost", "v", "--timeout", "60s"]);
    wait_for_value(&observer, "lost", "v");
    let before = revision_of(&observer);
    for machine in (0..3).filter(|machine| *machine != survivor) {
        fleet.kill(machine);
        std::fs::remove_dir_all(fleet.dir().join(format!("data-{machine}/node"))).unwrap();
    }
    for machine in 0..3 {
        if servers_too {
            std::fs::remove_dir_all(fleet.dir().join(format!("data-{machine}/server"))).unwrap();
        }
        fleet.start(machine, 3, &[]);
    }
    (fleet, observer, before)
}

fn follows_a_new_history(command: &str) {
    let (fleet, observer, before) = lose_a_write(command == "rebuild");
    wait_until(command, || fleet.run(&[command, "--yes"]).status.success());
    fleet.run_ok(&["write", "k", "new", "--timeout", "60s"]);
    wait_for_value(&observer, "k", "new");
    assert_eq!(observer.run(&["read", "lost", "--timeout", "60s"]).status.code(), Some(1));
    assert_older_is_kept(&observer, before);
    observer.run_ok(&["write", "k", "newer", "--timeout", "60s"]);
}

#[test]
fn after_abandon_data_an_observer_keeps_what_was_lost_in_a_file() {
    follows_a_new_history("abandon-data");
}

#[test]
fn after_a_rebuild_an_observer_keeps_what_was_lost_in_a_file() {
    follows_a_new_history("rebuild");
}
