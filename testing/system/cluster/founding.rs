//! `quorate init`, and machines that wait for it.

use std::collections::BTreeSet;
use std::net::TcpStream;
use std::process::{Command, Output};

use quorate_harness::attacks::web;
use quorate_harness::{
    Daemon, Fleet, free_address, program, quorate, stderr, stdout, succeeds, wait_until,
};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::recovery::{Founding, MachineSurvey};
use quorate_protocol::time::Millis;
use quorate_transport::Credentials;
use quorate_transport::dial::keeper::{IDENTIFY_TIMEOUT, keeper_at};
use quorate_transport::dial::stub::within;
use rustix::process::Signal;
use tokio::runtime::Runtime;

/// Starts machines that wait for `init`. The first one gets these options.
fn waiting(machines: usize, more: &[&str]) -> Fleet {
    let mut fleet = Fleet::new(machines);
    fleet.runs_init = false;
    for machine in 0..machines {
        fleet.start(machine, machines, if machine == 0 { more } else { &[] });
    }
    fleet
}

#[track_caller]
fn assert_ends(output: &Output, code: i32, text: &str) {
    assert!(output.status.code() == Some(code) && stderr(output).contains(text), "{output:?}");
}

/// Returns the surveys of all machines, once none of them has started again for a second.
fn settled(fleet: &Fleet) -> Vec<MachineSurvey> {
    let runtime = Runtime::new().unwrap();
    let survey = |address: &String| {
        let found = runtime.block_on(async {
            keeper_at(address, &Credentials::default()).survey(within(IDENTIFY_TIMEOUT)).await
        });
        Some(*found.ok()?.ok()?).filter(|it| it.uptime > Millis(1_000))
    };
    let mut all = None;
    wait_until("the machines have settled", || {
        all = fleet.addresses.iter().map(survey).collect();
        all.is_some()
    });
    all.unwrap()
}

fn clusters(fleet: &Fleet) -> BTreeSet<ClusterId> {
    settled(fleet).iter().map(|it| it.disk.cluster).collect()
}

