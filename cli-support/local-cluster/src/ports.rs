//! Chooses the ports of a local cluster. Each machine needs two consecutive ports: the first for its server and the
//! second for its node.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::net::TcpListener;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use quorate_cli_io::local::process::lock_file;
use quorate_protocol::view::node_beside;
use rustix::fs::{Mode, OFlags};

use quorate_cli_io::address::OBSERVER_PORT;
use quorate_cli_io::exit::Failure;

/// The ports to try if the default ports are taken. They lie below the ephemeral range, which the system uses for
/// outgoing connections. They also avoid the ports of the gateways, because a gateway could take a machine's port while
/// that machine restarts.
pub(crate) const PORTS: std::ops::Range<u16> = 23_000..31_000;

/// The maximum number of these ports to try.
const ATTEMPTS_MAX: usize = 1_000;

/// Takes the lock that lets only one of this user's clusters choose ports at a time. Hold it until the processes
/// listen. Returns `None` if locking fails. The caller can continue anyway: at worst, a port is taken and the start
/// fails.
pub async fn lock() -> Option<File> {
    lock_file(&shared_file("lock")).await.ok()
}

fn shared_file(extension: &str) -> PathBuf {
    let user = rustix::process::getuid().as_raw();
    std::env::temp_dir().join(format!("quorate-ports-{user}.{extension}"))
}

/// Chooses an address for each server. Prefers the server's previous address, then a default port, then a spare port.
/// The default ports are used only if all of them are free. If any is taken, the free ones may belong to the stopped
/// machines of another cluster.
pub fn choose(
    nodes: u32,
    before: &BTreeMap<u32, String>,
) -> Result<BTreeMap<u32, String>, Failure> {
    let default =
        |slot: u32| at(quorate_client::DEFAULT_PORT + 2 * (u16::try_from(slot).unwrap_or(1) - 1));
    let defaults_free = (1..=nodes.max(3)).all(|slot| is_free(&default(slot)));
    let mut chosen: BTreeMap<u32, String> = BTreeMap::new();
    for slot in 1..=nodes {
        let first = before.get(&slot).cloned().into_iter();
        let first = first.chain(defaults_free.then(|| default(slot)));
        let others = std::iter::repeat_with(spare).take(ATTEMPTS_MAX).map(at);
        let found =
            first.chain(others).find(|at| !chosen.values().any(|it| it == at) && is_free(at));
        let found = found.ok_or_else(|| {
            Failure::unavailable("cannot find two consecutive free ports on 127.0.0.1")
        })?;
        chosen.insert(slot, found);
    }
    if before.is_empty() {
        // Nodes get their numbers in the order of the sorted `--cluster` list. Sort, so that n1 is in `node-1`.
        let mut sorted: Vec<_> = chosen.values().cloned().collect();
        sorted.sort();
        chosen = (1..).zip(sorted).collect();
    }
    Ok(chosen)
}

/// Chooses the address of an observer: its previous address, else a default port if the machines use the default ports,
/// else a spare port.
pub fn for_observer(
    slot: u32,
    before: Option<String>,
    machines: &[String],
) -> Result<String, Failure> {
    let has_defaults = machines.contains(&at(quorate_client::DEFAULT_PORT));
    let default = has_defaults.then(|| at(OBSERVER_PORT + u16::try_from(slot).unwrap_or(1) - 1));
    let others = std::iter::repeat_with(spare).take(ATTEMPTS_MAX).map(at);
    // Skip the ports of machines that are down, which need them again when they restart.
    let is_free = |at: &String| !machines.contains(at) && can_bind(at);
    let found = before.into_iter().chain(default).chain(others).find(is_free);
    found.ok_or_else(|| Failure::unavailable("cannot find a free port on 127.0.0.1"))
}

/// Chooses one address per machine: consecutive ports from `first` if all are free, otherwise spare ports.
pub fn one_each(first: u16, machines: u32) -> Result<Vec<String>, Failure> {
    let defaults = (first..).take(machines as usize);
    if defaults.clone().all(is_port_free) {
        return Ok(defaults.map(at).collect());
    }
    let mut chosen = BTreeSet::new();
    for port in std::iter::repeat_with(spare).take(ATTEMPTS_MAX).filter(|it| is_port_free(*it)) {
        chosen.insert(at(port));
        if chosen.len() == machines as usize {
            return Ok(chosen.into_iter().collect());
        }
    }
    Err(Failure::unavailable("cannot find enough free ports on 127.0.0.1"))
}

fn at(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

/// Returns a port of [`PORTS`]. This user's clusters take them in turn, because a free port may belong to a stopped machine.
/// Its cluster keeps calling it, and a machine that is called refuses to found another cluster.
fn spare() -> u16 {
    next_in_turn(&shared_file("last")).unwrap_or_else(|_| random())
}

fn next_in_turn(path: &Path) -> io::Result<u16> {
    // Other users can write to the directory, so follow no link.
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut file = File::from(rustix::fs::open(path, flags, Mode::RUSR | Mode::WUSR)?);
    file.try_lock()?;
    let mut bytes = [0; 2];
    let last = if file.metadata()?.len() == 2 {
        file.read_exact(&mut bytes)?;
        u16::from_le_bytes(bytes)
    } else {
        random()
    };
    let next = Some((last & !1).saturating_add(2)).filter(|it| PORTS.contains(it));
    let next = next.unwrap_or(PORTS.start);
    file.write_all_at(&next.to_le_bytes(), 0)?;
    Ok(next)
}

fn random() -> u16 {
    let mut bytes = [0; 2];
    getrandom::fill(&mut bytes).expect("the system gives out randomness");
    let span = PORTS.end - PORTS.start;
    // Use an even port, so that the port pairs of two machines never overlap.
    (PORTS.start + u16::from_le_bytes(bytes) % span) & !1
}

/// Returns whether a server's port and the following port, for its node, are both free.
pub fn is_free(server: &str) -> bool {
    can_bind(server) && node_beside(server).is_some_and(|node| can_bind(&node))
}

pub(crate) fn is_port_free(port: u16) -> bool {
    can_bind(&at(port))
}

fn can_bind(address: &str) -> bool {
    TcpListener::bind(address).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_comes_again_before_all_others() {
        let dir = tempfile::tempdir().unwrap();
        let turns = PORTS.step_by(2).map(|_| next_in_turn(&dir.path().join("last")).unwrap());
        assert_eq!(BTreeSet::from_iter(turns), BTreeSet::from_iter(PORTS.step_by(2)));
    }

    #[test]
    fn no_two_machines_share_a_port_and_taken_ones_are_left_out() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let taken = listener.local_addr().unwrap().to_string();
        let before = BTreeMap::from([(1, taken.clone()), (2, at(random()))]);
        let chosen = choose(10, &before).unwrap();
        let all: std::collections::BTreeSet<_> =
            chosen.values().flat_map(|at| [at.clone(), node_beside(at).unwrap()]).collect();
        assert_eq!(all.len(), 20, "{chosen:?}");
        assert!(!all.contains(&taken), "{chosen:?}");
    }
}
