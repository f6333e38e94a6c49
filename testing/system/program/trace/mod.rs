//! Traces a cluster under load while the coordinator and another node are killed. Then checks the raw logs and
//! everything that `quorate trace` makes of them: merged trace, ShiViz log, explanations, page.

mod logs;
mod running;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use quorate_harness::traces::expected::{Expected, strings_of};
use quorate_harness::traces::stage::Stage;
use quorate_harness::traces::{chrome_rules, shiviz_rules};
use quorate_harness::{Detached, quorate, run_ok, run_script, stderr, stdout, wait_until};
use serde_json::{Value as Json, json};

/// The number of responses that counts as progress of the load.
const SOME: usize = 60;

/// A finished run of the cluster, with its traces in `dir`.
struct Run {
    dir: tempfile::TempDir,
    /// The names of the killed processes in the traces.
    killed: BTreeSet<String>,
    clients: usize,
}

impl Run {
    fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs `quorate trace`, and returns its standard output and standard error.
    fn trace(&self, args: &[&str]) -> (String, String) {
        let output = quorate(self.dir(), &[&["trace"], args].concat()).output().unwrap();
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        (stdout(&output), stderr(&output))
    }
}

/// Runs the cluster, which takes some seconds.
fn run() -> Run {
    let cluster = Detached::start(&["--nodes", "4", "--trace", "traces"]);
    let stop = AtomicBool::new(false);
    let answers = AtomicUsize::new(0);
    let clients = 3;
    let killed = std::thread::scope(|scope| {
        for client in 0..clients {
            let dir = cluster.dir();
            let stop = &stop;
            let answers = &answers;
            scope.spawn(move || load(dir, client, stop, answers));
        }
        // Stop the load even if `kill_two` panics, because the scope waits for the load's threads.
        let _stop = Stop(&stop);
        kill_two(cluster.dir(), &answers)
    });
    Run { dir: cluster.stop(), killed, clients }
}

/// Ends the load when dropped.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Kills the coordinator and then another node under load, and restarts each. Returns their names in the traces.
fn kill_two(dir: &Path, answers: &AtomicUsize) -> BTreeSet<String> {
    let wait_for_progress = || {
        let before = answers.load(Ordering::Relaxed);
        wait_until("the load continues", || answers.load(Ordering::Relaxed) >= before + SOME);
    };
    let mut killed = Vec::new();
    for _ in 0..2 {
        wait_for_progress();
        let mut coordinator = None;
        wait_until("the status has a coordinator", || {
            coordinator = status(dir)["coordinator"].as_u64();
            coordinator.is_some()
        });
        let coordinator = coordinator.unwrap();
        let victim = match killed.is_empty() {
            true => coordinator,
            false => (1..=4).find(|node| *node != coordinator && !killed.contains(node)).unwrap(),
        };
        run_ok(dir, &["up", "kill", &victim.to_string()]);
        killed.push(victim);
        let is_member = || {
            let members = status(dir)["members"].clone();
            members.as_array().filter(|all| !all.is_empty()).map(|all| all.contains(&json!(victim)))
        };
        wait_until("it is evicted", || is_member() == Some(false));
        wait_for_progress();
        run_ok(dir, &["up", "restart", &victim.to_string()]);
        // Only one node may be down at a time.
        wait_until("it is a member again", || is_member() == Some(true));
    }
    wait_for_progress();
    killed.iter().map(|node| format!("n{node}.1")).collect()
}

fn status(dir: &Path) -> Json {
    let output = quorate(dir, &["status", "-o", "json"]).output().unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Writes and reads through a `quorate shell` until `stop` is set.
fn load(dir: &Path, client: usize, stop: &AtomicBool, answers: &AtomicUsize) {
    let mut command = quorate(dir, &["shell", "--trace", "traces", "--timeout", "60s"]);
    let mut shell = command.stdin(Stdio::piped()).spawn().unwrap();
    let mut lines = shell.stdin.take().unwrap();
    let mut said = BufReader::new(shell.stdout.take().unwrap()).lines();
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let key = format!("user/{}", (client + number) % 7);
        match number % 3 {
            0 => writeln!(lines, "read {key}").unwrap(),
            1 => writeln!(lines, "write {key} value-{client}-{number}").unwrap(),
            _ => writeln!(lines, "write own/{client} {number}").unwrap(),
        }
        let answer = said.next().unwrap().unwrap();
        assert!(number % 3 == 0 || answer == "(written)", "{answer}");
        answers.fetch_add(1, Ordering::Relaxed);
    }
    drop(lines);
    assert!(shell.wait().unwrap().success());
}

