//! The limits on what clients can make a process hold, for all ports.
//!
//! The limits scale with the memory of the machine or its container, so that a hostile user fits beside a full store:
//!
//! | use | share of the memory |
//! | --- | --- |
//! | the state | 45 % up to 1 GiB, and 60 % of the rest |
//! | requests and responses | 10 %, and a reserve of 1 % |
//! | connections and handshakes, except those of devices | at most 17 % |
//! | the growth of the etcd port's HTTP/2 connections | at most 2 % |
//! | devices, and the messages that wait for them | at most 14 % |

use std::sync::LazyLock;
use std::time::Duration;

use super::memory;

const MIB: usize = 1 << 20;

/// With less memory than this, the limits shrink no further.
const MEMORY_BYTES_MIN: usize = 128 * MIB;

/// With more memory than this, the limits on clients grow no further.
const MEMORY_BYTES_MAX: usize = 40_960 * MIB;

/// The number of client connections that a server or a node accepts if it has enough memory.
pub const CLIENT_CONNECTIONS_MAX: usize = 512;

/// The maximum number of connections from other machines to one port. These connections are never evicted. The limit is
/// far above what a cluster opens, and only bounds a fault.
pub const MACHINE_CONNECTIONS_MAX: usize = 4_096;

/// The most memory for the requests of one connection, and again for its responses. A connection from another machine
/// has no other limit.
pub const CONNECTION_BYTES_MAX: usize = 64 * MIB;

/// The maximum number of calls that one user can have at a node. This is an eighth of the capacity of a node's queues.
const USER_CALLS_MAX: usize = 8_192;

/// The maximum number of reads and changes in flight on one connection to a cluster. Further requests wait, up to their
/// deadlines.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 4_096;

/// The same for the requests that the gateways send on behalf of one user.
pub const USER_IN_FLIGHT_MAX: usize = 256;

/// The number of calls that a connection to a server or a node can have in flight even if its account is exhausted.
/// This is that port's reserve for lease renewals and health checks.
pub const CONNECTION_CALLS_MIN: usize = 16;

/// The size of each account's reserve for lease renewals and health checks.
pub const RESERVE_BYTES: usize = MIB;

/// The maximum size of a *short* response, which never waits for room in its account. A request is charged at least
/// this much, so the limit on requests also bounds the short responses.
pub const SHORT_BYTES_MAX: usize = 1 << 10;

/// The same for a response of a gateway.
pub const GATEWAY_REQUEST_BYTES: usize = 8 << 10;

/// The charge for a refusal that its client has not read yet.
pub const REFUSAL_BYTES: usize = 2 << 10;

/// The memory that an HTTP/2 connection keeps for each stream that it has ever had at one time.
pub const STREAM_GROWTH_BYTES: usize = 512;

/// The same for each unread frame of a request's body.
pub const DATA_GROWTH_BYTES: usize = 256;

/// The most unsent output that the kernel holds for one connection. Data in flight does not count.
pub const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// A stream or a connection ends if its client reads nothing for this long while output is waiting.
pub const UNREAD_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = {
    // A few busy users leave room on a gateway's connection, and stay within their limit at the node.
    assert!(
        16 * USER_IN_FLIGHT_MAX <= REQUESTS_IN_FLIGHT_MAX && USER_IN_FLIGHT_MAX < USER_CALLS_MAX
    );
    assert!(SHORT_BYTES_MAX <= GATEWAY_REQUEST_BYTES);
};

/// The limits that depend on the size of the memory.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The most memory that the state may use.
    pub state_bytes: u64,
    /// The most memory for the requests and responses of all clients.
    pub client_bytes: usize,
    /// The most memory for the requests of one user, and again for its responses. All unauthenticated clients count as
    /// one user.
    pub user_bytes: usize,
    /// The most memory for the reserves of all accounts, and again for the refusals that clients have not read.
    pub reserve_bytes: usize,
    /// The least that a user's call to a node is charged.
    pub call_bytes: usize,
    /// The maximum number of password checks for the HTTP and etcd ports that wait on behalf of one source address.
    pub source_logins: usize,
    /// A port that speaks Quorate's own protocol, such as that of a server or a node.
    pub native: PortLimits,
    pub http: PortLimits,
    pub etcd: PortLimits,
    /// The most that a client can send on one connection to the etcd port before it is read.
    pub etcd_window_bytes: u32,
    /// The maximum number of requests and watches on one such connection. Some clients open a stream for each watch.
    pub etcd_streams: u32,
    /// The most input that a gateway reads from one connection before it serves the others.
    pub read_turn_bytes: usize,
    /// A port for devices, if the process can open enough files.
    pub devices: PortLimits,
    /// The most memory for messages that wait for connected devices.
    pub device_queue_bytes: usize,
}

/// The limits of one [`Table`](super::table::Table).
#[derive(Clone, Copy, Debug)]
pub struct PortLimits {
    /// The maximum number of clients that have not logged in.
    pub handshakes: usize,
    /// The maximum number of clients that have logged in.
    pub connections: usize,
    /// The maximum number of both together.
    pub sockets: usize,
    /// The age up to which a handshake is protected from sources that have about as many handshakes as its own.
    pub grace: Duration,
    /// The most memory that all handshakes may keep beyond their typical size.
    pub handshake_growth_bytes: usize,
    /// The same for all connections.
    pub connection_growth_bytes: usize,
}

