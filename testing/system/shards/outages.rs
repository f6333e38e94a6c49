//! Tests shards that are down, clients that die between the two phases of a commit, and locks that are never released.

use std::time::Duration;

use quorate_client::router::command::{
    Answer, Attempt, CommandError, Get, Range, ShardCommand, ShardError, Txn,
};
use quorate_client::router::{ChangeOptions, Listing, ReadOptions, Refused, ShardId};
use quorate_client::{Client, Error};
use quorate_harness::TIMEOUT;
use quorate_protocol::ids::AttemptId;

use super::cluster::Cluster;

/// The timeout of a request that must fail.
const BRIEF: Duration = Duration::from_millis(300);

/// Starts three shards, of which shard N owns the prefix `N/`.
fn three_shards() -> Cluster {
    let cluster = Cluster::start(3, 1);
    cluster.move_prefix("2/", 2);
    cluster.move_prefix("3/", 3);
    cluster
}

fn put_all(keys: &[&str], value: &str) -> Txn {
    Txn::of(keys.iter().flat_map(|key| Txn::put(*key, value).then).collect::<Vec<_>>())
}

#[track_caller]
fn read(cluster: &Cluster, client: &Client, key: &str) -> String {
    let reading = cluster
        .block_on(client.router().query(Txn::get(key), ReadOptions::default().timeout(TIMEOUT)));
    reading.unwrap().value().cloned().unwrap_or_default().as_str().unwrap().to_owned()
}

#[test]
fn a_shard_that_is_down_takes_only_its_own_keys() {
    let mut cluster = three_shards();
    let client = cluster.client(1);
    cluster.block_on(client.router().txn(put_all(&["1/k", "2/k", "3/k"], "old"))).unwrap();
    assert_eq!(read(&cluster, &client, "2/k"), "old");

    cluster.fleet_mut(2).kill(0);
    cluster.block_on(async {
        let lost =
            client.router().query(Txn::get("2/k"), ReadOptions::default().timeout(BRIEF)).await;
        let Err(Error::Unavailable { why }) = lost else { panic!("{lost:?}") };
        assert!(why.contains("shard 2"), "{why}");
        let all = put_all(&["1/k", "2/k"], "half");
        let brief = ChangeOptions::default();
        let lost = client.router().txn_with(all, brief.timeout(BRIEF)).await;
        assert!(matches!(lost, Err(Error::Unavailable { .. })), "{lost:?}");
    });
    assert_eq!(read(&cluster, &client, "1/k"), "old");
    cluster.block_on(client.router().txn(put_all(&["1/k", "3/k"], "without 2"))).unwrap();
    assert_eq!(read(&cluster, &cluster.client(3), "1/k"), "without 2");
    assert_eq!(read(&cluster, &client, "3/k"), "without 2");
    cluster.start_machine(2, 0, &[]);
    assert_eq!(read(&cluster, &client, "2/k"), "old");

    // The first shard maintains the shard map. The other shards have copies, and can even move keys while the first
    // shard is down.
    cluster.fleet_mut(1).kill(0);
    cluster.block_on(client.router().txn(put_all(&["2/k", "3/k"], "without 1"))).unwrap();
    assert_eq!(read(&cluster, &cluster.client(2), "3/k"), "without 1");
    let range = Range::prefix(&"3/".into());
    cluster.block_on(cluster.operator.move_range(&range, 2)).unwrap();
    assert_eq!(read(&cluster, &client, "3/k"), "without 1");
    cluster.start_machine(1, 0, &[]);
    assert_eq!(read(&cluster, &client, "1/k"), "without 2");
    cluster.block_on(cluster.operator.wait_mapped(&range, 2));
}

fn new_attempt(cluster: &Cluster, deciding_shard: u32) -> Attempt {
    let start_index = cluster
        .block_on(cluster.operator.shard(deciding_shard).router().txn(Txn::default()))
        .unwrap()
        .entry_id;
    Attempt {
        id: AttemptId(deciding_shard.into()),
        deciding_shard: ShardId(deciding_shard),
        start_index,
    }
}

