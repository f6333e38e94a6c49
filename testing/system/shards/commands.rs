//! The data commands over shards. `b/` is in the second shard, and everything else in the first.

use std::io::{BufRead as _, BufReader};

use quorate_client::Revision;
use quorate_client::router::command::{Operation, Put, Range, Txn};
use quorate_client::router::{ReadOptions, ShardListing};
use quorate_harness::{stderr, wait_until};
use serde_json::Value as Json;

use super::cluster::Cluster;

pub(crate) fn two_shards() -> Cluster {
    let cluster = Cluster::start(2, 1);
    cluster.move_prefix("b/", 2);
    cluster
}

/// Runs a command whose words have no spaces.
#[track_caller]
pub(crate) fn ok(cluster: &Cluster, line: &str) -> String {
    cluster.run_ok(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
pub(crate) fn fails(cluster: &Cluster, args: &[&str], code: i32, why: &str) {
    let output = cluster.run(args);
    let said = stderr(&output);
    assert_eq!(output.status.code(), Some(code), "{args:?}: {said}");
    assert!(said.contains(why), "{args:?}: {said}");
}

pub(crate) fn json_lines(text: &str) -> Vec<Json> {
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn puts(keys: impl Iterator<Item = String>, value: &str) -> Txn {
    let puts = keys.map(|key| Operation::Put(Put::of(key.into(), value.into())));
    Txn::of(puts.collect::<Vec<_>>())
}

#[test]
fn the_commands_on_keys_work_over_shards() {
    let cluster = two_shards();
    transactions(&cluster);
    conditions_under_a_lock(&cluster);
    leases(&cluster);
    lists(&cluster);
    the_past(&cluster);
    cursors(&cluster);
}

fn transactions(cluster: &Cluster) {
    ok(cluster, "write a/x 100");
    assert_eq!(ok(cluster, "add b/x 5"), "5\n");
    let transfer = ["txn", "if a/x >= 60", "add a/x -60", "add b/x 60"];
    cluster.run_ok(&transfer);
    fails(cluster, &transfer, 6, "a condition of the transaction is false");
    assert_eq!(cluster.run_ok(&["txn", "read a/x", "read b/x"]), "a/x\t40\nb/x\t65\n");
    fails(cluster, &["txn", "if a/x >= 1", "write b/y 1", "else", "write a/y 1"], 3, "else branch");
    fails(cluster, &["txn", "write a/y 1", "write b/y 1", "read b/y"], 3, "a key that it writes");
    assert_eq!(cluster.fleet(2).run_ok(&["list"]), "a/x\t40\nb/x\t65\n");
}

/// Tests conditional writes under a lock, with the lock in the first shard and the key in the second.
fn conditions_under_a_lock(cluster: &Cluster) {
    let held = ["lock", "job", "--", quorate_harness::program()];
    cluster.run_ok(&[&held[..], &["write", "b/locked", "1", "--if-absent"]].concat());
    let again = [&held[..], &["write", "b/locked", "2", "--if-absent"]].concat();
    fails(cluster, &again, 6, "b/locked was last written at revision");
    fails(cluster, &["write", "b/locked", "3", "--holding", "locks/job/1@2"], 6, "lock was lost");
    fails(cluster, &["add", "b/locked", "--holding", "locks/job/1@2"], 6, "lock was lost");
    assert_eq!(ok(cluster, "read b/locked"), "1\n");
    // The lock's shard must have the lower revision.
    for _ in 0..20 {
        ok(cluster, "write b/locked 1");
    }
    let revision = |json: String| {
        serde_json::from_str::<serde_json::Value>(&json).unwrap()["revision"].clone()
    };
    let written = cluster.run_ok(&[&held[..], &["write", "b/locked", "1", "--json"]].concat());
    let written = written.lines().find(|it| it.starts_with('{')).unwrap().to_owned();
    assert_eq!(revision(written), revision(ok(cluster, "read b/locked --json")));
}

fn leases(cluster: &Cluster) {
    ok(cluster, "write b/ttl/1 v --ttl 1h");
    cluster.run_ok(&["txn", "write a/ttl v --ttl 1h", "write b/ttl/2 v --ttl 1h"]);
    ok(cluster, "expire b/locked 1h");
    let registered = ["register", "b/service", "up", "--", quorate_harness::program()];
    assert_eq!(cluster.run_ok(&[&registered[..], &["read", "b/service"]].concat()), "up\n");
    fails(cluster, &["read", "b/service"], 1, "");
    // The move succeeds only if the command bound the lease to its key, because an unbound lease cannot move between
    // shards.
    cluster.move_prefix("b/ttl/1", 1);
    for key in ["b/ttl/1", "b/ttl/2", "a/ttl", "b/locked"] {
        let left = &json_lines(&cluster.run_ok(&["ttl", key, "--json"]))[0]["ttl_ms"];
        assert!(left.as_u64().unwrap() > 0, "{key}");
    }
    cluster.move_prefix("b/ttl/1", 2);
}

/// Tests listing when `ls` needs several pages and the shards are at different revisions.
fn lists(cluster: &Cluster) {
    let keys = (0..600).map(|number| format!("d/{number:03}"));
    cluster.block_on(cluster.client(1).router().txn(puts(keys.clone(), "v"))).unwrap();
    cluster.move_prefix("d/3", 2);
    ok(cluster, "write d plain");
    let expected: String = keys.map(|key| key + "\n").collect();
    assert_eq!(ok(cluster, "ls d"), format!("d\n{expected}"));
    assert_eq!(cluster.fleet(2).run_ok(&["ls", "b"]), "b/locked\nb/ttl/\nb/x\n");
    assert_eq!(ok(cluster, "ls"), "a/\nb/\nd\nd/\n");
    assert_eq!(ok(cluster, "list d/ --keys"), expected);
    assert_eq!(ok(cluster, "list --from d/299 --limit 2 --keys"), "d/299\nd/300\n");
    assert_eq!(ok(cluster, "list --to d/401 --reverse --limit 2 --keys"), "d/400\nd/399\n");
    assert_eq!(ok(cluster, "delete --prefix d/"), "600\n");
}

fn the_past(cluster: &Cluster) {
    let revision = |line| json_lines(&ok(cluster, line))[0]["revision"].to_string();
    let first = revision("write b/past/k 1 --json");
    ok(cluster, "write b/past/k 2");
    assert_eq!(ok(cluster, &format!("read b/past/k --at {first}")), "1\n");
    assert_eq!(ok(cluster, &format!("list b/past/ --at {first}")), "b/past/k\t1\n");
    // Advance the first shard's revision far beyond the second shard's. The read then fails if it resolves the time to
    // a revision of the wrong shard.
    let first_shard = cluster.operator.shard(1);
    let skip = quorate_client::router::command::Command::SkipTo { revision: Revision(1 << 20) };
    cluster.block_on(first_shard.router().command(skip, Default::default())).unwrap();
    assert_eq!(cluster.run_ok(&["read", "b/past/k", "--at", "0s ago"]), "2\n");
    for command in ["list", "ls"] {
        fails(cluster, &[command, "--at", &first], 3, "several shards");
    }
    fails(cluster, &["list", "--at", "0s ago"], 3, "several shards");
    fails(cluster, &["watch", "--prefix", "", "--after", &first], 3, "several shards");
    let values = |line: &str, key: &str| {
        let changes = json_lines(&ok(cluster, line)).into_iter().filter(|it| it["key"] == key);
        changes.map(|it| it["value"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(values("history b/past/k --json", "b/past/k"), ["1", "2"]);
    let after = format!("watch b/past/k --after {first} --limit 1 --json");
    assert_eq!(values(&after, "b/past/k"), ["2"]);
    ok(cluster, "write a/past 3");
    ok(cluster, "write b/past/k 4");
    assert_eq!(values("history --prefix= --json", "a/past"), ["3"]);
    assert_eq!(values("history --prefix= --json", "b/past/k").last().unwrap(), "4");
}

fn cursors(cluster: &Cluster) {
    let watch = ["watch", "--prefix", "b/queue/", "--cursor", "reader", "--limit", "1"];
    let reader = cluster.command(&watch).spawn().unwrap();
    wait_until("the cursor is listed", || !ok(cluster, "cursor list --json").is_empty());
    assert_eq!(json_lines(&ok(cluster, "cursor list --json"))[0]["shard"], 2);
    ok(cluster, "write b/queue/1 job");
    assert!(reader.wait_with_output().unwrap().stdout.ends_with(b"b/queue/1\tjob\n"));
    // Removing the shard is rejected before any range moves, including a range that sorts before the cursor's range.
    cluster.move_prefix("aa/", 2);
    fails(cluster, &["shard", "remove", "2"], 3, "the cursor reader");
    assert_eq!(ok(cluster, "shard of aa/1"), "2\n");
    ok(cluster, "cursor remove reader");
    fails(cluster, &["cursor", "remove", "reader"], 1, "reader");
    fails(cluster, &["watch", "--prefix", "", "--cursor", "all"], 3, "one shard");
}

#[test]
fn a_watch_follows_all_shards_and_keeps_revisions_whole() {
    let cluster = two_shards();
    let client = cluster.client(1);
    // Advance the second shard to a revision that the first shard never reaches in this test.
    for value in 0..20 {
        cluster.block_on(client.write("b/k", value.to_string())).unwrap();
    }
    let args = ["watch", "--prefix", "", "--initial", "--limit", "4", "--json"];
    let mut watch = cluster.command(&args).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    let mut next_key = || Some(json_lines(&lines.next()?.unwrap())[0]["key"].clone());
    assert_eq!(next_key().unwrap(), "b/k");
    for (key, moved_to) in [("a/k", None), ("b/k", None), ("a/k", Some(2))] {
        if let Some(shard) = moved_to {
            cluster.move_prefix("a/", shard);
        }
        cluster.block_on(client.write(key, "new")).unwrap();
        assert_eq!(next_key().unwrap(), key);
    }
    // The limit is reached within a revision that spans several responses.
    let large = puts((0..60).map(|number| format!("b/{number}")), &"v".repeat(30_000));
    cluster.block_on(client.router().txn(large)).unwrap();
    assert_eq!(std::iter::from_fn(next_key).count(), 60);
    assert!(watch.wait().unwrap().success());
}

#[test]
fn a_backup_of_shards_restores_into_any_number_of_them() {
    let cluster = two_shards();
    let keys = (0..700).map(|number| format!("{}/{number}", ["a", "b", "c"][number % 3]));
    cluster.block_on(cluster.client(1).router().txn(puts(keys, "v"))).unwrap();
    ok(&cluster, "settings set value_bytes_max 2KiB");
    ok(&cluster, "role allow app a/");
    let file = cluster.dir().join("backup").display().to_string();
    cluster.fleet(2).run_ok(&["backup", &file]);
    let head = &json_lines(&std::fs::read_to_string(&file).unwrap())[0];
    assert!(head["revision"].is_null() && head["revisions"]["2"].is_u64(), "{head}");
    let verified = cluster.run_ok(&["verify", &file]);
    assert_eq!(verified, "complete: 700 keys as of a snapshot across 2 shards\n");
    let stale = cluster.run(&["backup", "-", "--level", "stale"]);
    assert!(
        stderr(&stale).contains("only part of a cross-shard transaction"),
        "{}",
        stderr(&stale)
    );

    for shards in [1, 3] {
        let new = Cluster::apart(shards, 1);
        new.fleet(1).run_ok(&["recover", "--yes", "--all-shards-lost", "--from", &file]);
        for shard in 2..=shards {
            new.fleet(1).run_ok(&["shard", "add", &new.fleet(shard).addresses[0]]);
        }
        if shards > 1 {
            new.run_ok(&["shard", "move", "3", "--prefix", "c/"]);
        }
        new.run_ok(&["import", &file]);
        assert_eq!(ok(&new, "list"), ok(&cluster, "list"));
        let parts = new.block_on(ShardListing::all(
            new.client(1).router(),
            Range::all(),
            ReadOptions::default(),
        ));
        assert!(parts.unwrap().iter().all(|part| part.revision.0 > 1_000_000_000));
        let last = new.fleet(shards);
        assert_eq!(last.run_ok(&["settings", "get", "value_bytes_max"]), "2KiB\n");
        assert_eq!(last.run_ok(&["role", "list"]), ok(&cluster, "role list"));
    }
}