impl PortLimits {
    #[must_use]
    pub const fn new(handshakes: usize, connections: usize) -> Self {
        Self {
            handshakes,
            connections,
            sockets: handshakes + connections,
            grace: Duration::ZERO,
            handshake_growth_bytes: 0,
            connection_growth_bytes: 0,
        }
    }

    /// Lowers the limits for a port that can use only this many file descriptors. Handshakes keep at least an eighth.
    #[must_use]
    pub fn within(self, sockets: usize) -> Self {
        let connections = self.connections.min(sockets - sockets.div_ceil(8));
        Self { connections, sockets: self.sockets.min(sockets), ..self }
    }
}

/// Returns the limits of this process.
#[must_use]
pub fn limits() -> &'static Limits {
    static LIMITS: LazyLock<Limits> = LazyLock::new(|| Limits::for_memory(memory::bytes()));
    &LIMITS
}

impl Limits {
    #[must_use]
    pub fn for_memory(memory_bytes: u64) -> Self {
        let memory = usize::try_from(memory_bytes).unwrap_or(usize::MAX);
        let memory = memory.clamp(MEMORY_BYTES_MIN, MEMORY_BYTES_MAX);
        // Returns `full` if the process has at least `full_at_mib`, and proportionally less otherwise.
        let scaled =
            |full: usize, full_at_mib: usize| (full * (memory / MIB) / full_at_mib).min(full);
        let user_bytes = (memory / 40).min(64 * MIB);
        let handshakes = scaled(512, 2_048);
        // On a small machine, the program itself and its connections take a larger share.
        let set_aside = (memory_bytes / 4).min(256 * MIB as u64);
        Self {
            state_bytes: (memory_bytes - set_aside) / 100 * 60,
            client_bytes: memory / 10,
            user_bytes,
            reserve_bytes: (memory / 200).max(2 * RESERVE_BYTES),
            call_bytes: (user_bytes / USER_CALLS_MAX).max(SHORT_BYTES_MAX),
            source_logins: handshakes / 2,
            native: PortLimits::new(handshakes, scaled(CLIENT_CONNECTIONS_MAX, 2_048)),
            http: PortLimits::new(handshakes, scaled(1_024, 4_096)),
            etcd: PortLimits {
                handshake_growth_bytes: scaled(16 * MIB, 4_096),
                connection_growth_bytes: memory / 64,
                ..PortLimits::new(handshakes, scaled(2_048, 4_096))
            },
            etcd_window_bytes: scaled(MIB, 2_048) as u32,
            etcd_streams: scaled(10_000, 1_024) as u32,
            read_turn_bytes: scaled(16 << 10, 1_024),
            devices: PortLimits {
                // A microcontroller needs seconds for TLS, and a whole fleet reconnects at once after an outage.
                grace: Duration::from_secs(5),
                ..PortLimits::new(scaled(8_192, 16_384), scaled(32_768, 16_384))
            },
            device_queue_bytes: user_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The memory that a hostile peer can hold, apart from its requests and its counted growth.
    const WEB_BYTES: usize = 124 << 10;
    const NATIVE_BYTES: usize = 64 << 10;
    const HANDSHAKE_BYTES: usize = 48 << 10;
    const DEVICE_BYTES: usize = 45 << 10;

    #[test]
    fn the_limits_fit_together_at_every_size() {
        for memory in [256, 300, 512, 1_024, 2_048, 3_000, 4_096, 65_536].map(|mib| mib * MIB) {
            let limits = Limits::for_memory(memory as u64);
            let of_port =
                |it: PortLimits, bytes| it.connections * bytes + it.handshakes * HANDSHAKE_BYTES;
            // A machine has a server and a node.
            let ports = 2 * of_port(limits.native, NATIVE_BYTES)
                + of_port(limits.http, WEB_BYTES)
                + of_port(limits.etcd, WEB_BYTES);
            let devices = limits.devices.sockets * DEVICE_BYTES + limits.device_queue_bytes;
            assert!(ports <= memory / 100 * 17 && devices <= memory / 100 * 14, "{limits:?}");
            let clients = limits.client_bytes + 2 * limits.reserve_bytes;
            let growth = limits.etcd.handshake_growth_bytes + limits.etcd.connection_growth_bytes;
            assert!(growth <= memory / 100 * 2, "{limits:?}");
            // A connection may use all its streams, and remember twice as many that were reset.
            assert!(
                3 * limits.etcd_streams as usize * STREAM_GROWTH_BYTES
                    < limits.etcd.connection_growth_bytes
            );
            assert!(
                limits.state_bytes as usize + clients + ports + growth + devices < memory,
                "{limits:?}"
            );

            // One user leaves room for the others, with all of its three budgets full.
            assert!(3 * limits.user_bytes < limits.client_bytes, "{limits:?}");
            assert!(limits.user_bytes / limits.call_bytes <= USER_CALLS_MAX + 8, "{limits:?}");
            // Password guesses through a proxy leave handshakes for the proxy's other clients.
            assert!(limits.source_logins < limits.http.handshakes.min(limits.etcd.handshakes));
            // One turn of reading a connection does not make it hold more refusals than it may.
            let requests_per_turn = limits.read_turn_bytes / 32;
            assert!(requests_per_turn * REFUSAL_BYTES <= limits.reserve_bytes / 2, "{limits:?}");
            // HTTP/2 closes a connection whose unread frames, at 256 bytes each, exceed half of its window. The lease
            // renewals of one turn must fit.
            assert!(limits.read_turn_bytes / 16 * 256 <= limits.etcd_window_bytes as usize / 2);
        }
    }
}
