//! Spools wait for sinks: while a sink is behind, and while a cluster is replaced.

use std::time::Duration;

use quorate_harness::{Fleet, stderr, stdout, wait_until};
use serde_json::Value as Json;

use super::adopting::named_cluster;
use super::site::Site;
use crate::sites::device::Device;
use crate::sites::observers::signal;

const READINGS: &str = "SELECT count(*) FROM readings";

/// Starts a spool that retries quickly.
fn spool(fleet: &Fleet, name: &str) -> Device {
    let key = format!("sensors/{name}");
    let quick = ["--offline-after", "200ms", "--timeout", "1s"];
    Device::spawn(
        fleet,
        name,
        fleet.command(&[&["spool", &key, "--dir", name], &quick[..]].concat()),
    )
}

/// Lines of 1,000 bytes each.
fn lines(count: usize) -> String {
    format!("{}\n", "7".repeat(1_000)).repeat(count)
}

fn wait_until_pacing(site: &Site) {
    wait_until("the cursor paces", || site.cursors().iter().any(|it| it["paces"] == true));
}

fn replace_cluster(fleet: &mut Fleet) {
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
}

fn status(fleet: &Fleet) -> String {
    let output = fleet.run(&["status"]);
    stdout(&output) + &stderr(&output)
}

#[test]
fn spools_do_not_outrun_a_running_sink() {
    let site = Site::start();
    site.fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    let sink = site.spawn(&site.postgres.url(), &[]);
    sink.wait_for_log("caught up");
    // Until the coordinator has learned of the setting, it admits writes by the old limit.
    let limit = || site.fleet.status()["cursors"]["history_bytes_max"].as_u64();
    wait_until("the limit applies", || limit() == Some(1 << 20));

    // The sink is slow for a few seconds, which is long enough for the history to be cut to its limit.
    signal(sink.pid(), "STOP");
    let mut devices = ["a", "b", "c"].map(|name| spool(&site.fleet, name));
    devices.iter_mut().for_each(|device| device.write(lines(2_000)));
    let is_lost = |cursor: &Json| !cursor["lost_through"].is_null();
    wait_until("the spools wait, or the sink has lost changes", || {
        let wait = devices.iter().all(|it| it.log().contains("a sink is catching up"));
        wait || site.cursors().iter().any(is_lost)
    });
    signal(sink.pid(), "CONT");
    assert!(!site.cursors().iter().any(is_lost));
    devices.iter_mut().for_each(|device| assert_eq!(device.finish(), 0));
    site.wait_for(READINGS, "6000");
    assert_eq!(site.postgres.query("SELECT count(*) FROM gaps"), "0");
}

#[test]
fn no_reading_is_lost_while_a_cluster_is_replaced_and_restored() {
    let mut site = Site::start();
    site.fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    let url = site.postgres.url();
    let mut sink = site.spawn(&url, &[]);
    let mut old = spool(&site.fleet, "old");
    old.write(lines(100));
    site.wait_for(READINGS, "100");
    site.fleet.run_ok(&["backup", "backup"]);
    // The backup has no position key of this spool.
    let mut young = spool(&site.fleet, "young");
    young.write(lines(100));
    site.wait_for(READINGS, "200");
    [&old, &young].into_iter().for_each(|device| device.wait_for(100, 0));

    site.fleet.kill(0);
    [&mut old, &mut young].into_iter().for_each(|device| device.write(lines(2_000)));
    replace_cluster(&mut site.fleet);
    for device in [&old, &young] {
        wait_until("the spool meets the new cluster", || {
            device.log().contains("this is a new cluster") || device.status()["waiting"] == 0
        });
        assert_ne!(device.status()["waiting"], 0, "{}", device.log());
        device.wait_for(2_100, 2_000);
    }
    assert_eq!(sink.wait(), 2);
    let cluster = named_cluster(&sink.log());

    let restored = stderr(&site.fleet.run(&["restore", "backup"]));
    assert!(restored.contains("restored 1 cursor"), "{restored}");
    for device in [&old, &young] {
        device.wait_for_log("its reader has not returned");
    }
    let cursor = site.postgres.query("SELECT cursor FROM sink");
    assert!(status(&site.fleet).contains(&format!("the cursor {cursor} has not moved")));

    let _sink = site.spawn(&url, &["--adopt-cluster", &cluster]);
    [&mut old, &mut young].into_iter().for_each(|device| assert_eq!(device.finish(), 0));
    site.wait_for(READINGS, "4200");
    wait_until("nothing waits for the sink", || !status(&site.fleet).contains("has not moved"));
}