#[test]
fn empty_machines_wait_and_say_so_until_init_has_run_once() {
    let http = free_address();
    let fleet = waiting(3, &["--http", &http]);
    assert_eq!(clusters(&fleet), [ClusterId::default()].into());
    let names_both = |text: &str| {
        assert!(text.contains("quorate init") && text.contains("quorate recover"), "{text}");
    };
    names_both(&fleet.log(1));
    names_both(&stdout(&fleet.run(&["status"])));
    names_both(&stderr(&fleet.run(&["write", "k", "v", "--timeout", "1s"])));
    assert_eq!(web::get(&http, "/healthz", "").0, 200);
    for path in ["/readyz", "/v1/kv/k"] {
        let (code, text) = web::get(&http, path, "");
        assert_eq!(code, 503);
        names_both(&text);
    }

    assert_ends(&fleet.run(&["init"]), 0, "founded cluster");
    fleet.wait_whole(3);
    assert!(fleet.run_ok(&["write", "k", "v", "--json"]).contains(r#""revision":2"#));
    assert!(!fleet.data(0).join("retired").exists());
    assert_ends(&fleet.run(&["init"]), 3, "already belongs to cluster");
    assert_eq!(fleet.run_ok(&["read", "k"]), "v\n");
}

#[test]
fn init_needs_every_machine_with_the_same_list() {
    let mut fleet = waiting(3, &[]);
    fleet.kill(2);
    assert_ends(&fleet.run(&["init", "--timeout", "1s"]), 5, &fleet.addresses[2]);
    fleet.start(2, 2, &[]);
    assert_ends(&fleet.run(&["init"]), 3, "the same --cluster list");
    assert_eq!(clusters(&fleet), [ClusterId::default()].into());
}

#[test]
fn init_refuses_a_machine_that_a_cluster_calls() {
    let mut fleet = Fleet::founded(3);
    for machine in 0..2 {
        fleet.kill(machine);
        fleet.wipe(machine);
    }
    fleet.start(0, 1, &[]);
    assert_ends(&fleet.run(&["init", &fleet.addresses[0]]), 3, "an existing cluster has called");
}

#[test]
fn init_refuses_a_machine_that_an_observer_with_data_calls() {
    let mut fleet = Fleet::new(2);
    let [machine, observer] = [0, 1].map(|at| fleet.addresses[at].clone());
    fleet.runs_init = false;
    fleet.start_command(1, &mut fleet.command(&["observe", &machine, "--listen", &observer]));
    fleet.start(0, 1, &[]);
    // An observer without data is no obstacle.
    fleet.run_ok(&["init", &machine]);
    fleet.run_ok(&["write", "k", "v", "--server", &machine]);
    let read = ["read", "k", "--level", "stale", "--server", &observer];
    wait_until("the observer has the key", || fleet.run(&read).status.success());
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &[]);
    assert_ends(&fleet.run(&["init", &machine]), 3, "an existing cluster has called");
    assert!(stdout(&fleet.run(&["status", "--server", &machine])).contains("has called"));
    let plan = fleet.run(&["recover", "--from", "nothing", "--dry-run", "--server", &machine]);
    assert!(stdout(&plan).contains("DATA MAY BE LEFT"), "{plan:?}");
}

#[test]
fn a_former_trial_does_not_start_beside_the_cluster_in_its_list() {
    let mut fleet = Fleet::founded(3);
    let data = fleet.data(0).display().to_string();
    let own = free_address();
    fleet.kill(0);
    fleet.wipe(0);
    fleet
        .start_command(0, &mut quorate(fleet.dir(), &["serve", "--listen", &own, "--data", &data]));
    fleet.run_ok(&["write", "k", "of the trial", "--server", &own]);
    (0..3).for_each(|machine| fleet.kill(machine));
    fleet.start(0, 3, &[]);
    fleet.run_ok(&["read", "k", "--server", &fleet.addresses[0]]);
    fleet.start(1, 3, &[]);
    wait_until("it stops once the cluster is back", || fleet.has_ended(0));

    fleet.start(0, 3, &[]);
    wait_until("it refuses to start", || fleet.has_ended(0));
    assert!(fleet.log(0).contains("has a cluster of its own"), "{}", fleet.log(0));
}

#[test]
fn two_clusters_of_one_do_not_keep_serving_one_list() {
    let mut fleet = Fleet::new(2);
    let addresses = fleet.addresses.clone();
    for (machine, own) in addresses.iter().enumerate() {
        let data = fleet.data(machine).display().to_string();
        fleet.start_command(
            machine,
            &mut quorate(fleet.dir(), &["serve", "--listen", own, "--data", &data]),
        );
        fleet.run_ok(&["write", "k", "v", "--server", own]);
        fleet.kill(machine);
    }
    // Neither sees the other at its start.
    fleet.start(0, 2, &[]);
    fleet.run_ok(&["read", "k", "--server", &addresses[0]]);
    fleet.signal(0, Signal::STOP);
    fleet.start(1, 2, &[]);
    fleet.run_ok(&["read", "k", "--server", &addresses[1]]);
    fleet.signal(0, Signal::CONT);
    wait_until("one stops", || fleet.has_ended(0) || fleet.has_ended(1));
    let refused = usize::from(!fleet.has_ended(0));
    assert!(!fleet.log(refused).contains("report the bug"), "{}", fleet.log(refused));
    fleet.kill(1 - refused);
    fleet.start(refused, 2, &[]);
    wait_until("it still refuses while the other is down", || fleet.has_ended(refused));
    // The refusal ends once the other machine has given up its cluster.
    fleet.wipe(1 - refused);
    fleet.start(1 - refused, 2, &[]);
    wait_until("the other is empty", || TcpStream::connect(&addresses[1 - refused]).is_ok());
    fleet.start(refused, 2, &[]);
    fleet.run_ok(&["read", "k", "--server", &addresses[refused]]);
}

#[test]
fn a_copy_that_has_met_its_original_never_starts() {
    let mut fleet = Fleet::founded(3);
    let own = free_address();
    fleet.signal(2, Signal::STOP);
    succeeds(Command::new("cp").arg("-a").arg(fleet.data(2)).arg(fleet.dir().join("copy")));
    fleet.signal(2, Signal::CONT);
    let list = format!("{},{},{own}", fleet.addresses[0], fleet.addresses[1]);
    let mut copy =
        quorate(fleet.dir(), &["serve", "--listen", &own, "--cluster", &list, "--data", "copy"]);
    fleet.kill(0);
    fleet.start_command(0, &mut copy);
    wait_until("it refuses", || fleet.has_ended(0));
    assert!(fleet.log(0).contains("is a copy of the data"), "{}", fleet.log(0));
    fleet.kill(2);
    fleet.start_command(0, &mut copy);
    wait_until("it still refuses while the original is down", || fleet.has_ended(0));
}

#[test]
fn an_init_that_is_interrupted_at_any_step_can_be_repeated() {
    let fleet = waiting(3, &[]);
    let mut ordered = BTreeSet::new();
    // Each run is killed one message later than the one before.
    for message in 1.. {
        let clusters = Vec::from_iter(settled(&fleet).iter().map(|it| it.disk.cluster));
        let has_order = |it: &&ClusterId| **it != ClusterId::default();
        ordered.insert(clusters.iter().filter(has_order).count());
        let mut init = Command::new("strace");
        init.args(["-f", "-o", "/dev/null", "-e", "trace=sendto", "-e"]);
        init.arg(format!("inject=sendto:signal=KILL:when={message}"));
        let output = init.args([program(), "init", &fleet.addresses[0]]).output().unwrap();
        let has_founded = output.status.success() || stderr(&output).contains("already belongs");
        if has_founded {
            break;
        }
        assert!(message < 200, "{output:?}");
    }
    assert!(ordered.is_superset(&[0, 1, 2].into()), "{ordered:?}");
    fleet.wait_whole(3);
    assert_eq!(clusters(&fleet).len(), 1);
    assert!(settled(&fleet).iter().all(|it| it.retired.is_empty()));
}

#[test]
fn init_orders_no_machine_after_one_that_has_refused() {
    let fleet = waiting(3, &[]);
    settled(&fleet);
    let first = (0..3).min_by_key(|machine| &fleet.addresses[*machine]).unwrap();
    // The machine cannot write its order.
    let retired = fleet.data(first).join("retired");
    std::fs::create_dir_all(retired.join("founding.next")).unwrap();
    assert_ends(&fleet.run(&["init"]), 5, "cannot found the cluster");
    assert_eq!(clusters(&fleet), [ClusterId::default()].into());
}

#[test]
fn an_earlier_init_cannot_finish_once_a_later_one_has_reserved_a_machine() {
    let fleet = waiting(1, &[]);
    let seen = settled(&fleet)[0].disk;
    Runtime::new().unwrap().block_on(async {
        let keeper = keeper_at(&fleet.addresses[0], &Credentials::default());
        let context = || within(IDENTIFY_TIMEOUT);
        for cluster in [1, 2] {
            keeper.reserve(context(), seen, ClusterId(cluster)).await.unwrap().unwrap();
        }
        let founding = Box::new(Founding { cluster: ClusterId(1), ..Founding::default() });
        let why = keeper.found(context(), seen, founding).await.unwrap().unwrap_err();
        assert!(why.contains("another `quorate init`"), "{why}");
    });
}

#[test]
fn two_commands_at_once_found_one_cluster() {
    let recover = ["recover", "--from", "nothing", "--yes"];
    for rival in [&["init"][..], &recover] {
        let fleet = waiting(3, &[]);
        settled(&fleet);
        let running = [&["init"], rival].map(|args| fleet.command(args).spawn().unwrap());
        let ended = running.map(|it| it.wait_with_output().unwrap());
        if !ended.iter().any(|it| it.status.success()) {
            settled(&fleet);
            fleet.run_ok(rival);
        }
        assert!(rival == recover || !ended.iter().all(|it| it.status.success()), "{ended:?}");
        fleet.wait_whole(3);
        assert_eq!(clusters(&fleet).len(), 1, "{ended:?}");
    }
}

#[test]
fn a_recovery_after_a_mistaken_init_needs_no_force() {
    let mqtt = free_address();
    let mut fleet = waiting(1, &[]);
    fleet.run_ok(&["init"]);
    fleet.run_ok(&["write", "k", "v"]);
    fleet.run_ok(&["backup", "all.jsonl"]);
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &["--mqtt", &mqtt, "--etcd", &free_address(), "--http", &free_address()]);
    fleet.run_ok(&["init"]);
    settled(&fleet);
    assert_ends(&fleet.run(&["recover", "--yes"]), 2, "have no data");
    fleet.run_ok(&["recover", "--yes", "--from", "all.jsonl"]);
    assert_eq!(fleet.run_ok(&["read", "k"]), "v\n");
}

