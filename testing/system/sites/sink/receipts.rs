//! Spools keep their lines until a database has them.

use std::time::{Duration, Instant};

use quorate_harness::{Fleet, stderr, wait_until};

use super::adopting::named_cluster;
use super::site::{Site, put};
use crate::sites::device::Device;

const READINGS: &str = "SELECT count(*) FROM readings";

fn spool(fleet: &Fleet, name: &str, more: &[&str]) -> Device {
    let args = ["spool", &format!("sensors/{name}"), "--dir", name, "--timeout", "2s"];
    Device::spawn(fleet, name, fleet.command(&[&args, more].concat()))
}

/// Lines of 1,000 bytes each.
fn lines(count: usize) -> String {
    format!("{}\n", "7".repeat(1_000)).repeat(count)
}

fn replace_cluster(fleet: &mut Fleet) {
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.run_ok(&["init"]);
}

#[test]
fn lines_that_left_the_history_while_no_sink_ran_are_published_again() {
    let site = Site::start();
    let hooks = ["--offline-after", "2s", "--on-offline", "touch offline"];
    let mut device = spool(&site.fleet, "a", &hooks);
    device.write(lines(500));
    device.wait_for_log("no sink has confirmed them");
    site.drop_history(site.apply([put("other", "1")]));
    device.wait_for(500, 500);
    let _sink = site.spawn(&site.postgres.url(), &[]);
    assert_eq!(device.finish(), 0);
    assert_eq!(site.postgres.query(READINGS), "500");
    assert!(!site.fleet.dir().join("offline").exists(), "the cluster always responded");
}

#[test]
fn a_backlog_of_six_histories_arrives_although_one_database_is_read_only() {
    let site = Site::start();
    site.fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    let broken = site.schema("broken");
    site.catch_up(&broken, &[]);
    let _broken = site.spawn(&format!("{broken}%20-cdefault_transaction_read_only%3Don"), &[]);
    let _sink = site.spawn(&site.postgres.url(), &[]);
    let mut devices = ["a", "b", "c"].map(|name| spool(&site.fleet, name, &[]));
    devices.iter_mut().for_each(|device| device.write(lines(2_000)));
    devices.iter_mut().for_each(|device| assert_eq!(device.finish(), 0));
    assert_eq!(site.postgres.query(READINGS), "6000");
}

#[test]
fn a_spool_and_a_sink_wait_for_the_recovery_of_empty_machines() {
    let mut site = Site::start();
    let url = site.postgres.url();
    let _sink = site.spawn(&url, &[]);
    let mut device = spool(&site.fleet, "a", &["--offline-after", "1s"]);
    device.write(lines(100));
    device.wait_for(100, 0);
    site.fleet.run_ok(&["backup", "backup"]);
    site.fleet.kill(0);
    site.fleet.wipe(0);
    site.fleet.start(0, 1, &[]);
    device.write(lines(1_000));
    device.wait_for(1_100, 1_000);
    assert_eq!(site.fleet.run(&["read", "k", "--timeout", "3s"]).status.code(), Some(5));
    site.fleet.run_ok(&["recover", "--yes", "--from", "backup"]);
    assert_eq!(device.finish(), 0);
    assert_eq!(site.postgres.query(READINGS), "1100");
}

#[test]
fn no_reading_is_lost_when_another_cluster_replaces_the_old_one() {
    let mut site = Site::start();
    let url = site.postgres.url();
    let mut sink = site.spawn(&url, &[]);
    let mut device = spool(&site.fleet, "a", &["--offline-after", "1s"]);
    device.write(lines(100));
    device.wait_for(100, 0);
    replace_cluster(&mut site.fleet);
    device.write(lines(1_000));
    assert_eq!(sink.wait(), 2);
    device.wait_for(1_100, 1_000);
    let _sink = site.spawn(&url, &["--adopt-cluster", &named_cluster(&sink.log())]);
    assert_eq!(device.finish(), 0);
    assert_eq!(site.postgres.query(READINGS), "1100");
}

#[test]
fn a_spool_recognises_its_position_after_an_undo() {
    let site = Site::start();
    let _sink = site.spawn(&site.postgres.url(), &[]);
    let run = |input: &str| {
        let mut device = spool(&site.fleet, "a", &[]);
        device.write(input);
        assert_eq!(device.finish(), 0, "{}", device.log());
    };
    run("1\n");
    let position = site.fleet.run_ok(&["read", "sensors/a.spool"]);
    site.fleet.run_ok(&["delete", "sensors/a.spool"]);
    run("2\n");
    site.fleet.run_ok(&["write", "sensors/a.spool", position.trim()]);
    run("3\n");
    assert_eq!(site.postgres.query(READINGS), "3");
}

#[test]
fn a_sink_confirms_only_lines_that_it_has_stored() {
    let site = Site::start();
    let args = ["spool", "elsewhere", "--dir", "a", "--position-key", "sensors/a.spool"];
    let mut device = Device::spawn(&site.fleet, "a", site.fleet.command(&args));
    let _sink = site.spawn(&site.postgres.url(), &[]);
    device.write("1\n");
    device.wait_for_log("no sink has confirmed them");
    site.wait_for("SELECT count(*) FROM current", "1");
    device.wait_for(1, 1);
    assert_eq!(site.fleet.run_ok(&["list", "receipts/"]), "");
}

#[test]
fn a_sink_commits_durably_even_if_that_is_not_the_default_of_its_database() {
    let site = Site::start();
    let url = site.schema("hasty") + "%20-csynchronous_commit%3Doff";
    site.catch_up(&url, &[]);
    site.postgres.query(
        "ALTER TABLE hasty.changes ADD mode text DEFAULT current_setting('synchronous_commit')",
    );
    site.apply([put("k", "1")]);
    site.catch_up(&url, &[]);
    assert_eq!(site.postgres.query("SELECT mode FROM hasty.changes"), "local");
}