#[test]
fn spools_wait_after_a_restore_from_a_backup_without_cursors() {
    let mut site = Site::start();
    site.fleet.run_ok(&["settings", "set", "history_bytes", "1MiB"]);
    let mut device = spool(&site.fleet, "a");
    device.write(lines(100));
    device.wait_for(100, 0);
    site.fleet.run_ok(&["backup", "backup"]);
    let url = site.postgres.url();
    let mut sink = site.spawn(&url, &[]);
    site.wait_for(READINGS, "100");

    site.fleet.kill(0);
    device.write(lines(3_000));
    replace_cluster(&mut site.fleet);
    assert_eq!(sink.wait(), 2);
    let restored = stderr(&site.fleet.run(&["restore", "backup"]));
    wait_until("the spool waits, or has published everything", || {
        device.log().contains("its reader has not returned") || device.status()["waiting"] == 0
    });
    assert_ne!(device.status()["waiting"], 0, "{}", device.log());
    assert!(restored.contains("`quorate cursor remove quorate.spools`"), "{restored}");

    let sink = site.spawn(&url, &["--adopt-cluster", &named_cluster(&sink.log())]);
    sink.wait_for_log("caught up");
    site.fleet.run_ok(&["cursor", "remove", "quorate.spools"]);
    assert_eq!(device.finish(), 0);
    site.wait_for(READINGS, "3100");
}

#[test]
fn a_new_spool_can_require_a_sink() {
    let site = Site::start();
    let command = site.fleet.command(&["spool", "sensors/a", "--dir", "a", "--require-sink"]);
    let mut device = Device::spawn(&site.fleet, "a", command);
    device.write(lines(10));
    device.wait_for_log("no sink would receive these lines");
    device.wait_for(10, 10);
    let _sink = site.spawn(&site.postgres.url(), &[]);
    assert_eq!(device.finish(), 0);
    site.wait_for(READINGS, "10");
}

#[test]
fn a_running_sink_exits_when_another_cluster_replaces_its_own() {
    let mut site = Site::start();
    let url = site.postgres.url();
    let mut device = spool(&site.fleet, "a");
    let mut sink = site.spawn(&url, &[]);
    device.write("1\n");
    site.wait_for(READINGS, "1");
    device.wait_for(1, 0);
    site.fleet.kill(0);
    replace_cluster(&mut site.fleet);
    assert_eq!(sink.wait(), 2);

    // Without a backup, the spool continues as soon as the sink has adopted the new cluster.
    device.write("2\n");
    device.wait_for_log("this is a new cluster");
    let _sink = site.spawn(&url, &["--adopt-cluster", &named_cluster(&sink.log())]);
    site.wait_for(READINGS, "2");
}

#[test]
fn spools_wait_for_an_interrupted_restore_which_takes_only_the_cursors_of_its_range() {
    let mut site = Site::start();
    site.catch_up(&site.postgres.url(), &[]);
    wait_until_pacing(&site);
    site.fleet.run_ok(&["watch", "--prefix", "other/", "--cursor", "other", "--limit", "0"]);
    site.fleet.run_ok(&["write", "sensors/limit", "90"]);
    site.fleet.run_ok(&["backup", "backup"]);
    let backup = std::fs::read_to_string(site.fleet.dir().join("backup")).unwrap();
    assert!(backup.starts_with(r#"{"quorate_backup":2"#), "{backup}");
    site.fleet.kill(0);
    replace_cluster(&mut site.fleet);

    let restore = ["restore", "backup", "--prefix", "sensors/"];
    site.fleet.run_ok(&["quota", "set", "sensors/l", "1B"]);
    assert!(!site.fleet.run(&restore).status.success());
    let mut device = spool(&site.fleet, "a");
    device.write("1\n");
    device.wait_for_log("a restore has not finished");
    wait_until("status says so", || status(&site.fleet).contains("a restore has not finished"));

    site.fleet.run_ok(&["quota", "remove", "sensors/l"]);
    site.fleet.run_ok(&[&restore[..], &["--merge"]].concat());
    assert_eq!(device.finish(), 0);
    let names = Vec::from_iter(site.cursors().iter().map(|it| it["cursor"].clone()));
    assert_eq!(names, [site.postgres.query("SELECT cursor FROM sink")]);
}

#[test]
fn a_sink_stops_quickly_during_an_outage() {
    let mut site = Site::start();
    let mut sink = site.spawn(&site.postgres.url(), &[]);
    sink.wait_for_log("caught up");
    site.fleet.run_ok(&["write", "sensors/a", "1"]);
    site.wait_for("SELECT count(*) FROM changes", "1");
    site.fleet.kill(0);
    let start = std::time::Instant::now();
    assert_eq!(sink.terminate(), 0);
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
}
