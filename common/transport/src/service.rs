//! The services. Each connection is for one of them.

use std::fmt;

/// The service that a connection is for. Each service has its own connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Service {
    /// A service that this release does not know. No process serves it.
    Unknown = 0,
    /// [`rpc::registry`](quorate_protocol::rpc::registry), at the server.
    Registry = 1,
    /// [`rpc::appoint`](quorate_protocol::rpc::appoint), from the server to nodes.
    Appoint = 2,
    /// [`rpc::replica`](quorate_protocol::rpc::replica), from the coordinator to nodes.
    Replica = 3,
    /// [`rpc::bulk`](quorate_protocol::rpc::bulk), between nodes.
    Bulk = 4,
    /// [`rpc::heartbeat`](quorate_protocol::rpc::heartbeat), between nodes.
    Heartbeat = 5,
    /// [`rpc::kv`](quorate_protocol::rpc::kv), from clients to nodes.
    Kv = 6,
    /// Between the servers of the registry.
    RegistryMember = 7,
    /// [`rpc::source`](quorate_protocol::rpc::source), from observers to nodes.
    Source = 8,
    /// The calls of another program that uses this transport. No process of a cluster serves it.
    Extension = 9,
    /// From a client to a relay, which connects the client to another process: see [`relay`](crate::relay).
    Relay = 10,
    /// From a relay to the target process. The client's own handshake follows.
    Relayed = 11,
    /// [`rpc::recovery`](quorate_protocol::rpc::recovery), at every server, node and observer.
    Recovery = 12,
}

impl Service {
    /// Every known service.
    pub const ALL: [Self; 12] = [
        Self::Registry,
        Self::Appoint,
        Self::Replica,
        Self::Bulk,
        Self::Heartbeat,
        Self::Kv,
        Self::RegistryMember,
        Self::Source,
        Self::Extension,
        Self::Relay,
        Self::Relayed,
        Self::Recovery,
    ];

    /// The services of the server.
    pub const OF_SERVER: &[Self] = &[Self::Registry, Self::RegistryMember];

    /// The services of a node.
    pub const OF_NODE: &[Self] =
        &[Self::Appoint, Self::Replica, Self::Bulk, Self::Heartbeat, Self::Kv, Self::Source];

    /// The services of an observer.
    pub const OF_OBSERVER: &[Self] = &[Self::Kv];

    /// Returns whether only other processes of the cluster may call this service. Such callers must specify the disk id
    /// that they expect.
    #[must_use]
    pub fn is_for_peers(self) -> bool {
        match self {
            Self::Appoint | Self::Replica | Self::Bulk | Self::Heartbeat => true,
            Self::Unknown
            | Self::Registry
            | Self::Kv
            | Self::RegistryMember
            | Self::Source
            | Self::Extension
            | Self::Relay
            | Self::Relayed
            | Self::Recovery => false,
        }
    }

    pub(crate) fn from_byte(byte: u8) -> Self {
        Self::ALL.into_iter().find(|&service| service as u8 == byte).unwrap_or(Self::Unknown)
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unknown => "an unknown service",
            Self::Registry => "registry",
            Self::Appoint => "appoint",
            Self::Replica => "replica",
            Self::Bulk => "bulk",
            Self::Heartbeat => "heartbeat",
            Self::Kv => "kv",
            Self::RegistryMember => "member",
            Self::Source => "observers",
            Self::Extension => "extension",
            Self::Relay => "relay",
            Self::Relayed => "relayed connections",
            Self::Recovery => "recovery",
        })
    }
}
