//! The HTTP port of a real cluster: health checks, metrics, and the dashboard in a real browser.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use quorate_harness::browser::Browser;
use quorate_harness::{
    Detached, Fleet, TIMEOUT, free_address, free_pairs, quorate, run_ok, stderr, wait_until,
};
use rustix::process::Signal;
use serde_json::{Value as Json, json};

/// Three machines. The browser uses the dashboard of the first one.
struct Machines {
    fleet: Fleet,
    http: [String; 3],
}

impl Machines {
    fn start() -> Self {
        let mut fleet = Fleet::new(3);
        let http = [(); 3].map(|()| free_address());
        for (machine, http) in http.iter().enumerate() {
            fleet.start(machine, 3, &["--http", http, "--cluster-name", "production"]);
        }
        fleet.wait_whole(3);
        for (name, value) in quorate_harness::PATIENT_SETTINGS {
            fleet.run_ok(&["settings", "set", name, value]);
        }
        Self { fleet, http }
    }

    /// Returns the complete response to a GET request at a machine's HTTP port.
    fn get(&self, machine: usize, path: &str) -> String {
        request(&self.http[machine], &format!("GET {path}"), "", "")
    }

    /// The value of a metric, given with its labels.
    fn metric(&self, machine: usize, name: &str) -> Option<u64> {
        let text = self.get(machine, "/metrics");
        let name = format!("quorate_{name} ");
        text.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    }

    /// Returns the coordinator's machine, which is never the first machine. If the first machine is the coordinator,
    /// drains it so that another machine takes over.
    fn coordinator(&self) -> usize {
        loop {
            let status = self.fleet.status();
            let Some(node) = status["coordinator"].as_u64().filter(|_| status["serves"] == true)
            else {
                self.fleet.wait_whole(3);
                continue;
            };
            // Node ids need not follow the order of the machines, so compare pids.
            let node = status["nodes"].as_array().unwrap().iter().find(|it| it["id"] == node);
            let at = node.and_then(|node| self.fleet.machine_of(&node["pid"]));
            if let Some(at @ 1..) = at {
                return at;
            }
            self.fleet
                .command(&["machine", "drain", &status["coordinator"].to_string()])
                .output()
                .unwrap();
        }
    }
}

