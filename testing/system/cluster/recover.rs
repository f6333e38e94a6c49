//! `quorate recover`, as `docs/runbooks/recover.md` tells an operator to use it.

use std::process::Output;

use quorate_admin::backup::{AsOf, BackupWriter, Provenance};
use quorate_client::Client;
use quorate_harness::attacks::web;
use quorate_harness::{
    Fleet, TIMEOUT, free_address, has_finding, quorate, stderr, stdout, wait_until,
};
use quorate_protocol::access::{SystemKey, encode};
use quorate_protocol::command::{Item, STATE_MACHINE_VERSION};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::time::Timestamp;
use rustix::process::Signal;
use serde_json::Value as Json;

pub(super) fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
pub(super) fn expect(fleet: &Fleet, line: &str, code: i32, text: &str) -> String {
    let output: Output = fleet.run(&words(line));
    let said = stdout(&output) + &stderr(&output);
    assert!(
        output.status.code() == Some(code) && said.contains(text),
        "{line}: {}: {said}",
        output.status
    );
    said
}

pub(super) fn write(fleet: &Fleet, key: &str) -> u64 {
    let written: Json =
        serde_json::from_str(&fleet.run_ok(&["write", key, "v", "--json"])).unwrap();
    written["revision"].as_u64().unwrap()
}

/// Kills machines, and keeps their data under another name.
pub(super) fn lose(fleet: &mut Fleet, machines: &[usize]) {
    for &machine in machines {
        fleet.kill(machine);
        std::fs::rename(fleet.data(machine), fleet.data(machine).with_extension("lost")).unwrap();
    }
}

pub(super) fn start(fleet: &mut Fleet, machines: &[usize]) {
    for &machine in machines {
        fleet.start(machine, fleet.addresses.len(), &[]);
    }
    let answers =
        |machine: &usize| std::net::TcpStream::connect(&fleet.addresses[*machine]).is_ok();
    wait_until("the machines listen", || machines.iter().all(answers));
}

/// Leaves the first machine without the key `late`, and kills the others.
fn lose_majority_with_a_write(fleet: &mut Fleet) -> u64 {
    fleet.kill(0);
    let late = write(fleet, "late");
    lose(fleet, &[1, 2]);
    start(fleet, &[0]);
    late
}

