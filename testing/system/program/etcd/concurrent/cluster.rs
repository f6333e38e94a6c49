//! Three processes of Quorate or of etcd.

use std::process::{Command, Stdio};

use quorate_harness::{Fleet, free_pairs, quorate};
use rustix::process::Signal;

pub(super) const MACHINES: usize = 3;

/// A cluster of Quorate or etcd. Dropping it kills all processes.
pub(super) struct Cluster {
    /// The etcd API port of each machine.
    pub(super) ports: [u16; MACHINES],
    commands: [Command; MACHINES],
    fleet: Fleet,
}

impl Cluster {
    pub(super) fn of_quorate() -> Self {
        let fleet = Fleet::new(MACHINES);
        let ports = free_pairs();
        let addresses = &fleet.addresses;
        let commands = std::array::from_fn(|machine| {
            let mut serve = quorate(fleet.dir(), &["serve", "--cluster", &addresses.join(",")]);
            serve.args(["--listen", &addresses[machine], "--data", &format!("data-{machine}")]);
            serve.args(["--etcd", &format!("127.0.0.1:{}", ports[machine])]);
            serve
        });
        Self::started(fleet, ports, commands)
    }

    /// Creates a cluster of etcd.
    pub(super) fn of_etcd() -> Self {
        let fleet = Fleet::new(MACHINES);
        let ports = free_pairs();
        let peers = ports.map(|port| format!("http://127.0.0.1:{}", port + 1));
        let all: Vec<_> = peers.iter().zip(0..).map(|(url, at)| format!("m{at}={url}")).collect();
        let commands = std::array::from_fn(|machine| {
            let client = format!("http://127.0.0.1:{}", ports[machine]);
            let peer = &peers[machine];
            let mut etcd = Command::new("etcd");
            etcd.current_dir(fleet.dir());
            etcd.args(["--name", &format!("m{machine}"), "--initial-cluster", &all.join(",")]);
            etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            etcd.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            etcd.args(["--heartbeat-interval", "50", "--election-timeout", "500", "--pre-vote"]);
            etcd
        });
        Self::started(fleet, ports, commands)
    }

    fn started(fleet: Fleet, ports: [u16; MACHINES], commands: [Command; MACHINES]) -> Self {
        let mut cluster = Self { ports, commands, fleet };
        for machine in 0..MACHINES {
            cluster.commands[machine].stdout(Stdio::null());
            cluster.start(machine);
        }
        cluster
    }

    pub(super) fn start(&mut self, machine: usize) {
        self.fleet.start_command(machine, &mut self.commands[machine]);
    }

    /// Kills a machine. Panics if it has already exited by itself, or if one of its tasks has panicked.
    pub(super) fn kill(&mut self, machine: usize) {
        assert!(!self.fleet.has_ended(machine), "machine {machine} has ended");
        self.fleet.kill(machine);
        let log = self.fleet.log(machine);
        assert_eq!(log.lines().find(|line| line.contains("panicked")), None);
    }

    pub(super) fn signal(&self, machine: usize, signal: Signal) {
        self.fleet.signal(machine, signal);
    }

    pub(super) fn stop(&mut self) {
        for machine in 0..MACHINES {
            self.kill(machine);
        }
    }
}
