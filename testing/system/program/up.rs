//! `quorate up` with real processes. Each test has its own directory, and so its own cluster.

use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_harness::{
    Detached, Outside, Process, is_alive, pids, problems_of_cluster, quorate, run_ok, run_script,
    runtime, stderr, stdout, wait_until,
};
use serde_json::Value as Json;

/// Waits until exactly these nodes are members.
#[track_caller]
fn wait_for_members(dir: &Path, members: [u32; 3]) {
    wait_until(&format!("{members:?} are the members"), || {
        // Without an active coordinator, `status` exits with 5 but still prints JSON.
        let status = quorate(dir, &["status", "-o", "json"]).output().unwrap();
        let status: Json = serde_json::from_slice(&status.stdout).unwrap();
        status["members"] == serde_json::json!(members)
    });
}

#[test]
fn a_piped_script_runs_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let lines = "write a 1\nread a\ndelete a\nread a\n";
    let output = run_script(dir.path(), &["up", "--temporary"], lines);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(stdout(&output), "(written)\n1\n(deleted)\n(no such key)\n");
    let said = stderr(&output);
    assert!(said.contains("QUORATE_SERVER="), "{said}");
    // The cluster of another test may have the port.
    let is_taken = said.contains("port 2379 may be in use");
    assert_ne!(said.contains("ETCDCTL_ENDPOINTS="), is_taken, "{said}");
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn a_script_continues_after_a_failure_and_exits_with_its_code() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("value"), "from1file").unwrap();
    let lines = b"write a\nwrite b- 1\n\xff\nwrite b -\nwrite b @value\nread b\nwrite b @@x\n";
    let args = ["up", "--temporary", "--nodes", "1", "--alphanumeric"];
    let output = run_script(dir.path(), &args, lines);
    assert_eq!(output.status.code(), Some(2), "{}", stderr(&output));
    assert_eq!(stdout(&output), "(written)\nfrom1file\n");
    assert!(stderr(&output).contains("line 3: cannot read the line"), "{}", stderr(&output));
    assert!(stderr(&output).contains("line 4: - means standard input"), "{}", stderr(&output));
    assert!(stderr(&output).contains("line 7: refused: invalid value"), "{}", stderr(&output));
    assert!(stderr(&output).contains("Usage: write <KEY> <VALUE>"), "{}", stderr(&output));
    assert!(stderr(&output).contains("line 2: refused: invalid key"), "{}", stderr(&output));
}

