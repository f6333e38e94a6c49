//! The processes and files of a cluster on this machine, as `quorate up` starts it.
//!
//! ```text
//! DIR/cluster.json                  the runtime file: processes and addresses, while the cluster runs
//! DIR/node-1, DIR/node-2, ...       data
//! DIR/node-1.log, ...               logs
//! DIR/observer-1, observer-1.log    the same for observers
//! DIR/shard-2, shard-3, ...         the further shards, each laid out like DIR
//! DIR/addresses.json                the addresses of a shard, which the map has: it gets them again if they are free
//! ```
//!
//! With `--temporary`, data and logs are in a temporary directory, which is removed when the cluster stops.
//!
//! * `runtime`: the runtime file, and the lock on the directory.
//! * `cluster`: supervises all processes; `child`: starts one; `process`: checks and signals one.
//! * `observers`: starts the observers, and waits for them.
//! * `ledger`: the same for a ledger.
//! * `ports`: chooses the ports; `control`: kills, restarts and stops.

pub(crate) mod runtime;
pub(crate) mod cluster;
mod observers;
pub(crate) mod ledger;
mod child;
pub(crate) mod process;
pub(crate) mod ports;
pub(crate) mod control;

use std::path::{Path, PathBuf};

use crate::args::{DATA_DEFAULT, NODES_MAX};

/// The highest number of a node directory.
pub(crate) fn existing_nodes(dir: &Path) -> u32 {
    highest_slot(dir, "node")
}

/// The highest number of an observer's directory.
pub(crate) fn existing_observers(dir: &Path) -> u32 {
    highest_slot(dir, "observer")
}

/// The directory of a shard of the cluster in `dir`.
pub(crate) fn shard_dir(dir: &Path, shard: u32) -> PathBuf {
    if shard == 1 { dir.to_owned() } else { dir.join(format!("shard-{shard}")) }
}

/// The shards after the first that have a directory, in order.
pub(crate) fn further_shards(dir: &Path) -> Vec<u32> {
    let number = |entry: std::fs::DirEntry| -> Option<u32> {
        entry.file_name().to_str()?.strip_prefix("shard-")?.parse().ok()
    };
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut shards: Vec<_> = entries.filter_map(number).filter(|shard| *shard > 1).collect();
    shards.sort_unstable();
    shards
}

fn highest_slot(dir: &Path, role: &str) -> u32 {
    let existing = (1..=NODES_MAX).filter(|slot| dir.join(format!("{role}-{slot}")).is_dir());
    existing.max().unwrap_or(0)
}

/// The flag that names this directory in a command; empty for the default.
pub(crate) fn data_flag(dir: &Path) -> String {
    match dir == Path::new(DATA_DEFAULT) {
        true => String::new(),
        false => format!(" --data {}", dir.display()),
    }
}
