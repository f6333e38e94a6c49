//! Damaged files: a node notices flipped bits, and repairs its data from the other nodes.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_admin::Operator;
use quorate_client::DEFAULT_TIMEOUT;
use quorate_harness::{SHORT_TIMEOUT, assert_exit, exit_of, until};
use quorate_protocol::record::Value;

use super::contents::{all_have, node_has};
use super::fixture::Cluster;
use super::load::Load;
use crate::block_on;

/// The number of changes made before each corruption.
const SOME: usize = 60;

/// The number of large values to write. Together they exceed the in-memory part of the log (32 MiB), so the node must
/// read its log files to serve a lagging peer. They still fit in the log that the node retains for lagging peers (64
/// MiB).
const LARGE: usize = 48;

const LARGE_BYTES: usize = 1 << 20;

/// Settings for a short log, so that a node soon makes a checkpoint.
const SHORT_LOG: [(&str, &str); 2] = [("log_tail_bytes", "1MiB"), ("log_bytes_max", "64MiB")];

/// A kind of file.
struct Kind {
    name: &'static str,
    /// Finds such a file in a node's directory, and the offset to damage.
    find: fn(&Path) -> (PathBuf, u64),
    /// The message that the node logs about the damage.
    says: &'static str,
}

const MARKED: &str = "the log lost acknowledged data";

/// Every kind of file but the identity file.
const KINDS: [Kind; 3] = [
    Kind { name: "a frame of the log", find: |dir| middle(&segment(dir)), says: MARKED },
    Kind { name: "the log's metadata", find: |dir| (segment(dir), 40), says: MARKED },
    Kind {
        name: "the checkpoint",
        find: |dir| middle(&dir.join("checkpoint")),
        says: "moved the damaged checkpoint aside",
    },
];

/// The newest file of the log that has data.
fn segment(dir: &Path) -> PathBuf {
    let all = std::fs::read_dir(dir.join("log")).unwrap().map(|entry| entry.unwrap().path());
    let is_written = |path: &PathBuf| {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        name.starts_with("log-") && std::fs::read(path).unwrap().iter().any(|byte| *byte != 0)
    };
    all.filter(is_written).max().unwrap()
}

/// Returns the path, and the offset of the middle of the file. Trailing zeros do not count.
fn middle(path: &Path) -> (PathBuf, u64) {
    let bytes = std::fs::read(path).unwrap();
    let written = bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64;
    (path.to_owned(), written / 2)
}

fn flip(path: &Path, at: u64) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).unwrap();
    file.write_all_at(&[byte[0] ^ 0x10], at).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_flipped_byte_in_any_file_of_a_node_is_noticed_and_heals() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let members = cluster.up();
        let client = cluster.client().await;
        for (name, value) in SHORT_LOG {
            Operator::new(client.router()).set_setting(name, value, SHORT_TIMEOUT).await.unwrap();
        }
        for n in 0..LARGE {
            client.write(format!("much-{n}"), vec![b'x'; LARGE_BYTES]).await.unwrap();
        }
        let load = Load::start(client, DEFAULT_TIMEOUT);
        for Kind { name, find, says } in KINDS {
            load.progress(SOME).await;
            let victim = cluster.follower().await;
            let dir = cluster.nodes[&victim].dir.clone();
            until("there is a checkpoint", async || {
                if dir.join("checkpoint").exists() { Ok(()) } else { Err("not yet".to_owned()) }
            })
            .await;
            cluster.stop(victim).await;
            let before = cluster.log(victim).len();
            let (path, at) = find(&dir);
            flip(&path, at);
            load.progress(SOME).await;
            cluster.restart(victim).await;
            cluster.settled(&members).await;
            let said = cluster.log(victim).split_off(before);
            assert!(said.contains(says), "{name}, byte {at} of {}: {said}", path.display());
            // The node has all data again, including changes made while it was down.
            node_has(&cluster, victim, &load.sample()).await;
        }
        load.check_all_keys().await;
        load.finish_without_error().await;
        cluster.end();
    });
}

#[test]
fn a_log_that_is_damaged_under_a_running_node_is_noticed_once_a_peer_needs_it() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let members = cluster.up();
        let client = cluster.client().await;
        cluster.tolerate_stalls().await;
        let away = cluster.follower().await;
        cluster.kill(away);
        let value = |n: usize| Value::from(vec![b'a' + (n % 26) as u8; LARGE_BYTES]);
        let key = |n: usize| format!("large-{n}");
        for n in 0..LARGE {
            client.write(key(n).as_str(), value(n)).await.unwrap();
        }
        let victim = cluster.coordinator().await;
        let dir = cluster.nodes[&victim].dir.clone();
        flip(&dir.join("log/log-000000000001.seg"), 3 * LARGE_BYTES as u64);
        let before = cluster.log(victim).len();
        cluster.restart(away).await;
        until("the damage is noticed", async || {
            let said = cluster.log(victim).split_off(before);
            let is_noticed =
                |line: &str| line.contains("reopening the data files") && line.contains("damaged");
            if said.lines().any(is_noticed) { Ok(()) } else { Err(said) }
        })
        .await;
        // The node rejoins with a copy of the data from the others.
        cluster.settled(&members).await;
        let contents = (0..LARGE).map(|n| (key(n), Some(value(n)))).collect();
        all_have(&cluster, &contents).await;
        cluster.serves().await;
        cluster.end();
    });
}

#[test]
fn a_damaged_identity_or_server_state_refuses_to_start() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let members = cluster.up();
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        let victim = cluster.follower().await;
        cluster.stop(victim).await;
        let dir = cluster.nodes[&victim].dir.clone();
        refuses_to_start(cluster.node_args(&dir, "127.0.0.1:0"), &dir.join("node")).await;
        cluster.restart(victim).await;
        cluster.settled(&members).await;

        cluster.kill_server();
        let state = cluster.path("server/server.state");
        refuses_to_start(cluster.server_args(), &state).await;
        cluster.start_server().await;
        cluster.settled(&members).await;
        load.finish_without_error().await;
        cluster.end();
    });
}

/// Flips a bit in `file`, checks that the process refuses to start, and repairs the file.
async fn refuses_to_start(args: Vec<OsString>, file: &Path) {
    let (path, at) = middle(file);
    flip(&path, at);
    let damaged = std::fs::read(file).unwrap();
    assert_exit(&exit_of(args).await, 2, &["damaged", file.to_str().unwrap()]);
    assert_eq!(std::fs::read(file).unwrap(), damaged, "nothing was changed");
    flip(&path, at);
}