#[test]
fn a_detached_cluster_runs_until_down_and_keeps_its_data() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    let pids = pids(dir);
    assert_eq!(pids.len(), 3);
    assert!(pids.iter().all(|pid| is_alive(*pid)));

    // Commands find the cluster through the runtime file. `-` reads a value from a pipe.
    let write = run_script(dir, &["write", "k", "-"], "two\nlines");
    assert!(write.status.success(), "{}", stderr(&write));
    assert_eq!(run_ok(dir, &["read", "k"]), "two\nlines\n");
    let elsewhere = quorate(dir, &["read", "k", "--server", "127.0.0.1:1"]).output().unwrap();
    assert_eq!(elsewhere.status.code(), Some(5), "--server precedes the runtime file");
    let json: Json = serde_json::from_str(&run_ok(dir, &["read", "k", "-o", "json"])).unwrap();
    assert_eq!(json["value"], "two\nlines");
    assert_eq!(run_ok(dir, &["read", "k", "--raw"]), "two\nlines");
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let full = quorate(dir, &["read", "k"]).stdout(full).output().unwrap();
    assert_eq!(full.status.code(), Some(5), "{}", stderr(&full));
    assert!(stderr(&full).contains("standard output"), "{}", stderr(&full));
    // `QUORATE_DATA` says where the runtime file is.
    let elsewhere = tempfile::tempdir().unwrap();
    let mut found = quorate(elsewhere.path(), &["read", "k", "--raw"]);
    let found = found.env("QUORATE_DATA", dir.join(".quorate")).output().unwrap();
    assert_eq!(stdout(&found), "two\nlines", "{}", stderr(&found));
    // Without `QUORATE_DATA`, a command also looks in the parent directories.
    let below = dir.join("src/deep");
    std::fs::create_dir_all(&below).unwrap();
    assert_eq!(run_ok(&below, &["read", "k", "--raw"]), "two\nlines");
    let stale = quorate(dir, &["get", "k", "--level", "stale", "-v"]).output().unwrap();
    assert!(stderr(&stale).contains("no other node was asked"), "{}", stderr(&stale));
    for routing in ["--level=linearizable", "--nearby"] {
        let read = quorate(dir, &["read", "k", routing, "-v"]).output().unwrap();
        let has = |count| stderr(&read).contains(&format!(" agreed ({count} of 3 members)"));
        assert!(has(2) || has(3), "{}", stderr(&read));
    }
    let missing = quorate(dir, &["del", "nothing"]).output().unwrap();
    assert_eq!((missing.status.code(), stdout(&missing).as_str()), (Some(1), ""));

    let status: Json = serde_json::from_str(&run_ok(dir, &["status", "-o", "json"])).unwrap();
    assert_eq!(status["members"], serde_json::json!([1, 2, 3]), "{status:#}");
    assert!(status["nodes"].as_array().unwrap().iter().all(|node| node["reachable"] == true));
    check_status(&status, &pids);
    let doctor = quorate(dir, &["doctor"]).output().unwrap();
    let found = stdout(&doctor);
    let said = stderr(&doctor);
    assert!(problems_of_cluster(&found).is_empty(), "{found}");
    let is_well = (doctor.status.code(), said.as_str()) == (Some(0), "no problems found\n");
    assert_eq!(is_well, !found.lines().any(|line| line.starts_with('!')), "{found}{said}");
    let set = quorate(dir, &["settings", "set", "heartbeat", "banana"]).output().unwrap();
    assert_eq!(set.status.code(), Some(3), "{}", stderr(&set));
    assert!(run_ok(dir, &["settings", "set", "heartbeat", "90ms"]).contains("90ms"));

    let second = quorate(dir, &["up"]).output().unwrap();
    assert_eq!(second.status.code(), Some(2));
    assert!(stderr(&second).contains("quorate down"), "{}", stderr(&second));

    run_ok(&below, &["down"]);
    assert!(pids.iter().all(|pid| !is_alive(*pid)));
    assert!(runtime(dir).is_none());
    check_stopped(dir);
    check_stopped(&below);

    // The next `up` uses the same data and the same number of nodes.
    let mut again = quorate(dir, &["up", "--detach"]);
    let again = again.env("QUORATE_SERVER", "127.0.0.1:1").output().unwrap();
    assert!(again.status.success() && stderr(&again).contains("unset it"), "{}", stderr(&again));
    assert_eq!(run_ok(dir, &["read", "k"]), "two\nlines\n");
    assert!(run_ok(dir, &["settings"]).contains("90ms"));
    let fewer = {
        run_ok(dir, &["down"]);
        quorate(dir, &["up", "--nodes", "2"]).output().unwrap()
    };
    assert_eq!(fewer.status.code(), Some(2));
    assert!(stderr(&fewer).contains("--nodes 3"), "{}", stderr(&fewer));
}

#[test]
fn a_stopped_cluster_starts_again_with_more_nodes() {
    let cluster = Detached::start(&["--nodes", "1"]);
    run_ok(cluster.dir(), &["down"]);
    run_ok(cluster.dir(), &["up", "--detach", "--nodes", "3"]);
    wait_for_members(cluster.dir(), [1, 2, 3]);
}

#[test]
fn a_node_can_be_killed_and_restarted_from_another_terminal() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "k", "v"]);
    let before = pids(dir);
    let killed = quorate(dir, &["up", "kill", "2"]).output().unwrap();
    assert!(!is_alive(before[1]), "{before:?}: {}", stderr(&killed));
    assert_eq!(run_ok(dir, &["read", "k"]), "v\n");
    run_ok(dir, &["up", "restart", "2"]);
    let after = pids(dir);
    assert!(before[1] != after[1] && is_alive(after[1]));
    wait_for_members(dir, [1, 2, 3]);
    let wrong = quorate(dir, &["up", "restart", "9"]).output().unwrap();
    assert_eq!(wrong.status.code(), Some(2));
}

/// The exit code of `status`, and its JSON output.
fn status(dir: &Path) -> (Option<i32>, Json) {
    let output = quorate(dir, &["status", "-o", "json"]).output().unwrap();
    (output.status.code(), serde_json::from_slice(&output.stdout).expect("always an object"))
}

