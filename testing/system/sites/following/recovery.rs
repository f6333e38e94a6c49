//! Restarts, snapshots, and recoveries.

use quorate_client::Client;
use quorate_client::router::command::Txn;
use quorate_client::router::{Level, ReadOptions};
use quorate_harness::{Fleet, stdout, succeeds, wait_until};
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
    assert!(!observer.data.join("retired").exists(), "it is the same history");
    // After the snapshot transfer, the observer follows the log again. The majority read also checks that its
    // fingerprint matches the cluster's.
    observer.run_ok(&["write", "k", "v"]);
    assert_eq!(observer.run_ok(&["read", "k"]), "v\n");
}

#[test]
fn an_observer_follows_two_recoveries_from_the_same_copy() {
    let mut fleet = Fleet::founded(1);
    fleet.run_ok(&["write", "k", "old"]);
    let observer = Observer::of(&fleet, &[]);
    let mut before = revision_of(&observer);
    for (script, value) in
        [("cp -a data-0 copy", "first"), ("rm -r data-0/node; mv copy/node data-0", "second")]
    {
        fleet.kill(0);
        let script = format!("{script}; rm -r data-0/server");
        succeeds(std::process::Command::new("sh").args(["-ec", &script]).current_dir(fleet.dir()));
        fleet.start(0, 1, &[]);
        // The observer's address lets the second recovery know of the first, whose machine has lost its disk.
        let machine = &fleet.addresses[0];
        fleet.run_ok(&["recover", machine, &observer.address, "--from", machine, "--yes"]);
        fleet.run_ok(&["write", "k", value]);
        wait_for_value(&observer, "k", value);
        assert!(revision_of(&observer) > before);
        before = revision_of(&observer);
    }
    assert_eq!(std::fs::read_dir(observer.data.join("retired")).unwrap().count(), 2);
}

/// Starts three machines and an observer, and writes the key `lost` to only the observer and two machines. Those two
/// machines then lose their node data. If `servers_too` is set, all machines also lose their registry data.
fn lose_a_write(servers_too: bool) -> (Fleet, Observer, Revision, usize) {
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
    (fleet, observer, before, survivor)
}

#[test]
fn an_observer_retires_what_a_recovery_has_lost() {
    let (fleet, observer, before, survivor) = lose_a_write(false);
    // The observer has a later write, so the operator must choose the survivor.
    fleet.run_ok(&["recover", "--yes", "--from", &fleet.addresses[survivor]]);
    fleet.run_ok(&["write", "k", "new"]);
    wait_for_value(&observer, "k", "new");
    assert_eq!(observer.run(&["read", "lost", "--timeout", "60s"]).status.code(), Some(1));
    assert!(revision_of(&observer) > before);
    let retired =
        std::fs::read_dir(observer.data.join("retired")).unwrap().next().unwrap().unwrap();
    assert!(
        fleet.run_ok(&["export", "-", "--from", retired.path().to_str().unwrap()]).contains("lost")
    );
    observer.run_ok(&["write", "k", "newer", "--timeout", "60s"]);
}

#[test]
fn a_cluster_is_recovered_from_its_observer() {
    let (fleet, observer, ..) = lose_a_write(true);
    fleet.run_ok(&["recover", "--yes", "--from", &observer.address]);
    assert_eq!(fleet.run_ok(&["read", "lost"]), "v\n");
    fleet.run_ok(&["write", "k", "new"]);
    wait_for_value(&observer, "k", "new");
}
