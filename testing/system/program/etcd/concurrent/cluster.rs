//! Three processes of Quorate or of etcd.

use std::fs::{self, File};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::common::{free_pairs, quorate};

pub(super) const MACHINES: usize = 3;

/// All processes are killed when it is dropped.
pub(super) struct Cluster {
    /// Those of the etcd API.
    pub(super) ports: [u16; MACHINES],
    commands: [Command; MACHINES],
    children: [Option<Child>; MACHINES],
    dir: TempDir,
}

impl Cluster {
    pub(super) fn of_quorate() -> Self {
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_pairs());
        let addresses = free_pairs::<MACHINES>().map(|port| format!("127.0.0.1:{port}"));
        let commands = std::array::from_fn(|machine| {
            let mut serve = quorate(dir.path(), &["serve", "--cluster", &addresses.join(",")]);
            serve.args(["--listen", &addresses[machine], "--data", &format!("data-{machine}")]);
            serve.args(["--etcd", &format!("127.0.0.1:{}", ports[machine])]);
            serve
        });
        Self::started(dir, ports, commands)
    }

    /// `None` if there is no etcd.
    pub(super) fn of_etcd() -> Option<Self> {
        Command::new("etcd").arg("--version").output().ok()?;
        let (dir, ports) = (tempfile::tempdir().unwrap(), free_pairs());
        let peers = ports.map(|port| format!("http://127.0.0.1:{}", port + 1));
        let all: Vec<_> = peers.iter().zip(0..).map(|(url, at)| format!("m{at}={url}")).collect();
        let commands = std::array::from_fn(|machine| {
            let (client, peer) = (format!("http://127.0.0.1:{}", ports[machine]), &peers[machine]);
            let mut etcd = Command::new("etcd");
            etcd.current_dir(dir.path());
            etcd.args(["--name", &format!("m{machine}"), "--initial-cluster", &all.join(",")]);
            etcd.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
            etcd.args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]);
            etcd.args(["--heartbeat-interval", "50", "--election-timeout", "500", "--pre-vote"]);
            etcd
        });
        Some(Self::started(dir, ports, commands))
    }

    fn started(dir: TempDir, ports: [u16; MACHINES], commands: [Command; MACHINES]) -> Self {
        let mut cluster = Self { ports, commands, children: Default::default(), dir };
        for machine in 0..MACHINES {
            let log = File::create(cluster.dir.path().join(format!("log-{machine}"))).unwrap();
            cluster.commands[machine].stdout(Stdio::null()).stderr(log);
            cluster.start(machine);
        }
        cluster
    }

    pub(super) fn start(&mut self, machine: usize) {
        assert!(self.children[machine].is_none(), "it runs");
        self.children[machine] = Some(self.commands[machine].spawn().unwrap());
    }

    /// Fails if the machine has ended by itself, or if one of its tasks has panicked.
    pub(super) fn kill(&mut self, machine: usize) {
        let mut child = self.children[machine].take().expect("it runs");
        let ended = child.try_wait().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(ended, None, "machine {machine} has ended");
        let log = self.log(machine);
        assert_eq!(log.lines().find(|line| line.contains("panicked")), None);
    }

    pub(super) fn signal(&self, machine: usize, signal: Signal) {
        let child = self.children[machine].as_ref().expect("it runs");
        kill_process(Pid::from_child(child), signal).unwrap();
    }

    pub(super) fn stop(&mut self) {
        for machine in 0..MACHINES {
            self.kill(machine);
        }
    }

    fn log(&self, machine: usize) -> String {
        fs::read_to_string(self.dir.path().join(format!("log-{machine}"))).unwrap_or_default()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().flatten() {
            let _ = child.kill();
            let _ = child.wait();
        }
        for machine in (0..MACHINES).filter(|_| std::thread::panicking()) {
            let log = self.log(machine);
            let lines: Vec<_> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(20)..];
            eprintln!("--- machine {machine}\n{}", last.join("\n"));
        }
    }
}
