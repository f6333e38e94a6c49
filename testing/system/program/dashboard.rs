//! The HTTP port of a real cluster: health checks, metrics, and the dashboard in a real browser. That test is skipped
//! without a browser.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use crate::browser;
use crate::common::{TIMEOUT, free_pairs, quorate, stdout, wait_until};
use browser::Browser;
use serde_json::{Value as Json, json};

/// Three machines. The browser uses the dashboard of the first one.
struct Machines {
    dir: tempfile::TempDir,
    servers: String,
    http: Vec<String>,
    children: Vec<Child>,
}

impl Machines {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut addresses = free_pairs::<6>().map(|port| format!("127.0.0.1:{port}")).to_vec();
        let http = addresses.split_off(3);
        let servers = addresses.join(",");
        let children = addresses.iter().enumerate().map(|(at, address)| {
            let data = format!("data-{at}");
            let mut args = vec!["serve", "--cluster", &servers, "--listen", address];
            args.extend(["--data", &data, "--http", &http[at]]);
            let log = std::fs::File::create(dir.path().join(format!("log-{at}"))).unwrap();
            quorate(dir.path(), &args).stderr(log).spawn().unwrap()
        });
        let children = children.collect();
        let machines = Self { dir, servers, http, children };
        wait_until("all are members", || machines.status()["members"] == json!([1, 2, 3]));
        machines
    }

    fn status(&self) -> Json {
        let status = self.command(&["status", "-o", "json"]).output().unwrap();
        serde_json::from_str(&stdout(&status)).unwrap_or_default()
    }

    /// The whole answer of a machine's HTTP port.
    fn get(&self, machine: usize, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.http[machine]).unwrap();
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    }

    /// The value of a metric, given with its labels.
    fn metric(&self, machine: usize, name: &str) -> Option<u64> {
        let (text, name) = (self.get(machine, "/metrics"), format!("quorate_{name} "));
        text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    }

    fn command(&self, args: &[&str]) -> std::process::Command {
        quorate(self.dir.path(), &[args, &["--server", &self.servers]].concat())
    }

    /// The machine of the coordinator. If that is the first one, drains it first, so that another takes
    /// over.
    fn coordinator(&self) -> usize {
        loop {
            let status = self.status();
            let node = status["coordinator"].as_u64().unwrap_or(1);
            // Node ids need not follow the order of the machines, so compare pids.
            let node = status["nodes"].as_array().unwrap().iter().find(|it| it["id"] == node);
            let pid = node.and_then(|node| node["pid"].as_u64()).unwrap_or_default();
            let at = self.children.iter().position(|child| u64::from(child.id()) == pid);
            if let Some(at @ 1..) = at {
                return at;
            }
            self.command(&["machine", "drain", &status["coordinator"].to_string()])
                .output()
                .unwrap();
        }
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn a_member_without_a_majority_is_healthy_but_not_ready() {
    let mut machines = Machines::start();
    machines.coordinator();
    wait_until("it is ready", || machines.get(0, "/readyz").starts_with("HTTP/1.1 200"));
    for child in &mut machines.children[1..] {
        child.kill().unwrap();
    }
    for child in &mut machines.children[1..] {
        child.wait().unwrap();
    }
    let answer = machines.get(0, "/readyz");
    assert!(answer.starts_with("HTTP/1.1 503") && answer.contains("does not serve"), "{answer}");
    assert!(machines.get(0, "/healthz").starts_with("HTTP/1.1 200"));
}

#[test]
fn metrics_count_requests_leases_watchers_and_elections() {
    let mut machines = Machines::start();
    let coordinator = machines.coordinator();
    let run = |args: &[&str]| machines.command(args).output().unwrap().status.code();
    assert_eq!(run(&["write", "the-key", "v", "--ttl", "1h"]), Some(0));
    assert_eq!(run(&["read", "the-key", "--at", "1000"]), Some(3));
    let text = machines.get(coordinator, "/metrics");
    assert!(!text.contains("the-key"), "{text}");
    let metric = |name: &str| machines.metric(coordinator, name);
    for (operation, outcome) in [("grant", "ok"), ("write", "ok"), ("read", "failed")] {
        let name = format!("requests_total{{operation={operation:?},outcome={outcome:?}}}");
        assert_eq!(metric(&name), Some(1), "{text}");
    }
    assert_eq!(["queue_seconds_count", "leases", "lag"].map(metric), [2, 1, 0].map(Some));

    let mut watch = machines.command(&["watch", "the-key"]).spawn().unwrap();
    let watchers = || (0..3).filter_map(|at| machines.metric(at, "watchers")).sum::<u64>();
    wait_until("a node counts the watch", || watchers() == 1);
    watch.kill().unwrap();
    watch.wait().unwrap();

    let before = machines.metric(0, "elections_total").unwrap();
    machines.children[coordinator].kill().unwrap();
    wait_until("it counts the election", || machines.metric(0, "elections_total") > Some(before));
}

/// Saves a screenshot for people to look at.
fn save_picture(browser: &mut Browser, name: &str) {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dashboard");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join(format!("{name}.png")), browser.picture()).unwrap();
}

fn set_color_scheme(browser: &mut Browser, scheme: &str) {
    let features = json!([{ "name": "prefers-color-scheme", "value": scheme }]);
    browser.call("Emulation.setEmulatedMedia", &json!({ "features": features }));
}

#[test]
fn the_dashboard_shows_a_takeover_within_two_seconds() {
    let Some(program) = browser::find() else {
        crate::skip::skip("there is no chromium in the path (apt-get install chromium)");
        return;
    };
    let mut machines = Machines::start();
    let coordinator = machines.coordinator();
    let load =
        ["bench", "--duration", "12s", "--rate", "300", "--workload", "mixed", "--keys", "20"];
    let mut load = machines.command(&load).spawn().unwrap();
    let write = ["write", "config/database", "postgres://db-1/app"];
    assert!(machines.command(&write).output().unwrap().status.success());

    let mut browser = Browser::start(&program);
    browser.size(1280, 1000, false);
    let url = format!("http://{}/", machines.http[0]);
    browser.call("Page.navigate", &json!({ "url": url }));
    let until = |browser: &mut Browser, condition: &str, timeout: Duration| {
        let began = Instant::now();
        while browser.run(&format!("Boolean({condition})")) != true {
            assert!(began.elapsed() < timeout, "waited for {condition}");
            std::thread::sleep(Duration::from_millis(20));
        }
        began.elapsed()
    };
    until(&mut browser, "document.querySelectorAll('.node').length == 3", TIMEOUT);
    until(&mut browser, "document.body.innerText.includes('config/database')", TIMEOUT);
    until(&mut browser, "points.length > 6", TIMEOUT);

    machines.children[coordinator].kill().unwrap();
    let took = until(
        &mut browser,
        "document.querySelector('#events').innerText.includes('took over from')",
        TIMEOUT,
    );
    eprintln!("shown after {} ms", took.as_millis());
    assert!(took < Duration::from_secs(2), "{took:?}");
    until(&mut browser, "document.querySelector('.away')", TIMEOUT);
    let registry = "document.querySelector('#servers').innerText";
    let shows_both = format!("/leads/.test({registry}) && /does not answer/.test({registry})");
    until(&mut browser, &shows_both, TIMEOUT);
    for scheme in ["light", "dark"] {
        set_color_scheme(&mut browser, scheme);
        save_picture(&mut browser, scheme);
    }
    browser.size(390, 1700, true);
    std::thread::sleep(Duration::from_millis(800));
    save_picture(&mut browser, "phone");
    assert!(browser.problems().is_empty(), "{:#?}", browser.problems());
    let _ = load.kill();
    let _ = load.wait();
}