/// Sends a request, and returns the complete response. Each of `headers` ends with a line break.
fn request(address: &str, method_and_path: &str, headers: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    let head = format!("{method_and_path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n");
    let text = format!("{head}{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(text.as_bytes()).unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// Starts one machine with `quorate up`. Returns the address of the dashboard that it prints.
fn up() -> (Detached, String) {
    let (cluster, said) = Detached::start_and_listen(&["--nodes", "1"]);
    let address = said.lines().find_map(|line| line.split_once("dashboard: http://"));
    (cluster, address.expect(&said).1.trim_end_matches('/').to_owned())
}

#[test]
fn the_dashboard_has_the_permissions_of_its_user() {
    let (cluster, http) = up();
    let call = |args: &[&str]| {
        let mut command = quorate(cluster.dir(), args);
        let output = command.env("QUORATE_NEW_PASSWORD", "pw").output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    };
    call(&["role", "allow", "app", "app/"]);
    call(&["user", "add", "ann"]);
    call(&["user", "grant", "ann", "app"]);
    call(&["user", "add", "root"]);
    let get =
        |path| request(&http, &format!("GET /api/{path}"), "Authorization: Basic YW5uOnB3\r\n", "");
    assert!(get("users").starts_with("HTTP/1.1 403"));
    assert!(get("cluster").contains(r#""points":null"#));
    request(
        &http,
        "POST /v1/leases",
        "Authorization: Basic YW5uOnB3\r\nContent-Type: application/json\r\n",
        r#"{"ttl":"1h"}"#,
    );
    assert!(get("leases").contains(r#""owner":"ann""#), "{}", get("leases"));
}

#[test]
fn a_member_without_a_majority_is_healthy_but_not_ready() {
    let mut machines = Machines::start();
    // This lifts the drain of the first machine.
    let coordinator = machines.coordinator();
    machines.fleet.run_ok(&["machine", "drain", &machines.fleet.addresses[3 - coordinator]]);
    wait_until("it is ready", || machines.get(0, "/readyz").starts_with("HTTP/1.1 200"));
    for machine in [1, 2] {
        machines.fleet.signal(machine, Signal::KILL);
    }
    for machine in [1, 2] {
        machines.fleet.kill(machine);
    }
    wait_until("it is not ready", || machines.get(0, "/readyz").contains("[node_isolated]"));
    quorate_harness::assert_unready_everywhere(&machines.fleet, &machines.http[0], "node_isolated");
    assert!(machines.get(0, "/healthz").starts_with("HTTP/1.1 200"));
}

#[test]
fn only_the_machine_that_was_drained_last_is_unready() {
    let machines = Machines::start();
    for machine in [1, 2] {
        machines.fleet.wait_whole(3);
        machines.fleet.run_ok(&["machine", "drain", &machines.fleet.addresses[machine]]);
        wait_until("it is unready", || {
            machines.get(machine, "/readyz").contains("[machine_drained]")
        });
    }
    wait_until("the first is ready", || machines.get(1, "/readyz").starts_with("HTTP/1.1 200"));
}

#[test]
fn metrics_count_requests_leases_watchers_and_elections() {
    let mut machines = Machines::start();
    let coordinator = machines.coordinator();
    let run = |args: &[&str]| machines.fleet.command(args).output().unwrap().status.code();
    assert_eq!(run(&["write", "the-key", "v", "--ttl", "1h"]), Some(0));
    assert_eq!(run(&["read", "the-key", "--at", "1000"]), Some(3));
    let text = machines.get(coordinator, "/metrics");
    assert!(!text.contains("the-key"), "{text}");
    let metric = |name: &str| machines.metric(coordinator, name);
    for (operation, outcome) in [("write", "ok"), ("read", "failed")] {
        let name = format!("requests_total{{operation={operation:?},outcome={outcome:?}}}");
        assert_eq!(metric(&name), Some(1), "{text}");
    }
    assert_eq!(["queue_seconds_count", "leases", "lag"].map(metric), [1, 1, 0].map(Some));

    let mut watch = machines.fleet.command(&["watch", "the-key"]).spawn().unwrap();
    let watchers = || (0..3).filter_map(|at| machines.metric(at, "watchers")).sum::<u64>();
    wait_until("a node counts the watch", || watchers() == 1);
    watch.kill().unwrap();
    watch.wait().unwrap();

    let before = machines.metric(0, "elections_total").unwrap();
    machines.fleet.kill(coordinator);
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

/// Opens the dashboard.
fn open(address: &str, section: &str) -> Browser {
    let mut browser = Browser::start();
    browser.size(1280, 1000, false);
    browser.call("Page.navigate", &json!({ "url": format!("http://{address}/#{section}") }));
    browser
}

/// Waits until an expression is true in the page.
#[track_caller]
fn until(browser: &mut Browser, condition: &str) {
    let began = Instant::now();
    while browser.run(&format!("Boolean({condition})")) != true {
        let is_early = began.elapsed() < TIMEOUT;
        assert!(is_early, "waited for {condition} in {}", browser.run("document.body.innerText"));
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// An expression for the first visible element that has this text.
fn element(selector: &str, text: &str) -> String {
    let test = format!("it.checkVisibility() && it.textContent.includes({text:?})");
    format!("[...document.querySelectorAll({selector:?})].find(it => {test})")
}

#[track_caller]
fn see(browser: &mut Browser, selector: &str, text: &str) {
    until(browser, &element(selector, text));
}

#[track_caller]
fn press(browser: &mut Browser, selector: &str, text: &str) {
    until(browser, &format!("(it => (it?.click(), it))({})", element(selector, text)));
}

/// Replaces the text of a field.
fn enter(browser: &mut Browser, selector: &str, text: &str) {
    browser
        .run(&format!("(it => (it.focus(), it.select()))(document.querySelector({selector:?}))"));
    browser.call("Input.insertText", &json!({ "text": text }));
}

#[test]
fn the_dashboard_shows_a_takeover_and_then_an_outage() {
    let mut machines = Machines::start();
    let coordinator = machines.coordinator();
    // The machine collects chart data even though no page is open.
    let has_points = || machines.get(0, "/api/cluster").matches("p99_us").count() > 1;
    wait_until("the charts have points", has_points);
    let mut browser = open(&machines.http[0], "");
    let browser = &mut browser;
    until(browser, "document.querySelectorAll('.node.good, .node.lead').length == 3");
    until(browser, "document.querySelector('.curve')");
    see(browser, ".summary", "Tolerates 1 failure");
    see(browser, "#name", "production");
    // The table has the addresses of `quorate status`, which are those in `--cluster`.
    for address in &machines.fleet.addresses {
        see(browser, "td", address);
    }
    see(browser, ".plot", "5 min ago");
    press(browser, ".ranges button", "1 hour");
    see(browser, ".plot", "1 h ago");

    let takeovers = "document.querySelector('#events').innerText.split('took over from').length";
    let before = browser.run(takeovers);
    machines.fleet.kill(coordinator);
    until(browser, &format!("{takeovers} > {before}"));
    see(browser, ".node.bad", "not responding");
    see(browser, ".summary", "Cannot tolerate a failure");
    see(browser, "#servers", "(not responding)");

    machines.fleet.kill(3 - coordinator);
    see(browser, "#alarm.bad", "The cluster is unavailable");
    for machine in [1, 2] {
        see(browser, "#cause", &machines.fleet.addresses[machine]);
    }
    until(browser, "!/[`[]|docs\\//.test(document.querySelector('#alarm').textContent)");
    press(browser, "#folded summary", "related findings");
    see(browser, "#folded li", "does not answer");
    until(browser, "!document.querySelector('.node.good, .node.lead')");
    for scheme in ["light", "dark"] {
        set_color_scheme(browser, scheme);
        save_picture(browser, scheme);
    }
    browser.size(390, 1700, true);
    until(browser, "document.documentElement.scrollWidth == 390");
    save_picture(browser, "phone");
    assert!(browser.problems().is_empty(), "{:#?}", browser.problems());

    machines.fleet.kill(0);
    see(browser, "#alarm.bad", "This machine is not responding");
}

#[test]
fn the_dashboard_browses_and_edits_keys() {
    let (cluster, http) = up();
    let run = |args: &[&str]| run_ok(cluster.dir(), args);
    // Create more keys in one folder than the key tree fetches in one request.
    for at in 0..110 {
        request(&http, &format!("PUT /v1/kv/a/{at}"), "", "");
    }
    run(&["write", "app/db/main", r#"{"id":12345678901234567890,"host":"<b>db-1"}"#]);
    let mut browser = open(&http, "keys");
    let browser = &mut browser;
    press(browser, ".folder", "app/");
    press(browser, ".folder", "db/");
    press(browser, ".leaf", "main");
    see(browser, "pre.value", "  \"id\": 12345678901234567890,\n  \"host\": \"<b>db-1\"");
    run(&["write", "app/live", "1", "--ttl", "1h"]);
    see(browser, ".leaf", "live");

    press(browser, "button", "Edit");
    enter(browser, "textarea", "mine");
    run(&["write", "app/db/main", "theirs"]);
    see(browser, ".added", "theirs");
    press(browser, "button", "Save");
    see(browser, "form .problem", "Not applied");
    assert_eq!(run(&["read", "app/db/main"]).trim(), "theirs");
    press(browser, "button", "Cancel");
    press(browser, "button", "Edit");
    enter(browser, "textarea", "mine");
    press(browser, "button", "Save");
    see(browser, ".removed", "theirs");
    assert_eq!(run(&["read", "app/db/main"]).trim(), "mine");

    press(browser, "button", "Delete");
    press(browser, "form button", "Delete");
    see(browser, "#history", "Deleted");
    press(browser, "button", "Restore this version");
    press(browser, "form button", "Restore");
    until(browser, "document.querySelector('#history li b')?.innerText === 'Created'");
    assert_eq!(run(&["read", "app/db/main"]).trim(), "mine");
    run(&["delete", "app/db/main"]);
    until(browser, &format!("!{}", element(".folder", "db/")));
    press(browser, "button", "New key");
    enter(browser, "form input", "new/key");
    enter(browser, "textarea", "fresh");
    press(browser, "button", "Create");
    see(browser, ".leaf[aria-current]", "key");
    assert_eq!(run(&["read", "new/key"]).trim(), "fresh");

    // A key that is not UTF-8.
    request(&http, "PUT /v1/kv/odd%FF", "", "first");
    press(browser, ".leaf", "odd");
    see(browser, "pre.value", "first");
    press(browser, "button", "Edit");
    enter(browser, "textarea", "second");
    press(browser, "button", "Save");
    see(browser, ".added", "second");
    assert!(request(&http, "GET /v1/kv/odd%FF", "", "").ends_with("second"));

    // A huge value must not create many DOM elements.
    for (digit, count) in [("1", 7_000), ("2", 7_000), ("3", 60_000)] {
        std::fs::write(cluster.dir().join("big"), format!("[{}]", vec![digit; count].join(",")))
            .unwrap();
        run(&["write", "huge", "@big"]);
    }
    press(browser, ".leaf", "huge");
    see(browser, "#history", "more lines");
    assert_eq!(browser.run("document.querySelectorAll('.pane *').length < 1000"), true);

    // An edit keeps the lease of the key.
    press(browser, ".leaf", "live");
    press(browser, "button", "Edit");
    enter(browser, "textarea", "still-leased");
    press(browser, "button", "Save");
    see(browser, ".added", "still-leased");
    assert!(!run(&["ttl", "app/live", "--json"]).contains("null"));
    let elect = ["elect", "scheduler", "--value", "worker-7", "--", "sleep", "60"];
    let mut leader = quorate(cluster.dir(), &elect).spawn().unwrap();
    press(browser, "nav a", "Locks");
    see(browser, "td", "worker-7");
    leader.kill().unwrap();
    leader.wait().unwrap();
    run(&["role", "allow", "shop", "shop/"]);
    press(browser, "nav a", "Users");
    see(browser, "tr", "shopread and write shop/*");
    press(browser, "nav a", "Settings");
    see(browser, "td", "key_pattern");
    // Two errors are expected in the browser's log: the rejected edit, and the read of the deleted key.
    let is_expected = |it: &str| {
        it.contains("(Precondition Failed)")
            || it.contains("(Not Found)") && it.contains("v1/kv?key=")
    };
    let problems = browser.problems().iter().filter(|it| !is_expected(&it.to_string()));
    assert_eq!(problems.collect::<Vec<_>>(), [&Json::Null; 0]);
}

#[test]
fn the_dashboard_hides_internal_keys_until_they_are_requested() {
    let (cluster, http) = up();
    // The folder `a/` has only internal keys, and more of them than one request lists.
    for at in 0..110 {
        request(&http, &format!("PUT /v1/kv/a/{at}.spool"), "", "");
    }
    run_ok(cluster.dir(), &["write", "web/cafe", "1", "--ttl", "1h"]);
    let elect = ["elect", "scheduler", "--value", "worker-7", "--", "sleep", "60"];
    let mut leader = quorate(cluster.dir(), &elect).spawn().unwrap();
    let candidates = || request(&http, "GET /v1/kv?prefix=locks/", "", "");
    wait_until("the election has a leader", || candidates().contains("worker-7"));
    let browser = &mut open(&http, "keys");
    see(browser, "#name", "cluster ");
    let tree = "document.querySelector('.tree')?.textContent";
    until(browser, &format!("{tree} === 'web/'"));
    press(browser, "label", "Show internal keys");
    until(browser, &format!("{tree} === 'a/locks/web/'"));
    // More internal keys than the page skips must not hide the keys after them.
    let line = |at| format!("{{\"key\":\"b/{at}.spool\",\"value\":\"\"}}\n");
    std::fs::write(cluster.dir().join("keys"), (0..2_300).map(line).collect::<String>()).unwrap();
    run_ok(cluster.dir(), &["import", "keys", "--merge"]);
    press(browser, "label", "Show internal keys");
    until(browser, &format!("{tree} === 'b/locks/web/'"));
    leader.kill().unwrap();
    leader.wait().unwrap();
}

/// Connects with MQTT 3.1.1 and a persistent session, and subscribes with QoS 1.
fn device(address: &str, client_id: &str, filter: &str) -> TcpStream {
    let text = |it: &str| [&[0, it.len() as u8], it.as_bytes()].concat();
    let packet = |kind, body: Vec<u8>| [vec![kind, body.len() as u8], body].concat();
    let mut stream = TcpStream::connect(address).unwrap();
    let connect = packet(0x10, [text("MQTT"), vec![4, 0, 0, 0], text(client_id)].concat());
    let subscribe = packet(0x82, [vec![0, 1], text(filter), vec![1]].concat());
    stream.write_all(&[connect, subscribe].concat()).unwrap();
    stream.read_exact(&mut [0; 9]).unwrap();
    stream
}

#[test]
fn the_dashboard_shows_devices_their_messages_and_cursors() {
    let [http, mqtt] = free_pairs::<2>().map(|port| format!("127.0.0.1:{port}"));
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &["--http", &http, "--mqtt", &mqtt]);
    fleet.wait_whole(1);
    let mut browser = open(&http, "");
    let browser = &mut browser;
    until(browser, "document.querySelector('.node')");
    let is_listed = "document.querySelector('#sections').innerText.includes('Devices')";
    assert_eq!(browser.run(is_listed), false);
    let _door = device(&mqtt, "front-door", "door/set");
    until(browser, is_listed);
    press(browser, "nav a", "Devices");
    drop(device(&mqtt, "<b>lamp", "lamp/#"));
    until(browser, "document.querySelector('#messages')?.dataset.after");
    fleet.run_ok(&["publish", "mqtt/lamp/set", "<i>on"]);
    fleet.run_ok(&["write", "mqtt/door/state", r#"{"open":true,"battery":87}"#]);
    see(browser, ".message", "lamp/set<i>onQoS 1");
    see(browser, ".message", "87}QoS 1 · retained");
    see(browser, "tr", "front-door–onlinen1");
    see(browser, "tr", "<b>lamp–offline");
    see(browser, "tr", "lamp/#1 message, 5 B");
    for scheme in ["dark", "light"] {
        set_color_scheme(browser, scheme);
        save_picture(browser, &format!("devices-{scheme}"));
    }
    browser.size(390, 1100, true);
    until(browser, "document.documentElement.scrollWidth == 390");
    save_picture(browser, "devices-phone");
    browser.size(1280, 1000, false);

    enter(browser, "form input", "+/state");
    press(browser, "button", "Filter");
    until(
        browser,
        "(it => it.dataset.after && !it.children.length)(document.querySelector('#messages'))",
    );
    fleet.run_ok(&["publish", "mqtt/lamp/set", "off"]);
    fleet.run_ok(&["delete", "mqtt/door/state"]);
    see(browser, ".message", "door/statethe retained message was deleted");
    assert_eq!(browser.run("document.querySelectorAll('.message').length"), 1);
    press(browser, "nav a", "Locks");
    see(browser, "#cursors tr", "quorate.mqtt");
    save_picture(browser, "cursors");
    assert!(browser.problems().is_empty(), "{:#?}", browser.problems());

    let call = |args: &[&str]| {
        let output = fleet.command(args).env("QUORATE_NEW_PASSWORD", "pw").output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    };
    call(&["role", "allow", "lamps", "mqtt/lamp/"]);
    call(&["user", "add", "ann"]);
    call(&["user", "grant", "ann", "lamps"]);
    call(&["user", "add", "root"]);
    let get =
        |path| request(&http, &format!("GET /api/{path}"), "Authorization: Basic YW5uOnB3\r\n", "");
    assert!(get("devices").starts_with("HTTP/1.1 403"), "{}", get("devices"));
    assert!(!get("messages?filter=%23&after=1").contains("battery"));
    assert!(get("messages?filter=lamp/%2B&after=1").contains("<i>on"));
    assert!(get("messages?filter=a%23").starts_with("HTTP/1.1 422"));
    assert!(!get("cursors").contains("quorate.mqtt"));
}

#[test]
fn the_dashboards_of_a_machine_and_of_its_observer_show_the_observer() {
    let [at_machine, at_observer, listen] = free_pairs().map(|port| format!("127.0.0.1:{port}"));
    let mut fleet = Fleet::new(1);
    fleet.start(0, 1, &["--http", &at_machine]);
    fleet.wait_whole(1);
    let mut browser = open(&at_machine, "");
    let browser = &mut browser;
    let args = ["observe", &fleet.addresses[0], "--listen", &listen, "--http", &at_observer];
    // The observer stops when its standard input closes, so it also stops if the test fails.
    let mut command = quorate(fleet.dir(), &args);
    let mut observer = command.arg("--parent-pipe").stdin(Stdio::piped()).spawn().unwrap();
    see(browser, "#observers td", "following");
    see(browser, "#observers td", &listen);

    browser.call("Page.navigate", &json!({ "url": format!("http://{at_observer}/") }));
    see(browser, ".summary", "This is an observer");
    fleet.kill(0);
    see(browser, "#alarm.bad", "This observer is not following the cluster");
    see(browser, "#observers td", "behind");
    save_picture(browser, "observer");
    observer.wait().unwrap();
}