#[test]
fn a_subscriber_outlasts_the_loss_of_all_disks() {
    let mqtt = free_address();
    let (host, port) = mqtt.split_once(':').unwrap();
    let mut fleet = waiting(1, &["--mqtt", &mqtt]);
    fleet.run_ok(&["init"]);
    fleet.run_ok(&["write", "mqtt/t", "before"]);
    fleet.run_ok(&["backup", "all.jsonl"]);
    let log = fleet.dir().join("subscriber.log");
    let mut command = Command::new("stdbuf");
    command.args(["-oL", "mosquitto_sub", "-d", "-h", host, "-p", port, "-t", "t"]);
    let output = std::fs::File::options().create(true).append(true).open(&log).unwrap();
    let subscriber = Daemon::started(command.stdout(output), log);
    wait_until("it has the first value", || subscriber.log().contains("before"));
    fleet.kill(0);
    fleet.wipe(0);
    fleet.start(0, 1, &["--mqtt", &mqtt]);
    wait_until("it tries again", || subscriber.log().matches("sending CONNECT").count() > 3);
    fleet.run_ok(&["recover", "--yes", "--from", "all.jsonl"]);
    fleet.run_ok(&["write", "mqtt/t", "after"]);
    wait_until("it has the second value", || subscriber.log().contains("after"));
}

