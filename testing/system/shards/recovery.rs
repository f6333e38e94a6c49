//! The procedures of `docs/runbooks/shard-lost.md`. Shard N owns the prefix `N/`.

use std::process::{Command, Output};
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use quorate_client::Error;
use quorate_client::router::command::{Attempt, Get, Range, ShardCommand, Txn};
use quorate_client::router::{ChangeOptions, EntryId, Listing, ReadOptions, ShardId};
use quorate_harness::{stderr, stdout, succeeds, wait_until};
use quorate_protocol::access::SystemKey;
use quorate_protocol::ids::AttemptId;
use rustix::process::Signal;
use serde_json::{Value as Json, json};

use super::cluster::Cluster;
use super::commands::ok;
use super::operator::{addresses, column, expect, run};

fn start(shards: u32, spare: u32) -> Cluster {
    let cluster = Cluster::apart(shards + spare, 1);
    for shard in 2..=shards {
        cluster.join(shard);
        cluster.move_prefix(&format!("{shard}/"), shard);
    }
    for shard in 1..=shards {
        ok(&cluster, &format!("write {shard}/k old"));
    }
    cluster
}

/// Runs a command that knows only the addresses of one shard.
fn run_at(cluster: &Cluster, shard: u32, line: &str) -> Output {
    run(cluster, &format!("{line} --server {}", addresses(cluster, shard)))
}

/// Kills a shard's machine, runs a script in the directory above its data, and starts it again.
fn restart_after(cluster: &mut Cluster, shard: u32, script: &str) {
    cluster.fleet_mut(shard).kill(0);
    succeeds(Command::new("sh").args(["-c", script]).current_dir(cluster.fleet(shard).dir()));
    cluster.start_machine(shard, 0, &[]);
}

/// Loses the disk of a shard's node, but not its registry.
fn lose_state(cluster: &mut Cluster, shard: u32) {
    restart_after(cluster, shard, "rm -r data-0/node");
    expect(&run_at(cluster, shard, "recover --from nothing --yes"), 0, "is suspended");
}

fn recover(cluster: &Cluster, shard: u32) {
    expect(&run_at(cluster, shard, "recover --yes"), 0, "recovered");
}

fn revision_of(cluster: &Cluster, key: &str) -> u64 {
    let read: Json = serde_json::from_str(&ok(cluster, &format!("read {key} --json"))).unwrap();
    read["revision"].as_u64().unwrap()
}

#[test]
fn a_shard_that_has_lost_its_state_answers_for_no_key() {
    let mut cluster = start(2, 0);
    ok(&cluster, "backup all.jsonl");
    ok(&cluster, "write 1/k new");
    // Without the first shard, only its own registry can tell the second shard what it is.
    cluster.fleet_mut(1).kill(0);
    lose_state(&mut cluster, 2);
    // The shard has lost its map too, so it cannot name the owner of a key.
    for line in ["write 1/k wrong --if-absent", "read 1/k", "backup - ", "role allow app app/"] {
        let output = run_at(&cluster, 2, &format!("{} --timeout 1s", line.trim()));
        expect(&output, 5, "shard 1 does not exist");
    }
    expect(&run_at(&cluster, 2, "status --timeout 1s"), 7, "shard 2 has lost data");

    cluster.start_machine(1, 0, &[]);
    expect(&run(&cluster, "shard resume 2 --yes"), 0, "No shard has a usable copy of 2/*");
    expect(&run(&cluster, "import all.jsonl"), 3, "--shard N");
    expect(&run(&cluster, "import all.jsonl --shard 2"), 0, "imported 1 key");
    assert_eq!(ok(&cluster, "read 1/k") + &ok(&cluster, "read 2/k"), "new\nold\n");
    expect(&run(&cluster, "status"), 0, "");
}

