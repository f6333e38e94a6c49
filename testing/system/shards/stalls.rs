//! Distant clients, cut links between shards, and users who hold locks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_client::router::command::{Attempt, ShardCommand, Txn};
use quorate_client::router::{ChangeOptions, EntryId, LockQueue, ShardId};
use quorate_client::{Client, Error};
use quorate_harness::{Outside, TIMEOUT, quorate, stderr, stdout, succeeds, wait_until};
use quorate_protocol::ids::AttemptId;
use rustix::process::Signal;
use serde_json::Value as Json;

use super::cluster::Cluster;
use super::commands::{ok, two_shards};
use super::operator::{addresses, expect, run};

const BRIEF: Duration = Duration::from_millis(500);

fn put_both(value: &str) -> Txn {
    Txn::of([Txn::put("a/k", value).then, Txn::put("b/k", value).then].concat())
}

/// Prepares a transaction that the first shard decides.
async fn prepare(shard: &Client, id: u128, txn: Txn, timeout: Duration) -> Result<(), Error> {
    let attempt =
        Attempt { id: AttemptId(id), deciding_shard: ShardId(1), start_index: EntryId::new(1, 1) };
    let options = ChangeOptions::default().timeout(timeout);
    let command = ShardCommand::Prepare { attempt, txn }.into();
    shard.router().pinned().command(command, options).await.map(drop)
}

/// Repeats `work` in the background until the result is dropped.
struct Repeating(Arc<AtomicBool>);

impl Repeating {
    fn start<Work: Future + Send>(
        cluster: &Cluster,
        work: impl Fn(u128) -> Work + Send + 'static,
    ) -> Self {
        let has_ended = Arc::new(AtomicBool::new(false));
        let this = Self(Arc::clone(&has_ended));
        cluster.runtime.spawn(async move {
            for round in (1..).take_while(|_| !has_ended.load(Ordering::Relaxed)) {
                work(round).await;
            }
        });
        this
    }
}

