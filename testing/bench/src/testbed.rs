//! The testbed: the scratch directory, the `quorate` program, and free ports.

use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The scratch directory, and the program to measure.
#[derive(Clone, Debug)]
pub(crate) struct Testbed {
    scratch: PathBuf,
    quorate: PathBuf,
}

impl Testbed {
    pub(crate) fn new(scratch: &Path, quorate: &Path) -> Result<Self> {
        fs::create_dir_all(scratch).with_context(|| format!("making {}", scratch.display()))?;
        let scratch = scratch.canonicalize()?;
        let quorate = quorate.canonicalize().with_context(|| format!("{}", quorate.display()))?;
        Ok(Self { scratch, quorate })
    }

    pub(crate) fn scratch(&self) -> &Path {
        &self.scratch
    }

    pub(crate) fn quorate(&self) -> &Path {
        &self.quorate
    }

    /// Creates an empty directory in the scratch directory, or empties it.
    pub(crate) fn empty_dir(&self, name: &str) -> Result<PathBuf> {
        let dir = self.scratch.join(name);
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// Records a started process, so that `testing/bench/run` can kill it if this run is cut off.
    pub(crate) fn record_pid(&self, pid: u32) -> Result<()> {
        let path = self.scratch.join("pids");
        let mut file = fs::OpenOptions::new().create(true).append(true).open(path)?;
        writeln!(file, "{pid}")?;
        Ok(())
    }
}

/// Finds pairs of consecutive free ports on loopback, and returns the first port of each pair. `quorate serve` listens
/// on both ports of a pair.
pub(crate) fn free_pairs(count: usize) -> Result<Vec<u16>> {
    let mut bound = Vec::new();
    while bound.len() < count {
        let first = TcpListener::bind("127.0.0.1:0")?;
        let port = first.local_addr()?.port();
        let next = port.checked_add(1).and_then(|next| TcpListener::bind(("127.0.0.1", next)).ok());
        bound.extend(next.map(|next| (port, first, next)));
    }
    Ok(bound.iter().map(|(port, ..)| *port).collect())
}

/// Finds free ports on loopback.
pub(crate) fn free_ports(count: usize) -> Result<Vec<u16>> {
    let bound: Vec<_> =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<Result<_, _>>()?;
    bound.iter().map(|listener| Ok(listener.local_addr()?.port())).collect()
}
