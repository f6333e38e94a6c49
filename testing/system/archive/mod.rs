//! The archive, in a real S3 server and in a directory.
//!
//! * [`commands`]: the commands that read an archive, and the mistakes of an operator.
//! * [`disasters`]: lost and rolled back disks, and states of the past.
//! * [`faults`]: a bucket that fails, and damaged objects.

mod commands;
mod disasters;
mod faults;

use std::path::PathBuf;
use std::time::Duration;

use quorate_harness::s3::{BUCKET, S3};
use quorate_harness::{Fleet, has_finding, stderr, stdout, wait_until};
use serde_json::Value as Json;

/// The time between two segments, unless a test needs the default.
const INTERVAL: Duration = Duration::from_millis(200);

/// Machines with an archive. The archive's options are in their environment, as the package sets them.
struct Archived {
    fleet: Fleet,
    url: String,
}

impl Archived {
    /// Prepares machines without starting them. Without a server, the archive is a directory.
    fn new(machines: usize, s3: Option<&S3>) -> Self {
        let mut fleet = Fleet::new(machines);
        let key = fleet.dir().join("archive.key");
        std::fs::write(&key, "a secret that is long enough for an archive\n").unwrap();
        std::fs::create_dir(fleet.dir().join("archive")).unwrap();
        let url = match s3 {
            Some(_) => format!("s3://{BUCKET}/prod"),
            None => format!("file://{}/archive", fleet.dir().display()),
        };
        fleet.env = s3.map(S3::env).unwrap_or_default();
        fleet.env.extend([
            ("QUORATE_ARCHIVE", url.clone()),
            ("QUORATE_ARCHIVE_KEEP", "1d".to_owned()),
            ("QUORATE_ARCHIVE_KEY", key.display().to_string()),
            ("QUORATE_ARCHIVE_INTERVAL", format!("{}ms", INTERVAL.as_millis())),
        ]);
        Self { fleet, url }
    }

    fn founded(machines: usize, s3: Option<&S3>) -> Self {
        let mut all = Self::new(machines, s3);
        all.start_all();
        all.fleet.wait_whole(machines);
        all
    }

    fn machines(&self) -> std::ops::Range<usize> {
        0..self.fleet.addresses.len()
    }

    fn start(&mut self, machine: usize, more: &[&str]) {
        self.fleet.start(machine, self.machines().end, more);
    }

    fn start_all(&mut self) {
        self.machines().for_each(|machine| self.start(machine, &[]));
    }

    fn kill_all(&mut self) {
        self.machines().for_each(|machine| self.fleet.kill(machine));
    }

    /// Kills all machines, deletes their disks, and starts them again.
    fn lose_all(&mut self) {
        self.kill_all();
        self.machines().for_each(|machine| self.fleet.wipe(machine));
        self.start_all();
    }

    /// Runs a command, in which `URL` stands for the archive. Returns all its output.
    #[track_caller]
    fn expect(&self, line: &str, code: i32, text: &str) -> String {
        let line = line.replace("URL", &self.url);
        let output = self.fleet.run(&Vec::from_iter(line.split(' ')));
        let said = stdout(&output) + &stderr(&output);
        assert!(
            output.status.code() == Some(code) && said.contains(text),
            "{line}: {}: {said}",
            output.status
        );
        said
    }

    /// Returns the revision of the write.
    fn write(&self, key: &str, value: &str) -> u64 {
        let written: Json =
            serde_json::from_str(&self.fleet.run_ok(&["write", key, value, "--json"])).unwrap();
        written["revision"].as_u64().unwrap()
    }

    /// Writes a key, and waits until it can be restored.
    fn archive(&self, key: &str, value: &str) -> u64 {
        let revision = self.write(key, value);
        self.wait_for(revision);
        revision
    }

    fn wait_for(&self, revision: u64) {
        let read =
            ["export", "-", "--prefix", "none", "--from", &self.url, "--at", &revision.to_string()];
        wait_until("the archive has the write", || self.fleet.run(&read).status.success());
    }

    #[track_caller]
    fn wait_for_finding(&self, code: &str, text: &str) {
        wait_until(&format!("status reports {code}: {text}"), || {
            let status = self.fleet.status();
            has_finding(&status, code) && status["findings"].to_string().contains(text)
        });
    }

    fn cluster(&self) -> String {
        self.fleet.status()["cluster"].as_str().unwrap().to_owned()
    }

    /// Returns the files of a cluster's `snapshots` or `segments`, the oldest first.
    fn objects(&self, cluster: &str, kind: &str) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.fleet.dir().join("archive").join(cluster).join(kind));
        let mut all: Vec<_> = files.into_iter().flatten().map(|it| it.unwrap().path()).collect();
        all.retain(|path| !path.to_string_lossy().contains('#'));
        all.sort();
        all
    }
}