fn signal(pid: u32, signal: rustix::process::Signal) {
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).unwrap()).unwrap();
    rustix::process::kill_process(pid, signal).unwrap();
}

#[test]
fn any_machine_may_go_and_status_says_what_is_left() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "k", "v"]);
    wait_until("status says healthy", || status(dir).0 == Some(0));
    // Node 1 coordinates at first.
    for node in ["1", "2", "3"] {
        run_ok(dir, &["up", "kill", node]);
        assert_eq!(run_ok(dir, &["read", "k"]), "v\n");
        wait_until("status says degraded", || {
            let (code, said) = status(dir);
            code == Some(7)
                && said["serves"] == true
                && quorate_harness::has_finding(&said, "no_spare")
        });
        run_ok(dir, &["up", "restart", node]);
        wait_for_members(dir, [1, 2, 3]);
        wait_until("status says healthy", || status(dir).0 == Some(0));
    }

    // A node may be drained while all others run, but not while one is down.
    let coordinator = status(dir).1["coordinator"].clone();
    run_ok(dir, &["machine", "drain", &coordinator.to_string()]);
    wait_until("another coordinates", || {
        let (code, status) = status(dir);
        code == Some(0) && status["coordinator"] != coordinator
    });
    wait_for_members(dir, [1, 2, 3]);
    run_ok(dir, &["up", "kill", "3"]);
    wait_until("status says degraded", || status(dir).0 == Some(7));
    let refused = quorate(dir, &["machine", "drain", "1"]).output().unwrap();
    assert_eq!(refused.status.code(), Some(3), "{}", stderr(&refused));
    run_ok(dir, &["up", "restart", "3"]);
    wait_for_members(dir, [1, 2, 3]);

    // Without a majority, the cluster is unavailable.
    run_ok(dir, &["up", "kill", "1"]);
    run_ok(dir, &["up", "kill", "2"]);
    wait_until("no node serves", || status(dir).0 == Some(5));
    let doctor = quorate(dir, &["doctor", "--timeout", "1s"]).output().unwrap();
    assert_eq!(doctor.status.code(), Some(5), "{}", stderr(&doctor));
    let found = stdout(&doctor);
    assert!(found.contains("the cluster is unavailable"), "{found}");
    let said = stderr(&quorate(dir, &["status"]).output().unwrap());
    assert!(said.contains("run `quorate doctor`"), "{said}");
    assert!(found.contains("n1 does not"), "{found}");
    let restart = quorate(dir, &["up", "restart", "3"]).output().unwrap();
    assert_eq!(restart.status.code(), Some(5), "{}", stderr(&restart));
    assert!(stderr(&restart).contains("cannot register yet"), "{}", stderr(&restart));
    run_ok(dir, &["up", "restart", "1"]);
    wait_until("the cluster serves again", || status(dir).1["serves"] == true);
    assert_eq!(run_ok(dir, &["read", "k"]), "v\n");
}

#[test]
fn a_cluster_whose_servers_have_lost_their_disks_is_recovered_at_other_addresses() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    for n in 0..40 {
        if n == 20 {
            // Node 3 misses the last writes. It later restarts first, and the recovery must not use its stale data
            // alone.
            run_ok(dir, &["up", "kill", "3"]);
        }
        run_ok(dir, &["write", &format!("k{n}"), "v"]);
    }
    run_ok(dir, &["down"]);
    // Another test may use the old ports by now.
    let servers = quorate_harness::free_pairs::<3>().map(|port| format!("127.0.0.1:{port}"));
    let all = servers.join(",");
    let data = |slot: usize| dir.join(format!(".quorate/node-{slot}"));
    let start = |slot: usize| {
        let args = ["serve", "--listen", &servers[slot - 1], "--cluster", &all, "--data"];
        Process::spawn_logged(quorate(dir, &args).arg(data(slot)), &dir.join(format!("log-{slot}")))
    };
    for slot in 1..=3 {
        std::fs::remove_dir_all(data(slot).join("server")).unwrap();
    }
    let machines = [3, 2, 1].map(start);

    // The empty servers do not found a new cluster, because their nodes belong to an existing cluster.
    wait_until("status suggests `quorate recover`", || {
        let status = quorate(dir, &["status", "--server", &all]).output().unwrap();
        stdout(&status).contains("quorate recover")
    });
    // Without a terminal for the confirmation, `recover` only shows what the nodes have.
    wait_until("recover lists every node and asks for --yes", || {
        let output = quorate(dir, &["recover", "--server", &all]).output().unwrap();
        let said = stderr(&output);
        output.status.code() == Some(2)
            && stdout(&output).matches("\n127.").count() == 3
            && said.contains("--yes")
    });
    run_ok(dir, &["recover", "--yes", "--server", &all]);
    // The new registry survives a crash of all machines directly after the command.
    drop(machines);
    let _machines = [3, 2, 1].map(start);
    for n in 0..40 {
        let read = ["read", &format!("k{n}"), "--server", &all, "--timeout", "60s"];
        assert_eq!(run_ok(dir, &read), "v\n");
    }
    run_ok(dir, &["write", "k0", "w", "--server", &all]);
    wait_until("every node is a member", || {
        let status = quorate(dir, &["status", "-o", "json", "--server", &all]).output().unwrap();
        let status: Json = serde_json::from_slice(&status.stdout).unwrap();
        status["members"] == serde_json::json!([1, 2, 3])
            && !quorate_harness::has_finding(&status, "no_spare")
    });
}