#[test]
fn every_process_has_a_log_and_no_clock_has_a_gap() {
    let run = run();
    let logs = logs::read(&run.dir().join("traces"));
    logs::check(&logs);
    let hosts: BTreeSet<&str> = logs.keys().map(String::as_str).collect();
    for host in ["n1.1", "n2.1", "n3.1", "n4.1"] {
        assert!(hosts.contains(host), "{host} is not among {hosts:?}");
    }
    assert!(hosts.iter().any(|host| host.starts_with("up-")), "{hosts:?}");
    let clients = hosts.iter().filter(|host| host.starts_with("client-")).count();
    assert_eq!(clients, run.clients, "{hosts:?}");
    for killed in &run.killed {
        let again = killed.replace(".1", ".2");
        assert!(hosts.contains(again.as_str()), "{again} is not among {hosts:?}");
    }
    // Only the killed processes have no stop event.
    let stopped = |events: &[logs::Event]| events.last().unwrap().said.contains("INFO stop");
    let killed = logs.iter().filter(|(_, events)| !stopped(events));
    let killed: BTreeSet<_> = killed.map(|(host, _)| host.clone()).collect();
    assert_eq!(killed, run.killed);
    let messages = logs.values().flatten().filter(|event| event.from.is_some()).count();
    assert!(messages > 1000, "only {messages} messages");
}

#[test]
fn the_merged_trace_is_valid_for_chrome() {
    let run = run();
    let (merged, said) = run.trace(&["merge", "traces", "-o", "-"]);
    let (events, arrows, spans) = chrome_rules::check(&merged);
    let logs = logs::read(&run.dir().join("traces"));
    assert_eq!(events, logs.values().map(Vec::len).sum::<usize>(), "every event is shown");
    let received = logs.values().flatten().filter(|event| event.from.is_some()).count();
    assert_eq!(arrows, received, "every receipt has its arrow");
    assert!(spans > 1000, "only {spans} spans");
    // Only the logs of killed processes cause warnings.
    for line in said.lines().filter(|line| line.starts_with("warning:")) {
        assert!(run.killed.iter().any(|host| line.contains(host.as_str())), "{line}");
    }

    let merged: Json = serde_json::from_str(&merged).unwrap();
    let named = |event: &&Json| event["ph"] == "b" || event["ph"] == "B";
    let spans = merged["traceEvents"].as_array().unwrap().iter().filter(named);
    let names: BTreeSet<_> =
        spans.map(|event| event["name"].as_str().unwrap().rsplit(": ").next().unwrap()).collect();
    let expected = BTreeSet::from([
        "append",
        "apply",
        "client request",
        "commit",
        "election",
        "fsync",
        "heartbeat",
        "order",
        "read round",
        "takeover",
    ]);
    let known: BTreeSet<_> = expected.iter().copied().chain(["snapshot transfer"]).collect();
    assert!(names.is_superset(&expected) && names.is_subset(&known), "{names:?}");
}

#[test]
fn the_shiviz_log_is_valid() {
    let (log, _) = run().trace(&["shiviz", "traces", "-o", "-"]);
    shiviz_rules::check(&log);
}

