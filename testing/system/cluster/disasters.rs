//! Each disaster, with TLS, users and a client that keeps writing. One run of `quorate recover` must end it.
//!
//! [`Scene::check`] verifies that the plan's statement of the loss was true, that revisions have risen, that logins are
//! still required, and that no file with data was deleted.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_client::{Client, ConnectOptions};
use quorate_harness::{Fleet, Process, quorate, run_ok, stderr, stdout, succeeds, wait_until};
use serde_json::Value as Json;
use tokio::runtime::Runtime;

use quorate_tidy::root;

const MACHINE: &str = "quorate-certs/machine";

/// The key and the revision of each acknowledged write, in order.
type Written = Arc<Mutex<Vec<(String, u64)>>>;

struct Scene {
    runtime: Runtime,
    written: Written,
    /// The machines that the operator's commands go to.
    asked: Range<usize>,
    /// The command line of each machine.
    lines: Vec<String>,
    fleet: Fleet,
}

impl Scene {
    /// Prepares machines that serve as one cluster, without starting them.
    fn new(machines: usize) -> Self {
        let fleet = Fleet::new(machines);
        for line in ["init", "issue machine", "issue --observer observer", "issue --client app eve"]
        {
            run_ok(fleet.dir(), &Vec::from_iter(["certs"].into_iter().chain(line.split(' '))));
        }
        let lines = vec![
            format!("serve --tls {MACHINE} --cluster {}", fleet.addresses.join(","));
            machines
        ];
        let runtime = Runtime::new().unwrap();
        Self { runtime, written: Written::default(), asked: 0..machines, lines, fleet }
    }

    fn started(machines: usize) -> Self {
        let mut scene = Self::new(machines);
        scene.start(0..machines);
        scene.begin(machines);
        let (key, _) = scene.written.lock().unwrap()[0].clone();
        let read = format!("read {key} --level stale --via {}", scene.fleet.addresses[0]);
        wait_until("the first machine has applied a write", || scene.run(&read).status.success());
        scene
    }

    fn addresses(&self, machines: Range<usize>) -> String {
        self.fleet.addresses[machines].join(",")
    }

    fn start(&mut self, machines: Range<usize>) {
        for machine in machines {
            let address = &self.fleet.addresses[machine];
            let line = format!("{} --listen {address} --data data-{machine}", self.lines[machine]);
            let mut command = quorate(self.fleet.dir(), &Vec::from_iter(line.split(' ')));
            self.fleet.start_command(machine, &mut command);
        }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.fleet.command(&Vec::from_iter(line.split(' ')));
        command
            .env("QUORATE_TLS", MACHINE)
            .env("QUORATE_SERVER", self.addresses(self.asked.clone()));
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        succeeds(&mut self.command(line))
    }

    fn status(&self) -> Json {
        serde_json::from_str(&stdout(&self.run("status --json"))).unwrap_or_default()
    }

    fn wait_for_members(&self, members: usize) {
        wait_until("all nodes are members", || {
            let status = self.status();
            status["serves"] == true
                && status["members"].as_array().is_some_and(|it| it.len() == members)
        });
    }

    /// Runs `recover` after an interrupted one. It refuses while machines still carry out the orders of that run.
    fn recover_again(&self) -> Output {
        let mut last = None;
        wait_until("the machines have stopped changing", || {
            let output = last.insert(self.run("recover --yes --json"));
            let refusals = ["changed since the", "some data could not be read"];
            output.status.success() || !refusals.iter().any(|it| stderr(output).contains(it))
        });
        last.unwrap()
    }

    fn add_users(&self) {
        for line in ["role allow app app/", "user add app --certificate", "user grant app app"] {
            self.ok(line);
        }
    }