/// Prepares a write at shard 3.
fn prepare(cluster: &Cluster, attempt: Attempt, key: &str) {
    let prepare = ShardCommand::Prepare { attempt, txn: Txn::put(key, "prepared") };
    let answer = cluster.block_on(cluster.operator.send(3, prepare)).unwrap();
    assert!(matches!(answer, Answer::Txn(result) if result.succeeded));
}

fn commit(cluster: &Cluster, attempt: Attempt, key: &str) -> Result<Answer, Error> {
    let txn = Txn::put(key, "committed");
    let others = vec![ShardId(3)];
    let commit = ShardCommand::Commit { attempt, txn, others };
    cluster.block_on(cluster.operator.send(attempt.deciding_shard.0, commit))
}

#[test]
fn a_participant_of_a_dead_client_is_unlocked_as_the_deciding_shard_says() {
    let mut cluster = three_shards();
    let client = cluster.client(1);

    // Simulate two clients that die: one after its commit, and one before. The deciding shards are down at first, so
    // the participant cannot ask them for the outcome yet.
    let committed = new_attempt(&cluster, 1);
    let abandoned = new_attempt(&cluster, 2);
    cluster.fleet_mut(1).kill(0);
    cluster.fleet_mut(2).kill(0);
    prepare(&cluster, committed, "3/committed");
    prepare(&cluster, abandoned, "3/abandoned");
    cluster.fleet_mut(3).kill(0);
    cluster.start_machine(1, 0, &[]);
    commit(&cluster, committed, "1/committed").unwrap();
    cluster.start_machine(3, 0, &[]);
    assert_eq!(read(&cluster, &client, "3/committed"), "prepared");

    // Only the deciding shard knows the outcome.
    let waits = cluster.block_on(cluster.operator.status(3)).unwrap().prepared;
    assert_eq!(waits, [(ShardId(2), 1)]);
    let rival = ShardCommand::Prepare {
        attempt: Attempt { id: AttemptId(3), ..committed },
        txn: Txn::put("3/abandoned", ""),
    };
    let locked = cluster.block_on(cluster.operator.send(3, rival));
    assert_eq!(locked, Err(Error::Failed(CommandError::Locked)));
    cluster.start_machine(2, 0, &[]);
    assert_eq!(read(&cluster, &client, "3/abandoned"), "");

    // Suppose that the second client was slow rather than dead. Its late commit must fail.
    let late = commit(&cluster, abandoned, "2/abandoned");
    assert_eq!(late, Err(Error::Failed(ShardError::TooLate.into())));
    assert_eq!(read(&cluster, &client, "2/abandoned"), "");
    cluster.block_on(cluster.operator.wait_for(1, "it forgets", |it| it.decisions == 0));
}

#[test]
fn a_list_gets_through_although_some_key_is_always_locked() {
    let cluster = Cluster::start(2, 1);
    cluster.move_prefix("2/", 2);
    let client = cluster.client(1);
    let operator = &cluster.operator;
    let first = new_attempt(&cluster, 1);
    let prepare = |number: u128| {
        let attempt = Attempt { id: AttemptId(number), ..first };
        operator
            .send(2, ShardCommand::Prepare { attempt, txn: Txn::put(format!("2/{number}"), "") })
    };
    // Keep some key locked at all times. Abort each prepared transaction only when the next is prepared or refused.
    let relay = async {
        for number in 1.. {
            match prepare(number + 1).await {
                Ok(_) | Err(Error::Refused(Refused::PrepareLater)) => {}
                Err(error) => panic!("{error}"),
            }
            let finish = ShardCommand::Finish { attempt: AttemptId(number), commit: false };
            operator.send(2, finish).await.unwrap();
        }
    };
    cluster.block_on(async {
        prepare(1).await.unwrap();
        let listing = Listing::new(
            client.router(),
            Get::of(Range::all()),
            ReadOptions::default().timeout(TIMEOUT),
        );
        tokio::select! {
            () = relay => unreachable!(),
            all = listing.all() => assert_eq!(all.unwrap(), []),
        }
    });
}
