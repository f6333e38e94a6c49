//! Transactions, watches, lists and leases of the client library, partly while coordinators are killed.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::router::command::{Compare, Get, Operation, Put, Range, Relation, Target, Txn};
use quorate_client::router::{ChangeOptions, Changes, Listing, ReadOptions};
use quorate_client::{Error, Key, Value};
use quorate_harness::{SHORT_TIMEOUT, until};

use super::fixture::Cluster;
use crate::block_on;

const ADDERS: usize = 4;
const ADDITIONS: usize = 40;

fn number(value: Option<&Value>) -> usize {
    value.map_or(0, |value| value.as_str().unwrap().parse().unwrap())
}

#[test]
fn concurrent_transactions_lose_no_update() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let adders = (0..ADDERS).map(|_| {
            let client = client.clone();
            tokio::task::spawn_local(async move {
                for _ in 0..ADDITIONS {
                    let added = client.transaction(|t| async move {
                        let (left, right) = (t.read("left").await?, t.read("right").await?);
                        assert_eq!(number(left.as_ref()), number(right.as_ref()), "a torn update");
                        let sum = number(left.as_ref()) + 1;
                        t.write("left", sum.to_string());
                        t.write("right", sum.to_string());
                        Ok::<_, Error>(sum)
                    });
                    added.await.unwrap();
                }
            })
        });
        let adders: Vec<_> = adders.collect();
        until("some are added", async || {
            let sum = number(client.read("left").await.unwrap().as_ref());
            if sum > ADDITIONS { Ok(()) } else { Err(sum.to_string()) }
        })
        .await;
        let coordinator = cluster.coordinator().await;
        cluster.kill(coordinator);
        for adder in adders {
            adder.await.unwrap();
        }
        for key in ["left", "right"] {
            let sum = client.read(key).await.unwrap();
            assert_eq!(number(sum.as_ref()), ADDERS * ADDITIONS);
        }
        cluster.end();
    });
}

#[test]
fn transfers_during_twenty_kills_keep_the_total() {
    const ACCOUNTS: usize = 5;
    const EACH: usize = 100;
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        for account in 0..ACCOUNTS {
            client.write(format!("account/{account}"), EACH.to_string()).await.unwrap();
        }
        let sum = async |client: &quorate_client::Client| {
            let get = Get::of(Range::prefix(&"account/".into()));
            let all = Listing::new(client.router(), get, ReadOptions::default()).all().await?;
            Ok::<_, Error>(all.iter().map(|item| number(Some(&item.value))).sum::<usize>())
        };
        let stop = std::rc::Rc::new(std::cell::Cell::new(false));
        let clerks = (0..3).map(|clerk| {
            let client = client.clone();
            let stop = std::rc::Rc::clone(&stop);
            tokio::task::spawn_local(async move {
                let mut moved = 0;
                while !stop.get() {
                    let [from, to] =
                        [moved, moved + 1 + clerk].map(|n| format!("account/{}", n % ACCOUNTS));
                    let (from, to) = (&from, &to);
                    let done = client.transaction(|t| async move {
                        let rich = t.read(from.clone()).await?;
                        let poor = t.read(to.clone()).await?;
                        if let Some(less) = number(rich.as_ref()).checked_sub(7) {
                            t.write(from.clone(), less.to_string());
                            t.write(to.clone(), (number(poor.as_ref()) + 7).to_string());
                        }
                        Ok::<_, Error>(())
                    });
                    // An unknown outcome is fine: the transfer was applied as a whole or not at all.
                    moved += usize::from(done.await.is_ok());
                }
                moved
            })
        });
        let clerks: Vec<_> = clerks.collect();
        for _ in 0..20 {
            let coordinator = cluster.coordinator().await;
            cluster.kill(coordinator);
            until("the total is read", async || {
                let total = sum(&client).await.map_err(|error| error.to_string())?;
                assert_eq!(total, ACCOUNTS * EACH);
                Ok::<_, String>(())
            })
            .await;
            cluster.restart(coordinator).await;
            cluster.settled(&cluster.up()).await;
        }
        stop.set(true);
        for clerk in clerks {
            assert!(clerk.await.unwrap() > 0);
        }
        assert_eq!(sum(&client).await.unwrap(), ACCOUNTS * EACH);
        cluster.end();
    });
}