#[test]
fn clients_get_the_address_of_advertise_clients() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let port = quorate_harness::free_pair();
    let server = format!("127.0.0.1:{port}");
    let args = ["serve", "--listen", &server, "--advertise-clients", "localhost"];
    let _machine = Process::spawn_logged(&mut quorate(dir, &args), &dir.join("log"));
    wait_until("it serves", || {
        quorate(dir, &["status", "--server", &server]).output().unwrap().status.success()
    });
    let status: Json =
        serde_json::from_str(&run_ok(dir, &["status", "-o", "json", "--server", &server])).unwrap();
    assert_eq!(status["nodes"][0]["address"], format!("localhost:{}", port + 1), "{status}");
    run_ok(dir, &["write", "k", "v", "--server", &server]);
}

#[test]
fn concurrent_restarts_lose_no_process_and_down_finds_an_unlisted_one() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    let restarts = ["2", "3"].map(|node| quorate(dir, &["up", "restart", node]).spawn().unwrap());
    for restart in restarts {
        let output = restart.wait_with_output().unwrap();
        assert!(output.status.success(), "{}", stderr(&output));
    }
    let mut after = pids(dir);
    assert!(after.len() == 3 && after.iter().all(|pid| is_alive(*pid)), "{after:?}");
    // Simulate a restart that was killed before it updated the runtime file.
    let mut lost = runtime(dir).unwrap();
    lost["nodes"].as_array_mut().unwrap().pop();
    std::fs::write(dir.join(".quorate/cluster.json"), lost.to_string()).unwrap();
    run_ok(dir, &["down"]);
    after.retain(|pid| is_alive(*pid));
    assert!(after.is_empty(), "{after:?}");
}

#[test]
fn up_starts_without_a_damaged_node() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    // A process that a command leaves behind does not keep the directory locked.
    let lines = "write k v\nlock l -- sh -c 'sleep 20 >/dev/null 2>&1 &'\n";
    assert!(run_script(dir, &["up"], lines).status.success());
    let file = dir.join(".quorate/node-2/node/node");
    std::fs::write(&file, "damaged").unwrap();
    let output = run_script(dir, &["up", "--alphanumeric"], "read k\n");
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(stdout(&output), "v\n");
    assert!(stderr(&output).contains("starting without this machine"), "{}", stderr(&output));
    assert!(!stderr(&output).contains("not register"), "{}", stderr(&output));
    assert!(
        stderr(&output).contains("--alphanumeric applies only to new clusters"),
        "{}",
        stderr(&output)
    );
    assert!(runtime(dir).is_none());
}

