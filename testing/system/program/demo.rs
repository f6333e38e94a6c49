//! `quorate demo`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;

use quorate_harness::traces::chrome_rules;
use quorate_harness::traces::stage::Stage;
use quorate_harness::{quorate, stderr, stdout};
use regex::Regex;
use rustix::process::{Pid, Signal, getuid, kill_process};
use serde_json::{Value as Json, json};

/// The demo, with its temporary directory in `dir`.
fn demo(dir: &Path) -> Command {
    // Share the port lock file with the other tests, so that two clusters do not choose the same ports.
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
    find(r"when n\d.* and n\d had the write on disk");
    find(r"> delete colour\n.*\n.* had the delete on disk(?s:.*)> read colour: \(no such key\)");
    find(r"n\d.* voted for n\d");
    find(r"reported that the heartbeats of n\d had stopped");
    let truth = find(r"returned (\w{8})\.");
    let outvoted = find(r"the fingerprint (\w{8}), but .* returned (\w{8})\.");
    assert_ne!(outvoted[1], outvoted[2]);
    assert_eq!(outvoted[2], truth[1]);
    assert_eq!(find(r"Now n\d returns (\w{8})")[1], truth[1]);
    assert_eq!(text.matches("> read colour: blue").count(), 4, "{text}");

    let timeline = find(r"load (\S+) in chrome://tracing");
    let timeline = Path::new(&timeline[1]);
    check_timeline(&std::fs::read_to_string(timeline).unwrap());
    check_page(&timeline.with_extension("html"), &find(r"> stop (n\d)")[1]);
    assert_eq!(names(timeline.parent().unwrap()), ["timeline.html", "timeline.json", "trace"]);
    assert_eq!(processes_in(dir.path()), 0);
}

/// Checks that the Chrome timeline has an overview of the demo's steps, and one group of tracks per node, even if the
/// node restarted.
fn check_timeline(text: &str) {
    chrome_rules::check(text);
    let timeline: Json = serde_json::from_str(text).unwrap();
    let events = timeline["traceEvents"].as_array().unwrap();
    let processes = events.iter().filter(|event| event["name"] == "thread_name");
    let processes: Vec<_> = processes
        .filter_map(|event| event["args"]["name"].as_str()?.strip_suffix(": events"))
        .collect();
    assert_eq!(processes, ["n1", "n2", "n3", "n4", "client"]);
    for name in ["2. A write goes to every node", "coordinator"] {
        assert!(events.iter().any(|it| it["cat"] == "overview" && it["name"] == name), "{name}");
    }
}

/// Checks that the trace page first shows the demo's chapters. Each chapter has a short sequence diagram, whose rows
/// link to the trace of the whole run.
fn check_page(page: &Path, forged: &str) {
    let mut stage = Stage::start();
    stage.browser.open(page, "");
    assert_eq!(stage.run("document.querySelector('#chapter h2').checkVisibility()"), true);
    let chapters = stage.run(
        "[...document.querySelectorAll('#contents button')].map((chapter) => {
           chapter.click();
           return [...document.querySelectorAll('.sequence button')].map((row) => row.ariaLabel);
         })",
    );
    let chapters: Vec<Vec<String>> = serde_json::from_value(chapters).unwrap();
    let expected = [
        "accepts requests",
        "to client: OK",
        ": read colour",
        &format!("{forged}: differs from the majority"),
        "to registry: vote for n",
        "to registry: propose the members",
        ": delete colour",
    ];
    assert_eq!(chapters.len(), expected.len());
    for (rows, expected) in chapters.iter().zip(expected) {
        assert!(rows.iter().any(|row| row.contains(expected)), "no {expected} in {rows:#?}");
        assert!(rows.len() < 60, "{rows:#?}");
    }

    stage.run("document.querySelector('.sequence button').click()");
    assert_eq!(stage.run("document.getElementById('chapters').hidden"), true);
    assert_ne!(stage.state()["selected"], -1);
    stage.run("quorate.clear(); quorate.filter('kind:differs')");
    stage.run("quorate.fit(); document.getElementById('next').click()");
    let place = stage.run("document.querySelector('#event .where').textContent.split(' ')[0]");
    assert_eq!(place, json!(forged), "the whole run also has the label on the forged node");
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
