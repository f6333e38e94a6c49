//! The runtime file of a local cluster: its processes and their addresses.
//!
//! `DIR/cluster.json` exists while a cluster runs. `quorate up` writes it. `down`, `up kill`, `up restart` and all
//! commands that look for a cluster read it.
//!
//! The directory itself is locked. The machines inherit the lock, so the directory stays locked until the last one
//! ends, even if `quorate up` was killed or has detached.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use quorate_protocol::ids::NodeId;
use rustix::io::FdFlags;
use serde::{Deserialize, Serialize};

use super::process::Process;
use crate::exit::Failure;

const FILE: &str = "cluster.json";

/// Incremented when the meaning of a field changes.
const FORMAT: u32 = 2;

/// A running cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuntimeFile {
    pub format: u32,
    /// The `quorate up` that supervises the processes; `None` after `--detach`.
    pub supervisor: Option<Process>,
    /// The temporary directory, if the cluster has one.
    pub scratch: Option<PathBuf>,
    /// The log level. It is saved together with the trace directory, so that restarted machines use the same values.
    pub log: String,
    pub trace: Option<PathBuf>,
    /// The `--cluster` list of all machines.
    pub servers: Vec<String>,
    pub nodes: Vec<MachineEntry>,
    #[serde(default)]
    pub observers: Vec<ObserverEntry>,
    /// The number of the shard's directory, if this cluster is a shard other than the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// The simulated Byzantine faults of a ledger's machines, by slot.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub lies: BTreeMap<u32, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObserverEntry {
    /// The number of the observer's directory: observer-1, observer-2, ...
    pub slot: u32,
    pub address: String,
    pub process: Process,
}

/// A machine: a server and a node in one process.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineEntry {
    /// The number of the machine's directory: node-1, node-2, ...
    pub slot: u32,
    /// The node id, once the node has registered.
    pub id: Option<NodeId>,
    /// The address of the machine's node.
    pub address: String,
    /// The address of the machine's server.
    pub server: String,
    pub process: Process,
}

impl RuntimeFile {
    /// Creates the runtime data for a cluster that this process is about to start.
    pub fn new(log: &str, trace: Option<&Path>) -> Result<Self, Failure> {
        let trace = trace.map(std::path::absolute).transpose();
        Ok(Self {
            format: FORMAT,
            supervisor: Some(Process::current()),
            scratch: None,
            log: log.to_owned(),
            trace: trace.map_err(|error| Failure::usage(format!("cannot use --trace: {error}")))?,
            servers: Vec::new(),
            nodes: Vec::new(),
            observers: Vec::new(),
            shard: None,
            lies: BTreeMap::new(),
        })
    }

    /// Reads the runtime file in `dir`; `None` if there is none.
    pub fn read(dir: &Path) -> Result<Option<Self>, Failure> {
        let path = dir.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if is_absent(&error) => return Ok(None),
            Err(error) => {
                return Err(Failure::usage(format!("cannot read {}: {error}", path.display())));
            }
        };
        let wrong = |why: String| {
            Failure::usage(format!(
                "{} is not a valid runtime file for this release ({why}); if no cluster is running in \
                 that directory, delete the file",
                path.display()
            ))
        };
        let read: Self = serde_json::from_str(&text).map_err(|error| wrong(error.to_string()))?;
        match read.format {
            FORMAT => Ok(Some(read)),
            other => Err(wrong(format!("found format {other}, expected {FORMAT}"))),
        }
    }

    /// Replaces the file atomically.
    pub fn write(&self, dir: &Path) -> Result<(), Failure> {
        let next = dir.join(format!("{FILE}.new"));
        std::fs::write(&next, serde_json::to_string_pretty(self).expect("plain data"))
            .and_then(|()| std::fs::rename(&next, dir.join(FILE)))
            .map_err(Failure::cannot(format!("write {}", dir.join(FILE).display())))
    }

    /// Removes the file, after the cluster has stopped.
    pub fn remove(dir: &Path) -> Result<(), Failure> {
        match std::fs::remove_file(dir.join(FILE)) {
            Err(error) if !is_absent(&error) => {
                Err(Failure::cannot("remove the runtime file")(error))
            }
            _ => Ok(()),
        }
    }

    /// The addresses of all servers, for clients to connect to.
    pub fn addresses(&self) -> Vec<String> {
        let nodes: Vec<_> = self.nodes.iter().map(|node| node.server.clone()).collect();
        // Before the first machine has started, only the planned addresses are known.
        if nodes.is_empty() { self.servers.clone() } else { nodes }
    }

    /// Returns whether any process of the cluster is running. A killed cluster leaves its runtime file behind.
    pub fn is_running(&self) -> bool {
        self.processes().chain(&self.supervisor).any(Process::is_alive)
    }

    /// All processes except the supervisor.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        let observers = self.observers.iter().map(|observer| &observer.process);
        self.nodes.iter().map(|node| &node.process).chain(observers)
    }
}

