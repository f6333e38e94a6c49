//! Tests data directories that a process cannot use. The process must exit with an error that says what to do, and must
//! change no file.
//!
//! The directories come from processes killed under load, so a normal start would repair and change files in them.

use std::ffi::OsString;
use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use quorate_client::DEFAULT_TIMEOUT;
use quorate_harness::{SmallDisk, leaves_alone};
use quorate_protocol::since::PROTOCOL_VERSION;
use rustix::process::Signal;

use super::fixture::Cluster;
use super::load::{Load, SOME};
use crate::block_on;

/// Enough space for a node's directory.
const DISK_MIB: u32 = 80;

/// Copies a file, or a directory with everything below it.
fn copy(from: &Path, to: &Path) {
    if !from.is_dir() {
        fs::copy(from, to).unwrap();
        return;
    }
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        copy(&entry.path(), &to.join(entry.file_name()));
    }
}

/// Replaces `to` by a copy of `from`.
fn replace(to: &Path, from: &Path) {
    if to.is_dir() {
        fs::remove_dir_all(to).unwrap();
    }
    copy(from, to);
}

/// Gives the identity file `node` the next format version.
fn next_identity_format(dir: &Path, _: &Path) {
    let text = fs::read_to_string(dir.join("node")).unwrap();
    let (line, _) = text.trim_end().rsplit_once(' ').unwrap();
    let line = line.replacen("quorate-node-5", "quorate-node-6", 1);
    let checksum = crc32c::crc32c(line.as_bytes());
    fs::write(dir.join("node"), format!("{line} {checksum:08x}\n")).unwrap();
}

/// Gives every file of the log the next format version.
fn next_log_format(dir: &Path, _: &Path) {
    for entry in fs::read_dir(dir.join("log")).unwrap() {
        let file = File::options().read(true).write(true).open(entry.unwrap().path()).unwrap();
        let mut header = vec![0; 4096];
        file.read_exact_at(&mut header, 0).unwrap();
        header[8] += 1;
        let end = 20 + u32::from_le_bytes(header[12..16].try_into().unwrap()) as usize;
        let checksum = crc32c::crc32c_append(crc32c::crc32c(&header[8..16]), &header[20..end]);
        header[16..20].copy_from_slice(&checksum.to_le_bytes());
        file.write_all_at(&header, 0).unwrap();
    }
}

/// An unusable directory of a node.
struct Case {
    /// Damages the first directory, perhaps with files from the second one, which belongs to another node.
    damage: fn(&Path, &Path),
    says: &'static [&'static str],
}

const CASES: [Case; 5] = [
    Case { damage: next_identity_format, says: &["quorate-node-6", "empty directory"] },
    Case { damage: next_log_format, says: &["log format 5", "run the release"] },
    Case {
        damage: |dir, other| replace(&dir.join("log"), &other.join("log")),
        says: &["belongs to disk", "restore this node's original files"],
    },
    Case {
        damage: |dir, other| replace(&dir.join("node"), &other.join("node")),
        says: &["belongs to disk", "restore this node's original files"],
    },
    Case {
        damage: |dir, _| fs::remove_file(dir.join("node")).unwrap(),
        says: &["files that do not belong to a node", "empty directory"],
    },
];

#[test]
fn a_node_leaves_a_directory_that_it_cannot_use_as_it_is() {
    block_on(async {
        let mut cluster = Cluster::start(3).await;
        let other = Cluster::start(1).await;
        let load = Load::start(cluster.client().await, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        let running = cluster.coordinator().await;
        let killed: Vec<_> = cluster.up().into_iter().filter(|node| *node != running).collect();
        let node = |dir: &Path| cluster.node_args(dir, "127.0.0.1:0");

        // The directory is in use. Pause the node that uses it, so that this node does not change any files during the
        // check.
        let dir = cluster.nodes[&running].dir.clone();
        cluster.process(running).pause().await;
        leaves_alone(&dir, node(&dir), 2, &["in use", "stop that process", "its own directory"])
            .await;
        cluster.signal(running, Signal::CONT);

        load.progress(SOME).await;
        for node in &killed {
            cluster.kill(*node);
        }
        let dirs = [0, 1].map(|n| cluster.nodes[&killed[n]].dir.clone());
        let node = |dir: &Path| cluster.node_args(dir, "127.0.0.1:0");
        for (n, Case { damage, says }) in CASES.into_iter().enumerate() {
            let dir = cluster.path(&format!("case-{n}"));
            copy(&dirs[0], &dir);
            damage(&dir, &dirs[1]);
            leaves_alone(&dir, node(&dir), 2, says).await;
        }

        // The directory belongs to another cluster.
        let args = other.node_args(&dirs[0], "127.0.0.1:0");
        leaves_alone(&dirs[0], args, 3, &["belongs to cluster", "use the address"]).await;
        // The directory belongs to a server.
        let server = cluster.path("server");
        cluster.server().pause().await;
        leaves_alone(&server, node(&server), 2, &["do not belong to a node", "empty directory"])
            .await;
        cluster.server().signal(Signal::CONT);

        // The disk is read-only. Test a directory with data, an empty directory, and a missing directory.
        let disk = SmallDisk::mount(DISK_MIB);
        let dir = disk.path().join("protected");
        let empty = disk.path().join("empty");
        copy(&dirs[0], &dir);
        fs::create_dir(&empty).unwrap();
        disk.make_read_only();
        for dir in [&dir, &empty, &disk.path().join("missing")] {
            leaves_alone(disk.path(), node(dir), 2, &["cannot use", "can write to"]).await;
        }

        for node in killed {
            cluster.restart(node).await;
        }
        cluster.settled(&cluster.up()).await;
        load.finish().await;
        other.end();
        cluster.end();
    });
}

#[test]
fn a_server_leaves_a_directory_that_it_cannot_use_as_it_is() {
    block_on(async {
        let mut cluster = Cluster::start(1).await;
        let server = |dir: &Path| -> Vec<OsString> {
            let args = ["server", "--listen", "127.0.0.1:0", "--data"].map(OsString::from);
            args.into_iter().chain([dir.into()]).collect()
        };
        let dir = cluster.path("server");
        cluster.server().pause().await;
        leaves_alone(&dir, server(&dir), 2, &["in use", "--data"]).await;
        cluster.server().signal(Signal::CONT);
        let node = cluster.up()[0];
        cluster.stop(node).await;
        let nodes = cluster.nodes[&node].dir.clone();
        leaves_alone(&nodes, server(&nodes), 2, &["do not belong to a server", "empty directory"])
            .await;

        cluster.kill_server();
        let newer = cluster.path("newer");
        copy(&dir, &newer);
        let path = newer.join("server.state");
        let mut state = fs::read(&path).unwrap();
        state[8] = PROTOCOL_VERSION as u8 + 1;
        fs::write(&path, state).unwrap();
        let format = format!("has format {}", PROTOCOL_VERSION + 1);
        leaves_alone(&newer, server(&newer), 2, &[&format, "run the release"]).await;
        let disk = SmallDisk::mount(DISK_MIB);
        let protected = disk.path().join("protected");
        let empty = disk.path().join("empty");
        copy(&dir, &protected);
        fs::create_dir(&empty).unwrap();
        disk.make_read_only();
        for dir in [&protected, &empty, &disk.path().join("missing")] {
            leaves_alone(disk.path(), server(dir), 2, &["cannot use", "can write to"]).await;
        }
        cluster.start_server().await;
        cluster.restart(node).await;
        cluster.settled(&cluster.up()).await;
        cluster.serves().await;
        cluster.end();
    });
}
