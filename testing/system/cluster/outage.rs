//! All processes are killed; the server is down, loses its disk, or restarts from an old copy of its state.

use std::time::Instant;

use quorate_client::{Client, DEFAULT_TIMEOUT};
use quorate_harness::{Process, ask, assert_exit, exit_of, until};

use super::fixture::Cluster;
use super::load::{Load, SOME};
use super::status_monitor::StatusMonitor;
use crate::block_on;

#[test]
fn nothing_acknowledged_is_lost_when_every_process_is_killed_at_once() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        for _ in 0..2 {
            load.progress(3 * SOME).await;
            let members = cluster.up();
            cluster.kill_everything();
            let from = Instant::now();
            cluster.start_server().await;
            cluster.restart_all_nodes().await;
            load.progress(SOME).await;
            eprintln!("everything was killed: serves again after {:?}", load.longest_gap(from));
            cluster.settled(&members).await;
            load.check_all_keys().await;
        }
        cluster.recovered(&[]).await;
        load.finish().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_cluster_goes_on_without_its_server() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let members = cluster.up();
        cluster.tolerate_stalls().await;
        let view = cluster.settled(&members).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        cluster.kill_server();
        load.progress(10 * SOME).await;
        for node in cluster.up() {
            let newcomer = Client::connect([cluster.address(node)]).await.unwrap();
            newcomer.write("from a node's address", "yes").await.unwrap();
        }
        // Without the server there are no elections, so the view is still the same.
        for node in cluster.up() {
            let status = ask::status(cluster.address(node)).await.unwrap();
            assert_eq!(status.view, Some(view.clone()), "{node}");
        }
        cluster.start_server().await;
        load.progress(SOME).await;
        cluster.settled(&members).await;
        until("the server has heard of every node again", async || {
            let status = ask::server(&cluster.server_address).await?;
            let heard: Vec<_> = status.heard_ms_ago.iter().map(|(node, _)| *node).collect();
            if heard == members { Ok(()) } else { Err(format!("of {heard:?}")) }
        })
        .await;
        load.check_all_keys().await;
        cluster.recovered(&[]).await;
        load.finish_without_error().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_coordinator_lost_while_the_server_is_away_is_replaced_once_it_is_back() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        let monitor = StatusMonitor::start(cluster.client().await, &cluster.server_address);
        load.progress(SOME).await;
        let coordinator = cluster.coordinator().await;
        cluster.kill_server();
        cluster.kill(coordinator);
        let before = load.acknowledged();
        until("all other nodes suspect the coordinator", async || {
            for node in cluster.up() {
                let status = ask::status(cluster.address(node)).await?;
                if !status.suspects.contains(&coordinator) {
                    return Err(format!("{node} does not"));
                }
            }
            Ok(())
        })
        .await;
        // Without the server, there is no new coordinator and no progress. Answers from before the kill may still be
        // counted.
        assert!(load.acknowledged() <= before + SOME, "there is no coordinator");
        cluster.start_server().await;
        load.progress(SOME).await;
        cluster.recovered(&[coordinator]).await;
        load.finish().await;
        monitor.finish().await;
        cluster.end();
    });
}

#[test]
fn a_cluster_whose_servers_disk_is_lost_serves_on_and_follows_no_other_server() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let members = cluster.up();
        cluster.tolerate_stalls().await;
        let view = cluster.settled(&members).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        cluster.kill_server();
        std::fs::remove_dir_all(cluster.path("server")).unwrap();
        // With an empty disk, the server starts a new cluster.
        cluster.start_server().await;
        load.progress(10 * SOME).await;
        for node in &members {
            let status = ask::status(cluster.address(*node)).await.unwrap();
            assert_eq!(status.view, Some(view.clone()), "{node}");
        }
        assert!(ask::server(&cluster.server_address).await.unwrap().nodes.is_empty());

        // A restarted node does not join that cluster, but waits for a recovery. Two of three nodes continue.
        let killed = members.iter().copied().find(|node| *node != view.coordinator).unwrap();
        cluster.kill(killed);
        let dir = cluster.nodes[&killed].dir.clone();
        let args = cluster.node_args(&dir, "127.0.0.1:0");
        let mut waiting = Process::start(args, &cluster.path("waiting.log")).await;
        load.progress(10 * SOME).await;
        assert!(waiting.is_alive());
        assert!(ask::server(&cluster.server_address).await.unwrap().nodes.is_empty());
        waiting.kill();
        load.finish_without_error().await;
        cluster.end();
    });
}

#[test]
fn a_server_that_was_put_back_to_an_older_state_says_so_and_stops() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        cluster.kill_server();
        let state = cluster.path("server/server.state");
        let older = std::fs::read(&state).unwrap();
        cluster.start_server().await;
        let coordinator = cluster.coordinator().await;
        cluster.kill(coordinator);
        load.progress(SOME).await;
        cluster.settled(&cluster.up()).await;

        cluster.kill_server();
        let newer = std::fs::read(&state).unwrap();
        std::fs::write(&state, older).unwrap();
        let exit = exit_of(cluster.server_args()).await;
        assert_exit(&exit, 5, &["another process reported epoch", "old copy"]);
        // The members continue with the same coordinator.
        load.progress(SOME).await;

        std::fs::write(&state, newer).unwrap();
        cluster.start_server().await;
        cluster.restart(coordinator).await;
        cluster.settled(&cluster.up()).await;
        load.finish_without_error().await;
        cluster.end();
    });
}
