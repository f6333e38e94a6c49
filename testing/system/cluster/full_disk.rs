//! Full disks: a node that cannot write exits with an error. All acknowledged data still exists once the disk has free
//! space again.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::router::ChangeOptions;
use quorate_client::router::command::Txn;
use quorate_client::{DEFAULT_TIMEOUT, Error};
use quorate_harness::{SmallDisk, free_address, quorate_command, until};
use quorate_protocol::ids::NodeId;
use quorate_protocol::record::Value;

use super::contents::node_has;
use super::fixture::Cluster;
use super::load::{Load, SOME};
use crate::block_on;

/// Enough space for the first file of a log, but not for a second.
const SMALL_MIB: u32 = 28;

/// Enough space for all values.
const LARGE_MIB: u32 = 400;

const VALUE_BYTES: usize = 256 << 10;

/// More values than a small disk can hold.
const VALUES_MAX: usize = 400;

/// The deadline of a write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);

/// A long value, different for each key.
fn value(key: &str) -> Value {
    format!("{key} ").repeat(VALUE_BYTES / (key.len() + 1)).into()
}

/// The result of [`fill`].
#[derive(Default)]
struct Filled {
    acknowledged: BTreeMap<String, Option<Value>>,
    /// The nodes that exited.
    failed: Vec<NodeId>,
}

/// Writes keys until two of three nodes have exited and writes fail.
async fn fill(cluster: &mut Cluster) -> Filled {
    let client = cluster.client().await;
    let mut filled = Filled::default();
    for n in 0..VALUES_MAX {
        let key = format!("filling-{n}");
        let options = ChangeOptions::default().timeout(WRITE_TIMEOUT);
        let written = client.router().txn_with(Txn::put(key.as_str(), value(&key)), options).await;
        filled.failed.extend(cluster.failed());
        match written {
            Ok(_) => {
                filled.acknowledged.insert(key.clone(), Some(value(&key)));
            }
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) if filled.failed.len() >= 2 => {
                break;
            }
            Err(Error::Unknown { .. } | Error::Unavailable { .. }) => {}
            Err(error) => panic!("a full disk is no reason for this answer: {error}"),
        }
    }
    filled
}

/// Runs `quorate write` until it fails. Returns its exit code and standard error.
async fn write_until_it_fails(cluster: &Cluster) -> (Option<i32>, String) {
    until("a write fails", async || {
        let server = &cluster.server_address;
        let mut command =
            quorate_command(["write", "late", "x", "--timeout", "1s", "--server", server]);
        let written = tokio::task::spawn_blocking(move || command.output()).await;
        let written = written.unwrap().unwrap();
        match written.status.success() {
            true => Err("it succeeds".to_owned()),
            false => {
                Ok((written.status.code(), String::from_utf8_lossy(&written.stderr).into_owned()))
            }
        }
    })
    .await
}

/// Checks the last line in the log of a node: it must name the cause and the remedy.
fn check_last_line(cluster: &Cluster, node: NodeId) {
    let log = cluster.log(node);
    let last = log.lines().last().unwrap_or_default();
    assert!(last.contains("No space left") && last.contains("free"), "{node} ends with: {last}");
    assert!(!log.contains("panicked"), "{node}: {log}");
}

#[test]
fn full_disks_end_in_an_error_and_everything_acknowledged_is_there_once_there_is_room() {
    block_on(every_disk_is_full());
}

async fn every_disk_is_full() {
    let disks: Vec<_> = (0..3).map(|_| SmallDisk::mount(SMALL_MIB)).collect();
    let mut cluster = Cluster::with_server().await;
    for (n, disk) in disks.iter().enumerate() {
        let dir = disk.path().join(format!("full-{n}"));
        cluster.run_node(dir, &free_address()).await;
    }
    let members = cluster.up();
    cluster.settled(&members).await;
    let Filled { acknowledged, mut failed } = fill(&mut cluster).await;
    until("a majority has exited", async || {
        failed.extend(cluster.failed());
        if failed.len() >= 2 { Ok(()) } else { Err(format!("only {failed:?}")) }
    })
    .await;
    assert!(acknowledged.len() > 5, "{} values were written", acknowledged.len());
    let (code, said) = write_until_it_fails(&cluster).await;
    assert!(matches!(code, Some(4 | 5)) && !said.is_empty(), "{code:?}: {said}");
    for node in failed {
        check_last_line(&cluster, node);
    }
    for node in cluster.up() {
        cluster.kill(node);
    }
    disks.iter().for_each(|disk| disk.resize(LARGE_MIB));
    cluster.restart_all_nodes().await;
    cluster.settled(&members).await;
    let client = cluster.client().await;
    for (key, value) in &acknowledged {
        let held = client.read(key.as_str()).await.unwrap();
        assert!(held == *value, "{key} was acknowledged and is lost");
    }
    cluster.serves().await;
    let some = acknowledged.into_iter().step_by(9).collect();
    for node in members {
        node_has(&cluster, node, &some).await;
    }
    cluster.end();
}

#[test]
fn one_node_on_a_full_disk_stops_and_the_others_go_on() {
    // The first node is the coordinator, the last one a follower.
    for small in [1, 3] {
        block_on(one_on_a_full_disk(NodeId(small)));
    }
}

async fn one_on_a_full_disk(small: NodeId) {
    let disk = SmallDisk::mount(SMALL_MIB);
    let mut cluster = Cluster::with_server().await;
    for n in 1..=3 {
        match NodeId(n) == small {
            true => cluster.run_node(disk.path().join("full"), &free_address()).await,
            false => cluster.join().await,
        };
    }
    let members = cluster.up();
    cluster.settled(&members).await;
    let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
    let client = cluster.client().await;
    let mut written = BTreeMap::new();
    while cluster.failed().is_empty() {
        let key = format!("filling-{}", written.len());
        client.write(key.as_str(), value(&key)).await.unwrap();
        written.insert(key.clone(), Some(value(&key)));
        assert!(written.len() < VALUES_MAX, "{small} still runs");
    }
    assert!(!cluster.is_up(small), "only {small} has a full disk");
    check_last_line(&cluster, small);
    let others = cluster.up();
    assert_eq!(others.len(), 2);
    cluster.settled(&others).await;
    load.progress(SOME).await;
    load.check_all_keys().await;
    for (key, value) in &written {
        let held = client.read(key.as_str()).await.unwrap();
        assert!(held == *value, "{key} was acknowledged and is lost");
    }

    // Once its disk has free space, the node rejoins with its old id and catches up.
    disk.resize(LARGE_MIB);
    cluster.restart(small).await;
    cluster.settled(&members).await;
    node_has(&cluster, small, &load.sample()).await;
    node_has(&cluster, small, &written.into_iter().step_by(9).collect()).await;
    load.finish_without_error().await;
    cluster.end();
}
