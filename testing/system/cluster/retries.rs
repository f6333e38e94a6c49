//! A request keeps its token when it is retried, and runs once.

use quorate_client::DEFAULT_TIMEOUT;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Txn;

use super::fixture::Cluster;
use super::load::{Load, token};
use crate::block_on;

/// The number of requests that are retried.
const REQUESTS: usize = 20;

#[test]
fn a_retry_is_answered_as_the_first_time_by_the_next_coordinator_and_after_a_restart() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let mut done = Vec::new();
        for n in 0..REQUESTS {
            let key = format!("k{n}");
            let options = ChangeOptions::default();
            client.write(key.as_str(), "first").await.unwrap();
            let delete = token(&client).await;
            let deleted = client
                .router()
                .txn_with(Txn::delete(key.as_str()), options.clone().token(delete.clone()))
                .await
                .unwrap();
            assert!(deleted.result.deleted() > 0);
            let write = token(&client).await;
            let options = options.token(write.clone());
            let written =
                client.router().txn_with(Txn::put(key.as_str(), "second"), options).await.unwrap();
            let last = client.write(key.as_str(), "third").await.unwrap();
            done.push((key, (delete, deleted), (write, written), last));
        }
        let coordinator = cluster.coordinator().await;
        for round in ["here", "by the next coordinator", "after a total restart"] {
            // A new client, as if the application had restarted with its saved tokens.
            let client = cluster.client().await;
            for (key, (delete, deleted), (write, written), last) in &done {
                let again = |token| ChangeOptions::default().again(token);
                let retried = client
                    .router()
                    .txn_with(Txn::delete(key.as_str()), again(delete.clone()))
                    .await
                    .unwrap();
                assert_eq!(
                    (retried.result.deleted() > 0, retried.entry_id),
                    (true, deleted.entry_id),
                    "{round}"
                );
                let retried = client
                    .router()
                    .txn_with(Txn::put(key.as_str(), "second"), again(write.clone()))
                    .await;
                assert_eq!(retried.unwrap().entry_id, written.entry_id, "{round}");
                let reading = client.read_record(key).await.unwrap().unwrap();
                let found = (reading.value().as_str(), reading.revision());
                assert_eq!(found, (Ok("third"), *last), "{round}");
            }
            // Prepare the next round.
            match round {
                "here" => cluster.kill(coordinator),
                _ => {
                    cluster.kill_everything();
                    cluster.start_server().await;
                    cluster.restart_all_nodes().await;
                }
            }
        }
        cluster.end();
    });
}

#[test]
fn requests_under_way_when_the_coordinator_is_killed_are_done_once() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let load = Load::start(client.clone(), DEFAULT_TIMEOUT);
        for n in 0..2 {
            // A delete that ran twice would answer that the key did not exist.
            let keys: Vec<_> = (0..REQUESTS).map(|k| format!("once{n}-{k}")).collect();
            for key in &keys {
                client.write(key.as_str(), "v").await.unwrap();
            }
            let deletes: Vec<_> = keys
                .iter()
                .map(|key| {
                    let client = client.clone();
                    let key = key.clone();
                    tokio::task::spawn_local(async move { client.delete(key.as_str()).await })
                })
                .collect();
            // Let the tasks send their requests. The kill may come before, between or after the answers.
            tokio::task::yield_now().await;
            let coordinator = cluster.coordinator().await;
            cluster.kill(coordinator);
            for delete in deletes {
                assert!(delete.await.unwrap().unwrap(), "the delete ran twice");
            }
            cluster.restart(coordinator).await;
            cluster.settled(&cluster.up()).await;
        }
        load.finish_without_error().await;
        cluster.end();
    });
}
