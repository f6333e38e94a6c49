//! Data loss that an operator accepts: two of three nodes are lost permanently, and `quorate abandon-data` continues
//! with the data of the third.

use std::collections::BTreeMap;

use quorate_client::DEFAULT_TIMEOUT;
use quorate_harness::{ask, assert_exit, exit_of, quorate_command, until};
use quorate_protocol::ids::{Incarnation, NodeId};

use super::contents::all_have;
use super::fixture::Cluster;
use super::load::Load;
use crate::block_on;

/// The number of changes made before the loss.
const SOME: usize = 100;

#[test]
fn abandoning_data_continues_with_that_of_the_survivor() {
    // In the first case, the survivor was the coordinator and keeps running. In the second, it was a follower and
    // restarts.
    block_on(two_of_three_are_lost(NodeId(1), false));
    block_on(two_of_three_are_lost(NodeId(3), true));
}

async fn two_of_three_are_lost(survivor: NodeId, restarts: bool) {
    let mut cluster = Cluster::start(3).await;
    let members = cluster.up();
    let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
    load.progress(SOME).await;
    // `all_have` waits until the survivor has every change, so nothing is lost in the end.
    let contents = load.finish_without_error().await;
    let client = cluster.client().await;
    client.write("since", "before").await.unwrap();
    let mut contents: BTreeMap<_, _> = contents.into_iter().step_by(3).collect();
    contents.insert("since".to_owned(), Some("before".into()));
    all_have(&cluster, &contents).await;

    let others: Vec<_> = members.iter().copied().filter(|node| *node != survivor).collect();
    let [wiped, stopped] = others[..] else { panic!("three nodes") };
    cluster.kill(wiped);
    cluster.kill(stopped);
    std::fs::remove_dir_all(&cluster.nodes[&wiped].dir).unwrap();
    until("status names the missing nodes and `abandon-data`", async || {
        let said = status(&cluster).await;
        let waits = said.lines().find(|line| line.starts_with("to do ")).unwrap_or_default();
        let named = [wiped, stopped].iter().all(|node| waits.contains(&node.to_string()));
        if named && waits.contains("abandon-data") { Ok(()) } else { Err(said) }
    })
    .await;

    // Without a terminal for the confirmation, nothing happens.
    let incarnation = async || ask::server(&cluster.server_address).await.unwrap().incarnation;
    let exit =
        exit_of(["abandon-data", "--server", &cluster.server_address].map(Into::into).into()).await;
    let names = members.iter().map(|node| format!("{node} at {}", cluster.address(*node)));
    let names: Vec<_> = names.collect();
    let mut words: Vec<_> = names.iter().map(String::as_str).collect();
    words.extend(["does not answer", "lost", "events", "--yes"]);
    assert_exit(&exit, 2, &words);
    assert_exit(&exit, 2, &[&format!("{} is running, and has log", cluster.address(survivor))]);
    assert_eq!(incarnation().await, Incarnation(0), "no data was abandoned");

    // With `--yes`, a new incarnation starts from the survivor's data.
    if restarts {
        cluster.kill(survivor);
    }
    let mut command =
        quorate_command(["abandon-data", "--yes", "--server", &cluster.server_address]);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
    for word in words.iter().filter(|word| **word != "--yes") {
        assert!(said.to_lowercase().contains(word), "'{word}' is not in: {said}");
    }
    if restarts {
        cluster.restart(survivor).await;
    }
    cluster.settled(&[survivor]).await;
    let incarnation = ask::server(&cluster.server_address).await.unwrap().incarnation;
    assert_eq!(incarnation, Incarnation(1));
    all_have(&cluster, &contents).await;
    cluster.serves().await;
    client.write("since", "after").await.unwrap();
    contents.insert("since".to_owned(), Some("after".into()));

    // New nodes can join. A node of the old incarnation can also join, but its old data is not used.
    cluster.join().await;
    cluster.restart(stopped).await;
    cluster.settled(&cluster.up()).await;
    for (key, value) in &contents {
        assert_eq!(client.read(key.as_str()).await.unwrap(), *value, "{key}");
    }
    all_have(&cluster, &contents).await;

    // The new incarnation no longer depends on the survivor.
    cluster.kill(survivor);
    cluster.recovered(&[survivor]).await;
    cluster.restart(survivor).await;
    cluster.settled(&cluster.up()).await;
    all_have(&cluster, &contents).await;
    cluster.end();
}

/// The output of `quorate status`.
async fn status(cluster: &Cluster) -> String {
    let mut command = quorate_command(["status", "--server", &cluster.server_address]);
    let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
    String::from_utf8_lossy(&output.stdout).into_owned()
}
