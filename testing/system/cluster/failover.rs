//! Nodes and coordinators that are killed, stopped or paused.

use std::time::Instant;

use quorate_client::DEFAULT_TIMEOUT;
use quorate_client::router::Level;
use quorate_harness::{SHORT_TIMEOUT, ask, until};
use quorate_protocol::command::{Answer, Command, Txn};
use quorate_protocol::rpc::kv::{Change, ChangeReply, ReadReply, Role};
use rustix::process::Signal;

use super::contents::all_have;
use super::fixture::Cluster;
use super::load::{Load, SOME, token};
use super::status_monitor::StatusMonitor;
use crate::block_on;

#[test]
fn a_cluster_recovers_from_the_kill_of_a_node() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let node = cluster.follower().await;
        let from = Instant::now();
        cluster.kill(node);
        cluster.recovered(&[node]).await;
        load.progress(SOME).await;
        eprintln!("a node was killed: longest gap {:?}", load.longest_gap(from));
        // The node restarts with its old id.
        cluster.restart(node).await;
        cluster.settled(&cluster.up()).await;
        let contents = load.finish_without_error().await;
        all_have(&cluster, &sample(contents)).await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_cluster_recovers_from_the_kill_of_its_coordinator_again_and_again() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        let mut coordinators = Vec::new();
        for _ in 0..2 {
            load.progress(SOME).await;
            let coordinator = cluster.coordinator().await;
            let from = Instant::now();
            cluster.kill(coordinator);
            load.progress(SOME).await;
            cluster.settled(&cluster.up()).await;
            eprintln!("the coordinator was killed: longest gap {:?}", load.longest_gap(from));
            let from = Instant::now();
            cluster.recovered(&[coordinator]).await;
            load.progress(SOME).await;
            eprintln!("a node joined: longest gap {:?}", load.longest_gap(from));
            coordinators.push(coordinator);
        }
        for coordinator in coordinators {
            cluster.restart(coordinator).await;
        }
        cluster.settled(&cluster.up()).await;
        let contents = load.finish_without_error().await;
        all_have(&cluster, &sample(contents)).await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_cluster_recovers_when_a_node_dies_and_then_the_coordinator() {
    block_on(async {
        let mut cluster = Cluster::start(5).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let node = cluster.follower().await;
        let coordinator = cluster.coordinator().await;
        let from = Instant::now();
        cluster.kill(node);
        cluster.kill(coordinator);
        cluster.recovered(&[node, coordinator]).await;
        load.progress(SOME).await;
        eprintln!("a node and the coordinator: longest gap {:?}", load.longest_gap(from));
        load.finish_without_error().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_coordinator_that_is_stopped_hands_over_without_an_error() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let members = cluster.up();
        let coordinator = cluster.coordinator().await;
        let from = Instant::now();
        cluster.stop(coordinator).await;
        load.progress(SOME).await;
        eprintln!("the coordinator was stopped: longest gap {:?}", load.longest_gap(from));
        // After a planned stop, the old coordinator stays a member.
        assert_ne!(cluster.coordinator().await, coordinator);
        cluster.restart(coordinator).await;
        cluster.settled(&members).await;
        cluster.recovered(&[]).await;
        load.finish_without_error().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_coordinator_that_wakes_up_deposed_serves_nothing() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        client.write("watched", "before").await.unwrap();
        let load = Load::start(client.clone(), DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let deposed = cluster.coordinator().await;
        let address = cluster.address(deposed).to_owned();
        cluster.signal(deposed, Signal::STOP);

        // These requests arrive while the coordinator is paused. It handles them before it learns that it has been
        // deposed.
        let change =
            Change::new((&token(&client).await).into(), Command::Txn(Txn::put("late", "late")));
        let late_change = tokio::task::spawn_local({
            let address = address.clone();
            async move { ask::change(&address, change, SHORT_TIMEOUT).await }
        });
        let late_read = tokio::task::spawn_local({
            let address = address.clone();
            async move { ask::read(&address, "watched", Level::Linearizable, SHORT_TIMEOUT).await }
        });
        until("there is another coordinator", async || {
            let now = cluster.coordinator().await;
            if now == deposed { Err("not yet".to_owned()) } else { Ok(()) }
        })
        .await;
        client.write("watched", "after").await.unwrap();
        load.progress(SOME).await;
        cluster.signal(deposed, Signal::CONT);

        match late_read.await.unwrap() {
            Ok(ReadReply::Served { answer, .. }) => {
                let Answer::Txn(outcome) = answer else { panic!("{answer:?}") };
                assert_eq!(outcome.item().map(|item| item.value.clone()), Some("after".into()));
            }
            Ok(ReadReply::Refused(_)) | Err(_) => {}
        }
        let answer = late_change.await.unwrap();
        until("it knows that it is deposed", async || match ask::status(&address).await?.role {
            Role::Coordinator => Err("it calls itself coordinator".to_owned()),
            _ => Ok(()),
        })
        .await;
        // The old coordinator's response to the change must be correct.
        let read = client.read("late").await.unwrap();
        match answer {
            Ok(ChangeReply::Applied { .. }) => assert_eq!(read, Some("late".into())),
            Ok(ChangeReply::Refused(_)) => assert_eq!(read, None),
            Ok(ChangeReply::Unknown | ChangeReply::Expired { .. }) | Err(_) => {}
        }
        cluster.recovered(&[]).await;
        load.finish_without_error().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_coordinator_that_hears_no_majority_says_how_old_its_stale_reads_may_be() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        cluster.client().await.write("k", "v").await.unwrap();
        let coordinator = cluster.coordinator().await;
        let address = cluster.address(coordinator);
        let age = async || match ask::read(address, "k", Level::Stale, SHORT_TIMEOUT).await? {
            ReadReply::Served { by, heard_ms_ago, .. } if by == coordinator => {
                heard_ms_ago.ok_or_else(|| "it never had a majority".to_owned())
            }
            other => Err(format!("{other:?}")),
        };
        until("a coordinator with a majority says that it has one", async || match age().await? {
            ms @ 0..500 => Ok(ms),
            ms => Err(format!("{ms} ms ago")),
        })
        .await;
        let others: Vec<_> = cluster.up().into_iter().filter(|node| *node != coordinator).collect();
        for node in &others {
            cluster.process(*node).pause().await;
        }
        until("a coordinator without a majority says so", async || match age().await? {
            ms @ 2_000.. => Ok(ms),
            ms => Err(format!("{ms} ms ago")),
        })
        .await;
        for node in &others {
            cluster.signal(*node, Signal::CONT);
        }
        cluster.settled(&cluster.up()).await;
        cluster.end();
    });
}

/// A sample of the contents.
fn sample<K: Ord + Clone, V: Clone>(
    contents: std::collections::BTreeMap<K, V>,
) -> std::collections::BTreeMap<K, V> {
    const SIZE: usize = 150;
    let every = (contents.len() / SIZE).max(1);
    contents.into_iter().step_by(every).collect()
}
