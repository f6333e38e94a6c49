//! Tests the README's guarantees about losing machines, and `quorate machine`.

use std::io;
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_client::Client;
use quorate_harness::{Fleet, Outside, has_finding, stderr, stdout, wait_until};
use quorate_protocol::view::node_beside;
use rustix::process::Signal;

/// A client that writes one new key after the other. Every write must succeed.
struct Writer {
    written: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Writer {
    fn start(fleet: &Fleet) -> Self {
        let written = Arc::new(AtomicUsize::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let count = written.clone();
        let stopped = stop.clone();
        let addresses = fleet.addresses.clone();
        let write = async move {
            let client = Client::connect(addresses).await.unwrap();
            while !stopped.load(Ordering::Relaxed) {
                client.write(format!("load/{}", count.load(Ordering::Relaxed)), "x").await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        Self { written, stop, thread: std::thread::spawn(move || runtime.block_on(write)) }
    }

    #[track_caller]
    fn progress(&self) {
        let wanted = self.written.load(Ordering::Relaxed) + 10;
        wait_until("writes continue", || {
            assert!(!self.thread.is_finished(), "a write has failed");
            self.written.load(Ordering::Relaxed) >= wanted
        });
    }

    /// Stops, and checks that the cluster has every acknowledged write.
    fn finish(self, fleet: &Fleet) {
        self.progress();
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap();
        let written = self.written.load(Ordering::Relaxed);
        assert_eq!(fleet.run_ok(&["list", "load/", "--count"]), format!("{written}\n"));
    }
}

#[test]
fn a_cluster_grows_from_one_machine_to_five_loses_any_two_and_shrinks_again() {
    let mut fleet = Fleet::new(5);
    let all = fleet.addresses.clone();
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    let writer = Writer::start(&fleet);
    for size in [3, 5] {
        fleet.start(size - 2, size, &[]);
        fleet.start(size - 1, size, &[]);
        wait_until("the registry members are reported missing", || {
            stdout(&fleet.run(&["status"]))
                .contains("--cluster lists machines that are not registry members")
        });
        assert!(stdout(&fleet.run(&["doctor"])).contains("quorate machine add"));
        fleet.run_ok(&["machine", "add", &all[size - 2], &all[size - 1]]);
        fleet.wait_whole(size);
        writer.progress();
    }
    let status = stdout(&fleet.run(&["status"]));
    assert!(status.contains("5 machines; tolerates 2 failures"), "{status}");
    // The founder still finds the other machines after it restarts with an empty disk and its original `--cluster`
    // list, which contains only itself.
    fleet.kill(0);
    writer.progress();
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    fleet.wait_whole(5);

    // Kill every pair of machines, and wipe their disks.
    for (one, other) in (0..5).flat_map(|one| (one + 1..5).map(move |other| (one, other))) {
        fleet.kill(one);
        fleet.kill(other);
        writer.progress();
        assert_eq!(fleet.run(&["status"]).status.code(), Some(7));
        for machine in [one, other] {
            fleet.wipe(machine);
            fleet.start(machine, 5, &[]);
        }
        fleet.wait_whole(5);
    }

    for size in [3, 1] {
        let runs: Vec<_> = (0..5).filter(|machine| !fleet.has_ended(*machine)).collect();
        let first = fleet.coordinator();
        let second = runs.into_iter().find(|machine| *machine != first).unwrap();
        fleet.run_ok(&["machine", "remove", &all[first], &all[second]]);
        fleet.wait_whole(size);
        wait_until("the removed machines end", || {
            fleet.has_ended(first) && fleet.has_ended(second)
        });
        assert!(fleet.log(first).contains("was removed from the registry"));
        writer.progress();
    }
    let last = &all[fleet.coordinator()];
    let refused = fleet.run(&["machine", "remove", last, "--timeout", "1s"]);
    assert!(stderr(&refused).contains("add another machine first"), "{}", stderr(&refused));
    writer.finish(&fleet);
}

#[test]
fn a_script_may_wipe_the_next_machine_as_soon_as_status_succeeds() {
    let mut fleet = Fleet::founded(3);
    let writer = Writer::start(&fleet);
    for machine in (0..3).cycle().take(6) {
        fleet.kill(machine);
        fleet.wipe(machine);
        fleet.start(machine, 3, &[]);
        wait_until("status succeeds", || fleet.run(&["status"]).status.success());
    }
    writer.finish(&fleet);
}

#[test]
fn followers_that_crash_in_turn_are_members_again_when_needed_and_prolong_no_lease() {
    let mut fleet = Fleet::founded(3);
    let coordinator = fleet.coordinator();
    let followers: Vec<_> = (0..3).filter(|machine| *machine != coordinator).collect();
    fleet.run_ok(&["write", "short", "lived", "--ttl", "3s"]);
    let begun = std::time::Instant::now();
    // Each eviction doubles the delay before a node is readmitted. If the writes had to wait for that, the last rounds
    // would take half a minute.
    for (crashes, follower) in followers.iter().cycle().enumerate() {
        if crashes >= 16 && fleet.run(&["read", "short"]).status.code() == Some(1) {
            break;
        }
        fleet.kill(*follower);
        fleet.run_ok(&["write", "other", "", "--timeout", "10s"]);
        wait_until("it is evicted", || fleet.status()["members"].as_array().unwrap().len() == 2);
        fleet.start(*follower, 3, &[]);
        assert!(begun.elapsed() < quorate_harness::TIMEOUT, "after {crashes} crashes");
    }
    let log = fleet.log(followers[0]);
    assert!(!log.contains("ERROR"), "{log}");
    assert_eq!(
        log.matches("the data directory has no entries").count(),
        1,
        "only the first start has no log: {log}"
    );
}

#[test]
fn a_machine_is_known_by_its_name_its_number_and_both_of_its_ports() {
    let fleet = Fleet::founded(3);
    let node = &fleet.status()["nodes"][1];
    let id = &node["id"];
    let own = node["address"].as_str().unwrap();
    let is_beside = |server: &&String| node_beside(server).as_deref() == Some(own);
    let server = fleet.addresses.iter().find(is_beside).unwrap();
    let other = fleet.addresses.iter().find(|address| *address != server).unwrap();
    for name in [&format!("n{id}"), &id.to_string(), server, own] {
        // An existing registry member cannot serve as the replacement. The error message shows which machine the name
        // resolved to.
        let refused = fleet.run(&["machine", "replace", name, other, "--timeout", "3s"]);
        assert!(
            stderr(&refused).contains(&format!("remove {server} with")),
            "{}",
            stderr(&refused)
        );
    }
}

#[test]
fn a_witness_votes_in_the_registry_and_holds_no_data() {
    let mut fleet = Fleet::new(3);
    fleet.start(0, 3, &[]);
    fleet.start(1, 3, &["--witness", "--mqtt", "127.0.0.1:0"]);
    fleet.start(2, 3, &[]);
    wait_until("the cluster tolerates one failure", || fleet.status()["may_lose"] == 1);
    assert!(fleet.log(1).contains("--mqtt has no effect"));
    let status = fleet.run_ok(&["status"]);
    assert!(status.contains("2 machines with data and 1 witness"), "{status}");
    assert!(status.contains("writes are stored on only one disk"), "{status}");
    let witness = status.lines().find(|line| line.contains(&fleet.addresses[1]));
    assert!(witness.is_some_and(|line| line.contains("witness")), "{status}");
    assert!(!fleet.dir().join("data-1/node").exists());
    let writer = Writer::start(&fleet);
    for machine in 0..3 {
        fleet.kill(machine);
        writer.progress();
        fleet.start(machine, 3, if machine == 1 { &["--witness"] } else { &[] });
        wait_until("the cluster tolerates one failure", || fleet.status()["may_lose"] == 1);
    }
    writer.finish(&fleet);

    fleet.kill(0);
    fleet.start(0, 3, &["--witness"]);
    wait_until("it ends", || fleet.has_ended(0));
    assert!(fleet.log(0).contains("contains a node's data"));
}

#[test]
fn a_cluster_with_a_witness_is_recovered() {
    let mut fleet = Fleet::new(3);
    let options: [&[&str]; 3] = [&[], &[], &["--witness"]];
    for (machine, options) in options.iter().enumerate() {
        fleet.start(machine, 3, options);
    }
    wait_until("the cluster tolerates a failure", || fleet.status()["may_lose"] == 1);
    fleet.run_ok(&["write", "k", "v"]);
    for machine in 0..3 {
        fleet.kill(machine);
        std::fs::remove_dir_all(fleet.dir().join(format!("data-{machine}/server"))).unwrap();
    }
    for (machine, options) in options.iter().enumerate() {
        fleet.start(machine, 3, options);
    }
    fleet.run_ok(&["recover", "--yes"]);
    wait_until("the cluster tolerates a failure", || fleet.status()["may_lose"] == 1);
    assert_eq!(fleet.run_ok(&["read", "k", "--timeout", "30s"]), "v\n");
}

#[test]
fn machines_that_run_with_empty_disks_are_not_reported_as_down() {
    let mut fleet = Fleet::founded(3);
    for machine in [1, 2] {
        fleet.kill(machine);
        fleet.wipe(machine);
    }
    for machine in [1, 2] {
        fleet.start(machine, 3, &[]);
    }
    for command in ["status", "doctor"] {
        wait_until("the advice is the runbook for lost disks", || {
            let said = stdout(&fleet.run(&[command]));
            let is_wrong = [" down ", "start the machine", "start a majority"]
                .iter()
                .any(|wrong| said.contains(wrong));
            said.contains("docs/runbooks/recover.md") && !is_wrong
        });
    }
}

/// Returns the address of a tunnel to `machine`. It closes the connections whose numbers are in `closed`, as a crowded
/// machine would.
fn crowded(machine: &str, closed: Range<usize>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let machine = machine.to_owned();
    std::thread::spawn(move || {
        for (_, client) in listener.incoming().enumerate().filter(|(at, _)| !closed.contains(at)) {
            let ends = Arc::new([client.unwrap(), TcpStream::connect(&machine).unwrap()]);
            for (ends, from) in [(ends.clone(), 0), (ends, 1)] {
                std::thread::spawn(move || io::copy(&mut &ends[from], &mut &ends[1 - from]));
            }
        }
    });
    address
}

#[test]
fn status_calls_again_if_a_crowded_machine_closes_its_connections() {
    let fleet = Fleet::founded(1);
    let mut outside = Outside::create();
    // The first connection finds the cluster, the second asks the server, and the third is relayed to the node.
    // Twelve attempts take longer than the first contact may. With twenty, the first call to the server fails too.
    for closed in [0..1, 0..12, 0..20, 1..13, 2..14] {
        let address = outside.forward(&crowded(&fleet.addresses[0], closed.clone()));
        let status = outside.run(|| fleet.run_ok(&["status", "--server", &address]));
        assert!(!status.contains("does not answer"), "{closed:?}: {status}");
    }
}

#[test]
fn a_dead_tunnel_beside_a_working_one_costs_status_only_its_timeout() {
    let fleet = Fleet::founded(1);
    let mut outside = Outside::create();
    let dead = outside.forward(&crowded(&fleet.addresses[0], 0..usize::MAX));
    let tunnels = format!("{dead},{}", outside.forward(&fleet.addresses[0]));
    let began = Instant::now();
    let status = stdout(&outside.run(|| fleet.run(&["status", "--json", "--server", &tunnels])));
    assert!(began.elapsed() < Duration::from_secs(8), "{status}");
    assert_eq!(serde_json::from_str::<serde_json::Value>(&status).unwrap()["serves"], true);
}

/// Kills a machine, and closes every connection to its ports, as a proxy in front of it would.
fn kill_behind_proxy(fleet: &mut Fleet, machine: usize) {
    fleet.kill(machine);
    let server = &fleet.addresses[machine];
    for address in [server, &node_beside(server).unwrap()] {
        let proxy = TcpListener::bind(address).unwrap();
        std::thread::spawn(move || proxy.incoming().for_each(drop));
    }
}

#[test]
fn status_waits_only_for_a_member_behind_a_proxy_and_then_asks_the_others_again() {
    let mut fleet = Fleet::founded(3);
    let [last, evicted, member] = [0, 1, 2].map(|it| (fleet.coordinator() + it) % 3);
    kill_behind_proxy(&mut fleet, evicted);
    wait_until("it is evicted", || {
        fleet.status()["members"].as_array().is_some_and(|it| it.len() == 2)
    });
    let began = Instant::now();
    assert_eq!(fleet.status()["serves"], true);
    assert!(began.elapsed() < Duration::from_secs(8));

    // Without a majority, this one stays a member.
    kill_behind_proxy(&mut fleet, member);
    let status = fleet.command(&["status", "--json"]).spawn().unwrap();
    // By now, `status` has the answer of the last machine, and waits for the member.
    std::thread::sleep(Duration::from_secs(3));
    fleet.kill(last);
    let output = status.wait_with_output().unwrap();
    let status = stdout(&output);
    assert!(!status.contains(r#""reachable":true"#), "{status}");
    assert_eq!(output.status.code(), Some(5), "{status}");
}

#[test]
fn status_does_not_wait_for_a_dead_witness_behind_a_proxy() {
    let mut fleet = Fleet::new(3);
    fleet.start(0, 3, &[]);
    fleet.start(1, 3, &[]);
    fleet.start(2, 3, &["--witness"]);
    kill_behind_proxy(&mut fleet, 2);
    wait_until("the witness is missed", || has_finding(&fleet.status(), "server_down"));
    let began = Instant::now();
    fleet.status();
    assert!(began.elapsed() < Duration::from_secs(8));
}

#[test]
fn doctor_does_not_suggest_quorate_up_for_a_real_cluster() {
    let mut fleet = Fleet::founded(3);
    fleet.kill((fleet.coordinator() + 1) % 3);
    wait_until("doctor reports the machine as down", || {
        let said = stdout(&fleet.run(&["doctor", "--timeout", "1s"]));
        assert!(!said.contains("quorate up"), "{said}");
        said.contains("machine-down.md")
    });
}

#[test]
fn doctor_does_not_call_a_cluster_unavailable_if_it_knows_only_a_dead_machine() {
    let mut fleet = Fleet::founded(3);
    fleet.kill(0);
    let doctor = fleet.run(&["doctor", "--server", &fleet.addresses[0], "--timeout", "1s"]);
    let said = stdout(&doctor);
    assert!(said.contains("[cluster_unknown]") && !said.contains("is unavailable"), "{said}");
    assert_eq!(doctor.status.code(), Some(5));
    let status = stdout(&fleet.run(&["status", "--json", "--server", &fleet.addresses[0]]));
    assert!(status.contains(r#""serves_is_unknown":true"#), "{status}");
}

#[test]
fn a_full_store_says_so_and_takes_writes_again_after_a_delete() {
    let fleet = Fleet::founded(1);
    std::fs::write(fleet.dir().join("value"), vec![b'x'; 1 << 20]).unwrap();
    fleet.run_ok(&["settings", "set", "state_bytes_max", "4MiB"]);
    let mut keys = (0..).map(|number| format!("big/{number}"));
    wait_until("it is full", || {
        stderr(&fleet.run(&["write", &keys.next().unwrap(), "@value"]))
            .contains("the limit is 4 MiB")
    });
    for command in ["status", "doctor"] {
        let output = fleet.run(&[command]);
        assert_eq!(output.status.code(), Some(7));
        assert!(stdout(&output).contains("the store is full"), "{}", stdout(&output));
    }
    fleet.run_ok(&["delete", "--prefix", "big/"]);
    fleet.run_ok(&["write", "big/again", "@value"]);
    fleet.run_ok(&["status"]);
    wait_until("the history is dropped", || {
        fleet.status()["nodes"][0]["state_bytes"].as_u64().unwrap() <= 4 << 20
    });
}

#[test]
fn an_upgrade_is_finished_with_all_machines_and_a_stale_backup_needs_only_one() {
    let mut fleet = Fleet::founded(3);
    let finished = fleet.run(&["upgrade", "finish"]);
    let said = stderr(&finished);
    assert!(finished.status.success() && said.starts_with("nothing to finish"), "{said}");
    fleet.run_ok(&["write", "lamp", "on"]);
    // Keep the coordinator, because it has certainly applied the write.
    let last = fleet.coordinator();
    fleet.kill((last + 1) % 3);
    wait_until("the upgrade waits for the missing machine", || {
        let refused = fleet.run(&["upgrade", "finish"]);
        refused.status.code() == Some(3) && stderr(&refused).contains("does not answer")
    });

    fleet.kill((last + 2) % 3);
    wait_until("there is no majority", || {
        let failed = fleet.run(&["backup", "all", "--timeout", "500ms"]);
        failed.status.code() == Some(5) && stderr(&failed).contains("--from ADDRESS")
    });
    let saved = fleet.run(&["backup", "stale", "--level", "stale"]);
    assert!(saved.status.success(), "{}", stderr(&saved));
    // The registry leader may still answer for a moment.
    wait_until("no server leads", || {
        fleet.run(&["settings", "--timeout", "500ms"]).status.code() == Some(5)
    });
    let later = fleet.run_ok(&["backup", "-", "--level", "stale"]);
    assert!(later.contains(r#""settings":{"#), "a node has a copy of the settings");
    assert!(fleet.run_ok(&["verify", "stale"]).starts_with("complete: 1 key "));
}

#[test]
fn doctor_warns_if_one_zone_holds_a_majority_and_counts_a_witness() {
    let mut fleet = Fleet::new(3);
    fleet.start(0, 3, &["--zone", "east"]);
    fleet.start(1, 3, &["--zone", "west"]);
    fleet.start(2, 3, &["--zone", "east", "--witness"]);
    // `doctor` also queries the machines that are not listed in `--server`.
    let doctor = ["doctor", "--server", &fleet.addresses[1], "--timeout", "1s"];
    wait_until("doctor warns", || {
        let found = stdout(&fleet.run(&doctor));
        found.contains("!   zone east has 2 of 3 registry members")
            && !found.contains("the zone of")
    });
}

#[test]
fn a_machine_tells_systemd_its_address_and_that_it_is_ready_without_a_majority() {
    let fleet = Fleet::new(3);
    let path = fleet.dir().join("notify");
    let systemd = std::os::unix::net::UnixDatagram::bind(&path).unwrap();
    systemd.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
    let list = fleet.addresses.join(",");
    let own = &fleet.addresses[0];
    let mut serve = fleet.command(&["serve", "--cluster", &list, "--listen", own]);
    let mut child =
        serve.env("NOTIFY_SOCKET", path).stderr(std::process::Stdio::null()).spawn().unwrap();
    let receive = || {
        let mut line = [0; 100];
        let length = systemd.recv(&mut line).unwrap_or(0);
        String::from_utf8_lossy(&line[..length]).into_owned()
    };
    let lines = [receive(), receive()];
    child.kill().unwrap();
    child.wait().unwrap();
    assert_eq!(lines, [format!("STATUS=at {own}"), "READY=1".to_owned()]);
}

#[test]
fn a_wiped_machine_that_has_founded_a_second_cluster_stops() {
    let mut fleet = Fleet::new(3);
    let all = fleet.addresses.clone();
    fleet.start(0, 1, &[]);
    fleet.wait_whole(1);
    (1..3).for_each(|machine| fleet.start(machine, 3, &[]));
    fleet.run_ok(&["machine", "add", &all[1], &all[2]]);
    fleet.wait_whole(3);
    let status = fleet.run(&["status"]);
    assert!(status.status.success(), "{status:?}");
    // Without its list, the machine is a trial.
    let mut trial = fleet.command(&["serve", "--listen", &all[0], "--data", "data-0"]);
    fleet.kill(0);
    fleet.start_command(0, &mut trial);
    wait_until("status warns", || {
        stdout(&fleet.run(&["status"])).contains("has no --cluster list")
    });

    (1..3).for_each(|machine| fleet.signal(machine, Signal::STOP));
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start_command(0, &mut trial);
    fleet.run_ok(&["write", "k", "v", "--server", &all[0], "--timeout", "60s"]);
    (1..3).for_each(|machine| fleet.signal(machine, Signal::CONT));
    wait_until("it stops", || fleet.has_ended(0));
    assert!(fleet.log(0).contains("runs its own cluster"), "{}", fleet.log(0));
}
