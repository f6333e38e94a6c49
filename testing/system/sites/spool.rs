//! `quorate spool`, with a cluster of one machine and no sink.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::ops::RangeInclusive;
use std::process::Command;

use quorate_admin::json::take_bytes;
use quorate_harness::{Fleet, SmallDisk, stderr, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;

use super::device::{Device, KEY};

const POSITION_KEY: &str = "boiler/temperature.spool";

/// Arguments that make a spool retry quickly.
const QUICK: [&str; 4] = ["--offline-after", "200ms", "--timeout", "500ms"];

/// The spools' events after a revision, as `watch --json` prints them.
fn events(fleet: &Fleet, after: u64) -> Vec<Json> {
    let end = mark(fleet);
    let args = ["watch", KEY, "--events", "--after", &after.to_string(), "--json"];
    let mut watch = fleet.command(&args).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let next = || serde_json::from_str::<Json>(&lines.next().unwrap().unwrap()).unwrap();
    let events = std::iter::repeat_with(next).take_while(|event| event["revision"] != end);
    let events = events.filter(|event| event["value"] != "mark").collect();
    watch.kill().unwrap();
    watch.wait().unwrap();
    events
}

/// Publishes an event that is not a spool's, and returns its revision.
fn mark(fleet: &Fleet) -> u64 {
    let published = fleet.run_ok(&["publish", KEY, "mark", "--json"]);
    serde_json::from_str::<Json>(&published).unwrap()["revision"].as_u64().unwrap()
}

/// The published lines, each with a newline.
fn published(fleet: &Fleet) -> String {
    events(fleet, 1).iter().map(|event| format!("{}\n", event["value"].as_str().unwrap())).collect()
}

fn numbers(range: RangeInclusive<u64>) -> String {
    range.map(|number| format!("{number}\n")).collect()
}

/// Runs a spool to the end of `input`. Returns its exit code and its log.
fn spool(fleet: &Fleet, name: &str, more: &[&str], input: &str) -> (i32, String) {
    let mut device = Device::start(fleet, name, more);
    device.write(input);
    (device.finish(), device.log())
}

#[track_caller]
fn assert_ends((code, log): (i32, String), expected: i32, text: &str) {
    assert!(code == expected && log.contains(text), "exit code {code}: {log}");
}

fn copy(fleet: &Fleet, from: &str, to: &str) {
    let copied = Command::new("cp").args(["-r", from, to]).current_dir(fleet.dir()).status();
    assert!(copied.unwrap().success());
}

#[test]
fn any_bytes_are_published_in_order_with_rising_times() {
    let fleet = Fleet::founded(1);
    let mut device = Device::start(&fleet, "a", &[]);
    device.write(b"21.5\r\n\n\xff\0\nno newline");
    assert_eq!(device.finish(), 0);
    assert_ends(spool(&fleet, "a", &[], &numbers(1..=3_000)), 0, "online");

    let events = events(&fleet, 1);
    let values: Vec<_> = events.iter().map(|event| take_bytes(event, "value").unwrap()).collect();
    assert_eq!(values[..4], [b"21.5".as_slice(), b"", b"\xff\0", b"no newline"]);
    assert_eq!(values[4..], Vec::from_iter((1..=3_000).map(|it| it.to_string().into_bytes())));
    let times = events.iter().map(|event| event["device_time"].as_str().unwrap());
    assert!(times.is_sorted_by(|earlier, later| earlier < later));
    assert_eq!(fleet.run(&["read", KEY]).status.code(), Some(1), "events change no key");
}

#[test]
fn lines_wait_through_an_outage_a_kill_and_a_signal() {
    let mut fleet = Fleet::new(1);
    let mut device = Device::start(&fleet, "a", &[]);
    device.write(numbers(1..=3));
    device.wait_for(3, 3);
    assert!(fleet.run_ok(&["spool", "--status", "--dir", "a"]).contains("waiting  3, since 2"));
    device.kill();
    let ended = spool(&fleet, "a", &["--wait", "50ms"], "4\n");
    let reason = ended.1.split_once("--wait timed out: ").map(|(_, reason)| reason);
    assert!(reason.is_some_and(|it| it.contains(&fleet.addresses[0])), "{}", ended.1);
    assert_ends(ended, 5, "for the next start: 4");

    let mut device = Device::start(&fleet, "a", &[]);
    device.write("5\n");
    device.wait_for(5, 5);
    // A line is still in the pipe when the signal comes.
    device.signal(Signal::STOP);
    device.write("6\n");
    device.signal(Signal::TERM);
    device.signal(Signal::CONT);
    assert_eq!(device.exit_code(), 0);
    device.wait_for(6, 6);

    fleet.start(0, 1, &[]);
    assert_ends(spool(&fleet, "a", &[], ""), 0, "");
    assert_eq!(published(&fleet), numbers(1..=6));
}

#[test]
fn the_rest_of_a_line_that_a_stopped_spool_began_to_read_is_not_published() {
    let fleet = Fleet::founded(1);
    // The pipe outlives the spools, like the FIFO of a service.
    let (output, mut sensor) = std::io::pipe().unwrap();
    let start = || {
        let command = Device::command(&fleet, "a", &[]);
        Device::reading(&fleet, "a", command, output.try_clone().unwrap().into())
    };
    let mut device = start();
    sensor.write_all(b"99.5\n10").unwrap();
    device.wait_for(1, 0);
    device.signal(Signal::TERM);
    assert_eq!(device.exit_code(), 0);

    let mut device = start();
    sensor.write_all(b"1.5\n102.5\n").unwrap();
    wait_until("the next line is published", || published(&fleet).ends_with("102.5\n"));
    assert_eq!(published(&fleet), "99.5\n102.5\n");
    device.wait_for_log("dropped the first line");
    device.kill();

    // No line is dropped after a stop between two lines, or from another input.
    let mut device = start();
    sensor.write_all(b"103.5\n10").unwrap();
    device.wait_for(3, 0);
    device.kill();
    assert_ends(spool(&fleet, "a", &[], "105.5\n"), 0, "");
    assert_eq!(published(&fleet), "99.5\n102.5\n103.5\n105.5\n");
}

#[test]
fn a_line_that_is_cut_off_when_the_sensor_and_its_spool_are_stopped_is_not_published() {
    let fleet = Fleet::founded(1);
    let mut device = Device::start(&fleet, "a", &[]);
    device.write("99.5\n10");
    device.wait_for(1, 0);
    device.signal(Signal::TERM);
    assert_eq!(device.finish(), 0);
    assert_eq!(published(&fleet), "99.5\n");
}

#[test]
fn a_flipped_byte_in_a_published_line_loses_no_waiting_line() {
    let mut fleet = Fleet::founded(1);
    assert_ends(spool(&fleet, "a", &[], "1\n2\n"), 0, "");
    fleet.kill(0);
    assert_ends(spool(&fleet, "a", &["--wait", "50ms"], "3\n4\n"), 5, "next start: 2");
    let segment = fleet.dir().join(format!("a/{:020}.lines", 1));
    let mut bytes = fs::read(&segment).unwrap();
    bytes[40] ^= 1;
    fs::write(segment, bytes).unwrap();
    fleet.start(0, 1, &[]);
    assert_ends(spool(&fleet, "a", &[], ""), 0, "");
    assert_eq!(published(&fleet), numbers(1..=4));
}

#[test]
fn a_batch_whose_answer_was_lost_is_not_published_again() {
    let fleet = Fleet::founded(1);
    assert_ends(spool(&fleet, "a", &[], "1\n"), 0, "");
    let done = fs::read(fleet.dir().join("a/done")).unwrap();
    assert_ends(spool(&fleet, "a", &[], "2\n3\n"), 0, "");
    fs::write(fleet.dir().join("a/done"), done).unwrap();
    assert_ends(spool(&fleet, "a", &[], "4\n"), 0, "");
    assert_eq!(published(&fleet), numbers(1..=4));
}

#[test]
fn a_deleted_position_key_repeats_nothing() {
    let fleet = Fleet::founded(1);
    let mut device = Device::start(&fleet, "a", &[]);
    device.write("1\n2\n");
    device.wait_for(2, 0);
    fleet.run_ok(&["delete", POSITION_KEY]);
    device.write("3\n");
    assert_ends((device.finish(), device.log()), 0, "has no record of lines 1 to 2");
    assert_eq!(published(&fleet), numbers(1..=3));
}

#[test]
fn a_running_spool_goes_on_with_a_cluster_from_an_older_backup() {
    let mut fleet = Fleet::founded(1);
    let mut device = Device::start(&fleet, "a", &QUICK);
    device.write("1\n");
    device.wait_for(1, 0);
    fleet.run_ok(&["backup", "backup"]);
    device.write("2\n");
    device.wait_for(2, 0);
    fleet.kill(0);
    device.write("3\n");
    device.wait_for(3, 1);

    device.signal(Signal::STOP);
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.run_ok(&["recover", "--yes", "--from", "backup"]);
    let restored = mark(&fleet);
    device.signal(Signal::CONT);
    assert_ends((device.finish(), device.log()), 0, "has no record of lines 2 to 2");
    assert_eq!(Vec::from_iter(events(&fleet, restored).iter().map(|it| &it["value"])), ["3"]);
}

#[test]
fn a_second_spool_on_a_key_keeps_its_lines_until_it_has_a_position_of_its_own() {
    let fleet = Fleet::founded(1);
    assert_ends(spool(&fleet, "a", &[], "a\n"), 0, "");
    assert_ends(spool(&fleet, "b", &[], "b\n"), 3, "another spool has written");
    assert_ends(spool(&fleet, "b", &["--position-key", "other"], ""), 0, "");
    assert_eq!(published(&fleet), "a\nb\n");

    fleet.run_ok(&["write", "taken", "21.5"]);
    assert_ends(spool(&fleet, "c", &["--position-key", "taken"], "c\n"), 3, "another program");
    assert_eq!(fleet.run_ok(&["read", "taken"]), "21.5\n");
}

#[test]
fn a_copy_of_a_directory_is_found_out() {
    let fleet = Fleet::founded(1);
    assert_ends(spool(&fleet, "a", &[], "1\n"), 0, "");
    copy(&fleet, "a", "b");
    assert_ends(spool(&fleet, "a", &[], "2\n3\n"), 0, "");
    // Try the copy with fewer lines than the original, with as many, and with more.
    for line in ["x\n", "y\n", "z\n"] {
        assert_ends(spool(&fleet, "b", &[], line), 3, "a copy of this spool's directory");
    }
    fleet.run_ok(&["delete", POSITION_KEY]);
    assert_ends(spool(&fleet, "b", &[], ""), 0, "");
    assert_eq!(published(&fleet), "1\n2\n3\nx\ny\nz\n");
}

#[test]
fn a_spool_that_was_replaced_while_it_ran_publishes_no_more() {
    let fleet = Fleet::founded(1);
    // With this long interval, the old spool does not reread the position key during the test. Only the condition in
    // its transaction can then stop it from publishing.
    let mut old = Device::start(&fleet, "old", &["--offline-after", "1h"]);
    old.write("1\n");
    old.wait_for(1, 0);
    old.signal(Signal::STOP);
    fleet.run_ok(&["delete", POSITION_KEY]);
    assert_ends(spool(&fleet, "new", &[], "2\n"), 0, "");
    old.write("late\n");
    old.signal(Signal::CONT);
    assert_ends((old.finish(), old.log()), 3, "another spool has written");
    assert_eq!(published(&fleet), "1\n2\n");
}

#[test]
fn a_directory_has_one_process_and_one_key() {
    let fleet = Fleet::new(1);
    let mut device = Device::start(&fleet, "a", &[]);
    device.wait_for(0, 0);
    let fails = |args: &[&str], text: &str| {
        let output = fleet.run(&[&["spool"], args].concat());
        assert_ends((output.status.code().unwrap(), stderr(&output)), 2, text);
    };
    fails(&[KEY, "--dir", "a"], "another spool is using a");
    device.kill();
    fails(&["other", "--dir", "a"], "is the spool for the key boiler/temperature");
    fails(&[KEY, "--dir", "."], "files that do not belong to a spool");
    fails(&[KEY, "--dir", "a", "--position-key", KEY], "must be different");
    fails(&[KEY, "--dir", "a", "--position-key", "p"], "must end with .spool");
    fails(&["--status", "--dir", "nowhere"], "check --dir");
}

#[test]
fn an_invalid_line_is_set_aside_and_the_others_are_published() {
    let fleet = Fleet::founded(1);
    fleet.run_ok(&["settings", "set", "value_bytes_max", "100B"]);
    fleet.run_ok(&["settings", "set", "value_pattern", "[A-Za-z0-9]*"]);
    wait_until("the pattern holds", || !fleet.run(&["write", "k", "?"]).status.success());
    let long = "x".repeat(101);
    let huge = "x".repeat(2 << 20);
    let input = format!("{}no!\n{long}\n{huge}\n{}", numbers(1..=9), numbers(10..=20));
    assert_ends(spool(&fleet, "a", &[], &input), 3, "lines skipped: 3");
    assert_eq!(published(&fleet), numbers(1..=20));
    let refused = fs::read_to_string(fleet.dir().join("a/refused")).unwrap();
    let refused = refused.lines().map(|line| serde_json::from_str::<Json>(line).unwrap());
    assert_eq!(Vec::from_iter(refused.map(|it| it["value"].clone())), ["no!", &long]);
}

#[test]
fn a_wrong_setting_loses_no_line() {
    let fleet = Fleet::founded(1);
    let line = |number| format!("{number:0>50000}\n");
    let set_limit = |limit, is_refused| {
        fleet.run_ok(&["settings", "set", "value_bytes_max", limit]);
        let write = || fleet.run(&["write", "k", &line(0)]).status.success();
        wait_until("the limit holds", || write() != is_refused);
    };
    set_limit("1KiB", true);
    let mut device = Device::start(&fleet, "a", &QUICK);
    device.write(String::from_iter((1..=60).map(line)));
    device.wait_for_log("has no room for it");
    device.wait_for(60, 39);
    assert_eq!(device.status()["refused"], 21);
    let resend = ["spool", "--dir", "a", "--resend"];
    assert!(
        stderr(&fleet.run(&resend)).contains("but not 21; line 1 of that file is still refused")
    );

    set_limit("1MiB", false);
    device.wait_for(60, 0);
    fleet.run_ok(&resend);
    let mut events = events(&fleet, 1);
    events.sort_by_key(|it| it["device_time"].to_string());
    let numbers = events.iter().map(|it| it["value"].as_str().unwrap().parse::<u64>().unwrap());
    assert_eq!(Vec::from_iter(numbers), Vec::from_iter(1..=60));
}

#[test]
fn on_a_full_disk_a_spool_waits_or_drops_its_oldest_lines() {
    let mut fleet = Fleet::new(1);
    let line = |number| format!("{number:0>30000}\n");
    let disks = ["waits", "drops"].map(|name| {
        let disk = SmallDisk::mount(3);
        std::os::unix::fs::symlink(disk.path(), fleet.dir().join(name)).unwrap();
        disk
    });
    let mut drops = Device::start(&fleet, "drops", &["--when-full", "drop-oldest"]);
    drops.write(String::from_iter((1..=200).map(line)));
    wait_until("all lines are read", || drops.status()["read"] == 200);
    drops.wait_for_log("the disk is full");
    drops.kill();

    fs::write(fleet.dir().join("input"), String::from_iter((1..=200).map(line))).unwrap();
    let input = fs::File::open(fleet.dir().join("input")).unwrap();
    let mut waits =
        Device::reading(&fleet, "waits", Device::command(&fleet, "waits", &[]), input.into());
    waits.wait_for_log("the disk is full");
    fleet.start(0, 1, &[]);
    assert_eq!(waits.exit_code(), 0, "{}", waits.log());
    assert!(published(&fleet) == String::from_iter((1..=200).map(line)));

    // Another program fills the disk, on which only confirmed lines are left.
    assert!(fs::write(disks[0].path().join("other"), vec![1; 3 << 20]).is_err());
    assert_ends(spool(&fleet, "waits", &[], &line(201).repeat(3)), 0, "");
}

#[test]
fn no_line_is_given_up_for_an_invalid_key_or_position() {
    let fleet = Fleet::founded(1);
    for (setting, pattern) in [("key_pattern", ".*spool"), ("value_pattern", "[0-9]*")] {
        fleet.run_ok(&["settings", "set", setting, pattern]);
        wait_until("the pattern holds", || !fleet.run(&["write", "k", "?"]).status.success());
        assert_ends(spool(&fleet, "a", &[], "1\n"), 3, setting);
        fleet.run_ok(&["settings", "set", setting, ""]);
        wait_until("the pattern is gone", || fleet.run(&["write", "k", "?"]).status.success());
    }
    assert_ends(spool(&fleet, "a", &[], ""), 0, "");
    assert_eq!(published(&fleet), "1\n1\n");
}

#[test]
fn a_spool_waits_for_permissions_and_needs_only_those_to_its_prefix() {
    let fleet = Fleet::founded(1);
    let as_user = |user: &str, mut command: Command| {
        command.env("QUORATE_USER", user).env("QUORATE_PASSWORD", "secret");
        command
    };
    for user in ["boiler", "root"] {
        let mut add = fleet.command(&["user", "add", user]);
        assert!(add.env("QUORATE_NEW_PASSWORD", "secret").status().unwrap().success());
    }
    let command = as_user("boiler", Device::command(&fleet, "a", &["--offline-after", "200ms"]));
    let mut device = Device::spawn(&fleet, "a", command);
    device.wait_for_log("user boiler may not");
    device.write("1\n");
    device.wait_for(1, 1);
    for args in [["role", "allow", "own", "{user}/"], ["user", "grant", "boiler", "own"]] {
        assert!(as_user("root", fleet.command(&args)).status().unwrap().success());
    }
    device.wait_for(1, 0);
    assert_eq!(device.finish(), 0);
    assert_eq!(device.log().matches("may not").count(), 1, "{}", device.log());
}

#[test]
fn a_spool_waits_while_the_cluster_is_full() {
    let fleet = Fleet::founded(1);
    fs::write(fleet.dir().join("large"), vec![b'x'; 1 << 20]).unwrap();
    for key in ["large/1", "large/2", "large/3"] {
        fleet.run_ok(&["write", key, "@large"]);
    }
    fleet.run_ok(&["settings", "set", "state_bytes_max", "2MiB"]);
    wait_until("it is full", || !fleet.run(&["write", "k", "v"]).status.success());
    let mut device = Device::start(&fleet, "a", &QUICK);
    device.write("1\n");
    device.wait_for_log("state_bytes_max");
    fleet.run_ok(&["settings", "set", "state_bytes_max", "1GiB"]);
    device.wait_for(1, 0);
    assert_eq!(device.finish(), 0);
}

#[test]
fn a_full_spool_stops_reading_or_drops_its_oldest_lines() {
    let mut fleet = Fleet::new(1);
    let mut waits = Device::start(&fleet, "waits", &["--bytes-max", "4KiB"]);
    waits.write(numbers(1..=1_000));
    waits.wait_for_log("the spool is full");
    let more = ["--bytes-max", "4KiB", "--when-full", "drop-oldest", "--position-key", "drops"];
    let mut drops = Device::start(&fleet, "drops", &more);
    drops.write(numbers(1..=1_000));
    wait_until("all lines are read", || drops.status()["read"] == 1_000);
    drops.kill();
    for device in [&waits, &drops] {
        assert!(device.status()["bytes"].as_u64().unwrap() < 5 << 10, "{}", device.status());
    }
    assert!(drops.log().contains("lines 1 to "), "{}", drops.log());
    let kept = drops.status()["waiting"].as_u64().unwrap();
    assert!(kept > 150, "{kept}");

    fleet.start(0, 1, &[]);
    assert_eq!(waits.finish(), 0);
    assert_ends(spool(&fleet, "drops", &more, ""), 0, "");
    assert_eq!(published(&fleet), numbers(1..=1_000) + &numbers(1_001 - kept..=1_000));
}

#[test]
fn a_disk_that_fails_ends_the_input_and_loses_no_durable_line() {
    let fleet = Fleet::founded(1);
    // Limit files to one block of 512 or 1,024 bytes.
    let script =
        r#"trap '' XFSZ; ulimit -f 1; exec "$0" spool "$1" --dir a --no-sink --server "$2""#;
    let mut command = Command::new("sh");
    command.args(["-c", script, quorate_harness::program(), KEY, &fleet.addresses[0]]);
    command.env_clear().current_dir(fleet.dir());
    let mut device = Device::spawn(&fleet, "a", command);
    device.write("1\n");
    device.wait_for(1, 0);
    device.write(numbers(2..=200));
    assert_ends((device.exit_code(), device.log()), 5, "cannot use the spool in a");
    assert_ends(spool(&fleet, "a", &[], "2\n"), 0, "");
    assert_eq!(published(&fleet), "1\n2\n");
}

#[test]
fn an_idle_spool_notices_that_nobody_answers() {
    let mut fleet = Fleet::new(1);
    let hooks = ["--on-offline", "echo off >> states", "--on-online", "cat; echo on >> states"];
    let device = Device::start(&fleet, "a", &[&hooks[..], &["--offline-after", "400ms"]].concat());
    let path = fleet.dir().join("states");
    let states = || fs::read_to_string(&path).unwrap_or_default();
    let becomes = |state: &str| wait_until(state, || states().lines().last() == Some(state));
    becomes("off");
    fleet.start(0, 1, &[]);
    becomes("on");
    // Pause the machine, so that its connections stay open as when a cable is cut.
    let machine = Pid::from_raw(fleet.pid(0).cast_signed()).unwrap();
    kill_process(machine, Signal::STOP).unwrap();
    becomes("off");
    kill_process(machine, Signal::CONT).unwrap();
    becomes("on");
    drop(device);
    // Check only that the states alternate, because a busy test machine can cause an extra outage.
    assert!(states().lines().zip(["off", "on"].iter().cycle()).all(|(is, turn)| is == *turn));
}
