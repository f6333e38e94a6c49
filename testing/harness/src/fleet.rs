//! Machines that run `quorate serve` on this host, each at its own ports.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, ExitStatus, Output};

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::daemon::Daemon;
use crate::ports::free_address;
use crate::program::{quorate, stdout, succeeds};
use crate::wait::wait_until;

/// A cluster in a directory of its own. Machines are numbered from 0, and keep their addresses over restarts.
/// All processes are killed when it is dropped.
///
/// As an operator would, the fleet runs `quorate init` when all machines of a `--cluster` list have started for the first time.
pub struct Fleet {
    pub addresses: Vec<String>,
    /// Environment variables for the machines and the commands.
    pub env: Vec<(&'static str, String)>,
    /// Set this to false to keep the machines waiting for `quorate init`.
    pub runs_init: bool,
    /// The `--cluster` list with which each address was first started.
    first_lists: BTreeMap<String, String>,
    machines: Vec<Daemon>,
    /// The last field, so that it is dropped after the processes.
    dir: tempfile::TempDir,
}

impl Fleet {
    /// Reserves addresses for the given number of machines, without starting any.
    pub fn new(machines: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addresses = (0..machines).map(|_| free_address()).collect();
        let logs = (0..machines).map(|machine| dir.path().join(format!("log-{machine}")));
        Self {
            addresses,
            env: Vec::new(),
            runs_init: true,
            first_lists: BTreeMap::new(),
            machines: logs.map(Daemon::new).collect(),
            dir,
        }
    }

    /// Starts a cluster in which every machine votes in the registry and is a member.
    pub fn founded(machines: usize) -> Self {
        let mut fleet = Self::new(machines);
        for machine in 0..machines {
            fleet.start(machine, machines, &[]);
        }
        fleet.wait_whole(machines);
        fleet
    }

    /// Starts a machine. Its `--cluster` list contains the first `listed` machines.
    pub fn start(&mut self, machine: usize, listed: usize, more: &[&str]) {
        let list = self.addresses[..listed].join(",");
        let data = format!("data-{machine}");
        let args =
            ["serve", "--cluster", &list, "--listen", &self.addresses[machine], "--data", &data];
        let mut serve = quorate(self.dir(), &[&args, more].concat());
        self.start_command(machine, serve.envs(self.env.clone()));
    }

    /// Starts a machine with a custom command line.
    pub fn start_command(&mut self, machine: usize, command: &mut Command) {
        self.machines[machine].start(command);
        let option = |name: &str| {
            let value = command.get_args().skip_while(|it| *it != name).nth(1);
            value.and_then(|it| it.to_str())
        };
        let address = &self.addresses[machine];
        if self.first_lists.contains_key(address) {
            return;
        }
        let list = option("--cluster").unwrap_or_default();
        self.first_lists.insert(address.clone(), list.to_owned());
        let has_started = |at| self.first_lists.get(at).is_some_and(|it| it == list);
        let is_last = list.split(',').any(|it| it == address) && list.split(',').all(has_started);
        if is_last && self.runs_init {
            let mut init = self.command(&["init", address, "--timeout", "60s"]);
            succeeds(init.args(option("--tls").into_iter().flat_map(|dir| ["--tls", dir])));
        }
    }

    pub fn signal(&self, machine: usize, signal: Signal) {
        self.machines[machine].process().signal(signal);
    }

    /// Freezes a machine, and waits until every thread has stopped.
    pub async fn pause(&self, machine: usize) {
        self.machines[machine].process().pause().await;
    }

    pub fn kill(&mut self, machine: usize) {
        self.machines[machine].kill();
    }

    pub fn pid(&self, machine: usize) -> u32 {
        self.machines[machine].process().pid()
    }

    pub fn has_ended(&mut self, machine: usize) -> bool {
        self.machines[machine].has_ended()
    }

    /// Returns `None` while the machine runs.
    pub fn exit_status(&mut self, machine: usize) -> Option<ExitStatus> {
        self.machines[machine].process_mut().exit()
    }

    /// Returns the data directory of a machine.
    pub fn data(&self, machine: usize) -> std::path::PathBuf {
        self.dir().join(format!("data-{machine}"))
    }

    /// Empties the disk of a machine that does not run.
    pub fn wipe(&self, machine: usize) {
        std::fs::remove_dir_all(self.data(machine)).unwrap();
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub fn log(&self, machine: usize) -> String {
        self.machines[machine].log()
    }

    /// A command that knows the addresses of all machines.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = quorate(self.dir(), args);
        command.env("QUORATE_SERVER", self.addresses.join(",")).envs(self.env.clone());
        command
    }

    pub fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> String {
        succeeds(&mut self.command(args))
    }

    pub fn status(&self) -> Json {
        serde_json::from_str(&stdout(&self.run(&["status", "--json"]))).unwrap_or_default()
    }

    /// Waits until the cluster has `machines` members, and tolerates as many failures as that size allows.
    #[track_caller]
    pub fn wait_whole(&self, machines: usize) {
        wait_until("all machines take part", || {
            let status = self.status();
            let members = status["members"].as_array().map_or(0, Vec::len);
            status["serves"] == true
                && members == machines
                && status["may_lose"] == (machines - 1) / 2
                && !crate::program::has_finding(&status, "node_catching_up")
        });
    }

    /// Returns the running machine whose process id is `pid`, as reported by [`status`](Self::status).
    pub fn machine_of(&self, pid: &Json) -> Option<usize> {
        self.machines.iter().position(|it| it.is_started() && *pid == it.process().pid())
    }

    /// The machine of the coordinator.
    pub fn coordinator(&self) -> usize {
        let mut found = None;
        wait_until("there is a coordinator", || {
            // Node ids need not follow the order of the machines, so compare pids.
            let status = self.status();
            let mut nodes = status["nodes"].as_array().into_iter().flatten();
            let pid = nodes.find(|node| node["role"] == "coordinator").map(|node| &node["pid"]);
            found = pid.and_then(|pid| self.machine_of(pid));
            found.is_some()
        });
        found.unwrap()
    }
}