    /// Adds the users, and starts the client.
    fn begin(&self, members: usize) {
        self.wait_for_members(members);
        self.add_users();
        let options = ConnectOptions::default()
            .tls(self.fleet.dir().join("quorate-certs/app"))
            .timeout(Duration::from_secs(2));
        let addresses = &self.fleet.addresses[self.asked.clone()];
        let client = self.runtime.block_on(Client::connect_with(addresses, options)).unwrap();
        let written = Arc::clone(&self.written);
        self.runtime.spawn(async move {
            for key in (0..).map(|number: u64| format!("app/{number}")) {
                if let Ok(revision) = client.write(key.as_str(), "v").await {
                    written.lock().unwrap().push((key, revision.0));
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        self.wait_for_writes();
    }

    fn wait_for_writes(&self) {
        let count = || self.written.lock().unwrap().len();
        let before = count();
        wait_until("the client writes", || count() > before + 10);
    }

    /// Replaces machines with empty ones. All are down before the first one starts again.
    fn lose(&mut self, machines: Range<usize>) {
        machines.clone().for_each(|machine| self.fleet.kill(machine));
        machines.clone().for_each(|machine| self.fleet.wipe(machine));
        self.start(machines);
    }

    /// Runs `quorate recover`, and checks its result.
    fn recover(&self, more: &str) -> Json {
        let files = self.files();
        let report = self.report(more);
        self.check(&report, &files);
        report
    }

    fn report(&self, more: &str) -> Json {
        serde_json::from_str(&self.ok(format!("recover --yes --json {more}").trim_end())).unwrap()
    }

    /// Returns the inodes of the log files of all nodes.
    fn files(&self) -> BTreeSet<u64> {
        fn add(dir: &Path, files: &mut BTreeSet<u64>) {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                add(&entry.path(), files);
                if entry.file_name().to_string_lossy().starts_with("log-") {
                    files.extend(entry.metadata().map(|it| it.ino()));
                }
            }
        }
        let mut files = BTreeSet::new();
        (0..self.lines.len()).for_each(|machine| add(&self.fleet.data(machine), &mut files));
        files
    }

    fn check(&self, report: &Json, files: &BTreeSet<u64>) {
        self.wait_for_writes();
        let written = self.written.lock().unwrap().clone();
        assert!(written.is_sorted_by(|one, next| one.1 < next.1), "{written:?}");
        let first = report["revision"].as_u64().unwrap();
        assert!(written.last().unwrap().1 > first && first < 100_000_000_000_000, "{report}");

        let may_lose_after = report["may_lose_after"].as_u64().unwrap_or(first);
        assert!(written[0].1 <= may_lose_after, "the plan promises nothing: {report}");
        let listed = self.ok("list app/");
        for (key, revision) in written.iter().filter(|(_, it)| *it <= may_lose_after || *it > first)
        {
            assert!(
                listed.contains(&format!("{key}\t")),
                "{key} of revision {revision} is lost: {report}"
            );
        }
        assert!(!self.run("read app/0 --tls quorate-certs/eve").status.success());
        assert!(self.files().is_superset(files));
    }
}

#[test]
fn two_of_three_machines_are_lost() {
    let mut scene = Scene::started(3);
    scene.lose(1..3);
    scene.recover("");
    scene.wait_for_members(3);
    assert!(scene.ok(&format!("verify {}", scene.addresses(1..2))).starts_with("intact"));
}

#[test]
fn three_of_five_machines_are_lost_and_come_back_later() {
    let mut scene = Scene::started(5);
    (2..5).for_each(|machine| scene.fleet.kill(machine));
    let report = scene.recover("--timeout 1s");
    assert_eq!(report["not_answering"].as_array().unwrap().len(), 3);
    assert!(!stdout(&scene.run("status")).contains("witness"));
    scene.start(2..5);
    scene.wait_for_members(5);
    assert!((2..5).all(|machine| scene.fleet.data(machine).join("retired").exists()));
    let deleted = scene.report("--delete-retired");
    assert_eq!(deleted["deleted"].as_array().unwrap().len(), 5, "{deleted}");
}

#[test]
fn a_directory_with_damaged_files_is_a_source_and_the_damage_is_reported() {
    let mut scene = Scene::started(1);
    scene.fleet.kill(0);
    assert!(scene.ok("verify data-0").starts_with("intact"));
    let settings = scene.fleet.data(0).join("node/cluster");
    let intact = fs::read(&settings).unwrap();
    fs::write(&settings, [7; 100]).unwrap();
    assert!(stderr(&scene.run("verify data-0")).contains("the settings is damaged"));
    fs::write(&settings, intact).unwrap();
    fs::write(scene.fleet.data(0).join("node/node"), [7; 100]).unwrap();
    let said = stderr(&scene.run("verify data-0"));
    assert!(said.contains("the other files still have"), "{said}");
    fs::rename(scene.fleet.data(0), scene.fleet.dir().join("damaged")).unwrap();
    scene.start(0..1);
    scene.report("--from damaged");
    assert_eq!(scene.ok(&format!("read {}", scene.written.lock().unwrap()[0].0)), "v\n");
}

#[test]
fn a_machine_that_returns_without_its_log_is_reported() {
    let mut scene = Scene::started(3);
    (1..3).for_each(|machine| scene.fleet.kill(machine));
    scene.report("--timeout 1s");
    fs::remove_dir_all(scene.fleet.data(1).join("node/log")).unwrap();
    let said = stderr(&scene.run("backup some.jsonl --from data-1"));
    assert!(said.contains("has lost data"), "{said}");
    assert!(!scene.fleet.dir().join("some.jsonl").exists());
    assert_eq!(scene.run("export some.jsonl --from data-1").status.code(), Some(3));
    assert!(scene.fleet.dir().join("some.jsonl").exists());
    scene.start(1..2);
    wait_until("status warns", || scene.status()["findings"].to_string().contains("is damaged"));
}

#[test]
fn an_old_majority_finds_the_successor_on_machines_that_its_command_line_lacks() {
    let mut scene = Scene::new(3);
    scene.asked = 0..1;
    scene.lines[0] = format!("serve --tls {MACHINE} --cluster {}", scene.addresses(0..1));
    scene.start(0..1);
    scene.begin(1);
    scene.start(1..3);
    scene.ok(&format!("machine add {}", scene.fleet.addresses[1..].join(" ")));
    scene.wait_for_members(3);
    scene.asked = 0..3;
    (0..2).for_each(|machine| scene.fleet.kill(machine));
    scene.report("--timeout 1s");
    scene.start(0..1);
    wait_until("the machine retires", || scene.fleet.data(0).join("retired").exists());
    scene.wait_for_members(2);
}

/// Replaces the third of three machines with a fourth, which the command lines of the first two lack.
fn with_a_replaced_machine() -> (Scene, [String; 2]) {
    let mut scene = Scene::new(5);
    let [replaced, new] = [2, 3].map(|machine| scene.fleet.addresses[machine].clone());
    scene.asked = 0..2;
    scene.lines = vec![format!("serve --tls {MACHINE} --cluster {}", scene.addresses(0..3)); 5];
    scene.lines[3] = format!("serve --tls {MACHINE} --cluster {},{new}", scene.addresses(0..2));
    scene.start(0..3);
    scene.begin(3);
    scene.fleet.kill(2);
    scene.start(3..4);
    scene.ok(&format!("machine replace {replaced} {new}"));
    wait_until("the machine is replaced", || scene.run("status").status.success());
    (scene, [replaced, new])
}

#[test]
fn an_old_majority_joins_the_successor_on_a_replacement() {
    let (mut scene, [_, new]) = with_a_replaced_machine();
    scene.fleet.kill(3);
    scene.ok("write late v");
    (0..2).for_each(|machine| scene.fleet.kill(machine));
    scene.start(3..4);
    wait_until("the machine listens", || std::net::TcpStream::connect(&new).is_ok());
    scene.report(&format!("--timeout 3s {} {new}", scene.fleet.addresses[..2].join(" ")));
    // Another cluster now runs at the replaced address, which the command lines still have.
    scene.fleet.wipe(2);
    let list = format!("{},{}", scene.addresses(2..3), scene.addresses(4..5));
    for machine in [2, 4] {
        scene.lines[machine] = format!("serve --tls {MACHINE} --cluster {list}");
        scene.start(machine..machine + 1);
    }
    scene.ok(&format!("init {}", scene.addresses(2..3)));
    scene.ok(&format!("write k v --server {}", scene.addresses(2..3)));
    scene.start(0..2);
    scene.wait_for_members(3);
    wait_until("status warns", || {
        scene.status()["findings"].to_string().contains("retired_writes")
    });
    let other = stdout(&scene.run(&format!("status --json --server {}", scene.addresses(2..3))));
    assert_eq!(serde_json::from_str::<Json>(&other).unwrap()["nodes"].as_array().unwrap().len(), 2);
}

#[test]
fn a_retired_machine_with_a_new_command_line_leaves_its_old_cluster_alone() {
    let mut scene = Scene::started(3);
    scene.fleet.kill(2);
    let cluster = scene.status()["cluster"].as_str().unwrap().to_owned();
    scene.report(&format!("--timeout 1s --force {cluster}"));
    scene.start(2..3);
    scene.wait_for_members(3);
    scene.fleet.kill(2);
    for live in ["node", "server"] {
        fs::remove_dir_all(scene.fleet.data(2).join(live)).unwrap();
    }
    scene.fleet.runs_init = false;
    // At its old address, the cluster's leader would find the empty machine and make it join.
    scene.fleet.addresses[2] = format!("127.0.0.1:{}", quorate_harness::free_pair());
    scene.lines[2] = format!("serve --tls {MACHINE} --cluster {}", scene.addresses(2..3));
    scene.start(2..3);
    let plan = scene.ok(&format!("recover {} --from nothing --dry-run", scene.addresses(2..3)));
    assert!(!plan.contains(&scene.fleet.addresses[0]), "{plan}");
}

#[test]
fn machines_with_different_lists_wait_for_the_same_recovery() {
    let (mut scene, [_, new]) = with_a_replaced_machine();
    scene.lines[1] = scene.lines[3].clone();
    [1, 3].into_iter().for_each(|machine| scene.fleet.kill(machine));
    for machine in [1, 3] {
        scene.fleet.wipe(machine);
        scene.start(machine..machine + 1);
    }
    scene.report(&format!("{} {new}", scene.fleet.addresses[..2].join(" ")));
    scene.wait_for_members(3);
}

#[test]
fn a_recovery_keeps_the_replacement_of_a_machine() {
    let (mut scene, [replaced, new]) = with_a_replaced_machine();
    [1, 3].into_iter().for_each(|machine| scene.fleet.kill(machine));
    scene.report(&format!("--timeout 1s {} {new}", scene.fleet.addresses[..2].join(" ")));
    let findings = scene.status()["findings"].as_array().unwrap().clone();
    let down = findings.iter().find(|it| it["code"] == "server_down").unwrap()["what"].to_string();
    assert!(down.contains(&new) && !down.contains(&replaced), "{down}");
}

#[test]
fn a_write_after_the_survey_changes_the_plan() {
    let scene = Scene::started(1);
    // The backup exceeds a pipe's buffer, so writing it ends only after the command has read the machines.
    scene.ok(&format!("write large {}", "v".repeat(100_000)));
    let backup = scene.ok("backup -");
    let cluster = scene.status()["cluster"].as_str().unwrap().to_owned();
    let mut command = scene.command(&format!("recover --yes --force {cluster} --from -"));
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.as_mut().unwrap().write_all(backup.as_bytes()).unwrap();
    scene.wait_for_writes();
    let said = stderr(&child.wait_with_output().unwrap());
    assert!(said.contains("The data has changed since the plan."), "{said}");
}

#[test]
fn all_machines_are_lost_and_a_backup_is_left() {
    let mut scene = Scene::started(3);
    scene.ok("backup all.jsonl");
    scene.wait_for_writes();
    scene.lose(0..3);
    // The client keeps retrying, and no empty cluster answers it.
    wait_until("the machines wait", || {
        let read = scene.run("read app/0 --timeout 2s");
        assert_eq!(read.status.code(), Some(5), "{read:?}");
        stderr(&read).contains("quorate recover")
    });
    scene.recover("--from all.jsonl");
}

#[test]
fn a_backup_of_1_1_replaces_a_running_cluster() {
    let scene = Scene::started(3);
    let archive = root().join("testing/system/program/frozen/older/1.1.0.tar.gz");
    succeeds(Command::new("tar").arg("-xzf").arg(archive).current_dir(scene.fleet.dir()));
    let cluster = scene.status()["cluster"].as_str().unwrap().to_owned();
    let files = scene.files();
    // The backup is of two shards.
    let options = format!("--force {cluster} --from backup");
    assert!(stderr(&scene.run(&format!("recover --yes {options}"))).contains("--all-shards-lost"));
    let report = scene.report(&format!("{options} --all-shards-lost"));
    scene.ok("import backup --merge");
    assert_eq!(scene.ok("read colour"), "green\n");
    assert!(scene.ok("user list").contains("alice"));

    scene.add_users();
    scene.wait_for_writes();
    let written = scene.written.lock().unwrap().clone();
    assert!(written.is_sorted_by(|one, next| one.1 < next.1), "{written:?}");
    assert!(written.last().unwrap().1 > report["revision"].as_u64().unwrap());
    assert!(scene.files().is_superset(&files));
    assert!(scene.status()["findings"].to_string().contains("retired"));
}

#[test]
fn only_an_observer_is_left() {
    let mut scene = Scene::new(2);
    let observer = scene.addresses(1..2);
    scene.asked = 0..1;
    scene.lines = vec![
        format!("serve --tls {MACHINE} --cluster {}", scene.addresses(0..1)),
        format!("observe {} --tls quorate-certs/observer", scene.addresses(0..1)),
    ];
    scene.start(0..2);
    scene.begin(1);
    let has = |scene: &Scene| {
        let (key, _) = scene.written.lock().unwrap().last().unwrap().clone();
        let read = format!("read {key} --level stale --server {observer} --tls quorate-certs/app");
        wait_until("the observer has the key", || scene.run(&read).status.success());
    };
    has(&scene);
    let options = ConnectOptions::default().tls(scene.fleet.dir().join("quorate-certs/app"));
    let client = scene.runtime.block_on(Client::connect_with([&observer], options)).unwrap();
    scene.runtime.block_on(async { client.read("app/0").await }).unwrap();
    scene.lose(0..1);
    scene.recover(&format!("--from {observer}"));
    has(&scene);
    wait_until("its client follows", || {
        scene.runtime.block_on(async { client.read("app/0").await }).is_ok()
    });
    assert!(scene.fleet.data(1).join("retired").exists());
}

#[test]
fn a_separate_server_loses_its_disk() {
    let mut scene = Scene::new(4);
    scene.asked = 0..1;
    scene.lines = vec![format!("node --tls {MACHINE} --server {}", scene.addresses(0..1)); 4];
    scene.lines[0] = format!("server --tls {MACHINE}");
    scene.start(0..4);
    scene.ok(&format!("init {}", scene.fleet.addresses[1..].join(" ")));
    scene.begin(3);
    scene.lose(0..1);
    let report = scene.recover(&scene.fleet.addresses.join(" "));
    // The coordinator has continued until it retired.
    let first = report["revision"].as_u64().unwrap();
    let listed = scene.ok("list app/");
    let written = scene.written.lock().unwrap().clone();
    assert!(
        written.iter().filter(|it| it.1 < first).all(|it| listed.contains(&format!("{}\t", it.0)))
    );
}

#[test]
fn a_machine_and_the_witness_are_lost() {
    let mut scene = Scene::new(3);
    scene.lines[2] += " --witness";
    scene.start(0..3);
    scene.begin(2);
    scene.lose(1..3);
    scene.recover("");
    scene.wait_for_members(2);
    assert!(scene.ok("status").contains("2 machines with data and 1 witness"));
}

#[test]
fn all_disks_are_rolled_back() {
    let mut scene = Scene::started(3);
    let copy = |scene: &mut Scene, from: &str, to: &str| {
        (0..3).for_each(|machine| scene.fleet.kill(machine));
        let script = format!("for n in 0 1 2; do rm -rf {to}-$n; cp -a {from}-$n {to}-$n; done");
        succeeds(Command::new("sh").args(["-ec", &script]).current_dir(scene.fleet.dir()));
    };
    copy(&mut scene, "data", "snapshot");
    let saved = scene.written.lock().unwrap().last().unwrap().1;
    scene.start(0..3);
    scene.wait_for_writes();
    // The runbook asks for the recovery before clients reconnect, because nothing can tell that revisions are reused.
    scene.ok("write lost v");
    let cluster = scene.status()["cluster"].as_str().unwrap().to_owned();
    copy(&mut scene, "snapshot", "data");
    let highest = scene.written.lock().unwrap().last().unwrap().1;
    scene.start(0..3);
    scene.wait_for_members(3);

    let files = scene.files();
    let mut report = scene.report(&format!("--force {cluster}"));
    let first = report["revision"].as_u64().unwrap();
    assert!(first > highest);
    scene.written.lock().unwrap().retain(|it| it.1 < saved || it.1 > first);
    report["may_lose_after"] = saved.into();
    scene.check(&report, &files);
    assert_eq!(scene.run("read lost").status.code(), Some(1));
}

#[test]
fn one_shard_loses_two_of_three_machines() {
    let mut scene = Scene::new(4);
    let second = scene.addresses(1..4);
    scene.asked = 0..1;
    scene.lines = vec![format!("serve --tls {MACHINE} --cluster {second}"); 4];
    scene.lines[0] = format!("serve --tls {MACHINE} --cluster {}", scene.addresses(0..1));
    scene.start(0..4);
    scene.begin(1);
    scene.asked = 1..4;
    scene.wait_for_members(3);
    scene.asked = 0..1;
    scene.ok(&format!("shard add {second}"));
    scene.ok("shard move 2 --prefix app/");
    scene.wait_for_writes();
    scene.lose(2..4);

    let files = scene.files();
    let report = scene.report(&format!("--server {second}"));
    scene.ok("shard resume 2 --yes");
    scene.check(&report, &files);
}

#[test]
fn two_operators_at_once_found_one_cluster() {
    let mut scene = Scene::started(3);
    scene.lose(1..3);
    let files = scene.files();
    let recover = || scene.run("recover --yes --json");
    let mut outputs = std::thread::scope(|scope| {
        [(); 2].map(|()| scope.spawn(recover)).map(|it| it.join().unwrap()).to_vec()
    });
    // Each may have made the other fail. The advice is to run the command again.
    if outputs.iter().all(|it| !it.status.success()) {
        outputs.push(scene.recover_again());
    }
    let said: Vec<_> = outputs.iter().map(stderr).collect();
    outputs.retain(|it| it.status.success());
    assert_eq!(outputs.len(), 1, "{said:?}");
    scene.check(&serde_json::from_slice(&outputs[0].stdout).unwrap(), &files);
    scene.wait_for_members(3);
}

#[test]
fn a_recovery_is_killed_after_the_machines_have_retired() {
    let mut scene = Scene::started(3);
    scene.lose(1..3);
    let files = scene.files();
    let planned = scene.report("--dry-run")["may_lose_after"].clone();
    let log = scene.fleet.dir().join("recover.log");
    let mut first = Process::spawn_logged(&mut scene.command("recover --yes"), &log);
    let retired = scene.fleet.data(0).join("retired");
    wait_until("the survivor retires", || retired.exists());
    first.kill();

    let again = scene.recover_again();
    if !again.status.success() {
        // The first run has finished before the signal.
        return assert!(stderr(&again).contains("is available"), "{}", stderr(&again));
    }
    let report: Json = serde_json::from_slice(&again.stdout).unwrap();
    assert_eq!(report["may_lose_after"], planned);
    scene.check(&report, &files);
}