/// The lock on a cluster's directory. Child processes inherit it until [`Lock::close_on_exec`].
#[derive(Debug)]
pub struct Lock(OwnedFd);

impl Lock {
    /// Takes the lock. Fails if a cluster runs in `dir`.
    pub fn take(dir: &Path) -> Result<Self, Failure> {
        let cannot = |error: io::Error| {
            Failure::usage(format!(
                "cannot use {}: {error}; choose another directory with --data DIR",
                dir.display()
            ))
        };
        std::fs::create_dir_all(dir).map_err(cannot)?;
        let handle = File::open(dir).map_err(cannot)?;
        let inherited = rustix::io::dup(&handle).map_err(|error| cannot(error.into()))?;
        if !quorate_disk::lock(&handle).map_err(cannot)? {
            return Err(in_use(dir));
        }
        // The lock alone does not prove that no cluster is running, because restarted machines do not inherit it. Check
        // the runtime file too.
        let runs = RuntimeFile::read(dir)?.is_some_and(|runtime| runtime.is_running());
        if runs { Err(in_use(dir)) } else { Ok(Self(inherited)) }
    }

    /// Stops later child processes from inheriting the lock. This matters for processes started by shell commands,
    /// which can outlive the cluster.
    pub fn close_on_exec(&self) {
        rustix::io::fcntl_setfd(&self.0, FdFlags::CLOEXEC).expect("the descriptor is open");
    }
}

fn in_use(dir: &Path) -> Failure {
    let runtime = RuntimeFile::read(dir).ok().flatten();
    let pid = runtime.as_ref().and_then(|runtime| {
        let mut all = runtime.supervisor.iter().chain(runtime.processes());
        all.find(|process| process.is_alive()).map(|process| process.pid)
    });
    let who = pid.map(|pid| format!(" (process {pid})")).unwrap_or_default();
    let flag = super::data_flag(dir);
    Failure::usage(format!(
        "a cluster is already running in {}{who}; connect to it with `quorate shell`, start a stopped \
         machine with `quorate up restart NUMBER{flag}`, or stop the cluster with `quorate down{flag}`",
        dir.display()
    ))
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exit::Code;

    #[test]
    fn an_invalid_runtime_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        for text in ["{", "{}", r#"{"format": 1}"#] {
            std::fs::write(dir.path().join(FILE), text).unwrap();
            assert!(RuntimeFile::read(dir.path()).unwrap_err().is(Code::Usage));
        }
    }

    #[test]
    fn a_directory_is_locked_once() {
        let dir = tempfile::tempdir().unwrap();
        let lock = Lock::take(dir.path()).unwrap();
        let Err(failure) = Lock::take(dir.path()) else { panic!("it was locked twice") };
        assert!(failure.to_string().contains("quorate down"), "{failure}");
        drop(lock);
        drop(Lock::take(dir.path()).unwrap());
    }
}
