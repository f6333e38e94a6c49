//! The files of a cluster on this machine. `quorate up` writes them, and other commands read them to find the cluster.
//!
//! ```text
//! DIR/cluster.json                  the runtime file: processes and addresses, while the cluster runs
//! DIR/gateways.json                 the etcd, MQTT and HTTP ports; reused at the next start if free
//! DIR/node-1, DIR/node-2, ...       data
//! DIR/node-1.log, ...               logs
//! DIR/observer-1, observer-1.log    the same for observers
//! DIR/shard-2, shard-3, ...         the additional shards, each laid out like DIR
//! DIR/addresses.json                a shard's addresses, as in the shard map; reused at the next start if free
//! ```
//!
//! With `--temporary`, data and logs are in a temporary directory, which is removed when the cluster stops.

pub mod runtime;
mod process_table;
pub mod process;

use std::path::{Path, PathBuf};

use crate::args::{DATA_DEFAULT, NODES_MAX};
use crate::exit::Failure;

/// A directory with this file belongs to `quorate-ledger up`, and has no cluster.
pub const LEDGER_FILE: &str = "ledger.json";

/// Refuses the directory of a local ledger, which only `quorate-ledger` can use.
pub fn check_no_ledger(dir: &Path) -> Result<(), Failure> {
    if !dir.join(LEDGER_FILE).exists() {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{} contains a ledger, but this command works only with a cluster; see `quorate ledger --help`",
        dir.display()
    )))
}

/// Returns the highest number among the node directories.
pub fn existing_nodes(dir: &Path) -> u32 {
    highest_slot(dir, "node")
}

/// Returns the highest number among the observer directories.
pub fn existing_observers(dir: &Path) -> u32 {
    highest_slot(dir, "observer")
}

/// The directory of a shard of the cluster in `dir`.
pub fn shard_dir(dir: &Path, shard: u32) -> PathBuf {
    if shard == 1 { dir.to_owned() } else { dir.join(format!("shard-{shard}")) }
}

/// Returns the numbers of the shards other than the first that have a directory, in ascending order.
pub fn further_shards(dir: &Path) -> Vec<u32> {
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

/// Returns the `--data` flag that selects this directory, or an empty string for the default directory.
pub fn data_flag(dir: &Path) -> String {
    match dir == Path::new(DATA_DEFAULT) {
        true => String::new(),
        false => format!(" --data {}", dir.display()),
    }
}
