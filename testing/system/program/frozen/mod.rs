//! Freezes the formats, as `docs/reference/compatibility.md` promises.
//!
//! * [`definitions`]: the source text of everything that is sent or stored, for each version of the protocol.
//! * [`directories`]: the files that each release has written, which this program must still use.
//! * [`older`]: the files of the releases before 2.0.0-rc.2, of which this program uses only the backups.
//!
//! `QUORATE_FREEZE=1` writes the frozen files of this version if they are missing. It never changes an existing file.

mod definitions;
mod directories;
mod older;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use quorate_harness::{Detached, run_ok, succeeds};

use quorate_tidy::root;

/// The keys in every archive, as `list` prints them.
const KEYS: &str = "colour\tgreen\nleased\tyes\norders/1\tbook\norders/2\tlamp\nsize\tlarge\n";

fn frozen_dir() -> PathBuf {
    root().join("testing/system/program/frozen")
}

/// Whether the test is asked to write this frozen file.
fn is_to_freeze(path: &Path) -> bool {
    std::env::var_os("QUORATE_FREEZE").is_some() && !path.exists()
}

fn tar(dir: &Path, options: &[&str], archive: &Path) {
    let mut tar = Command::new("tar");
    succeeds(tar.current_dir(dir).stdin(Stdio::null()).arg("--file").arg(archive).args(options));
}

fn unpack(archive: &Path) -> tempfile::TempDir {
    eprintln!("{}", archive.display());
    let dir = tempfile::tempdir().unwrap();
    tar(dir.path(), &["--extract", "--gzip", "--no-same-owner"], archive);
    dir
}

/// Recovers the backup in `dir` as a new cluster, checks its keys and users, and returns the cluster.
fn check_backup(dir: &Path, keys: &str) -> Detached {
    let cluster = Detached::start(&["--nodes", "1"]);
    let backup = dir.join("backup");
    run_ok(
        cluster.dir(),
        &["recover", "--yes", "--all-shards-lost", "--from", backup.to_str().unwrap()],
    );
    // The backup is of two shards.
    run_ok(cluster.dir(), &["import", backup.to_str().unwrap()]);
    assert_eq!(run_ok(cluster.dir(), &["list"]), keys);
    assert!(run_ok(cluster.dir(), &["user", "list"]).contains("alice"));
    cluster
}

/// Checks the quotas, device limits and cursors of an archive.
fn check_limits(run: impl Fn(&[&str]) -> String) {
    assert!(run(&["quota", "list"]).contains("limited/"));
    assert!(run(&["device", "limit", "old-lamp"]).contains("mqtt/old-lamp/"));
    assert!(run(&["cursor", "list", "--json"]).contains("\"cursor\":\"log\""));
}
