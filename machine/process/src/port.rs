//! Listening sockets and their addresses.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs as _};

use crate::error::Error;

/// The listen backlog: the number of connections that the operating system queues until they are accepted.
const BACKLOG: i32 = 1_024;

/// An open port. It belongs to no runtime yet, so it can move to another thread.
#[derive(Debug)]
pub struct Port {
    listener: TcpListener,
    pub bound: SocketAddr,
}

impl Port {
    /// Listens on an address. An error message refers to `flag` as the option that sets the address.
    pub fn open(address: &str, flag: &str) -> Result<Self, Error> {
        let open = || {
            let listener = TcpListener::bind(address)?;
            listener.set_nonblocking(true)?;
            // The standard library's backlog is too short when many clients reconnect at once.
            socket2::SockRef::from(&listener).listen(BACKLOG)?;
            Ok(Self { bound: listener.local_addr()?, listener })
        };
        open().map_err(|error: io::Error| {
            Error::Config(format!(
                "cannot listen on {address}: {error}; choose another address with {flag} HOST:PORT"
            ))
        })
    }

    /// Registers the port with the current runtime.
    pub fn into_listener(self) -> Result<tokio::net::TcpListener, Error> {
        tokio::net::TcpListener::from_std(self.listener).map_err(Error::unavailable)
    }
}

/// Returns whether an address is unreachable from other machines. This is also true for an invalid address, which
/// [`Port::open`] reports.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    address.to_socket_addrs().into_iter().flatten().all(|at| at.ip().is_loopback())
}

/// Returns the address at which this host reaches a port. That is loopback, if the port listens on a wildcard.
#[must_use]
pub fn loopback_for_wildcard(address: SocketAddr) -> SocketAddr {
    match address.ip() {
        ip if !ip.is_unspecified() => address,
        IpAddr::V4(_) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        IpAddr::V6(_) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    }
}

/// Adds a port to an address that has none. A bare port number means that port on 127.0.0.1.
#[must_use]
pub fn with_port(address: &str, port: u16) -> String {
    if address.parse::<u16>().is_ok_and(|port| port > 0) {
        return format!("127.0.0.1:{address}");
    }
    if let Ok(ip) = address.trim_matches(['[', ']']).parse::<Ipv6Addr>() {
        return format!("[{ip}]:{port}");
    }
    if address.contains(':') { address.to_owned() } else { format!("{address}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_port_is_added() {
        let table = [
            ("127.0.0.1", "127.0.0.1:9"),
            ("1883", "127.0.0.1:1883"),
            ("127.0.0.1:5", "127.0.0.1:5"),
            ("host", "host:9"),
            ("::1", "[::1]:9"),
            ("[::1]", "[::1]:9"),
            ("[::1]:5", "[::1]:5"),
        ];
        for (address, meant) in table {
            assert_eq!(with_port(address, 9), meant);
        }
    }
}
