//! Hosts and their addresses. `hosts.rs` has a picture.

use std::net::Ipv4Addr;

/// The port of `quorate serve`, `server` and `node`.
pub(crate) const PORT: u16 = 4747;

const MQTT_PORT: u16 = 1_883;

/// The host of the clients and of the proxy.
pub(crate) const HUB: Host = Host(254);

/// A host for clients that lack some routes.
pub(crate) const LAPTOP: Host = Host(200);

/// The subnet of the addresses on which processes behind the proxy listen.
pub(crate) const HIDDEN: [u8; 3] = [10, 77, 1];

/// A host, by the last byte of its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Host(pub(crate) u8);

impl Host {
    pub(crate) fn ip(self) -> String {
        format!("10.77.0.{}", self.0)
    }

    /// The advertised address of the process on this host.
    pub(crate) fn address(self) -> String {
        format!("{}:{PORT}", self.ip())
    }

    /// The address of the MQTT gateway on this host.
    pub(crate) fn mqtt_address(self) -> String {
        format!("{}:{}", self.ip(), MQTT_PORT)
    }

    /// The address on which a process behind the proxy listens.
    pub(crate) fn hidden_ip(self) -> Ipv4Addr {
        let [a, b, c] = HIDDEN;
        Ipv4Addr::new(a, b, c, self.0)
    }
}
