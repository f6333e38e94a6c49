//! Runs the programs in `examples/`, and the commands in `docs/reference/http-api.md`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_harness::attacks::web::{call, get, json, post};
use quorate_harness::browser::Browser;
use quorate_harness::{
    Fleet, Process, free_address, quorate, read_log, run_ok, stderr, stdout, succeeds, wait_until,
};
use serde_json::json;

use super::{put, start};
use quorate_tidy::root;

fn example(path: &str) -> PathBuf {
    root().join("examples").join(path)
}

/// Runs the programs `config` and `lock` of one language.
fn check(command: impl Fn(&str) -> Command) {
    check_on_one_machine(&command);
    check_with_tls_and_failover(&command);
}

/// Uses the cluster of the guide for cloud VMs, and kills the coordinator, which is the machine that the programs use.
fn check_with_tls_and_failover(command: impl Fn(&str) -> Command) {
    let mut fleet = Fleet::new(3);
    let dir = fleet.dir().to_owned();
    run_ok(&dir, &["certs", "init"]);
    run_ok(&dir, &["certs", "issue", "--client", "root"]);
    run_ok(&dir, &["certs", "issue", "m0", "m1", "m2", "--also", "127.0.0.1"]);
    let mut urls = Vec::new();
    for machine in 0..3 {
        // The port uses TLS only if it is not on a loopback address.
        let port = free_address().rsplit_once(':').unwrap().1.to_owned();
        let tls = format!("quorate-certs/m{machine}");
        fleet.start(machine, 3, &["--tls", &tls, "--http", &format!("0.0.0.0:{port}")]);
        urls.push(format!("https://127.0.0.1:{port}"));
    }
    let servers = fleet.addresses.join(",");
    let as_root = |line: &str| {
        let mut command = quorate(&dir, &line.split(' ').collect::<Vec<_>>());
        command.env("QUORATE_SERVER", &servers).env("QUORATE_TLS", "quorate-certs/root");
        command.env("QUORATE_NEW_PASSWORD", "secret");
        command
    };
    let root = |line: &str| succeeds(&mut as_root(line));
    wait_until("it is ready", || as_root("status").output().unwrap().status.success());
    root("user add root --certificate");
    let guide = std::fs::read_to_string(example("README.md")).unwrap();
    let is_about_users = |it: &&str| it.starts_with("user ") || it.starts_with("role ");
    for line in guide.lines().filter_map(|it| it.strip_prefix("quorate ")).filter(is_about_users) {
        root(line);
    }
    let mut coordinator = None;
    wait_until("the cluster can lose its coordinator", || {
        let output = as_root("status --json").output().unwrap();
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let mut nodes = status["nodes"].as_array().into_iter().flatten();
        let leading = nodes.find(|it| it["role"] == "coordinator");
        coordinator = leading.and_then(|it| fleet.machine_of(&it["pid"]));
        status["may_lose"] == 1 && coordinator.is_some()
    });
    let coordinator = coordinator.unwrap();
    urls.rotate_left(coordinator);
    std::fs::create_dir(dir.join("ca")).unwrap();
    std::fs::copy(dir.join("quorate-certs/ca.pem"), dir.join("ca/ca.pem")).unwrap();
    let start = |name: &str, password: &str| {
        let mut command = command(name);
        command.env("QUORATE_URL", urls.join(",")).env("QUORATE_CA", dir.join("ca/ca.pem"));
        command.env("QUORATE_SERVER", &servers).env("QUORATE_TLS", dir.join("ca"));
        command.env("QUORATE_USER", "app").env("QUORATE_PASSWORD", password);
        command.env("NO_PROXY", "127.0.0.1");
        Process::spawn(command.stdout(std::fs::File::create(dir.join(name)).unwrap()))
    };
    assert!(!start("config", "wrong").wait_ended().success());

    root("write app/colour blue");
    let _config = start("config", "secret");
    let printed = |text: &str| wait_until(text, || read_log(&dir.join("config")).contains(text));
    printed("blue");
    let _holder = Process::spawn(&mut as_root("lock report --ttl 1h -- sleep 600"));
    let in_queue =
        |count| wait_until("it is queued", || root("lock --list").lines().count() == count);
    in_queue(1);
    let mut waiter = start("lock", "secret");
    in_queue(2);
    fleet.kill(coordinator);
    root("write app/colour green");
    printed("green");
    root("lock --break report");
    assert!(waiter.wait_ended().success());
    let token = root("read report/token");
    assert_eq!(read_log(&dir.join("lock")), format!("wrote the report with token {token}"));
}

