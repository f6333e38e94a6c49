//! `quorate demo`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;

use quorate_harness::{quorate, stderr, stdout};
use regex::Regex;
use rustix::process::{Pid, Signal, getuid, kill_process};

/// The demo, with its temporary directory in `dir`.
fn demo(dir: &Path) -> Command {
    // Share the lock on ports with the other tests, or two clusters would choose the same ones.
    let lock = format!("quorate-ports-{}.lock", getuid().as_raw());
    std::os::unix::fs::symlink(std::env::temp_dir().join(&lock), dir.join(&lock)).unwrap();
    let mut command = quorate(dir, &["demo"]);
    command.env("TMPDIR", dir);
    command
}

/// Returns the number of processes whose arguments contain `dir`.
fn processes_in(dir: &Path) -> usize {
    let all = std::fs::read_dir("/proc").unwrap().flatten();
    let lines = all.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    lines.filter(|line| String::from_utf8_lossy(line).contains(dir.to_str().unwrap())).count()
}

/// The names in a directory, sorted.
fn names(dir: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(dir).unwrap();
    let mut names: Vec<_> =
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

#[test]
fn the_demo_shows_every_step_and_leaves_only_its_timelines() {
    let dir = tempfile::tempdir().unwrap();
    let output = demo(dir.path()).output().unwrap();
    let text = stdout(&output);
    assert!(output.status.success(), "{text}{}", stderr(&output));
    let find = |pattern: &str| {
        let found = Regex::new(pattern).unwrap().captures(&text);
        found.unwrap_or_else(|| panic!("no {pattern} in:\n{text}"))
    };
    find("n1, n2, n3 and n4 registered");
    find(r"on the disks of n\d.* and n\d, it acknowledged");
    find(r"n\d.* voted for n\d");
    find(r"reported that n\d is silent");
    let truth = find(r"answered (\w{8})\.");
    let outvoted = find(r"the fingerprint (\w{8}), but .* with (\w{8})\.");
    assert_ne!(outvoted[1], outvoted[2]);
    assert_eq!(outvoted[2], truth[1]);
    assert_eq!(find(r"Now n\d answers (\w{8})")[1], truth[1]);
    assert_eq!(text.matches("> read colour: blue").count(), 4, "{text}");

    let timeline = find(r"load (\S+) in chrome://tracing");
    let timeline = Path::new(&timeline[1]);
    serde_json::from_slice::<serde_json::Value>(&std::fs::read(timeline).unwrap()).unwrap();
    assert_eq!(names(timeline.parent().unwrap()), ["timeline.html", "timeline.json", "trace"]);
    assert_eq!(processes_in(dir.path()), 0);
}

#[test]
fn an_interrupted_demo_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut child = demo(dir.path()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().starts_with("2. ")));
    assert_eq!(processes_in(dir.path()), 4);
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(5), "{}", stderr(&output));
    assert!(stderr(&output).contains("SIGINT"));
    assert_eq!(processes_in(dir.path()), 0);
    assert!(!names(dir.path()).iter().any(|name| name.starts_with("quorate-demo-")));
}
