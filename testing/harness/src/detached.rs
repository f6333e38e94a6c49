//! A local cluster that `quorate up` manages.

use std::path::Path;

use serde_json::Value as Json;

use crate::program::{quorate, run_ok, stderr};

/// A detached cluster that is stopped when dropped.
pub struct Detached(tempfile::TempDir);

impl Detached {
    pub fn start(args: &[&str]) -> Self {
        Self::start_in(tempfile::tempdir().unwrap(), args)
    }

    /// Starts a cluster, and also returns the standard error output of `quorate up`.
    pub fn start_and_listen(args: &[&str]) -> (Self, String) {
        let cluster = Self(tempfile::tempdir().unwrap());
        let up = quorate(cluster.dir(), &[&["up", "--detach"], args].concat()).output().unwrap();
        assert!(up.status.success(), "{}", stderr(&up));
        (cluster, stderr(&up))
    }

    pub fn start_in(dir: tempfile::TempDir, args: &[&str]) -> Self {
        let cluster = Self(dir);
        run_ok(cluster.dir(), &[&["up", "--detach"], args].concat());
        cluster
    }

    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Stops the cluster, and returns its directory.
    pub fn stop(mut self) -> tempfile::TempDir {
        run_ok(self.dir(), &["down"]);
        std::mem::replace(&mut self.0, tempfile::tempdir().unwrap())
    }
}

impl Drop for Detached {
    fn drop(&mut self) {
        // Without `--data`, the command might stop a cluster in a parent directory.
        let _ = quorate(self.dir(), &["down", "--data", ".quorate"]).output();
    }
}

/// The runtime file of `quorate up`, if a cluster runs.
pub fn runtime(dir: &Path) -> Option<Json> {
    let text = std::fs::read_to_string(dir.join(".quorate/cluster.json")).ok()?;
    serde_json::from_str(&text).ok()
}

/// The pids in the runtime file.
pub fn pids(dir: &Path) -> Vec<u32> {
    let runtime = runtime(dir).expect("a cluster runs");
    let all = runtime["nodes"].as_array().unwrap().iter();
    all.map(|entry| u32::try_from(entry["process"]["pid"].as_u64().unwrap()).unwrap()).collect()
}