#[test]
fn explain_and_why_describe_requests_and_elections() {
    let run = run();
    let (story, _) = run.trace(&["explain", "traces", "--key", "own/1"]);
    for part in [
        "sent write message to n",
        "— order: ",
        "sent append message to n",
        "— fsync: ",
        "— commit: ",
        "sent write reply to client-",
    ] {
        assert!(story.contains(part), "no {part} in\n{story}");
    }
    let request = story.split("request=").nth(1).unwrap();
    let request = request.split([',', '\n']).next().unwrap();
    let (story, _) = run.trace(&["explain", "traces", "--request", request]);
    assert!(story.starts_with(&format!("Timeline of the request {request}: ")), "{story}");

    let (story, _) = run.trace(&["explain", "traces", "--election"]);
    for part in [
        " was killed\n",
        " voted for n",
        " appointed n",
        " took over from n",
        "sent report_coordinator message to server@n",
        "— the coordinator is silent",
        "— an election begins",
        "— appointed: ",
        "— serving: ",
    ] {
        assert!(story.contains(part), "no {part} in\n{story}");
    }

    // These events belong to the server, whichever process it runs in.
    for kind in ["— an election begins", "— appointing: ", "— view active: "] {
        let mut lines = story.lines().filter(|line| line.contains(kind));
        assert!(lines.all(|line| line.contains("  server@n")), "{kind} in\n{story}");
    }

    let (slow, _) = run.trace(&["why", "traces", "--key", "own/1", "--limit", "3"]);
    assert_eq!(slow.lines().count(), 3, "{slow}");
    for line in slow.lines() {
        assert!(line.starts_with("write own/1 took ") && line.contains("s: "), "{line}");
    }
    // The slowest ones may all have waited for a takeover.
    let (all, _) = run.trace(&["why", "traces", "--key", "own/1", "--limit", "100"]);
    assert!(all.contains(" syncing the log on n") || all.contains(" processing on n"), "{all}");

    let none = quorate(run.dir(), &["trace", "why", "traces", "--key", "none"]).output().unwrap();
    assert_eq!(none.status.code(), Some(1), "{}", stderr(&none));

    let args = ["trace", "explain", "traces", "--key", "nobody's"];
    let none = quorate(run.dir(), &args).output().unwrap();
    assert_eq!(none.status.code(), Some(1), "{}", stderr(&none));
    assert!(stdout(&none).contains("Keys in the trace: "), "{}", stdout(&none));
}

#[test]
fn trace_commands_report_missing_input_and_bad_output() {
    let run = run();
    for (args, why) in [
        (&["merge", "nowhere"][..], "nowhere does not exist"),
        (&["merge", "empty"], "no trace"),
        (&["view", "traces", "-o", "no/such/dir.html"], "choose another file with --out"),
        (&["merge", "traces", "-o", "traces/a.trace.json"], "mistaken for a recorded trace"),
        (&["explain", "traces"], "--key"),
        (&["explain", "traces", "--key", "k", "--election"], "cannot be used with"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink(run.dir().join("traces"), dir.path().join("traces")).unwrap();
        std::fs::create_dir(dir.path().join("empty")).unwrap();
        let output = quorate(dir.path(), &[&["trace"], args].concat()).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{args:?}");
        assert!(stderr(&output).contains(why), "{args:?}: {}", stderr(&output));
    }
}

#[test]
fn a_cluster_that_cannot_write_traces_warns_once_and_works() {
    let dir = tempfile::tempdir().unwrap();
    let blocked = dir.path().join("file");
    std::fs::write(&blocked, "").unwrap();
    let args = ["up", "--nodes", "1", "--trace", "file/traces"];
    let output = run_script(dir.path(), &args, "write k v\nread k\n");
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(stdout(&output), "(written)\nv\n");
    let why = "warning: no trace will be recorded: cannot write a trace to ";
    assert_eq!(stderr(&output).matches(why).count(), 1, "{}", stderr(&output));
    let log = std::fs::read_to_string(dir.path().join(".quorate/node-1.log")).unwrap();
    assert_eq!(log.matches(why).count(), 1, "{log}");
}

#[test]
fn the_page_shows_a_real_run() {
    let mut stage = Stage::start();
    let run = run();
    run.trace(&["view", "traces", "-o", "page.html"]);
    let page = std::fs::read_to_string(run.dir().join("page.html")).unwrap();
    let (_, document) = page.split_once("id=\"data\">").unwrap();
    let document: Json = serde_json::from_str(document.split_once("</script>").unwrap().0).unwrap();
    let shown = stage.browser.open(&run.dir().join("page.html"), "#theme=light&chapter=none");
    let events = document["events"]["at"].as_array().unwrap().len();
    assert_eq!(shown["events"], events);

    // The page begins with a list of incidents. A click selects the event.
    let timeline = stage.run("document.getElementById('timeline').textContent");
    let timeline = timeline.as_str().unwrap();
    for part in ["was killed", " took over from n"] {
        assert!(timeline.contains(part), "no {part} in {timeline}");
    }
    // It also has the slowest requests, which can be of either kind.
    assert!(["read user/", "write "].iter().any(|it| timeline.contains(it)), "{timeline}");
    stage.run("document.querySelector('#timeline [data-goto]').click()");
    assert_ne!(stage.state()["selected"], -1);

    check_background_and_requests(&mut stage, events);

    // Select the answer to a write: its causes and effects are highlighted.
    let texts = strings_of(&document, "text");
    let keys = strings_of(&document, "key");
    let expected = Expected::new(&document);
    let is_answer = |event: &usize| {
        keys[*event] == "own/1"
            && texts[*event].contains("dir=reply")
            && texts[*event].contains("version=")
            && expected.from(*event).is_some()
    };
    let answers: Vec<usize> = (0..events).filter(is_answer).collect();
    let answer = answers[answers.len() / 2];
    let cone = expected.cone(answer);
    stage.run(&format!("quorate.select({answer})"));
    let state = stage.state();
    let counts =
        ["past", "future", "concurrent"].map(|name| state[name].as_u64().unwrap() as usize);
    assert_eq!(counts, [cone.past(), cone.future(), cone.concurrent()]);
    for other in (0..events).step_by(97) {
        assert_eq!(stage.run(&format!("quorate.shade({other})")), cone.shade(other), "{other}");
    }

    // Filter by key, and hide a host.
    stage.run("quorate.filter('key:own/1')");
    let is_shown = |event: &usize| document["events"]["background"][*event] == 0;
    let of_key = (0..events).filter(is_shown).filter(|event| keys[*event] == "own/1").count();
    assert_eq!(stage.state()["matched"], of_key);
    let lanes = stage.state()["lanes"].as_u64().unwrap();
    stage.run("quorate.hide('hosts', 'n4')");
    assert!(stage.state()["lanes"].as_u64().unwrap() < lanes);
    stage.run("quorate.reset()");

    pictures(&mut stage, &document, answer);
}

/// Checks that background traffic is hidden until it is requested, and that a click on a request shows its steps.
fn check_background_and_requests(stage: &mut Stage, events: usize) {
    let lanes = stage.run("document.getElementById('lanes').textContent");
    let lanes = lanes.as_str().unwrap();
    assert!(lanes.contains("server@n") && lanes.contains("killed"), "{lanes}");
    assert!(stage.state()["shown"].as_u64().unwrap() < events as u64);
    stage.run("document.getElementById('background').click()");
    stage.until(&format!("quorate.state().shown === {events}"));
    stage.run("document.getElementById('background').click()");
    stage.until(&format!("quorate.state().shown < {events}"));

    // At least one write must have been synced by three nodes. This need not hold for the slowest writes, which might
    // have spanned a takeover.
    stage.run("quorate.clear(); quorate.fit(); window.whole = quorate.state().window");
    let found = stage.run(
        "[...document.querySelectorAll('#timeline [data-answer]')].some((request) => {
           request.click();
           const rows = [...document.querySelectorAll('#steps tbody tr')];
           const has = (row, column) => row.children[column]?.querySelector('button');
           return rows.filter((row) => has(row, 1) && has(row, 2)).length >= 3;
         })",
    );
    assert_eq!(found, true, "a write with the append and the sync of three nodes");
    stage.until(
        "quorate.state().window[1] - quorate.state().window[0] < (whole[1] - whole[0]) * 0.9",
    );
    let diagram = stage.run("document.querySelector('.sequence').textContent");
    assert!(diagram.as_str().unwrap().contains("syncs to disk"), "{diagram}");
    stage.run("document.getElementById('to-whole').click()");
}