#[test]
fn closing_standard_output_stops_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = quorate(dir.path(), &["up", "--temporary", "--nodes", "1"]);
    let mut up = command.stdin(Stdio::piped()).spawn().unwrap();
    drop(up.stdout.take());
    up.stdin.take().unwrap().write_all(b"write k v\nread k\n").unwrap();
    let output = up.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    let left: Vec<_> = std::fs::read_dir(dir.path()).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn up_deletes_the_data_of_a_killed_temporary_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = quorate(dir.path(), &["up", "--temporary", "--nodes", "1"]);
    let mut up = command.stdin(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    up.stdin.as_mut().unwrap().write_all(b"write k v\n").unwrap();
    let mut first = String::new();
    BufReader::new(up.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
    let scratch = runtime(dir.path()).unwrap()["scratch"].as_str().unwrap().to_owned();
    let pids = pids(dir.path());
    up.kill().unwrap();
    up.wait().unwrap();
    wait_until("the children noticed", || pids.iter().all(|pid| !is_alive(*pid)));
    assert!(Path::new(&scratch).is_dir());
    let again = run_script(dir.path(), &["up", "--temporary", "--nodes", "1"], "");
    assert!(again.status.success(), "{}", stderr(&again));
    assert!(!Path::new(&scratch).exists());
}

#[test]
fn a_killed_cluster_restarts_with_its_data_and_addresses() {
    let cluster = Detached::start(&["--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "k", "v"]);
    let addresses = |runtime: &Json| -> Vec<String> {
        let all = runtime["nodes"].as_array().unwrap().iter();
        all.map(|entry| entry["server"].as_str().unwrap().to_owned()).collect()
    };
    let before = addresses(&runtime(dir).unwrap());
    for pid in pids(dir) {
        signal(pid, rustix::process::Signal::KILL);
    }
    wait_until("everything is gone", || pids(dir).into_iter().all(|pid| !is_alive(pid)));
    check_stopped(dir);
    run_ok(dir, &["up", "--detach"]);
    assert_eq!(run_ok(dir, &["read", "k"]), "v\n");
    for (before, after) in before.iter().zip(addresses(&runtime(dir).unwrap())) {
        // An address is allowed to change only if another program has taken the port.
        assert!(*before == after || std::net::TcpListener::bind(before).is_err(), "{before}");
    }
}

/// Checks that a command reports the cluster as stopped, instead of reaching another cluster at the default port or at
/// a reused port.
#[track_caller]
fn check_stopped(dir: &Path) {
    let write = quorate(dir, &["write", "oops", "1"]).output().unwrap();
    assert_eq!(write.status.code(), Some(5), "{}", stderr(&write));
    assert!(stderr(&write).contains("is stopped"), "{}", stderr(&write));
}

/// Checks every field in the status of three settled nodes.
fn check_status(status: &Json, pids: &[u32]) {
    assert!(status["cluster"].is_string() && status["epoch"].is_u64(), "{status:#}");
    assert_eq!(status["server"]["leads"], true, "{status:#}");
    assert_eq!(status["server"]["all"].as_array().unwrap().len(), 3, "{status:#}");
    let nodes = status["nodes"].as_array().unwrap();
    for (node, pid) in nodes.iter().zip(pids) {
        assert_eq!(node["pid"], *pid, "{node:#}");
        let coordinates = node["id"] == status["coordinator"];
        assert_eq!(node["role"] == "coordinator", coordinates, "{node:#}");
        assert!(node["address"].is_string() && node["lag"].is_u64(), "{node:#}");
        assert!(node["position"].is_string() && node["applied"].is_string(), "{node:#}");
        // Null until the coordinator has reported to the server.
        assert!(node["last_heard_ms"].is_u64() || node["last_heard_ms"].is_null(), "{node:#}");
    }
    assert!(nodes.iter().any(|node| node["id"] == status["coordinator"]), "{status:#}");
}

/// `quorate up` in the foreground. Its script ends when this is dropped.
struct Foreground {
    up: Process,
    dir: tempfile::TempDir,
}

impl Foreground {
    fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut command = quorate(dir.path(), &["up", "--nodes", "3"]);
        let log = dir.path().join("log");
        let mut up = Process::spawn_logged(command.stdin(Stdio::piped()), &log);
        up.child.stdin.as_mut().unwrap().write_all(b"write k v\n").unwrap();
        let mut first = String::new();
        BufReader::new(up.child.stdout.as_mut().unwrap()).read_line(&mut first).unwrap();
        assert_eq!(first, "(written)\n", "{}", std::fs::read_to_string(log).unwrap());
        Self { dir, up }
    }
}

#[test]
fn the_children_stop_when_up_is_killed() {
    let mut cluster = Foreground::start();
    let pids = pids(cluster.dir.path());
    cluster.up.kill();
    wait_until("the children noticed", || pids.iter().all(|pid| !is_alive(*pid)));
    // The old runtime file does not prevent a new start.
    let again = run_script(cluster.dir.path(), &["up"], "read k\n");
    assert_eq!(again.status.code(), Some(0), "{}", stderr(&again));
    assert_eq!(stdout(&again), "v\n");
}

#[test]
fn the_founding_stops_when_up_is_killed() {
    check_founding_stops(rustix::process::Signal::KILL);
}

#[test]
fn the_founding_stops_when_up_is_terminated() {
    check_founding_stops(rustix::process::Signal::TERM);
}

fn check_founding_stops(sent: rustix::process::Signal) {
    // The second machine cannot start, so `quorate init` waits 15 s for it.
    let dir = tempfile::tempdir().unwrap();
    let broken = dir.path().join(".quorate/node-2");
    std::fs::create_dir_all(&broken).unwrap();
    std::fs::write(broken.join("server"), "").unwrap();
    let mut command = quorate(dir.path(), &["up", "--nodes", "3"]);
    let mut up = Process::spawn_logged(command.stdin(Stdio::piped()), &dir.path().join("log"));
    let mut init = None;
    wait_until("the founding has begun", || {
        let args = ["-P", &up.child.id().to_string(), "-f", "quorate init"];
        init = stdout(&Command::new("pgrep").args(args).output().unwrap()).trim().parse().ok();
        init.is_some()
    });
    signal(up.child.id(), sent);
    let sent_at = Instant::now();
    wait_until("the founding has stopped", || !is_alive(init.unwrap()));
    assert!(sent_at.elapsed() < Duration::from_secs(10));
    up.wait_ended();
}

/// Returns the ports of the etcd, MQTT and HTTP gateways in the output of `quorate up`.
fn gateway_ports(said: &str) -> Vec<u16> {
    let lines = said.lines().filter(|it| it.contains(" clients: ") || it.starts_with("HTTP API"));
    let ports = lines.flat_map(|line| line.split("127.0.0.1:").skip(1));
    ports.map(|it| it.split([',', '/']).next().unwrap().parse().unwrap()).collect()
}

#[test]
fn a_new_cluster_leaves_a_stopped_machine_its_gateway_ports() {
    Outside::create().run(|| {
        let (first, said) = Detached::start_and_listen(&[]);
        let documented = [2379, 12379, 22379, 1883, 11883, 21883, 4780, 4781, 4782];
        assert_eq!(gateway_ports(&said), documented, "{said}");
        run_ok(first.dir(), &["up", "kill", "1"]);

        let (second, said) = Detached::start_and_listen(&["--nodes", "1"]);
        let others = gateway_ports(&said);
        assert_eq!(others, [2399, 1903, 4880], "{said}");

        // A restarted machine has its former ports, even if the default ports have become free.
        let listens = |port: u16| TcpStream::connect(("127.0.0.1", port)).is_ok();
        run_ok(first.dir(), &["up", "restart"]);
        assert!(documented.into_iter().all(listens));
        drop(first);
        run_ok(second.dir(), &["up", "restart", "1"]);
        assert!(others.into_iter().all(listens));
    });
}

#[test]
fn a_stopped_cluster_gets_its_gateway_ports_again_or_warns() {
    Outside::create().run(|| {
        let up = |cluster: &Detached| {
            stderr(&quorate(cluster.dir(), &["up", "--detach"]).output().unwrap())
        };
        let [first, second] = [(); 2].map(|()| Detached::start(&["--nodes", "1"]));
        for cluster in [&first, &second] {
            run_ok(cluster.dir(), &["down"]);
        }
        let said = up(&second);
        assert_eq!(gateway_ports(&said), [2399, 1903, 4880], "{said}");
        assert!(!said.contains("warning"), "{said}");

        let _taken = TcpListener::bind("127.0.0.1:2379").unwrap();
        let said = up(&first);
        assert_eq!(gateway_ports(&said), [2419, 1883, 4780], "{said}");
        assert!(said.contains("warning") && said.contains("127.0.0.1:2379"), "{said}");
    });
}

#[test]
fn a_restart_reports_the_ports_that_another_program_has_taken() {
    Outside::create().run(|| {
        let cluster = Detached::start(&["--nodes", "1"]);
        let dir = cluster.dir();
        let restart_without = |address: &str| {
            run_ok(dir, &["up", "kill", "1"]);
            let _taken = TcpListener::bind(address).unwrap();
            let restart = quorate(dir, &["up", "restart"]).output().unwrap();
            let said = stderr(&restart);
            assert!(said.contains(address) && said.contains("`quorate down`"), "{said}");
            restart.status.success()
        };
        assert!(restart_without("127.0.0.1:2379"));
        assert!(!restart_without(runtime(dir).unwrap()["servers"][0].as_str().unwrap()));
    });
}

#[test]
fn a_foreground_cluster_can_be_controlled_from_another_terminal() {
    let mut cluster = Foreground::start();
    let dir = cluster.dir.path();
    let before = pids(dir);
    run_ok(dir, &["up", "kill", "3"]);
    assert!(!is_alive(before[2]));
    run_ok(dir, &["up", "restart", "3"]);
    let after = pids(dir);
    assert!(before[2] != after[2] && is_alive(after[2]));
    run_ok(dir, &["down"]);
    assert!(after.iter().all(|pid| !is_alive(*pid)));
    cluster.up.wait_ended();
    assert!(runtime(dir).is_none());
}

#[test]
fn the_coordinator_is_killed_by_that_name_and_restart_starts_all_that_are_down() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let dir = cluster.dir();
    // Make another node the coordinator first, so that the test fails if `up kill coordinator` always kills node 1.
    run_ok(dir, &["machine", "drain", "n1"]);
    wait_until("another coordinates", || {
        let (code, status) = status(dir);
        code == Some(0) && status["coordinator"] != 1
    });
    let coordinator = format!("n{}", status(dir).1["coordinator"]);
    run_ok(dir, &["up", "kill", "coordinator"]);
    wait_until("status says degraded", || status(dir).0 == Some(7));
    let said = stdout(&quorate(dir, &["status"]).output().unwrap());
    let line = said.lines().find(|line| line.starts_with(&coordinator)).unwrap_or_default();
    assert!(line.contains(" down ") && said.contains("1 machine is down"), "{said}");
    assert!(said.contains(env!("CARGO_PKG_VERSION")) && !said.contains("epoch"), "{said}");
    assert!(stdout(&quorate(dir, &["status", "-v"]).output().unwrap()).contains("epoch"));

    // Keep the last node running, because another test's cluster could otherwise take the ports.
    run_ok(dir, &["up", "kill", "coordinator"]);
    assert_eq!(pids(dir).into_iter().filter(|pid| is_alive(*pid)).count(), 1);
    run_ok(dir, &["up", "restart"]);
    let running = pids(dir);
    assert!(running.iter().all(|pid| is_alive(*pid)));
    run_ok(dir, &["up", "restart"]);
    assert_eq!(pids(dir), running);
}

#[test]
fn a_killed_node_restarts_with_its_id() {
    let cluster = Detached::start(&["--temporary", "--nodes", "3"]);
    let dir = cluster.dir();
    run_ok(dir, &["write", "k", "v"]);
    // A follower, then the coordinator.
    for node in ["2", "1"] {
        run_ok(dir, &["up", "kill", node]);
        assert_eq!(run_ok(dir, &["read", "k"]), "v\n");
        let output = quorate(dir, &["up", "restart", node]).output().unwrap();
        assert!(stderr(&output).contains(&format!("n{node} restarted")), "{}", stderr(&output));
        wait_for_members(dir, [1, 2, 3]);
    }
    let unknown = quorate(dir, &["up", "kill", "7"]).output().unwrap();
    assert_eq!(unknown.status.code(), Some(2), "{}", stderr(&unknown));
    run_ok(dir, &["down"]);
    let left: Vec<_> = std::fs::read_dir(dir).unwrap().flatten().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn a_cluster_with_access_control_starts_again_without_a_login() {
    let cluster = Detached::start(&["--nodes", "1"]);
    let mut add = quorate(cluster.dir(), &["user", "add", "root"]);
    assert!(add.env("QUORATE_NEW_PASSWORD", "pw").output().unwrap().status.success());
    let cluster = Detached::start_in(cluster.stop(), &[]);
    let read = quorate(cluster.dir(), &["read", "k"]).output().unwrap();
    assert!(stderr(&read).contains("--user"), "{}", stderr(&read));
}
