//! Gives each test its own ports.
//!
//! A test program reserves blocks of ports with file locks, and holds the locks until it exits. It hands out each port
//! only once. No other test can therefore take a port before the intended process listens on it, or while that process
//! restarts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::ops::Range;

use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

/// The ports that tests use. The range lies above the fixed ports in the frozen directories, and between the gateways of
/// the second and the third machine of `quorate up`. That command's spare ports and the ephemeral ports are higher.
const PORTS: Range<u16> = 13_000..20_000;

const BLOCK_PORTS: u16 = 100;

/// Two default ports: that of the third server of `quorate up`, and that of the first machine of a local ledger.
/// Holding these two is enough, because each command uses its default ports only if all of them are free. Clients
/// connect to neither port by default.
const DEFAULT_PORTS: [u16; 2] = [quorate_client::DEFAULT_PORT + 4, 4_801];

/// The port blocks that this process has reserved.
struct Reserved {
    locks: Vec<File>,
    /// The ports of the latest block that were not handed out yet.
    unused: Range<u16>,
}

/// Reserves a port and its successor: a machine needs one for its server, and the next for its node.
pub fn free_pair() -> u16 {
    static RESERVED: Mutex<Reserved> = Mutex::new(Reserved { locks: Vec::new(), unused: 0..0 });
    let mut reserved = RESERVED.lock();
    loop {
        if reserved.unused.is_empty() {
            let (first, lock) = lock_block();
            reserved.locks.push(lock);
            reserved.unused = first..first + BLOCK_PORTS;
        }
        let port = reserved.unused.start;
        reserved.unused.start += 2;
        if !has_listener(port) && !has_listener(port + 1) {
            return port;
        }
    }
}

/// Reserves several pairs of ports.
pub fn free_pairs<const N: usize>() -> [u16; N] {
    std::array::from_fn(|_| free_pair())
}

/// Reserves a pair of ports, and returns the loopback address of the first.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_pair())
}

/// Makes local clusters and ledgers choose spare ports, until this process exits.
///
/// Without this, a test could stop its cluster and lose the default ports to another test's cluster.
/// [`executable`](crate::executable) calls this function, so it applies to every test that runs a program.
pub fn hold_default_ports() {
    static HELD: Mutex<BTreeMap<u16, Socket>> = Mutex::new(BTreeMap::new());
    let mut held = HELD.lock();
    for port in DEFAULT_PORTS {
        // Ignore a failure: the port is then held by another program, which has the same effect. The next call tries
        // again.
        if !held.contains_key(&port)
            && let Ok(socket) = listen_shared(port)
        {
            held.insert(port, socket);
        }
    }
}

/// Listens with `SO_REUSEPORT`, so that several test programs can hold the port at once.
fn listen_shared(port: u16) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into())?;
    socket.listen(1)?;
    Ok(socket)
}

/// Locks a block of ports that no other test program holds, and returns its first port.
fn lock_block() -> (u16, File) {
    let mut blocks: Vec<_> = PORTS.step_by(BLOCK_PORTS.into()).collect();
    // Consecutive runs start at different blocks, away from the connections that the last run left behind.
    let start = std::process::id() as usize % blocks.len();
    blocks.rotate_left(start);
    let locked = blocks.into_iter().find_map(|first| {
        let path = std::env::temp_dir().join(format!("quorate-test-ports-{first}.lock"));
        // The file may belong to another user. Read access is enough for a lock.
        let file = File::create_new(&path).or_else(|_| File::open(&path)).ok()?;
        file.try_lock().ok()?;
        Some((first, file))
    });
    locked.expect("a block of ports is free")
}

/// Returns whether a process listens on the port, such as an unrelated program or a leftover from a killed test run.
/// Connects instead of binding, because a child that another thread is spawning would inherit the bound socket and
/// briefly occupy the port.
fn has_listener(port: u16) -> bool {
    TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn no_port_is_handed_out_twice_and_a_reserved_block_cannot_be_locked_again() {
        let ports: BTreeSet<_> = free_pairs::<120>().iter().flat_map(|it| [*it, it + 1]).collect();
        assert_eq!(ports.len(), 240);
        let (first, _lock) = lock_block();
        assert_eq!(ports.range(first..first + BLOCK_PORTS).next(), None);
    }

    #[test]
    fn held_default_ports_are_not_free() {
        hold_default_ports();
        for port in DEFAULT_PORTS {
            assert!(TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_err(), "{port}");
        }
    }
}