/// Saves the screenshots for the documentation.
fn pictures(stage: &mut Stage, document: &Json, answer: usize) {
    let at = document["events"]["at"][answer].as_f64().unwrap();
    let kinds = strings_of(&kinds_as_strings(document), "kind");
    let of_kind = |kind: &str| kinds.iter().position(|it| it == kind).unwrap();
    let begins = of_kind("an_election_begins");
    let begun = document["events"]["at"][begins].as_f64().unwrap();
    for theme in ["light", "dark"] {
        stage.run(&format!("quorate.reset(); quorate.theme && quorate.theme('{theme}')"));
        stage.run("quorate.clear(); quorate.fit()");
        stage.picture(&format!("run-{theme}"));
        stage.run(&format!("quorate.window({}, {})", at - 2_000.0, at + 1_000.0));
        stage.run(&format!("quorate.select({answer})"));
        stage.picture(&format!("write-{theme}"));
        stage.run("quorate.clear(); quorate.filter('-heartbeat')");
        stage.run(&format!("quorate.window({}, {})", begun - 150_000.0, begun + 150_000.0));
        stage.picture(&format!("election-{theme}"));
    }
}

/// Converts the kinds of events into the form that [`strings_of`] reads.
fn kinds_as_strings(document: &Json) -> Json {
    json!({ "strings": document["kinds"], "events": { "kind": document["events"]["kind"] } })
}
