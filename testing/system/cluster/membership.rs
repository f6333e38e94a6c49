//! Nodes that join, are lost, and return.

use std::time::Duration;

use quorate_admin::Operator;
use quorate_client::DEFAULT_TIMEOUT;
use quorate_harness::{ask, until};
use quorate_protocol::ids::NodeId;

use super::contents::all_have;
use super::fixture::Cluster;
use super::load::{Load, SOME};
use super::status_monitor::StatusMonitor;
use crate::block_on;

/// The deadline of requests that may get no answer.
const SHORT: Duration = Duration::from_millis(300);

#[test]
fn nodes_join_under_load_and_an_emptied_one_gets_a_new_id() {
    block_on(async {
        let mut cluster = Cluster::start(1).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        for _ in 0..3 {
            load.progress(SOME).await;
            cluster.join().await;
            cluster.settled(&cluster.up()).await;
            load.progress(SOME).await;
            load.check_all_keys().await;
        }

        let emptied = cluster.follower().await;
        cluster.kill(emptied);
        let dir = cluster.nodes[&emptied].dir.clone();
        std::fs::remove_dir_all(&dir).unwrap();
        let address = cluster.address(emptied).to_owned();
        let fresh = cluster.run_node(dir, &address).await;
        assert!(!(1..=4).map(NodeId).any(|old| old == fresh), "{fresh} was used before");
        cluster.settled(&cluster.up()).await;
        load.progress(SOME).await;
        load.check_all_keys().await;

        cluster.recovered(&[emptied]).await;
        let contents = load.finish_without_error().await;
        let some = contents.into_iter().step_by(7).take(100).collect();
        all_have(&cluster, &some).await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn with_one_copy_the_last_node_standing_has_everything() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        Operator::new(cluster.client().await.router())
            .set_setting("one_copy", "on", DEFAULT_TIMEOUT)
            .await
            .unwrap();
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        let mut gone = Vec::new();
        while cluster.up().len() > 1 {
            load.progress(SOME).await;
            let coordinator = cluster.coordinator().await;
            cluster.kill(coordinator);
            gone.push(coordinator);
            cluster.settled(&cluster.up()).await;
            cluster.serves().await;
            load.progress(SOME).await;
            load.check_all_keys().await;
        }
        for node in gone {
            cluster.restart(node).await;
            cluster.settled(&cluster.up()).await;
            cluster.serves().await;
            load.progress(SOME).await;
            load.check_all_keys().await;
        }
        cluster.recovered(&[]).await;
        let contents = load.finish_without_error().await;
        let some = contents.into_iter().step_by(7).take(100).collect();
        all_have(&cluster, &some).await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn without_a_majority_clients_get_errors_and_no_wrong_answers() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, SHORT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let follower = cluster.follower().await;
        let coordinator = cluster.coordinator().await;
        cluster.kill(follower);
        cluster.kill(coordinator);
        let [left] = cluster.up()[..] else { panic!("one is left") };
        until("the server names the nodes that it waits for", async || {
            let status = ask::server(&cluster.server_address).await?;
            let waits = status.waiting_for.ok_or_else(|| format!("active {:?}", status.active))?;
            let has_both = [follower, coordinator].iter().all(|it| waits.contains(&it.to_string()));
            if has_both { Ok(()) } else { Err(waits) }
        })
        .await;
        // Clients get errors, but no wrong answers: the load checks that.
        let errors = load.errors().len();
        let acknowledged = load.acknowledged();
        until("clients get errors", async || {
            let now = load.errors().len();
            if now > errors + 10 { Ok(()) } else { Err(format!("{now} errors, {errors} before")) }
        })
        .await;
        assert_eq!(load.acknowledged(), acknowledged, "one of three nodes acknowledges nothing");
        assert!(ask::status(cluster.address(left)).await.is_ok(), "{left} still answers");

        cluster.restart(follower).await;
        load.progress(SOME).await;
        cluster.settled(&cluster.up()).await;
        load.check_all_keys().await;
        cluster.restart(coordinator).await;
        cluster.recovered(&[]).await;
        load.finish().await;
        monitor.finish().await;
        cluster.end();
    });
}