pub(super) fn has_stored_all(fleet: &Fleet, machine: usize, key: &str) {
    let via = format!("read {key} --level stale --via {}", fleet.addresses[machine]);
    wait_until("the machine has the key", || fleet.run(&words(&via)).status.success());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_of_three_machines_are_lost_and_a_client_continues() {
    let mut fleet = Fleet::founded(3);
    let client = Client::connect(&fleet.addresses).await.unwrap();
    fleet.run_ok(&words("settings set value_bytes_max 7KiB"));
    let before = client.write("early", "v").await.unwrap();
    let lease = client.lease(TIMEOUT / 10).await.unwrap();
    has_stored_all(&fleet, 0, "early");
    expect(&fleet, "recover --yes", 3, "the cluster is available");
    lose(&mut fleet, &[1, 2]);
    start(&mut fleet, &[1, 2]);

    expect(&fleet, "recover", 2, "MAY BE LOST");
    expect(&fleet, "recover --yes", 0, "recovered");
    assert_eq!(fleet.run_ok(&words("settings get value_bytes_max")), "7KiB\n");
    assert!(client.read("early").await.unwrap().is_some());
    let after = client.write("later", "v").await.unwrap();
    assert!(after > before && after.0 < 100_000_000_000_000, "{after}");
    tokio::time::timeout(TIMEOUT, { lease }.ended()).await.unwrap();
    fleet.wait_whole(3);
    expect(&fleet, "recover --yes", 3, "the cluster is available");
    assert!(has_finding(&fleet.status(), "retired_data"));
    expect(&fleet, "recover --delete-retired --yes", 0, "has kept all its writes");
    assert!(!has_finding(&fleet.status(), "retired_data"));
}

#[test]
fn a_majority_that_returns_retires_and_its_writes_can_be_recovered() {
    let mut fleet = Fleet::founded(3);
    write(&fleet, "early");
    has_stored_all(&fleet, 0, "early");
    let late = lose_majority_with_a_write(&mut fleet);
    expect(&fleet, "recover --yes", 0, "has not answered");
    assert!(write(&fleet, "new") > late);
    for machine in [1, 2] {
        std::fs::rename(fleet.data(machine).with_extension("lost"), fleet.data(machine)).unwrap();
    }
    start(&mut fleet, &[1, 2]);
    wait_until("the lost writes are reported", || has_finding(&fleet.status(), "retired_writes"));
    fleet.wait_whole(3);
    expect(&fleet, "read late", 1, "");

    // Each history now has a write that the other lacks.
    let cluster = fleet.status()["cluster"].as_str().unwrap().to_owned();
    let listed = expect(&fleet, &format!("recover --yes --force {cluster}"), 2, "must be chosen");
    let retired = format!("{}/retired/", fleet.addresses[1]);
    let source = listed.split_whitespace().find(|word| word.starts_with(&retired)).unwrap();
    fleet.run_ok(&["backup", "lost.jsonl", "--from", source]);
    expect(&fleet, "import lost.jsonl --merge --dry-run", 0, "different value");
    expect(&fleet, "import lost.jsonl --missing-only --yes", 0, "imported 1 key");
    expect(
        &fleet,
        &format!("recover --yes --force {cluster} --from {source}"),
        0,
        "LOST: all writes of",
    );
    expect(&fleet, "read late", 0, "v");
    expect(&fleet, "read new", 1, "");
}

#[test]
fn a_backup_displaces_an_empty_cluster_and_keeps_the_order_of_a_lock() {
    let mut fleet = Fleet::founded(1);
    write(&fleet, "b");
    write(&fleet, "a");
    fleet.run_ok(&words("write t v --ttl 1h"));
    fleet.run_ok(&words("role allow app app/"));
    let saved = ["list --json", "role list"].map(|line| fleet.run_ok(&words(line)));
    fleet.run_ok(&words("backup all.jsonl"));
    fleet.run_ok(&words("backup part.jsonl --prefix a"));
    lose(&mut fleet, &[0]);
    start(&mut fleet, &[0]);
    fleet.run_ok(&["init"]);

    expect(&fleet, "import all.jsonl --merge", 3, "quorate recover --from all.jsonl");
    expect(&fleet, "recover --yes", 2, "no data");
    expect(&fleet, "recover --yes --from part.jsonl", 3, "no users");
    write(&fleet, "stray");
    let refused = expect(&fleet, "recover --yes --from all.jsonl", 3, "--force");
    let cluster = refused.split_whitespace().last().unwrap();
    expect(
        &fleet,
        &format!("recover --yes --from all.jsonl --force {cluster}"),
        0,
        "LOST: all writes of",
    );
    assert_eq!(["list --json", "role list"].map(|line| fleet.run_ok(&words(line))), saved);
}

#[test]
fn a_test_restore_leaves_production_alone() {
    let production = Fleet::founded(3);
    write(&production, "k");
    has_stored_all(&production, 0, "k");
    let cluster = production.status()["cluster"].clone();
    expect(
        &production,
        &format!("recover {} --yes", production.addresses[0]),
        3,
        "name all its machines",
    );
    let test = Fleet::founded(1);
    let recover =
        format!("recover --yes --from {} -- {}", production.addresses[0], test.addresses[0]);
    expect(&test, &recover, 0, "recovered");
    expect(&test, "read k", 0, "v");
    write(&production, "later");
    assert_eq!(production.status()["cluster"], cluster);
    production.wait_whole(3);
}

#[test]
fn a_test_machine_that_has_joined_production_is_told_how_to_leave() {
    let production = Fleet::founded(3);
    write(&production, "k");
    let mut test = Fleet::new(1);
    let (own, other) = (test.addresses[0].clone(), &production.addresses[0]);
    let line =
        format!("serve --cluster {own},{other} --listen {own} --data {}", test.data(0).display());
    test.start_command(0, &mut quorate(test.dir(), &words(&line)));
    let has_joined = || stdout(&production.run(&["status"])).contains("4 machines");
    wait_until("it joins", has_joined);
    let recover = format!("recover {own} --yes --from {other}");
    expect(&test, &recover, 3, "first remove them from it with `quorate machine remove`");

    production.run_ok(&["machine", "remove", &own]);
    lose(&mut test, &[0]);
    start(&mut test, &[0]);
    expect(&test, &recover, 0, "recovered");
    expect(&test, "read k", 0, "v");
    production.wait_whole(3);
}

#[test]
fn an_empty_machine_serves_neither_of_two_clusters_in_its_list() {
    let clusters = [Fleet::founded(1), Fleet::founded(1)];
    clusters.iter().for_each(|cluster| drop(cluster.run_ok(&["write", "k", "v"])));
    let mut empty = Fleet::new(1);
    let list = clusters.each_ref().map(|it| it.addresses[0].as_str()).join(",");
    let http = free_address();
    let line = format!("serve --cluster {list} --listen {} --http {http}", empty.addresses[0]);
    empty.start_command(0, &mut quorate(empty.dir(), &words(&line)));
    wait_until("it waits", || empty.log(0).contains("belong to different clusters"));
    let mut connection = web::Connection::open(&http);
    connection.send("PUT /v1/kv/k", "", "other");
    assert_eq!(connection.response().0, 503);
    for cluster in &clusters {
        let list = format!("{},{}", empty.addresses[0], cluster.addresses[0]);
        expect(cluster, &format!("write k new --if-value v --server {list}"), 0, "");
        expect(cluster, "read k", 0, "new");
    }
}

#[test]
fn an_empty_machine_joins_a_restored_cluster_only_if_their_lists_agree() {
    let mut fleet = Fleet::new(3);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    let [restored, second, third] = [0, 1, 2].map(|machine| fleet.addresses[machine].clone());
    expect(&fleet, &format!("recover {restored} --yes --from nothing"), 0, "recovered");
    for machine in [1, 2] {
        fleet.start(machine, 3, &[]);
        wait_until("it waits", || fleet.log(machine).contains("lists neither this machine nor"));
    }
    fleet.wait_whole(1);
    fleet.run_ok(&["machine", "add", &second, &third]);
    fleet.wait_whole(3);
}

#[test]
fn a_recovery_that_is_killed_at_any_time_can_be_run_again() {
    let mut fleet = Fleet::founded(3);
    write(&fleet, "k");
    has_stored_all(&fleet, 0, "k");
    lose(&mut fleet, &[1, 2]);
    start(&mut fleet, &[1, 2]);
    let log = fleet.dir().join("recover.log");
    let mut first =
        quorate_harness::Process::spawn_logged(&mut fleet.command(&["recover", "--yes"]), &log);
    // Stopping a machine holds the recovery up between its retirement and its founding.
    wait_until("a machine has retired", || fleet.data(2).join("retired").exists());
    fleet.signal(2, Signal::STOP);
    first.kill();
    fleet.signal(2, Signal::CONT);
    for machine in 0..3 {
        fleet.kill(machine);
    }
    // A summary is only a shortcut.
    for retired in std::fs::read_dir(fleet.data(0).join("retired")).into_iter().flatten() {
        let _ = std::fs::write(retired.unwrap().path().join("summary"), "x");
    }
    start(&mut fleet, &[0, 1, 2]);
    let again = fleet.run(&["recover", "--yes"]);
    assert!(
        again.status.success() || stderr(&again).contains("is available"),
        "{}",
        stderr(&again)
    );
    expect(&fleet, "read k", 0, "v");
}

#[test]
fn rotation_keeps_the_last_backup_of_a_history_that_was_given_up() {
    let fleet = Fleet::founded(1);
    write(&fleet, "k");
    std::fs::create_dir(fleet.dir().join("backups")).unwrap();
    fleet.run_ok(&words("backup backups/quorate-20200101T000000Z.jsonl"));
    fleet.run_ok(&words("backup backups/quorate-20200102T000000Z.jsonl"));
    let cluster = fleet.status()["cluster"].as_str().unwrap().to_owned();
    expect(&fleet, &format!("recover --yes --from nothing --force {cluster}"), 0, "recovered");
    let said = expect(&fleet, "backup backups --keep 1", 0, "kept backups/quorate-20200102");
    assert!(said.contains("deleted backups/quorate-20200101"), "{said}");
    let cluster = fleet.status()["cluster"].as_str().unwrap().to_owned();
    let recover =
        format!("recover --yes --force {cluster} --from backups/quorate-20200102T000000Z.jsonl");
    expect(&fleet, &recover, 0, "recovered");
    expect(&fleet, "backup backups --keep 1", 0, "deleted backups/quorate-20200102");
}

#[test]
fn a_backup_of_a_newer_state_machine_is_refused() {
    let fleet = Fleet::founded(1);
    let version = Item {
        key: SystemKey::StateMachineVersion.key(),
        value: encode(&(STATE_MACHINE_VERSION + 1)),
        headers: Default::default(),
        created: Revision(2),
        modified: Revision(2),
        changes: 1,
        lease: LeaseId::NONE,
        ttl: None,
        time: Timestamp(0),
    };
    let mut writer = BackupWriter::default();
    writer.begin(&AsOf::Revision(Revision(2)), &Provenance::default(), Default::default());
    writer.system(&[version]);
    writer.end();
    std::fs::write(fleet.dir().join("newer.jsonl"), writer.take_lines()).unwrap();
    expect(&fleet, "recover --yes --from newer.jsonl", 3, "a newer release");
}