#[test]
fn an_emptied_first_shard_gets_the_map_and_the_users_back() {
    let mut cluster = Cluster::apart_with_tls(2, &["root", "alice"]);
    for line in [
        "user add root --certificate",
        "user add alice --certificate",
        "role allow app 1/",
        "user grant alice app",
    ] {
        ok(&cluster, line);
    }
    cluster.join(2);
    cluster.move_prefix("2/", 2);
    ok(&cluster, "write 2/k kept");
    lose_state(&mut cluster, 1);
    expect(&run_at(&cluster, 2, "shard resume 1 --yes"), 0, "shard 1 now owns ..2/, 20..");
    assert_eq!(ok(&cluster, "read 2/k"), "kept\n");
    let as_alice = |key| {
        let mut write = cluster.command(&["write", key, "v"]);
        write.env("QUORATE_TLS", cluster.certificates("alice").unwrap()).output().unwrap()
    };
    expect(&as_alice("1/k"), 0, "");
    expect(&as_alice("other"), 3, "alice");
}

#[test]
fn a_routed_request_is_refused_by_a_cluster_that_is_not_that_shard() {
    let mut cluster = Cluster::apart(2, 1);
    restart_after(&mut cluster, 2, "cp -a data-0 before-joining");
    cluster.wait_whole(2);
    cluster.join(2);
    cluster.move_prefix("2/", 2);
    let client = cluster.client(1);
    cluster.block_on(client.write("2/k", "old")).unwrap();
    cluster.fleet_mut(1).kill(0);
    restart_after(&mut cluster, 2, "rm -r data-0 && mv before-joining data-0");
    cluster.wait_whole(2);
    let brief = ChangeOptions::default().timeout(std::time::Duration::from_secs(2));
    let written = cluster.block_on(client.router().txn_with(Txn::put("2/k", "lost"), brief));
    assert!(
        matches!(written, Err(Error::Unavailable { .. } | Error::Unknown { .. })),
        "{written:?}"
    );

    // A client that knows nothing of shards can still write there. Its key is saved, and does not block the recovery.
    expect(&run_at(&cluster, 2, "write 1/stray v"), 0, "");
    cluster.start_machine(1, 0, &[]);
    expect(&run(&cluster, "shard resume 2 --yes --save dropped"), 0, "wrote 1 key");
    assert!(std::fs::read_to_string(cluster.dir().join("dropped")).unwrap().contains("1/stray"));
}

