//! The processes and files of a cluster on this machine, as `quorate up` starts it.
//!
//! ```text
//! DIR/cluster.json                  the runtime file: processes and addresses, while the cluster runs
//! DIR/node-1, DIR/node-2, ...       data
//! DIR/node-1.log, ...               logs
//! ```
//!
//! With `--temporary`, data and logs are in a temporary directory, which is removed when the cluster stops.
//!
//! * `runtime`: the runtime file, and the lock on the directory.
//! * `cluster`: supervises all processes; `child`: starts one; `process`: checks and signals one.
//! * `ports`: chooses the ports; `control`: kills, restarts and stops.

pub(crate) mod runtime;
pub(crate) mod cluster;
mod child;
pub(crate) mod process;
pub(crate) mod ports;
pub(crate) mod control;

use std::path::Path;

use crate::args::{DATA_DEFAULT, NODES_MAX};

/// The highest number of a node directory.
pub(crate) fn existing_nodes(dir: &Path) -> u32 {
    let existing = (1..=NODES_MAX).filter(|slot| dir.join(format!("node-{slot}")).is_dir());
    existing.max().unwrap_or(0)
}

/// The flag that names this directory in a command; empty for the default.
pub(crate) fn data_flag(dir: &Path) -> String {
    match dir == Path::new(DATA_DEFAULT) {
        true => String::new(),
        false => format!(" --data {}", dir.display()),
    }
}
