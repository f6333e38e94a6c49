//! Tests that keys, leases, locks and watches survive a move between shards.

use std::time::Duration;

use quorate_client::router::command::{CommandError, Get, Operation, Put, Range, Txn};
use quorate_client::router::{Changes, Listing, LockQueue, ReadOptions, held_condition};
use quorate_client::{Client, Error, Lease};
use quorate_harness::{TIMEOUT, eventually};
use tokio::time::timeout;

use super::cluster::Cluster;

/// The next changes of a watch, as `KEY=VALUE`, or `KEY` for a delete.
async fn next(changes: &mut Changes, count: usize) -> Vec<String> {
    let mut seen = Vec::new();
    while seen.len() < count {
        let next = timeout(TIMEOUT, changes.next()).await.expect("the watch continues").unwrap();
        seen.extend(next.into_iter().map(|change| match change.item {
            Some(item) => format!("{}={}", change.key, item.value.escaped()),
            None => change.key.to_string(),
        }));
    }
    seen
}

async fn write_leased(client: &Client, key: &str, ttl: Duration) -> Lease {
    let lease = client.lease_for(key, ttl).await.unwrap();
    let put = Put::of(key.into(), "here".into()).with_lease(lease.id());
    client.router().txn(Txn::of([Operation::Put(put)])).await.unwrap();
    lease
}

#[test]
fn keys_and_watches_outlast_moves_there_and_back() {
    let cluster = Cluster::apart(3, 1);
    let client = cluster.client(1);
    let options = ReadOptions::default();
    let app = Range::prefix(&"app/".into());
    // Both watches begin before there are any shards. One of them is not polled until the end.
    let begin = || {
        let mut listing = Listing::new(client.router(), Get::of(app.clone()), options);
        cluster.block_on(listing.next()).unwrap();
        listing.changes().unwrap()
    };
    let mut eager = begin();
    let mut late = begin();
    let write = |key, value| cluster.block_on(client.write(key, value)).unwrap();
    let list = || {
        cluster
            .block_on(Listing::new(client.router(), Get::of(app.clone()), options).all())
            .unwrap()
    };
    let mut last = write("app/a", "1");
    assert_eq!(cluster.block_on(next(&mut eager, 1)), ["app/a=1"]);
    cluster.join(2);
    cluster.join(3);

    for (to, value) in [(2, "2"), (3, "3")] {
        let before = list();
        cluster.move_prefix("app/", to);
        assert_eq!(list(), before, "records keep their revisions");
        let revision = write("app/a", value);
        assert!(revision > std::mem::replace(&mut last, revision));
        assert_eq!(cluster.block_on(next(&mut eager, 1)), [format!("app/a={value}")]);
        let there = cluster.block_on(cluster.operator.shard(to).read("app/a")).unwrap();
        assert_eq!(there, Some(value.into()));
    }
    let gone = cluster.block_on(cluster.operator.shard(1).read("app/a"));
    assert!(matches!(gone, Err(Error::Failed(CommandError::Moved(_)))), "{gone:?}");
    assert_eq!(cluster.block_on(next(&mut late, 3)), ["app/a=1", "app/a=2", "app/a=3"]);

    // Only a part of the range moves back, so the watch spans two shards.
    cluster.move_prefix("app/b", 1);
    write("app/b", "4");
    assert_eq!(cluster.block_on(next(&mut eager, 1)), ["app/b=4"]);
    write("app/a", "5");
    assert_eq!(cluster.block_on(next(&mut eager, 1)), ["app/a=5"]);
}

#[test]
fn a_watch_that_misses_a_move_there_and_back_ends_as_compacted() {
    let cluster = Cluster::start(2, 1);
    let client = cluster.client(1);
    let app = Get::of(Range::prefix(&"app/".into()));
    let mut listing = Listing::new(client.router(), app, ReadOptions::default());
    cluster.block_on(listing.next()).unwrap();
    let mut changes = listing.changes().unwrap();
    for to in [2, 1] {
        cluster.move_prefix("app/", to);
        cluster.block_on(client.write("app/a", to.to_string())).unwrap();
    }
    let next = cluster.block_on(async { timeout(TIMEOUT, changes.next()).await }).unwrap();
    assert!(matches!(next, Err(Error::Compacted { .. })), "{next:?}");
}

#[test]
fn leases_and_locks_outlast_a_move() {
    let cluster = Cluster::start(2, 1);
    let client = cluster.client(1);
    let other = cluster.client(1);
    let ttl = Duration::from_secs(6);
    let (kept, dropped, lock) = cluster.block_on(async {
        let kept = write_leased(&client, "app/kept", ttl).await;
        let dropped = write_leased(&client, "app/dropped", ttl / 3).await;
        (kept, dropped, client.lock("app/lock", ttl).await.unwrap())
    });
    let waiter = cluster.runtime.spawn(async move { other.lock("app/lock", ttl).await });
    let queue =
        async || LockQueue::named(client.router(), b"app/lock").read().await.unwrap().0.len();
    cluster.block_on(eventually("one waits", async || (queue().await == 2).then_some(())));

    cluster.move_prefix("app/", 2);
    cluster.move_prefix("locks/app/", 2);
    let moved = tokio::time::Instant::now();
    let target = cluster.operator.shard(2);
    drop(dropped);
    cluster.block_on(async {
        let has = async |key: &str| target.read(key).await.unwrap().is_some();
        let is_renewed = async || (kept.alive_until() > moved + ttl).then_some(());
        eventually("keepalives follow the lease", is_renewed).await;
        eventually("the target ends a lease", async || (!has("app/dropped").await).then_some(()))
            .await;
        assert!(has("app/kept").await);
        kept.revoke().await.unwrap();
        assert!(!has("app/kept").await);

        assert!(client.try_lock("app/lock", ttl, Duration::ZERO).await.unwrap().is_none());
        assert!(!waiter.is_finished());
        // The condition is in one shard, and the write in the other.
        let guarded = Txn {
            compares: vec![held_condition(lock.key().clone(), lock.token())],
            ..Txn::put("work", "done")
        };
        assert!(client.router().txn(guarded.clone()).await.unwrap().result.succeeded);
        let first = lock.token();
        lock.unlock().await.unwrap();
        let second = timeout(TIMEOUT, waiter).await.expect("it is its turn").unwrap().unwrap();
        assert!(!client.router().txn(guarded).await.unwrap().result.succeeded);
        let tokens = [first, second.token()];
        second.unlock().await.unwrap();
        let third = client.lock("app/lock", ttl).await.unwrap().token();
        assert!(tokens[0] < tokens[1] && tokens[1] < third, "{tokens:?}, {third}");
    });
}
