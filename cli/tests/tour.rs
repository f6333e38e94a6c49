//! Runs the README's tour with real processes: it writes, reads, deletes, kills the coordinator and reads again.
//!
//! This test needs nothing but Rust. The other tests of the program are in `testing/system`.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::process::{Command, Output};

/// A local cluster in a directory of its own. The cluster is stopped when this value is dropped.
struct Cluster(tempfile::TempDir);

impl Cluster {
    /// Runs `quorate`, without the variables and the saved contexts of the user who runs the test.
    fn run(&self, arguments: &str) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
        command.env("XDG_CONFIG_HOME", self.0.path());
        command.args(arguments.split(' ')).current_dir(&self.0).output().unwrap()
    }

    /// Runs a command that must succeed, and returns its standard output.
    fn run_ok(&self, arguments: &str) -> String {
        let output = self.run(arguments);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "quorate {arguments}: {said}");
        String::from_utf8(output.stdout).unwrap()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Without `--data`, the command might stop a cluster in a parent directory.
        self.run("down --data .quorate");
    }
}

#[test]
fn the_tour_prints_what_the_readme_shows() {
    let (_, tour) = include_str!("../../README.md").split_once("```console\n").unwrap();
    let (tour, _) = tour.split_once("```").unwrap();
    assert!(tour.contains("$ quorate up kill coordinator\n$ quorate read"), "{tour}");

    let cluster = Cluster(tempfile::tempdir().unwrap());
    cluster.run_ok("up --detach");
    for step in tour.split("$ quorate ").skip(1) {
        let (arguments, shown) = step.split_once('\n').unwrap();
        assert_eq!(cluster.run_ok(arguments), shown, "quorate {arguments}");
    }
}