impl Drop for Repeating {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn a_distant_client_reads_all_shards_while_others_write() {
    let mut outside = Outside::create();
    let cluster = two_shards();
    let client = cluster.client(1);
    cluster.block_on(client.router().txn(put_both("0"))).unwrap();
    let _writing = Repeating::start(&cluster, move |round| {
        let client = client.clone();
        async move { drop(client.router().txn(put_both(&round.to_string())).await) }
    });
    let tunnel = outside.forward_slowly(&cluster.fleet(1).addresses[0], Duration::from_millis(150));
    let from_afar = |args: &[&str]| {
        let mut command = quorate(cluster.dir(), args);
        command.env("QUORATE_SERVER", &tunnel).env("QUORATE_TIMEOUT", "20s");
        outside.run(|| succeeds(&mut command))
    };
    let listed = super::commands::json_lines(&from_afar(&["list", "--json"]));
    assert_eq!(listed[0]["value"], listed[1]["value"]);
    from_afar(&["backup", "from-afar"]);
    let backup = std::fs::read_to_string(cluster.dir().join("from-afar")).unwrap();
    assert!(backup.contains("settings"), "{backup}");
    from_afar(&["watch", "--prefix", "", "--limit", "1"]);
}

/// Starts two shards with TLS and the users `alice` and `mallory`. `b/` is in the second shard.
fn with_users() -> Cluster {
    let cluster = Cluster::apart_with_tls(2, &["root", "alice", "mallory"]);
    for line in [
        "user add root --certificate",
        "user add alice --certificate",
        "user add mallory --certificate",
        "role allow writer b/",
        "role allow reader b/ --read",
        "role allow reader own/",
        "user grant alice writer",
        "user grant mallory reader",
    ] {
        ok(&cluster, line);
    }
    cluster.join(2);
    cluster.move_prefix("b/", 2);
    cluster
}

#[test]
fn a_cut_link_between_shards_is_reported_and_locks_nothing_more() {
    let mut outside = Outside::create();
    let mut cluster = with_users();
    let alice = cluster.client_with(2, cluster.credentials("alice"));
    cluster.fleet(1).signal(0, Signal::STOP);
    cluster.block_on(prepare(&alice, 1, Txn::put("b/k", "new"), TIMEOUT)).unwrap();
    // Restart the second shard in another network, from which only a client reaches the first shard.
    cluster.fleet_mut(2).kill(0);
    cluster.fleet(1).signal(0, Signal::CONT);
    outside.run(|| cluster.start_machine(2, 0, &[]));
    let tunnel = outside.forward(&addresses(&cluster, 1));
    let run = |args: &[&str]| {
        let mut command = cluster.command(args);
        command
            .env("QUORATE_SERVER", &tunnel)
            .env("QUORATE_TLS", cluster.certificates("root").unwrap());
        outside.run(|| command.output().unwrap())
    };
    wait_until("status names the link and the user", || {
        let status = run(&["status"]);
        let said = stdout(&status);
        let names_both = said.contains("shard 2 cannot reach shard 1")
            && said.contains("1 transaction of alice");
        names_both && status.status.code() == Some(7)
    });
    assert!(stdout(&run(&["doctor"])).contains("shard 2 cannot reach shard 1"));
    expect(&run(&["txn", "write a/2 v", "write b/2 v", "--timeout", "2s"]), 5, "");
    expect(&run(&["write", "b/2", "free"]), 0, "");
}

#[test]
fn a_stale_read_is_as_old_as_a_prepared_write_of_its_key() {
    let cluster = two_shards();
    ok(&cluster, "write b/k old");
    cluster.fleet(1).signal(0, Signal::STOP);
    cluster
        .block_on(prepare(cluster.operator.shard(2), 1, Txn::put("b/k", "new"), TIMEOUT))
        .unwrap();
    let read = |line: &str| {
        run(&cluster, &format!("read {line} --level stale --server {}", addresses(&cluster, 2)))
    };
    wait_until("the value counts as too old", || {
        stderr(&read("b/k --max-age 2s")).contains("the read allows at most")
    });
    assert_eq!(stdout(&read("b/k")), "old\n");
    expect(&read("b/other --max-age 2s"), 1, "");
}

#[test]
fn a_transaction_locks_nothing_if_its_deciding_shard_is_already_down() {
    let cluster = two_shards();
    let client = cluster.client(1);
    cluster.block_on(client.router().txn(put_both("old"))).unwrap();
    assert_eq!(ok(&cluster, "read b/k"), "old\n");
    cluster.fleet(1).signal(0, Signal::STOP);
    cluster.block_on(async {
        let brief = ChangeOptions::default().timeout(BRIEF);
        let failed = client.router().txn_with(put_both("new"), brief).await;
        assert!(matches!(failed, Err(Error::Unavailable { .. })), "{failed:?}");
        cluster.operator.shard(2).write("b/k", "free").await.unwrap();
    });
}

#[test]
fn a_user_who_only_prepares_cannot_starve_a_writer_and_is_named() {
    let cluster = with_users();
    let mallory = cluster.client_with(2, cluster.credentials("mallory"));
    cluster.block_on(prepare(&mallory, 0, Txn::get("b/k"), TIMEOUT)).unwrap();
    let _locking = Repeating::start(&cluster, move |round| {
        let mallory = mallory.clone();
        async move {
            drop(prepare(&mallory, round, Txn::get("b/k"), BRIEF).await);
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let alice = cluster.client_with(2, cluster.credentials("alice"));
    wait_until("the user is named", || {
        cluster.block_on(alice.write("b/k", "v")).unwrap();
        stdout(&run(&cluster, "status")).contains("transactions of user mallory")
    });
}

#[test]
fn a_watch_after_a_cross_shard_transaction_skips_nothing() {
    let cluster = two_shards();
    let client = cluster.client(1);
    let write = |key: &str, times: u32| {
        for number in 0..times {
            cluster.block_on(client.write(key, number.to_string())).unwrap();
        }
    };
    // The deciding shard's revision is ahead of the other's, which later overtakes it.
    write("a/ahead", 10);
    let revision = cluster.block_on(client.router().txn(put_both("v"))).unwrap().result.revision;
    write("b/later", 30);
    let first = ok(&cluster, &format!("watch b/later --after {revision} --limit 1 --json"));
    assert_eq!(serde_json::from_str::<Json>(&first).unwrap()["value"], "0");
}

#[test]
fn a_backup_of_all_shards_can_be_taken_as_of_a_time() {
    let cluster = two_shards();
    let client = cluster.client(1);
    cluster.block_on(client.router().txn(put_both("then"))).unwrap();
    assert_eq!(ok(&cluster, "read b/k"), "then\n");
    let began = Instant::now();
    wait_until("the clock has moved on", || began.elapsed() > Duration::from_millis(5));
    let time = quorate_protocol::metrics::now_ms();
    wait_until("the clock has moved on", || quorate_protocol::metrics::now_ms() > time + 5);
    cluster.block_on(client.router().txn(put_both("now"))).unwrap();
    let at = jiff::Timestamp::from_millisecond(time.cast_signed()).unwrap().to_string();
    assert_eq!(
        ok(&cluster, &format!("backup - --at {at}")).matches(r#""value":"then""#).count(),
        2
    );
    cluster.move_prefix("a/", 2);
    expect(&run(&cluster, &format!("backup - --at {at}")), 3, "have moved to shard 2 since");
}

#[test]
fn a_move_does_not_divide_the_queue_of_a_lock() {
    let cluster = two_shards();
    expect(&run(&cluster, "shard move 2 --from locks/job/8"), 2, "inside the queue of a lock");
    let client = cluster.client(1);
    // An etcd client can place a queue anywhere.
    let lease = cluster.block_on(client.lease_for("jobs/nightly/", TIMEOUT)).unwrap();
    let queue = LockQueue::at(client.router(), "jobs/nightly");
    cluster.block_on(queue.join(lease.id(), "".into(), ChangeOptions::default())).unwrap();
    expect(
        &run(&cluster, "shard move 2 --from jobs/nightly/g --to k"),
        3,
        "the prefix 'jobs/nightly/'",
    );
    expect(&run(&cluster, "shard move 2 --prefix jobs/nightly/"), 0, "1 key moved");
}
