//! `quorate shard` and `quorate up --shards`, as `docs/guides/shards.md` tells an operator to use them.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Output};

use quorate_admin::Operator;
use quorate_client::router::command::{Attempt, Operation, Put, ShardCommand, Txn};
use quorate_client::router::{EntryId, ShardId};
use quorate_harness::{Detached, is_alive, quorate, run_ok, stderr, wait_until};
use quorate_protocol::ids::AttemptId;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value as Json, json};

use super::cluster::Cluster;

/// The timeout of commands, which is generous to allow for busy machines.
const TIMEOUT: (&str, &str) = ("QUORATE_TIMEOUT", "30s");

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn spawn(cluster: &Cluster, line: &str) -> Child {
    cluster.command(&words(line)).envs([TIMEOUT]).spawn().unwrap()
}

pub(crate) fn run(cluster: &Cluster, line: &str) -> Output {
    spawn(cluster, line).wait_with_output().unwrap()
}

#[track_caller]
pub(crate) fn expect(output: &Output, code: i32, text: &str) {
    let said = stderr(output);
    assert!(output.status.code() == Some(code) && said.contains(text), "{}: {said}", output.status);
}

#[track_caller]
fn json(cluster: &Cluster, line: &str) -> Json {
    let output = run(cluster, &format!("{line} --json"));
    expect(&output, 0, "");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// One field of each shard of the list.
pub(crate) fn column(cluster: &Cluster, field: &str) -> Json {
    let list = json(cluster, "shard list");
    list["shards"].as_array().unwrap().iter().map(|shard| shard[field].clone()).collect()
}

pub(crate) fn addresses(cluster: &Cluster, shard: u32) -> String {
    cluster.fleet(shard).addresses.join(",")
}

fn add(cluster: &Cluster, shard: u32) -> Output {
    run(cluster, &format!("shard add {}", addresses(cluster, shard)))
}

pub(crate) fn fill(cluster: &Cluster, prefix: &str, keys: u32, value_bytes: usize) {
    let put = |number| {
        let key = format!("{prefix}{number:03}");
        Operation::Put(Put::of(key.into(), vec![b'v'; value_bytes].into()))
    };
    let txn = Txn::of((0..keys).map(put).collect::<Vec<_>>());
    cluster.block_on(cluster.client(1).router().txn(txn)).unwrap();
}

#[test]
fn an_operator_adds_fills_and_removes_shards() {
    let mut cluster = Cluster::apart(4, 1);
    bad_shards_are_refused(&mut cluster);
    expect(&add(&cluster, 2), 0, "added shard 2");
    expect(&add(&cluster, 2), 3, "is already shard 2");
    expect(&add(&cluster, 1), 3, "is already shard 1");
    expect(&add(&cluster, 3), 0, "added shard 3");

    ["a/", "b/", "c/"].iter().for_each(|prefix| fill(&cluster, prefix, 100, 100));
    assert_eq!(json(&cluster, "shard move 2 --prefix b/")["keys"], 100);
    assert_eq!(json(&cluster, "shard move 2 --prefix b/")["keys"], 0);
    // This range has two owners.
    assert_eq!(json(&cluster, "shard move 3 --from a/090 --to b/020")["keys"], 30);
    assert_eq!(column(&cluster, "keys"), json!([190, 80, 30]));
    assert_eq!(column(&cluster, "ranges")[1], json!([{ "from": "b/020", "to": "b0" }]));
    assert_eq!(cluster.run_ok(&["shard", "of", "b/019"]), "3\n");
    assert!(cluster.run_ok(&["shard", "list"]).contains("a/090..b/020"));
    expect(&run(&cluster, "shard move 9 --prefix a/"), 3, "the shards are 1, 2, 3");

    expect(&run(&cluster, "shard remove 1"), 3, "cannot be removed");
    expect(&run(&cluster, "shard remove 3"), 0, "removed shard 3");
    assert_eq!(column(&cluster, "id"), json!([1, 2]));
    assert_eq!(cluster.run_ok(&["list", "--count"]), "300\n");
    expect(&add(&cluster, 3), 3, "was removed");

    fill(&cluster, "z/", 12, 100_000);
    cluster.fleet(2).run_ok(&["settings", "set", "state_bytes_max", "1MiB"]);
    wait_until("the limit holds", || column(&cluster, "bytes_max") == json!([1 << 20, 1 << 20]));
    let before = column(&cluster, "ranges");
    expect(&run(&cluster, "shard move 2 --prefix z/"), 3, "shard 2 does not have enough space");
    assert_eq!(column(&cluster, "ranges"), before);
    assert_eq!(json(&cluster, "shard move 2 --from z/ --to z/002")["keys"], 2);
}

fn bad_shards_are_refused(cluster: &mut Cluster) {
    expect(&add(cluster, 1), 3, "the cluster that you are connected to");
    cluster.fleet(4).run_ok(&["role", "allow", "app", "app/"]);
    expect(&add(cluster, 4), 3, "it has users, roles");
    cluster.fleet(4).run_ok(&["write", "k", "v"]);
    expect(&add(cluster, 4), 3, "is not empty: it has 1");
    cluster.fleet_mut(4).kill(0);
    expect(&add(cluster, 4), 5, "start the new shard");
    expect(&run(cluster, "shard move 2 --prefix a/"), 3, "not sharded");
    assert_eq!(json(cluster, "shard list")["sharded"], false);
}

#[test]
fn a_move_that_waits_can_be_interrupted_cancelled_and_repeated() {
    let mut cluster = Cluster::start(3, 1);
    fill(&cluster, "a/", 10, 1);
    cluster.move_prefix("z/", 2);
    // A prepared transaction whose deciding shard is down keeps its lock, so the move waits.
    cluster.fleet_mut(3).kill(0);
    let attempt =
        Attempt { id: AttemptId(1), deciding_shard: ShardId(3), start_index: EntryId::new(1, 1) };
    let prepare = ShardCommand::Prepare { attempt, txn: Txn::put("a/005", "new") };
    cluster.block_on(cluster.operator.send(1, prepare)).unwrap();
    let begin = |cluster: &Cluster| {
        let moving = spawn(cluster, "shard move 2 --prefix a/");
        cluster.block_on(cluster.operator.wait_for(1, "it is ordered", |it| it.order.is_some()));
        moving
    };

    let moving = begin(&cluster);
    assert_eq!(column(&cluster, "state"), json!(["moving", "serves", "down"]));
    expect(&run(&cluster, "shard move 2 --prefix a/00"), 3, "shard 1 is moving a/* to shard 2");
    expect(&run(&cluster, "settings set mqtt_prefix a/z/"), 3, "are being moved to shard 2");
    kill_process(Pid::from_child(&moving), Signal::INT).unwrap();
    expect(&moving.wait_with_output().unwrap(), 5, "the same command moves the remaining keys");
    assert_eq!(column(&cluster, "move")[0], Json::Null);

    cluster.block_on(cluster.operator.wait_for(1, "it has stopped", |it| it.order.is_none()));
    let moving = begin(&cluster);
    assert_eq!(json(&cluster, "shard cancel 2 --timeout 1s")["cancelled"][0]["from"], 1);
    expect(&moving.wait_with_output().unwrap(), 3, "it was cancelled");

    // The shard recovery task gives up, and the command reports the reason.
    let moving = begin(&cluster);
    let give_up = ShardCommand::Cancel { number: None, why: Some("its reason".to_owned()) };
    cluster.block_on(cluster.operator.send(1, give_up)).unwrap();
    expect(&moving.wait_with_output().unwrap(), 3, "its reason");
    assert_eq!(column(&cluster, "failure")[0], "its reason");

    cluster.start_machine(3, 0, &[]);
    assert_eq!(json(&cluster, "shard move 2 --prefix a/")["keys"], 10);
}

/// Recovers a shard that is available from its own data.
pub(crate) fn begin_new_history(cluster: &Cluster, shard: u32) {
    let fleet = cluster.fleet(shard);
    let id = fleet.status()["cluster"].as_str().unwrap().to_owned();
    expect(&fleet.run(&["recover", "--yes", "--force", &id]), 0, "quorate shard resume");
}

#[test]
fn a_shard_that_lost_data_is_resumed_and_one_that_is_gone_is_replaced() {
    let mut cluster = Cluster::start(3, 1);
    fill(&cluster, "a/", 10, 1);
    cluster.move_prefix("a/", 2);
    expect(&run(&cluster, "shard resume 2"), 0, "nothing to resume");
    expect(&run(&cluster, "shard resume 3 --replaces 2 --yes"), 3, "shard 2 is still running");

    expect(&cluster.fleet(2).run(&["recover", "--yes"]), 3, "the cluster is available");
    begin_new_history(&cluster, 2);
    expect(&run(&cluster, "shard resume 2"), 2, "shard 2 will own a/*");
    wait_until("it is suspended", || column(&cluster, "state")[1] == "suspended");
    expect(&run(&cluster, "read a/001"), 3, "quorate shard resume");
    expect(&run(&cluster, "shard resume 2 --yes"), 0, "shard 2 now owns a/*");
    assert_eq!(cluster.run_ok(&["read", "a/001"]), "v\n");

    cluster.fleet_mut(2).kill(0);
    // Use a short timeout, because each status request waits that long for the shard that is gone.
    expect(
        &run(&cluster, "shard resume 3 --replaces 2 --yes --timeout 1s"),
        0,
        "these keys are LOST",
    );
    assert_eq!(column(&cluster, "id"), json!([1, 3]));
    cluster.run_ok(&["write", "a/001", "new"]);
    assert_eq!(column(&cluster, "keys"), json!([0, 1]));
}

#[test]
fn a_first_shard_that_has_forgotten_other_shards_does_not_take_their_keys() {
    let mut cluster = Cluster::apart(4, 1);
    let restart_after = |cluster: &mut Cluster, script: &str| {
        cluster.fleet_mut(1).kill(0);
        let mut shell = std::process::Command::new("sh");
        let dir = cluster.fleet(1).dir();
        assert!(shell.args(["-c", script]).current_dir(dir).status().unwrap().success());
        cluster.start_machine(1, 0, &[]);
        cluster.wait_whole(1);
    };
    cluster.join(2);
    cluster.run_ok(&words("write c/1 old"));
    restart_after(&mut cluster, "cp -a data-0 old");
    cluster.join(3);
    cluster.join(4);
    for line in ["shard remove 3", "shard move 4 --prefix c/", "write c/1 new"] {
        expect(&run(&cluster, line), 0, "");
    }
    restart_after(&mut cluster, "rm -r data-0 && mv old data-0");
    begin_new_history(&cluster, 1);
    wait_until("it is suspended", || column(&cluster, "state")[0] == "suspended");

    expect(&run(&cluster, "shard resume 1 --yes"), 0, "shard 4 keeps c/*");
    assert_eq!(column(&cluster, "id"), json!([1, 2, 4]));
    assert_eq!(cluster.run_ok(&["read", "c/1"]), "new\n");
}

#[test]
fn a_new_shard_needs_the_same_authority_and_gets_the_users() {
    let cluster = Cluster::apart_with_tls(2, &["root", "alice"]);
    let foreign = Cluster::apart_with_tls(1, &["root"]);
    for line in [
        "user add root --certificate",
        "user add alice --certificate",
        "role allow app app/",
        "user grant alice app",
    ] {
        cluster.run_ok(&words(line));
    }
    let stolen = cluster.certificates("stolen").unwrap();
    run_ok(stolen.ancestors().nth(2).unwrap(), &["certs", "issue", "stolen"]);
    cluster.run_ok(&["certs", "revoke", stolen.to_str().unwrap()]);
    let run_as = |who: &str, line: &str| {
        let mut command = cluster.command(&words(line));
        command.envs([TIMEOUT]).env("QUORATE_TLS", cluster.certificates(who).unwrap());
        command.output().unwrap()
    };
    let refused = run_as("root", &format!("shard add {}", addresses(&foreign, 1)));
    assert!(!refused.status.success() && stderr(&refused).contains("authority"), "{refused:?}");
    let add = format!("shard add {}", addresses(&cluster, 2));
    expect(&run_as("alice", &add), 3, "root");
    assert_eq!(json(&cluster, "shard list")["sharded"], false);

    expect(&run_as("root", &add), 0, "added shard 2");
    expect(&run_as("root", "shard move 2 --prefix app/"), 0, "shard 2 owns app/*");
    expect(&run_as("alice", "write app/k v"), 0, "");
    expect(&run_as("alice", "write other v"), 3, "alice");
    let read = format!("read app/k --server {}", addresses(&cluster, 2));
    wait_until("the revocation holds", || stderr(&run_as("stolen", &read)).contains("revoked"));
    assert_eq!(column(&cluster, "keys"), json!([0, 1]));
}

/// The address and the process of the only machine in a directory of `up`.
fn machine(dir: &Path) -> (String, u32) {
    let text = std::fs::read_to_string(dir.join("cluster.json")).unwrap();
    let node = &serde_json::from_str::<Json>(&text).unwrap()["nodes"][0];
    (node["server"].as_str().unwrap().to_owned(), node["process"]["pid"].as_u64().unwrap() as u32)
}

#[test]
fn up_starts_shards_and_keeps_them_over_restarts() {
    let (cluster, said) = Detached::start_and_listen(&words("--shards 2 --nodes 1"));
    assert!(said.contains("shard 1 owns all keys"), "{said}");
    let second = cluster.dir().join(".quorate/shard-2");
    for line in ["write a/1 one", "shard move 2 --prefix a/", "up kill 1 --shard 2"] {
        run_ok(cluster.dir(), &words(line));
    }
    assert!(!is_alive(machine(&second).1));
    run_ok(cluster.dir(), &["up", "restart"]);
    let (address, pid) = machine(&second);
    assert!(is_alive(pid));
    let dir = cluster.stop();
    assert!(!is_alive(pid));
    let fewer = quorate(dir.path(), &words("up --detach --shards 1")).output().unwrap();
    expect(&fewer, 2, "this cluster has 2 shards");

    // If the shard's port is taken, it uses a new one and the map is updated.
    let _taken = TcpListener::bind(&address);
    let cluster = Detached::start_in(dir, &[]);
    assert_ne!(machine(&second).0, address);
    assert_eq!(run_ok(cluster.dir(), &["read", "a/1"]), "one\n");
}

#[test]
fn all_shards_get_the_settings_of_the_first() {
    let mut cluster = Cluster::apart(3, 1);
    let set = |cluster: &Cluster, shard, size: &str| {
        cluster.fleet(shard).run(&["settings", "set", "value_bytes_max", size])
    };
    let get = |cluster: &Cluster, shard| {
        cluster.fleet(shard).run_ok(&["settings", "get", "value_bytes_max"])
    };
    expect(&set(&cluster, 1, "1KiB"), 0, "");
    for shard in [2, 3] {
        expect(&add(&cluster, shard), 0, "added");
        assert_eq!(get(&cluster, shard), "1KiB\n");
    }
    let direct = cluster.operator.shard(2);
    wait_until("the second shard refuses a setting of its own", || {
        let set = Operator::new(direct.router()).set_setting(
            "value_bytes_max",
            "1KiB",
            quorate_harness::TIMEOUT,
        );
        cluster.block_on(set).is_err()
    });
    cluster.fleet_mut(3).kill(0);
    expect(&set(&cluster, 2, "2KiB"), 0, "shard 3 does not have this setting yet");
    assert_eq!([get(&cluster, 1), get(&cluster, 2)], ["2KiB\n"; 2]);
    cluster.start_machine(3, 0, &[]);
    wait_until("the third shard has the setting", || get(&cluster, 3) == "2KiB\n");
}

#[test]
fn undo_reverts_a_delete_that_spans_shards() {
    let cluster = Cluster::start(2, 1);
    let let_time_pass = || {
        let began = std::time::Instant::now();
        wait_until("changes count as separate", || began.elapsed().as_millis() > 2_100);
    };
    fill(&cluster, "a/", 4, 1);
    expect(&run(&cluster, "shard move 2 --from a/002 --to b"), 0, "");
    expect(&run(&cluster, "undo --prefix a/ --yes"), 3, "have moved");
    let_time_pass();
    cluster.run_ok(&words("delete --prefix a/"));
    expect(&run(&cluster, "undo --prefix a/ --to 3 --yes"), 3, "several shards");
    expect(&run(&cluster, "undo --prefix a/ --yes"), 0, "each of 2 shards");
    assert_eq!(cluster.run_ok(&words("list a/ --count")), "4\n");

    let_time_pass();
    let client = cluster.client(1);
    let both =
        Txn::of(["a/000", "a/003"].map(|key| Operation::Put(Put::of(key.into(), "2".into()))));
    cluster.block_on(async {
        client.router().txn(both).await.unwrap();
        client.write("a/003", "3").await.unwrap();
    });
    expect(&run(&cluster, "undo --prefix a/ --yes"), 3, "add --to TIME");
}

#[test]
fn undo_does_not_take_a_move_for_a_change() {
    let cluster = Cluster::start(2, 1);
    fill(&cluster, "a/", 3, 1);
    cluster.move_prefix("a/", 2);
    expect(&run(&cluster, "undo --prefix a/ --yes"), 1, "nothing to undo");
    cluster.run_ok(&words("delete --prefix a/"));
    cluster.run_ok(&words("undo --prefix a/ --yes"));
    assert_eq!(cluster.run_ok(&words("list a/ --count")), "3\n");
}

#[test]
fn a_move_into_a_full_quota_stops_and_says_why() {
    let cluster = Cluster::start(2, 1);
    cluster.move_prefix("a/2", 2);
    cluster.run_ok(&words("quota set a/ 1KiB"));
    let value = "v".repeat(700);
    for key in ["a/1", "a/2"] {
        cluster.run_ok(&["write", key, &value]);
    }
    // The second shard gets the quota a moment later.
    wait_until("it has the quota", || {
        !cluster.run(&["write", "a/2", &value.repeat(2)]).status.success()
    });
    expect(&run(&cluster, "shard move 2 --prefix a/1"), 3, "quota");
}