#[test]
fn a_watch_misses_nothing_when_the_coordinator_is_lost() {
    const KEYS: usize = 60;
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let begun = client.write("before", "v").await.unwrap();
        let mut changes =
            Changes::new(client.router(), Range::prefix(&Key::from("k")), begun).with_previous();
        let watched = tokio::task::spawn_local(async move {
            let mut watched = Vec::new();
            while watched.len() < 2 * KEYS {
                watched.extend(changes.next().await.unwrap());
            }
            watched
        });
        for n in 0..KEYS {
            if n == KEYS / 2 {
                let coordinator = cluster.coordinator().await;
                cluster.kill(coordinator);
            }
            client.write(format!("k{n}"), "v").await.unwrap();
            client.write("other", "v").await.unwrap();
            client.delete(format!("k{n}")).await.unwrap();
        }
        let watched = tokio::time::timeout(SHORT_TIMEOUT, watched).await.unwrap().unwrap();
        for (n, pair) in watched.chunks(2).enumerate() {
            let key = Key::from(format!("k{n}"));
            assert!(pair[0].key == key && pair[0].item.is_some(), "{pair:?}");
            assert!(pair[1].key == key && pair[1].item.is_none(), "{pair:?}");
            assert_eq!(pair[1].previous, pair[0].item);
        }
        cluster.end();
    });
}

#[test]
fn the_pages_of_a_long_list_are_one_snapshot() {
    const KEYS: usize = 300;
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        for n in 0..KEYS {
            client.write(format!("k{n:03}"), vec![b'v'; 10_000]).await.unwrap();
        }
        let get = Get { count: true, ..Get::of(Range::all()) };
        let mut list = Listing::new(client.router(), get, ReadOptions::default());
        let mut found: BTreeSet<Key> = BTreeSet::new();
        let mut pages = 0;
        while let Some(items) = list.next().await.unwrap() {
            found.extend(items.into_iter().map(|item| item.key));
            pages += 1;
            client.delete(format!("k{:03}", KEYS - pages)).await.unwrap();
        }
        assert_eq!((found.len(), list.count()), (KEYS, Some(KEYS as u64)));
        assert!(pages > 2, "{pages} pages");
        cluster.end();
    });
}

#[test]
fn the_keys_of_a_lease_live_while_it_is_kept_alive() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let lease = client.lease(Duration::from_secs(5)).await.unwrap();
        let put = Put::of("here".into(), "v".into()).with_lease(lease.id());
        let txn = Txn::of([Operation::Put(put)]);
        client.router().txn_with(txn, ChangeOptions::default()).await.unwrap();
        let granted_until = lease.alive_until();
        until("it was kept alive", async || {
            assert!(client.read("here").await.unwrap().is_some());
            if lease.alive_until() > granted_until + Duration::from_secs(5) {
                Ok(())
            } else {
                Err(format!("{:?}", lease.alive_until()))
            }
        })
        .await;
        drop(lease);
        until("its key is gone", async || match client.read("here").await.unwrap() {
            None => Ok(()),
            value => Err(format!("{value:?}")),
        })
        .await;
        cluster.end();
    });
}

#[test]
fn a_transaction_over_a_limit_is_refused() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let key = |n: usize| Key::from(format!("k{n}"));
        let large = || Value::from(vec![b'v'; 1 << 20]);
        let compare = |n| Compare {
            range: Range::Key(key(n)),
            relation: Relation::Equal,
            target: Target::Value(large()),
        };
        // The puts have the largest allowed size, and the conditions are just as large.
        let long = Txn {
            compares: (0..13).map(compare).collect(),
            then: (0..13).map(|n| Operation::Put(Put::of(key(n), large()))).collect(),
            otherwise: Vec::new(),
        };
        let puts = (0..5_000).map(|n| Operation::Put(Put::of(key(n), "v".into())));
        let many = Txn::of(puts.collect::<Vec<_>>());
        let mut deep = Txn::get("k");
        for _ in 0..20 {
            deep = Txn::of([Operation::Txn(Box::new(deep))]);
        }
        for txn in [long, many, deep] {
            let refused = client.router().txn(txn).await;
            assert!(matches!(refused, Err(Error::Refused(_))), "{refused:?}");
            client.write("k", "v").await.unwrap();
        }
        cluster.end();
    });
}