#[test]
fn with_tls_only_root_or_a_machine_founds_and_access_control_is_on_from_the_start() {
    let mut fleet = Fleet::new(1);
    fleet.runs_init = false;
    for line in ["certs init", "certs issue machine", "certs issue --client root eve"] {
        fleet.run_ok(&Vec::from_iter(line.split(' ')));
    }
    // With TLS, even a machine on loopback without a list is no trial.
    let serve = ["serve", "--listen", &fleet.addresses[0], "--tls", "quorate-certs/machine"];
    fleet.start_command(0, &mut fleet.command(&serve));
    let run_as = |who: &str, line: &str| {
        let mut command = fleet.command(&Vec::from_iter(line.split(' ')));
        command.env("QUORATE_TLS", format!("quorate-certs/{who}")).output().unwrap()
    };
    assert_ends(&run_as("eve", "init --timeout 3s"), 5, "permission denied");
    // Without its checkpoint, a copy of the node has an empty state.
    let damage = "cp -a quorate-data damaged && rm damaged/node/checkpoint";
    for line in ["init", "recover --from nothing --yes", "recover --from damaged --yes --force"] {
        let mut line = line.to_owned();
        if line.ends_with("--force") {
            let status: serde_json::Value =
                serde_json::from_slice(&run_as("root", "status --json").stdout).unwrap();
            line = format!("{line} {}", status["cluster"].as_str().unwrap());
            succeeds(Command::new("sh").args(["-c", damage]).current_dir(fleet.dir()));
        }
        let line = &line;
        assert_ends(&run_as("root", line), 0, "cluster");
        assert_ends(&run_as("eve", "read k"), 3, "eve");
        assert_eq!(run_as("root", "read k").status.code(), Some(1));
    }
}

#[test]
fn a_trial_founds_itself_but_cannot_grow_or_be_a_shard() {
    let mut fleet = Fleet::new(2);
    let [trial, other] = [0, 1].map(|machine| fleet.addresses[machine].clone());
    fleet.start_command(0, &mut fleet.command(&["serve", "--listen", &trial]));
    succeeds(&mut fleet.command(&["write", "k", "v", "--server", &trial, "--timeout", "30s"]));
    let shard = Fleet::founded(1);
    let hint = "has no --cluster list";
    assert_ends(&shard.run(&["shard", "add", &trial]), 3, hint);
    assert_ends(&fleet.run(&["shard", "add", &shard.addresses[0], "--server", &trial]), 3, hint);
    fleet.start(1, 2, &[]);
    assert_ends(&fleet.run(&["machine", "add", &other, "--timeout", "1s"]), 3, hint);
}
