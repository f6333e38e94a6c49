//! The client library over shards: repeated transactions, timeouts, and mixed addresses.

use std::time::{Duration, Instant};

use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{OperationResult, Txn};
use quorate_client::{Client, Error, Token};
use quorate_harness::{quorate, succeeds};
use rustix::process::Signal;
use tokio::time::sleep;

use super::cluster::Cluster;

/// Starts two shards, of which the second owns the prefix `2/`.
fn two_shards() -> Cluster {
    let cluster = Cluster::start(2, 1);
    cluster.move_prefix("2/", 2);
    cluster
}

#[test]
fn a_repeated_transaction_returns_the_results_of_all_shards() {
    let cluster = two_shards();
    let client = cluster.client(1);
    cluster.block_on(async {
        client.write("1/k", "old").await.unwrap();
        client.write("2/k", "old").await.unwrap();
        let txn = Txn::of([Txn::delete("2/k").then, Txn::put("1/k", "new").then].concat());
        // Stop the deciding shard between the start of the transaction and its commit.
        cluster.fleet(2).signal(0, Signal::STOP);
        let brief = ChangeOptions::default().timeout(Duration::from_secs(1));
        let (unknown, ()) = futures::join!(client.router().txn_with(txn.clone(), brief), async {
            client.read("1/k").await.unwrap();
            client.read("1/k").await.unwrap();
            cluster.fleet(1).signal(0, Signal::STOP);
            cluster.fleet(2).signal(0, Signal::CONT);
        });
        cluster.fleet(1).signal(0, Signal::CONT);
        let Err(Error::Unknown { token, .. }) = unknown else { panic!("{unknown:?}") };

        // Serialize and restore the token, as a program would across a restart.
        let token: Token = serde_json::from_str(&serde_json::to_string(&token).unwrap()).unwrap();
        let restarted = cluster.client(2);
        assert!(restarted.settle(token.clone()).await.unwrap().is_some());
        let again = restarted.router().txn_with(txn, ChangeOptions::default().again(token)).await;
        let results = again.unwrap().result.results;
        let is_complete = matches!(
            results[..],
            [OperationResult::Delete { count: 1, .. }, OperationResult::Put { .. }]
        );
        assert!(is_complete, "{results:?}");
        assert_eq!(client.read("2/k").await.unwrap(), None);
    });
}

#[test]
fn the_first_request_for_a_moved_key_keeps_its_timeout() {
    const TIMEOUT: Duration = Duration::from_secs(4);
    let cluster = two_shards();
    let client = cluster.client(1).with_timeout(TIMEOUT);
    cluster.block_on(async {
        client.write("1/k", "v").await.unwrap();
        cluster.fleet(1).signal(0, Signal::STOP);
        cluster.fleet(2).signal(0, Signal::STOP);
        let began = Instant::now();
        // The first shard says `Moved` shortly before the deadline, and the second never answers.
        let resume = async {
            sleep(TIMEOUT * 3 / 4).await;
            cluster.fleet(1).signal(0, Signal::CONT);
        };
        let (read, ()) = tokio::join!(client.read("2/k"), resume);
        assert!(matches!(read, Err(Error::Unavailable { .. })), "{read:?}");
        assert!(began.elapsed() < TIMEOUT * 3 / 2, "it took {:?}", began.elapsed());
    });
}

#[test]
fn a_transaction_that_only_reads_ends_although_its_keys_keep_changing() {
    let cluster = two_shards();
    let client = cluster.client(1);
    let count = async |client: &Client, to: u64| {
        let set = |t: quorate_client::Transaction| async move {
            t.write_json("1/n", &to).and(t.write_json("2/n", &to))
        };
        client.transaction(set).await.unwrap();
    };
    cluster.block_on(async {
        count(&client, 0).await;
        let reading = client.transaction(|t| {
            let count = &count;
            let client = &client;
            async move {
                let first: u64 = t.read_json("1/n").await?.unwrap();
                // Every run of the closure sees a change between its two reads.
                count(client, client.read_json::<u64>("1/n").await?.unwrap() + 1).await;
                Ok::<_, Error>((first, t.read_json("2/n").await?.unwrap()))
            }
        });
        let (first, second): (u64, u64) = reading.await.unwrap();
        assert_eq!(first, second);
    });
}

#[test]
fn the_addresses_of_several_shards_may_be_mixed() {
    let cluster = two_shards();
    cluster.run_ok(&["write", "2/k", "v"]);
    let [one, two] = [1, 2].map(|shard| &cluster.fleet(shard).addresses[0]);
    for servers in [format!("{one},{two}"), format!("{two},{one}")] {
        for _ in 0..10 {
            let mut read = quorate(cluster.dir(), &["read", "2/k", "--server", &servers]);
            assert_eq!(succeeds(&mut read).trim(), "v");
        }
    }
}