#[test]
fn resume_keeps_the_newer_copy_when_both_shards_were_recovered() {
    for order in [[2, 1], [1, 2]] {
        let mut cluster = Cluster::start(2, 1);
        ok(&cluster, "write 2/k old");
        restart_after(&mut cluster, 1, "cp -a data-0/node before-move");
        cluster.wait_whole(1);
        cluster.move_prefix("2/", 2);
        ok(&cluster, "write 2/k new");
        restart_after(&mut cluster, 2, "rm -r data-0/server");
        restart_after(&mut cluster, 1, "rm -r data-0/* && mv before-move data-0/node");
        recover(&cluster, 1);
        recover(&cluster, 2);
        for shard in order {
            expect(&run(&cluster, &format!("shard resume {shard} --yes")), 0, "now owns");
        }
        assert_eq!(ok(&cluster, "read 2/k"), "new\n");
        let mut files = std::fs::read_dir(cluster.dir()).unwrap().map(|it| it.unwrap().path());
        let saved = files.find(|it| it.to_string_lossy().contains("shard-1-dropped")).unwrap();
        assert!(std::fs::read_to_string(saved).unwrap().contains(r#""value":"old""#));
    }
}

#[test]
fn an_outdated_copy_is_saved_and_dropped_so_that_a_newer_backup_can_replace_it() {
    let mut cluster = start(3, 0);
    ok(&cluster, "write 2/a/k old");
    ok(&cluster, "write 2/a/gone old");
    restart_after(&mut cluster, 2, "cp -a data-0/node before-move");
    cluster.wait_whole(2);
    ok(&cluster, "shard move 3 --prefix 2/a/");
    ok(&cluster, "write 2/a/k new");
    ok(&cluster, "delete 2/a/gone");
    ok(&cluster, "backup all.jsonl");
    cluster.fleet_mut(3).kill(0);
    restart_after(&mut cluster, 2, "rm -r data-0/* && mv before-move data-0/node");
    recover(&cluster, 2);
    let resume = "shard resume 2 --replaces 3 --drop-outdated --save dropped --yes --timeout 3s";
    expect(&run(&cluster, resume), 0, "2/a/* is OUTDATED");
    assert!(std::fs::read_to_string(cluster.dir().join("dropped")).unwrap().contains("2/a/gone"));
    ok(&cluster, "import all.jsonl --shard 2 --missing-only");
    assert_eq!(ok(&cluster, "read 2/a/k") + &ok(&cluster, "read 2/k"), "new\nold\n");
    expect(&run(&cluster, "read 2/a/gone"), 1, "");
}

#[test]
fn an_import_of_the_missing_keys_continues_while_a_client_creates_them() {
    let cluster = start(1, 0);
    let client = cluster.client(1);
    let key = |number: u32| format!("k/{number:03}");
    cluster.block_on(async {
        for number in 0..400 {
            client.write(key(number), "old").await.unwrap();
        }
    });
    ok(&cluster, "backup all.jsonl");
    ok(&cluster, "delete --prefix k/");
    let mut import = cluster.command(&["import", "all.jsonl", "--missing-only"]);
    let mut import = import.current_dir(cluster.dir()).spawn().unwrap();
    let mut written = 0;
    while import.try_wait().unwrap().is_none() && written < 400 {
        cluster.block_on(client.write(key(written), "new")).unwrap();
        written += 1;
    }
    assert!(import.wait_with_output().unwrap().status.success());
    assert_eq!(ok(&cluster, "list k/").matches("new").count(), written as usize);
}

#[test]
fn two_lost_shards_are_replaced_and_restored_while_the_other_is_backed_up() {
    let mut cluster = start(3, 1);
    ok(&cluster, "backup all.jsonl");
    ok(&cluster, "write 1/k new");
    cluster.fleet_mut(2).kill(0);
    cluster.fleet_mut(3).kill(0);
    expect(&run(&cluster, "backup part.jsonl --timeout 1s"), 5, "--partial");
    expect(&run(&cluster, "backup part.jsonl --partial"), 7, "PARTIAL: it lacks the keys 2/");
    let verified = cluster.run(&["verify", "part.jsonl"]);
    expect(&verified, 7, "PARTIAL");
    assert!(stdout(&verified).starts_with("partial: 1 key"));
    expect(&run_at(&cluster, 4, "recover --yes --from part.jsonl"), 3, "lacks the keys 2/");

    expect(
        &run(&cluster, &format!("shard add {} --timeout 2s", addresses(&cluster, 4))),
        0,
        "added shard 4",
    );
    expect(&run(&cluster, "shard resume 4 --replaces 2,3 --yes"), 0, "now owns 2/*, 3/*");
    expect(&run(&cluster, "import part.jsonl --shard 4"), 3, "is a partial backup");
    ok(&cluster, "write 3/k newest");
    expect(&run(&cluster, "import all.jsonl --shard 4 --missing-only"), 0, "imported 1 key");
    assert_eq!(
        ok(&cluster, "read 1/k") + &ok(&cluster, "read 2/k") + &ok(&cluster, "read 3/k"),
        "new\nold\nnewest\n"
    );

    // A machine of a replaced shard that starts again notices that, and stops serving.
    cluster.start_machine(2, 0, &[]);
    wait_until("it is suspended", || {
        stderr(&run_at(&cluster, 2, "read 2/k --timeout 1s")).contains("has lost data")
    });
}

#[test]
fn a_new_cluster_at_the_addresses_of_a_lost_shard_serves_nothing_until_it_replaces_it() {
    let mut cluster = start(2, 0);
    ok(&cluster, "backup all.jsonl");
    restart_after(&mut cluster, 2, "rm -r data-0");
    expect(&run_at(&cluster, 2, "write 1/k stray --timeout 2s"), 5, "quorate recover");
    assert!(stdout(&run(&cluster, "status")).contains("only empty machines answer"));
    expect(&run_at(&cluster, 2, "recover --yes --from all.jsonl"), 3, "--all-shards-lost");
    expect(&run_at(&cluster, 2, "init"), 0, "founded");
    wait_until("it refuses", || {
        stderr(&run_at(&cluster, 2, "read 1/k")).contains("addresses of shard 2")
    });
    expect(&run_at(&cluster, 2, "write 1/k stray"), 3, "addresses of shard 2");
    assert!(stdout(&run(&cluster, "status")).contains("docs/runbooks/shard-lost.md"));
    expect(
        &run(&cluster, &format!("shard add {} --timeout 5s", addresses(&cluster, 2))),
        0,
        "added shard 3",
    );
    expect(&run(&cluster, "shard resume 3 --replaces 2 --yes"), 0, "now owns 2/*");
    expect(&run_at(&cluster, 2, "write 2/k new"), 0, "");
}

#[test]
fn shards_from_a_mistaken_init_serve_no_keys_while_an_old_shard_calls() {
    let mut cluster = start(2, 1);
    ok(&cluster, "write 2/k old");
    cluster.fleet_mut(2).kill(0);
    restart_after(&mut cluster, 1, "rm -r data-0");
    expect(&run(&cluster, "init"), 0, "founded");
    ok(&cluster, &format!("shard add {}", addresses(&cluster, 3)));
    ok(&cluster, "shard move 2 --prefix 2/");
    cluster.start_machine(2, 0, &[]);
    for key in ["1/k", "2/k"] {
        let refuses = |line: &str| stderr(&run(&cluster, line)).contains("another sharded cluster");
        wait_until("it refuses", || refuses(&format!("read {key}")));
        assert!(refuses(&format!("write {key} new")));
    }
    assert_eq!(stdout(&run_at(&cluster, 2, "read 2/k")), "old\n");
    assert!(stdout(&run(&cluster, "status")).contains("0 of 2 available"));
    // The other new shard refuses for longer than the calls last, although the one at the old addresses is down.
    cluster.fleet_mut(1).kill(0);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(13) {
        assert!(!run_at(&cluster, 3, "write 2/k new --timeout 1s").status.success());
        std::thread::sleep(Duration::from_millis(500));
    }
    // A restart does not shorten the refusal.
    cluster.fleet_mut(2).kill(0);
    cluster.start_machine(1, 0, &[]);
    expect(&run(&cluster, "write 1/k new --timeout 3s"), 5, "");
    wait_until("it serves again", || run(&cluster, "write 2/k new").status.success());
}

#[test]
fn the_other_shards_say_that_a_recovered_shard_waits_for_its_resume() {
    let mut cluster = start(2, 0);
    lose_state(&mut cluster, 2);
    expect(&run(&cluster, "status"), 7, "it was recovered, and waits");
    assert!(quorate_harness::stdout(&run(&cluster, "doctor")).contains("`quorate shard resume 2`"));
    ok(&cluster, "shard resume 2 --yes");
    ok(&cluster, "write 2/k new");
}

#[test]
fn a_new_first_shard_does_not_drop_the_mqtt_sessions_unnoticed() {
    let mut cluster = start(2, 1);
    let port = quorate_harness::free_pair().to_string();
    cluster.fleet_mut(1).kill(0);
    cluster.start_machine(1, 0, &["--mqtt", &format!("127.0.0.1:{port}")]);
    let subscribe =
        ["-h", "127.0.0.1", "-p", &port, "-c", "-i", "valve", "-q", "1", "-t", "valve", "-E"];
    wait_until("it has a session", || {
        Command::new("mosquitto_sub").args(subscribe).output().unwrap().status.success()
    });
    ok(&cluster, "backup all.jsonl");
    let import = "import all.jsonl --shard 1 --missing-only";
    ok(&cluster, import);

    cluster.fleet_mut(1).kill(0);
    let replace = format!("shard add {} --replaces 1 --yes", addresses(&cluster, 3));
    expect(&run_at(&cluster, 2, &replace), 0, "shard resume 1");
    expect(&run_at(&cluster, 2, "shard resume 1 --yes"), 0, "");
    expect(&run_at(&cluster, 2, import), 3, "the backup has 1 MQTT session");
    expect(&run_at(&cluster, 2, &format!("{import} --yes")), 0, "imported 1 key");
}

#[test]
fn neither_side_can_leave_disputed_addresses() {
    let mut cluster = start(2, 2);
    cluster.fleet_mut(2).kill(0);
    restart_after(&mut cluster, 1, "rm -r data-0");
    expect(&run(&cluster, "init"), 0, "founded");
    ok(&cluster, &format!("shard add {}", addresses(&cluster, 3)));
    cluster.start_machine(2, 0, &[]);
    for at in [1, 3] {
        wait_until("it refuses", || {
            stdout(&run_at(&cluster, at, "status --json")).matches("\"displaced\"").count() == 2
        });
    }
    let replace = format!("shard add {} --replaces 1 --yes", addresses(&cluster, 4));
    expect(&run_at(&cluster, 2, &replace), 3, "would serve its own copy");
    cluster.fleet_mut(1).kill(0);
    expect(&run_at(&cluster, 3, &replace), 3, "another sharded cluster");
    cluster.fleet_mut(3).kill(0);
    expect(&run_at(&cluster, 2, &replace), 0, "shard resume 1");
}

#[test]
fn recovered_shards_serve_no_keys_until_an_old_shard_that_has_returned_is_stopped() {
    let mut cluster = start(2, 1);
    ok(&cluster, "backup all.jsonl");
    cluster.fleet_mut(2).kill(0);
    restart_after(&mut cluster, 1, "rm -r data-0");
    ok(&cluster, "recover --yes --from all.jsonl --all-shards-lost");
    ok(&cluster, &format!("shard add {}", addresses(&cluster, 3)));
    cluster.start_machine(2, 0, &[]);
    let old = addresses(&cluster, 2);
    wait_until("it names the old shard", || stderr(&run(&cluster, "read 2/k")).contains(&old));
    cluster.fleet_mut(2).kill(0);
    wait_until("it serves again", || run(&cluster, "write 2/k new").status.success());
}

#[test]
fn two_shards_that_were_recovered_at_new_addresses_are_resumed() {
    let mut cluster = start(2, 2);
    for (old, new) in [(1, 3), (2, 4)] {
        cluster.fleet_mut(old).kill(0);
        restart_after(&mut cluster, new, "rm -r data-0");
        let saved = cluster.fleet(old).dir().join("data-0");
        let recover = format!("recover --yes --from {}", saved.display());
        expect(&run_at(&cluster, new, &recover), 0, "is suspended");
    }
    expect(&run_at(&cluster, 3, "shard resume 1 --yes --timeout 2s"), 5, "add them to --server");
    let both = format!("{},{}", addresses(&cluster, 3), addresses(&cluster, 4));
    for shard in [1, 2] {
        ok(&cluster, &format!("shard resume {shard} --yes --server {both}"));
    }
    assert_eq!(stdout(&run_at(&cluster, 3, "read 2/k")), "old\n");
}

#[test]
fn a_cluster_with_keys_serves_none_once_a_shard_expects_another_at_its_addresses() {
    let mut cluster = start(2, 0);
    cluster.fleet_mut(1).kill(0);
    restart_after(&mut cluster, 2, "rm -r data-0");
    expect(&run_at(&cluster, 2, "init"), 0, "founded");
    expect(&run_at(&cluster, 2, "write 1/k stray"), 0, "");
    let mut observer = quorate_harness::Fleet::new(1);
    let observe = ["observe", &addresses(&cluster, 2), "--listen", &observer.addresses[0]];
    observer.start_command(0, &mut observer.command(&observe));
    wait_until("the observer answers", || observer.run(&["read", "1/k"]).status.success());
    cluster.start_machine(1, 0, &[]);
    wait_until("it refuses", || {
        stderr(&run_at(&cluster, 2, "read 1/k")).contains("addresses of shard 2")
    });
    assert!(!observer.run(&["read", "1/k", "--timeout", "2s"]).status.success());
    wait_until("the observer is unready", || {
        stdout(&observer.run(&["status", "--json"])).contains("node_isolated")
    });
    for line in ["write 1/k again", "watch 1/k"] {
        expect(&run_at(&cluster, 2, line), 3, "addresses of shard 2");
    }
    assert!(stdout(&run_at(&cluster, 2, "status --json")).contains("shard_displaced"));
    assert!(ok(&cluster, &format!("export - --from {}", addresses(&cluster, 2))).contains("stray"));
}

#[test]
fn a_watch_follows_keys_into_a_resumed_shard() {
    let mut cluster = start(2, 0);
    lose_state(&mut cluster, 2);
    expect(&run(&cluster, "shard resume 2 --yes"), 0, "now owns");
    let client = cluster.client(1);
    let all = Get::of(Range::prefix(&"w".into()));
    let mut listing = Listing::new(client.router(), all, ReadOptions::default());
    cluster.block_on(listing.next()).unwrap();
    let mut changes = listing.changes().unwrap();
    let watching = cluster.runtime.spawn(async move { changes.next().await });
    for number in 0..10 {
        cluster.move_prefix(&format!("w{number}/"), 2);
    }
    ok(&cluster, "write w9/k v");
    assert_eq!(cluster.block_on(watching).unwrap().unwrap()[0].key, "w9/k".into());
}

#[test]
fn a_removed_machine_is_revoked_in_every_shard() {
    let cluster = Cluster::apart_with_tls(2, &["root"]);
    cluster.join(2);
    let own = cluster.certificates("extra").unwrap();
    quorate_harness::run_ok(own.ancestors().nth(2).unwrap(), &["certs", "issue", "extra"]);
    let mut extra = quorate_harness::Fleet::new(1);
    let address = extra.addresses[0].clone();
    let list = format!("{},{address}", addresses(&cluster, 2));
    let tls = own.to_str().unwrap();
    let serve = ["serve", "--cluster", &list, "--listen", &address, "--data", "data", "--tls", tls];
    extra.start_command(0, &mut quorate_harness::quorate(extra.dir(), &serve));
    expect(&run_at(&cluster, 2, &format!("machine add {address}")), 0, "");
    expect(&run_at(&cluster, 2, &format!("machine remove {address}")), 0, "");
    wait_until("the first shard refuses it", || {
        stderr(&run(&cluster, &format!("read k --tls {tls}"))).contains("revoked")
    });
}

#[test]
fn a_resumed_shard_gets_back_the_revocations_that_it_has_lost() {
    let mut cluster = Cluster::apart_with_tls(2, &["root"]);
    cluster.join(2);
    cluster.move_prefix("2/", 2);
    let old = cluster.certificates("extra").unwrap();
    quorate_harness::run_ok(old.ancestors().nth(2).unwrap(), &["certs", "issue", "extra"]);
    restart_after(&mut cluster, 2, "cp -a data-0/node before-revocation");
    cluster.wait_whole(2);
    ok(&cluster, &format!("certs revoke {}", old.display()));
    restart_after(&mut cluster, 2, "rm -r data-0/* && mv before-revocation data-0/node");
    recover(&cluster, 2);
    ok(&cluster, "shard resume 2 --yes");
    assert!(!ok(&cluster, "status").contains("accepts certificate"));
    wait_until("the shard refuses it", || {
        stderr(&run_at(&cluster, 2, &format!("read 2/k --tls {}", old.display())))
            .contains("revoked")
    });
}

#[test]
fn the_last_backup_of_a_lost_shard_is_not_rotated_away() {
    let mut cluster = start(2, 0);
    let backups = cluster.dir().join("backups");
    std::fs::create_dir(&backups).unwrap();
    ok(&cluster, "backup backups/quorate-20200101T000000Z.jsonl");
    expect(&run(&cluster, "backup backups --keep 1"), 0, "deleted backups/quorate-20200101");
    let last = std::fs::read_dir(&backups).unwrap().next().unwrap().unwrap().path();
    std::fs::rename(last, backups.join("quorate-20200102T000000Z.jsonl")).unwrap();
    lose_state(&mut cluster, 2);
    ok(&cluster, "shard resume 2 --yes");
    expect(&run(&cluster, "backup backups --keep 1"), 0, "kept backups/quorate-20200102");
}

#[test]
fn a_backup_of_a_rolled_back_shard_replaces_no_good_one() {
    let mut cluster = start(2, 0);
    std::fs::create_dir(cluster.dir().join("backups")).unwrap();
    // The other shard's revision must not be the bound.
    let write = |cluster: &Cluster, keys: std::ops::Range<u32>| {
        keys.for_each(|it| drop(ok(cluster, &format!("write 2/{it} v"))));
    };
    write(&cluster, 0..10);
    restart_after(&mut cluster, 2, "cp -a data-0 earlier");
    write(&cluster, 10..15);
    ok(&cluster, "backup backups/quorate-20200101T000000Z.jsonl");
    restart_after(&mut cluster, 2, "rm -r data-0 && mv earlier data-0");
    write(&cluster, 20..30);
    expect(&run(&cluster, "backup backups --keep 1"), 3, "rolled back");
}

#[test]
fn a_plan_does_not_claim_to_undo_the_users_of_a_shard() {
    let mut cluster = Cluster::apart_with_tls(2, &["root"]);
    ok(&cluster, "user add root --certificate");
    cluster.join(2);
    restart_after(&mut cluster, 1, "cp -a data-0 earlier");
    cluster.wait_whole(1);
    ok(&cluster, "user add eve --certificate");
    let earlier = cluster.fleet(1).dir().join("earlier");
    let recover = format!("recover --dry-run --from {}", earlier.display());
    let refusal = stderr(&run_at(&cluster, 1, &recover));
    let id = refusal.split_whitespace().last().unwrap();
    let plan = run_at(&cluster, 1, &format!("{recover} --force {id}"));
    assert!(stdout(&plan).contains("MAY BE UNDONE: the later changes to user eve"), "{plan:?}");
}

#[test]
fn keys_on_their_way_to_a_lost_shard_are_saved() {
    let mut cluster = start(2, 1);
    cluster.join(3);
    // A lock holds the slice back after the target has accepted it.
    cluster.fleet(3).signal(0, Signal::STOP);
    let attempt =
        Attempt { id: AttemptId(1), deciding_shard: ShardId(3), start_index: EntryId::new(1, 1) };
    let range = Range::prefix(&"1/".into());
    let send = |cluster: &Cluster, shard, command| {
        cluster.block_on(cluster.operator.send(shard, command)).unwrap();
    };
    send(&cluster, 1, ShardCommand::Prepare { attempt, txn: Txn::get("1/k") });
    send(&cluster, 1, ShardCommand::Order { range, to: ShardId(2) });
    cluster.block_on(
        cluster.operator.wait_for(2, "it is reserved", |it| !it.recovery.reserved.is_empty()),
    );
    cluster.fleet_mut(2).kill(0);
    send(&cluster, 1, ShardCommand::Finish { attempt: attempt.id, commit: false });
    cluster.fleet(3).signal(0, Signal::CONT);
    cluster.block_on(cluster.operator.wait_for(1, "it is given", |it| it.outgoing.is_some()));

    let resumed = run(&cluster, "shard resume 3 --replaces 2 --yes");
    expect(&resumed, 0, "run `quorate import ");
    ok(&cluster, stderr(&resumed).split("`quorate ").last().unwrap().split('`').next().unwrap());
    assert_eq!(ok(&cluster, "read 1/k"), "old\n");
}

#[test]
fn a_new_shard_gets_no_keys_until_every_shard_knows_of_it() {
    let mut cluster = start(2, 2);
    cluster.fleet_mut(2).kill(0);
    expect(&run(&cluster, &format!("shard add {}", addresses(&cluster, 3))), 0, "added shard 3");
    let first_move = "shard move 3 --prefix 1/";
    expect(&run(&cluster, &format!("{first_move} --timeout 1s")), 5, "must know of shard 3");
    cluster.start_machine(2, 0, &[]);
    cluster.wait_whole(2);
    expect(&run(&cluster, first_move), 0, "1 key moved");

    // Shard 2 now has the only map that the replacement of shard 1 is told about.
    cluster.fleet_mut(1).kill(0);
    let replace = format!("shard add {} --replaces 1 --yes", addresses(&cluster, 4));
    expect(&run_at(&cluster, 2, &replace), 0, "quorate shard resume 1");
    expect(&run_at(&cluster, 2, "shard resume 1 --yes"), 0, "shard 1 now owns");
    assert_eq!(stdout(&run_at(&cluster, 4, "read 1/k")), "old\n");
}

#[test]
fn the_first_shard_is_replaced() {
    let mut cluster = start(2, 1);
    ok(&cluster, "role allow app app/");
    ok(&cluster, "backup all.jsonl");
    ok(&cluster, "write 2/k new");
    let replace = format!("shard add {} --replaces 1 --yes", addresses(&cluster, 3));
    expect(&run_at(&cluster, 2, &replace), 3, "still running");
    cluster.fleet_mut(1).kill(0);
    expect(&run_at(&cluster, 2, "backup part.jsonl --partial"), 7, "PARTIAL");
    let role = BASE64_STANDARD.encode(SystemKey::Role("app".parse().unwrap()).key().as_bytes());
    assert!(std::fs::read_to_string(cluster.dir().join("part.jsonl")).unwrap().contains(&role));
    expect(&run_at(&cluster, 2, &replace), 0, "quorate shard resume 1");
    expect(&run_at(&cluster, 2, "shard resume 1 --yes"), 0, "shard 1 now owns");
    expect(&run_at(&cluster, 2, "import all.jsonl --shard 1"), 0, "imported 1 key");
    expect(&run_at(&cluster, 3, "shard move 2 --prefix 1/"), 0, "1 key moved");
    expect(&run_at(&cluster, 3, "shard move 1 --prefix 2/"), 0, "1 key moved");
    let read = |key: &str| stdout(&run_at(&cluster, 3, &format!("read {key}")));
    assert_eq!(read("1/k") + &read("2/k"), "old\nnew\n");
    assert!(stdout(&run_at(&cluster, 3, "role list")).contains("app"));
    expect(&run_at(&cluster, 3, "status"), 0, "");
}

#[test]
fn fencing_tokens_rise_through_a_recovery_a_move_and_a_replacement() {
    let old = start(2, 0);
    ok(&old, "backup all.jsonl");
    let backup = old.dir().join("all.jsonl");
    let mut cluster = Cluster::apart(3, 1);
    ok(&cluster, &format!("recover --yes --all-shards-lost --from {}", backup.display()));
    ok(&cluster, &format!("shard add {}", addresses(&cluster, 2)));
    ok(&cluster, "shard move 2 --prefix 2/");
    let mut tokens = vec![revision_of(&old, "2/k")];
    ok(&cluster, &format!("import {}", backup.display()));
    tokens.push(revision_of(&cluster, "2/k"));
    for shard in [1, 2] {
        ok(&cluster, &format!("shard move {shard} --prefix 2/"));
        ok(&cluster, "write 2/k moved");
        tokens.push(revision_of(&cluster, "2/k"));
    }
    ok(&cluster, "delete 2/k");
    ok(&cluster, &format!("import {} --shard 2", backup.display()));
    tokens.push(revision_of(&cluster, "2/k"));
    ok(&cluster, &format!("shard add {}", addresses(&cluster, 3)));
    cluster.fleet_mut(2).kill(0);
    expect(&run(&cluster, "shard resume 3 --replaces 2 --yes"), 0, "now owns");
    let restored = run(&cluster, &format!("import {} --shard 3", backup.display()));
    assert!(restored.status.success() && !stderr(&restored).contains("clock"), "{restored:?}");
    tokens.push(revision_of(&cluster, "2/k"));
    assert!(tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

#[test]
fn the_map_follows_a_shard_to_new_machines() {
    let mut cluster = start(2, 0);
    for shard in [2, 1] {
        let old = addresses(&cluster, shard);
        let mut new = quorate_harness::Fleet::new(1);
        let address = new.addresses[0].clone();
        let list = format!("{old},{address}");
        let serve = ["serve", "--cluster", &list, "--listen", &address, "--data", "data-0"];
        new.start_command(0, &mut quorate_harness::quorate(new.dir(), &serve));
        expect(&run_at(&cluster, shard, &format!("machine add {address}")), 0, "");
        expect(&run(&cluster, &format!("machine remove {old} --server {list}")), 0, "");
        *cluster.fleet_mut(shard) = new;
        let other = 3 - shard;
        wait_until("the other shard knows the new machine", || {
            stdout(&run_at(&cluster, other, &format!("read {shard}/k --timeout 1s"))) == "old\n"
        });
    }
    let expected = json!([[addresses(&cluster, 1)], [addresses(&cluster, 2)]]);
    wait_until("the map has only the new machines", || column(&cluster, "addresses") == expected);
}