fn check_on_one_machine(command: impl Fn(&str) -> Command) {
    let (mut fleet, http) = start(&[]);
    let server = fleet.addresses[0].clone();
    let log = fleet.dir().join("example");
    let command = |name| {
        let mut command = command(name);
        command.env("QUORATE_URL", format!("http://{http}")).env("QUORATE_SERVER", &server);
        command.env("NO_PROXY", "127.0.0.1").stderr(Stdio::inherit());
        command
    };
    let printed = |text: &str| wait_until(text, || read_log(&log).ends_with(&format!("{text}\n")));
    put(&http, "app/colour", "blue");
    let config = Process::spawn(command("config").stdout(std::fs::File::create(&log).unwrap()));
    printed(r#"{"app/colour":"blue"}"#);
    put(&http, "app/size", "9");
    printed(r#"{"app/colour":"blue","app/size":"9"}"#);
    fleet.kill(0);
    fleet.start(0, 1, &["--http", &http]);
    fleet.wait_whole(1);
    call(&http, "DELETE /v1/kv/app/colour", "", "");
    printed(r#"{"app/size":"9"}"#);
    let binary = json!({ "then": [{ "write": { "key": "app/size", "value_base64": "/w==" } }] });
    post(&http, "/v1/txn", "", &binary);
    wait_until("it shows bytes", || {
        read_log(&log).lines().last().is_some_and(|it| it.contains("size") && !it.contains('9'))
    });
    drop(config);

    let lease = json(&post(&http, "/v1/leases", "", &json!({ "ttl": "1h" })), 201)["id"].clone();
    let lease = lease.as_str().unwrap();
    let first = json(&call(&http, &format!("POST /v1/locks/report?lease={lease}"), "", ""), 200);
    let mut second = Process::spawn(command("lock").stdout(std::fs::File::create(&log).unwrap()));
    wait_until("it waits", || json(&get(&http, "/v1/locks/report", ""), 200)["waiting"] == 1);
    call(&http, &format!("DELETE /v1/leases/{lease}"), "", "");
    assert!(second.wait_ended().success());
    let token = fleet.run_ok(&["read", "report/token"]);
    assert!(token.trim().parse().ok() > first["token"].as_u64());
    assert_eq!(read_log(&log), format!("wrote the report with token {token}"));
    assert_eq!(get(&http, "/v1/locks/report", "").0, 404);
}

fn check_script(interpreter: &str, folder: &str, extension: &str) {
    check(|name| {
        let mut command = Command::new(interpreter);
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command.arg(example(&format!("{folder}/{name}.{extension}")));
        command
    });
}

#[test]
fn the_examples_in_python_work() {
    check_script("python3", "python", "py");
}

#[test]
fn the_examples_for_node_work() {
    check_script("node", "javascript", "mjs");
}

#[test]
fn the_examples_in_go_work() {
    let dir = tempfile::tempdir().unwrap();
    check(|name| {
        let program = dir.path().join(name);
        let sources = [name, "quorate"].map(|it| example(&format!("go/{it}.go")));
        let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("go-cache");
        succeeds(
            Command::new("go")
                .args(["build", "-o"])
                .arg(&program)
                .args(sources)
                .env("GOCACHE", cache),
        );
        Command::new(program)
    });
}

#[test]
fn the_examples_in_rust_work() {
    let built = Path::new(quorate_harness::program()).with_file_name("examples");
    check(|name| Command::new(built.join(name)));
}

/// Serves the example page at a port of its own, until the test program ends. Returns its origin.
fn serve_page() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let page = std::fs::read_to_string(example("javascript/index.html")).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let page = page.clone();
            // Serve each connection on its own thread, because a browser opens connections before it has requests to
            // send.
            std::thread::spawn(move || {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let _ = write!(&stream, "HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\n{page}");
            });
        }
    });
    origin
}

#[test]
fn only_a_page_of_an_allowed_origin_can_read_write_and_watch() {
    let [allowed, other] = [serve_page(), serve_page()];
    let (fleet, http) = start(&["--http-origin", &allowed]);
    put(&http, "app/colour", "blue");
    let mut browser = Browser::start();
    let see = |browser: &mut Browser, text: &str| {
        wait_until(text, || browser.run("document.body?.innerText").to_string().contains(text));
    };
    browser.call("Page.navigate", &json!({ "url": format!("{allowed}/?url=http://{http}") }));
    see(&mut browser, "blue");
    fleet.run_ok(&["write", "app/size", "enormous"]);
    see(&mut browser, "enormous");
    browser.run(
        "document.querySelector('input').value = 'green'; document.querySelector('#save').click()",
    );
    see(&mut browser, "green");
    browser.run("document.querySelector('#report').click()");
    see(&mut browser, "Wrote the report");

    browser.call("Page.navigate", &json!({ "url": format!("{other}/?url=http://{http}") }));
    see(&mut browser, "Cannot reach");
    let before = put(&http, "before", "");
    let attempts = browser.run(&format!(
        "const at = 'http://{http}/v1/', outcome = it => it.then(() => 'answered', () => 'failed')
         const txn = JSON.stringify({{ then: [{{ delete: {{ key: 'app/colour' }} }}] }})
         fetch(at + 'txn', {{ method: 'POST', mode: 'no-cors', body: txn }}).catch(() => {{}}).then(() => Promise.all([
           outcome(fetch(at + 'kv/app/colour')),
           outcome(fetch(at + 'kv/app/colour', {{ method: 'PUT', body: 'red' }})),
           outcome(new Promise((onopen, onerror) => Object.assign(new EventSource(at + 'watch'), {{ onopen, onerror }}))),
         ]))"
    ));
    assert_eq!(attempts, json!(["failed", "failed", "failed"]));
    assert_eq!(put(&http, "after", ""), before + 1);
}

#[test]
fn every_command_of_the_guide_prints_what_the_page_shows() {
    let (_fleet, http) = start(&[]);
    let examples = crate::program::recipes::examples(
        &std::fs::read_to_string(root().join("docs/reference/http-api.md")).unwrap(),
    );
    assert!(examples.len() > 8);
    let varying = regex::Regex::new(r#""(time|position)":"[^"]*""#).unwrap();
    for (command, printed) in examples {
        let script = command.replace("127.0.0.1:4780", &http);
        let output =
            Command::new("sh").args(["-c", &script]).env("no_proxy", "127.0.0.1").output().unwrap();
        let [found, shown] = [stdout(&output), printed]
            .map(|it| varying.replace_all(it.trim_end(), "").into_owned());
        assert_eq!(found, shown, "{command}\n{}", stderr(&output));
    }
}