#[test]
fn a_sink_of_all_keys_stores_no_receipt_and_deletes_it_with_its_position() {
    let site = Site::start();
    let sink = site.fleet.command(&["sink", "postgres", &site.postgres.url(), "--prefix="]);
    let _sink = super::site::Running::start(sink, site.fleet.dir());
    let mut device = spool(&site.fleet, "a", &[]);
    device.write("1\n");
    assert_eq!(device.finish(), 0);
    site.fleet.run_ok(&["delete", "sensors/a.spool"]);
    wait_until("the receipt is gone", || site.fleet.run_ok(&["list"]).is_empty());
    site.fleet.run_ok(&["write", "receipts/2027/1", "paid"]);
    let refused = site.fleet.run(&["spool", "receipts/till", "--dir", "till"]);
    assert!(stderr(&refused).contains("choose a key outside"), "{refused:?}");
    let keys = "SELECT string_agg(DISTINCT key_text, ' ') FROM changes";
    site.wait_for(keys, "receipts/2027/1 sensors/a sensors/a.spool");
}

#[test]
fn a_cursor_with_unread_changes_is_removed_only_by_force() {
    let site = Site::start();
    for name in ["read", "unread"] {
        site.fleet.run_ok(&["watch", name, "--cursor", name, "--limit", "0"]);
    }
    site.fleet.run_ok(&["publish", "unread", "1"]);
    site.fleet.run_ok(&["cursor", "remove", "read"]);
    let refused = stderr(&site.fleet.run(&["cursor", "remove", "unread"]));
    assert!(refused.contains("has not read"), "{refused}");
    site.fleet.run_ok(&["cursor", "remove", "unread", "--force"]);
}

#[test]
fn a_recovery_from_a_backup_brings_back_the_cursors() {
    let mut fleet = Fleet::founded(1);
    for name in ["sensors", "other"] {
        fleet.run_ok(&["watch", "--prefix", &format!("{name}/"), "--cursor", name, "--limit", "0"]);
    }
    fleet.run_ok(&["write", "sensors/limit", "90"]);
    fleet.run_ok(&["backup", "backup"]);
    replace_cluster(&mut fleet);
    let planned = fleet.run_ok(&["recover", "--yes", "--from", "backup"]);
    assert!(planned.contains("have not read: other, sensors"), "{planned}");
    let cursors = fleet.run_ok(&["cursor", "list", "--json"]);
    assert!(
        cursors.lines().count() == 2 && !cursors.contains(r#""lost_through":null"#),
        "{cursors}"
    );
}

#[test]
fn a_sink_stops_quickly_during_an_outage() {
    let mut site = Site::start();
    let mut sink = site.spawn(&site.postgres.url(), &[]);
    sink.wait_for_log("caught up");
    site.fleet.run_ok(&["write", "sensors/a", "1"]);
    site.wait_for("SELECT count(*) FROM changes", "1");
    site.fleet.kill(0);
    let start = Instant::now();
    assert_eq!(sink.terminate(), 0);
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}

#[test]
fn a_trial_sink_confirms_nothing() {
    let site = Site::start();
    site.apply([put("a.spool", "aL1C00000000E0")]);
    let has_receipt = || site.fleet.run(&["read", "receipts/sensors/a.spool"]).status.success();
    site.catch_up(&site.schema("trial"), &["--no-receipts"]);
    assert!(!has_receipt());
    site.catch_up(&site.postgres.url(), &[]);
    assert!(has_receipt());
}

#[test]
fn only_sinks_with_the_same_prefix_confirm_the_same_lines() {
    let site = Site::start();
    let url = site.schema("wide");
    let wide = |more: &[&str]| {
        site.fleet.run(&[&["sink", "postgres", &url, "--prefix=", "--once"], more].concat())
    };
    assert!(wide(&["--no-receipts"]).status.success());
    site.catch_up(&site.postgres.url(), &[]);
    site.catch_up(&site.schema("sibling"), &[]);
    let refused = wide(&[]);
    assert_eq!(refused.status.code(), Some(2));
    assert!(stderr(&refused).contains("another sink confirms the lines"), "{refused:?}");
    assert_eq!(site.cursors().len(), 3, "the refused sink leaves no cursor");
}

#[test]
fn the_lag_is_measured_in_seconds() {
    let site = Site::start();
    let sink = site.spawn(&site.postgres.url(), &[]);
    sink.wait_for_log("caught up");
    assert_eq!(sink.metric("lag_seconds"), Some(0));
    site.postgres.query("ALTER TABLE changes ADD pause text; ALTER TABLE changes ALTER pause SET DEFAULT pg_sleep(20)::text");
    site.apply([put("k", "1")]);
    wait_until("the lag rises", || sink.metric("lag_seconds") >= Some(2));
}

#[test]
fn a_position_key_that_is_too_long_for_a_receipt_keeps_no_other_receipt() {
    let site = Site::start();
    site.apply([put("a.spool", "aL1C00000000E0")]);
    site.apply([put(format!("{}.spool", "x".repeat(8_178)), "1")]);
    let has_receipt = || {
        site.catch_up(&site.postgres.url(), &[]);
        site.fleet.run(&["read", "receipts/sensors/a.spool"]).status.success()
    };
    assert!(has_receipt());
    site.fleet.run_ok(&["delete", "--prefix", "sensors/", "--yes"]);
    assert!(!has_receipt());
}
