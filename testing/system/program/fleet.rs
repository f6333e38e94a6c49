//! Machines that run `quorate serve` on this host, each at its own ports.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};

use serde_json::Value as Json;

use crate::common::{free_pair, quorate, stderr, stdout, wait_until};

/// All processes are killed when it is dropped.
pub(crate) struct Fleet {
    pub(crate) addresses: Vec<String>,
    children: Vec<Option<Child>>,
    dir: tempfile::TempDir,
}

impl Fleet {
    /// Addresses for this many machines. None runs yet.
    pub(crate) fn new(machines: usize) -> Self {
        let addresses = (0..machines).map(|_| format!("127.0.0.1:{}", free_pair())).collect();
        let children = (0..machines).map(|_| None).collect();
        Self { addresses, children, dir: tempfile::tempdir().unwrap() }
    }

    /// A cluster of which every machine has a seat and is a member.
    pub(crate) fn founded(machines: usize) -> Self {
        let mut fleet = Self::new(machines);
        for machine in 0..machines {
            fleet.start(machine, machines, &[]);
        }
        fleet.wait_whole(machines);
        fleet
    }

    /// Starts a machine, with the first `listed` ones in its `--cluster` list.
    pub(crate) fn start(&mut self, machine: usize, listed: usize, more: &[&str]) {
        assert!(self.children[machine].is_none(), "it runs");
        let (list, data) = (self.addresses[..listed].join(","), format!("data-{machine}"));
        let args =
            ["serve", "--cluster", &list, "--listen", &self.addresses[machine], "--data", &data];
        let log = File::options().create(true).append(true).open(self.log_path(machine)).unwrap();
        let child = quorate(self.dir(), &[&args, more].concat()).stderr(log).spawn();
        self.children[machine] = Some(child.unwrap());
    }

    pub(crate) fn kill(&mut self, machine: usize) {
        let mut child = self.children[machine].take().expect("it runs");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub(crate) fn pid(&self, machine: usize) -> u32 {
        self.children[machine].as_ref().expect("it runs").id()
    }

    pub(crate) fn has_ended(&mut self, machine: usize) -> bool {
        self.children[machine].take_if(|child| child.try_wait().unwrap().is_some());
        self.children[machine].is_none()
    }

    /// Returns `None` while the machine runs.
    pub(crate) fn exit_status(&mut self, machine: usize) -> Option<std::process::ExitStatus> {
        self.children[machine].as_mut().expect("it was started").try_wait().unwrap()
    }

    /// Empties the disk of a machine that does not run.
    pub(crate) fn wipe(&self, machine: usize) {
        std::fs::remove_dir_all(self.dir().join(format!("data-{machine}"))).unwrap();
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    fn log_path(&self, machine: usize) -> PathBuf {
        self.dir().join(format!("log-{machine}"))
    }

    pub(crate) fn log(&self, machine: usize) -> String {
        std::fs::read_to_string(self.log_path(machine)).unwrap_or_default()
    }

    /// A command that knows the addresses of all machines.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = quorate(self.dir(), args);
        command.env("QUORATE_SERVER", self.addresses.join(","));
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, args: &[&str]) -> String {
        let output = self.run(args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
        stdout(&output)
    }

    pub(crate) fn status(&self) -> Json {
        serde_json::from_str(&stdout(&self.run(&["status", "--json"]))).unwrap_or_default()
    }

    /// Waits until the cluster has this many members, and may lose as many machines as they allow.
    #[track_caller]
    pub(crate) fn wait_whole(&self, machines: usize) {
        wait_until("all machines take part", || {
            let status = self.status();
            let members = status["members"].as_array().map_or(0, Vec::len);
            status["serves"] == true
                && members == machines
                && status["may_lose"] == (machines - 1) / 2
        });
    }

    /// The machine of the coordinator.
    pub(crate) fn coordinator(&self) -> usize {
        let mut found = None;
        wait_until("there is a coordinator", || {
            // Node ids need not follow the order of the machines, so compare pids.
            let status = self.status();
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            let pid = nodes.find(|node| node["role"] == "coordinator").map(|node| &node["pid"]);
            let is_it = |child: &Child| pid.is_some_and(|pid| *pid == child.id());
            found = self.children.iter().position(|child| child.as_ref().is_some_and(is_it));
            found.is_some()
        });
        found.unwrap()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for machine in 0..self.children.len() {
            if self.children[machine].is_some() {
                self.kill(machine);
            }
            if std::thread::panicking() {
                let log = self.log(machine);
                let lines: Vec<_> = log.lines().collect();
                eprintln!(
                    "--- machine {machine}\n{}",
                    lines[lines.len().saturating_sub(40)..].join("\n")
                );
            }
        }
    }
}
