//! The limits on what clients can make a process hold, for all ports.
//!
//! The limits scale with the memory of the machine or its container, so that a hostile user fits beside a full store:
//!
//! | use | share of the memory |
//! | --- | --- |
//! | the state | 45 % up to 1 GiB, and 60 % of the rest |
//! | requests and responses | 10 %, and a reserve of 1 % |
//! | the connections and handshakes of all ports | 60 % of what the state leaves, so a third up to 1 GiB, and 2 % for native clients |
//! | the messages that wait for devices | at most 2.5 % |

use std::sync::LazyLock;
use std::time::Duration;

use super::memory;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

/// With less memory than this, the limits shrink no further.
const MEMORY_BYTES_MIN: usize = 128 * MIB;

/// With more memory than this, the limits on clients grow no further.
const MEMORY_BYTES_MAX: usize = 40_960 * MIB;

/// The file descriptors that clients leave to the storage and to other machines, unless that is over half of all.
const OWN_FILES: usize = 4_096;

/// The charge for a connection whose client has not logged in.
const HANDSHAKE_BYTES: usize = 52 * KIB;
const HANDSHAKES_MAX: usize = 8_192;

/// The maximum size of the head of an HTTP/1 request.
pub const HEAD_BYTES_MAX: usize = 16 * KIB;

/// The memory for a device's subscriptions that its connection pays for. That is enough for ten.
pub const FIRST_SUBSCRIPTIONS_BYTES: usize = 8 * KIB;

/// A port that speaks Quorate's own protocol, such as that of a server or a node.
pub const NATIVE_PORT: PortKind =
    PortKind { connections_max: 16_384, has_reserve: true, ..PortKind::new("native", 64 * KIB) };

pub const HTTP_PORT: PortKind = PortKind {
    replaces_idle: true,
    ..PortKind::new("HTTP", 60 * KIB + HEAD_BYTES_MAX + 2 * GATEWAY_REQUEST_BYTES)
};

pub const ETCD_PORT: PortKind = PortKind::new("etcd", 124 * KIB + GATEWAY_REQUEST_BYTES);

/// The timeout for the TLS handshake at a gateway. The handshakes of a crowd take turns, so they all finish late, and a short
/// timeout would fail them all. A silent client loses its place sooner if others need it.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// A microcontroller needs seconds for TLS, and a whole fleet reconnects at once after an outage.
pub const DEVICE_PORT: PortKind = PortKind {
    grace: HANDSHAKE_TIMEOUT,
    ..PortKind::new("devices", 45 * KIB + FIRST_SUBSCRIPTIONS_BYTES)
};

/// The most connections that a target accepts through one relay.
pub const RELAYED_CONNECTIONS_MAX: usize = 512;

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

/// The same once the account holds this multiple of its limit, so that one user's connections cannot fill a node's queues.
pub const CROWDED_CALLS_MIN: usize = 2;
pub const CROWDED_FACTOR: usize = 3;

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

/// The same while other responses of its user wait for the room that the output holds.
pub const CONTESTED_TIMEOUT: Duration = Duration::from_secs(5);

/// Every user can upload one body of this size, whatever others hold. Longer ones share a quarter of the memory for clients.
pub const ASSURED_UPLOAD_BYTES: usize = 2 * MIB;

/// The longest that an upload waits for room.
pub const UPLOAD_WAIT_MAX: Duration = Duration::from_secs(30);

/// The same over HTTP/2, where a lease renewal may be waiting behind it.
pub const SHARED_UPLOAD_WAIT_MAX: Duration = Duration::from_secs(2);

/// The limits of the broker for devices.
pub mod devices {
    /// The maximum size of a CONNECT, including its will. The limit is low because unauthenticated clients can send one.
    pub const CONNECT_BYTES_MAX: usize = 16 << 10;

    /// The maximum size of one user's sessions in the store.
    pub const USER_SESSIONS_BYTES_MAX: u64 = 128 << 20;

    /// The maximum number of subscriptions of a stored session. The limit lets one transaction remove them all.
    pub const STORED_SUBSCRIPTIONS_MAX: usize = 4_000;

    /// The maximum memory for one session's subscriptions, including their pending reads of retained messages. The limit
    /// allows about 18,000 short subscriptions.
    pub const SESSION_BYTES_MAX: usize = 16 << 20;

    /// The maximum number of ways to place `+` in a user's filters, and the maximum number of levels of a filter
    /// with a `+`. Together they bound the time that a user's filters add to the matching of one message.
    pub const SHAPES_MAX: usize = 64;
    pub const LEVELS_MAX: usize = 24;

    /// The queue size at which the gateway stops reading from a connection. A small packet counts as about 400 bytes.
    pub const BACKLOG_BYTES_MAX: usize = 256 << 10;

    /// The maximum weight of the messages and subscriptions that one user has written at a gateway, and that the broker has
    /// not processed yet. The feed and the router handle them in order, so this bounds how long a user can make others wait.
    pub const USER_WEIGHT_MAX: usize = 1 << 20;
    pub const ADMINISTRATOR_WEIGHT_MAX: usize = 8 << 20;

    /// The maximum while the router is far behind. It stops only the users who have published much of the backlog.
    pub const BEHIND_WEIGHT_MAX: usize = 64 << 10;

    /// The maximum number of pages of retained messages that a gateway reads at once, in total and for one user, and the maximum memory for one
    /// user's pages. At any of these limits, a connection waits.
    pub const RETAINED_READS_MAX: usize = 64;
    pub const USER_RETAINED_READS_MAX: usize = 16;
    pub const USER_RETAINED_BYTES_MAX: usize = 16 << 20;

    /// The amount of unwritten output at which a device gets no further messages.
    pub const UNSENT_BYTES_MAX: usize = 16 << 10;

    /// The maximum size of the acknowledgements that wait to be written. A device that exceeds the limit, by sending
    /// packets without reading the responses, is disconnected.
    pub const UNSENT_ANSWER_BYTES_MAX: usize = 256 << 10;
}

/// The limits of a relay.
pub mod relay {
    /// The most connections that a target is allotted. Its own limit is half of that.
    pub const SHARE_MAX: usize = 2 * super::RELAYED_CONNECTIONS_MAX;

    /// The minimum number of connections that a target is allotted. With fewer, even a single client could not work.
    pub const SHARE_MIN: usize = 16;

    /// The maximum number of concurrent handshakes between a relay and one target. It is limited because, at the target,
    /// these handshakes come from the same address as the handshakes of this machine's own server and node.
    pub const TARGET_DIALS_MAX: usize = 8;

    /// The maximum number of clients that wait for a lookup or a dial.
    pub const WAITING_MAX: usize = 256;

    /// The maximum number of queries for targets that are in progress or pausing. At the limit, no queries are sent to other shards.
    pub const LOOKUPS_MAX: usize = 128;
}

const _: () = {
    // A few busy users leave room on a gateway's connection, and stay within their limit at the node.
    assert!(
        16 * USER_IN_FLIGHT_MAX <= REQUESTS_IN_FLIGHT_MAX && USER_IN_FLIGHT_MAX < USER_CALLS_MAX
    );
    assert!(SHORT_BYTES_MAX <= GATEWAY_REQUEST_BYTES);
    let crowded = CROWDED_CALLS_MIN * NATIVE_PORT.connections_max;
    assert!(CROWDED_FACTOR * USER_CALLS_MAX + crowded < 8 * USER_CALLS_MAX);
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
    /// The pool of connections, if the process can open enough files.
    pool: TableLimits,
    /// The most that a client can send on one connection to the etcd port before it is read.
    pub etcd_window_bytes: u32,
    /// The maximum number of requests and watches on one such connection. Some clients open a stream for each watch.
    pub etcd_streams: u32,
    /// The most input that a gateway reads from one connection before it serves the others.
    pub read_turn_bytes: usize,
    /// The most memory for messages that wait for connected devices.
    pub device_queue_bytes: usize,
}

/// What the [`Table`](super::table::Table) needs to know about the connections of a port.
#[derive(Clone, Copy, Debug)]
pub struct PortKind {
    pub name: &'static str,
    /// The memory that a hostile client can hold with one connection and its first watch, apart from counted growth.
    pub connection_bytes: usize,
    /// With much memory, the charge rises so that only this many connections fit.
    pub connections_max: usize,
    /// The age up to which a handshake is protected from sources that have about as many handshakes as its own.
    pub grace: Duration,
    /// Whether a new client may replace an idle connection of its own user. Only a client that expects that is unharmed.
    pub replaces_idle: bool,
    /// Whether the port's first connections use [`TableLimits::reserve_bytes`]. A native client needs a place at the
    /// coordinator, whereas the others can go to any machine.
    pub has_reserve: bool,
}

impl PortKind {
    #[must_use]
    pub const fn new(name: &'static str, connection_bytes: usize) -> Self {
        let grace = Duration::from_secs(2);
        Self {
            name,
            connection_bytes,
            connections_max: usize::MAX,
            grace,
            replaces_idle: false,
            has_reserve: false,
        }
    }
}

/// The limits of one [`Table`](super::table::Table).
#[derive(Clone, Copy, Debug)]
pub struct TableLimits {
    /// The number of clients that have not logged in for which there is always room.
    pub handshakes: usize,
    /// Whether a handshake has the [grace](PortKind::grace) of its port, and may borrow the room that connections do not
    /// use. With few handshakes, a grace would make a lockout cheap.
    pub has_grace: bool,
    /// The most that all clients that have logged in are charged.
    pub connection_bytes: usize,
    /// The further room for a port that has a reserve.
    pub reserve_bytes: usize,
    /// The maximum number of those clients, without the reserve.
    pub connections: usize,
    /// The most memory that all handshakes may keep beyond their charge.
    pub handshake_growth_bytes: usize,
    /// The same for all connections.
    pub connection_growth_bytes: usize,
}

impl TableLimits {
    /// Returns the limits of a small table, which only counts.
    #[must_use]
    pub const fn new(handshakes: usize, connections: usize) -> Self {
        Self {
            handshakes,
            has_grace: false,
            connection_bytes: connections.saturating_mul(MIB / 4),
            reserve_bytes: 0,
            connections,
            handshake_growth_bytes: 0,
            connection_growth_bytes: 0,
        }
    }

    /// Returns the maximum number of handshakes beside connections with this total charge.
    #[must_use]
    pub fn handshakes_beside(&self, connection_bytes: usize) -> usize {
        let unused = self.connection_bytes.saturating_sub(connection_bytes);
        let borrowed = unused / self.charge(&PortKind::new("", HANDSHAKE_BYTES));
        if self.has_grace {
            (self.handshakes + borrowed).min(HANDSHAKES_MAX)
        } else {
            self.handshakes
        }
    }

    /// Returns the charge for a connection. If file descriptors are scarcer than memory, it stands for one of those.
    #[must_use]
    pub fn charge(&self, kind: &PortKind) -> usize {
        let connections = self.connections.min(kind.connections_max).max(1);
        kind.connection_bytes.max(self.connection_bytes / connections)
    }
}

/// Returns the maximum number of files that this process may have open.
#[cfg(feature = "server")]
#[must_use]
pub fn open_files_max() -> usize {
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    limit.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

/// Returns the maximum number of relayed connections for a process with this open file limit. Each connection uses two
/// file descriptors.
#[must_use]
pub fn relay_connections_max(open_files_max: usize) -> usize {
    let spare = open_files_max.saturating_sub(OWN_FILES);
    (spare / 4).max(open_files_max / 16).min(16_384)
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
        // On a small machine, the program itself and its connections take a larger share.
        let set_aside = (memory_bytes / 4).min(256 * MIB as u64);
        let state_bytes = (memory_bytes - set_aside) / 100 * 60;
        let pool_bytes = (memory - (memory - (memory / 4).min(256 * MIB)) / 100 * 60) / 100 * 60;
        let handshakes = (pool_bytes / 8 / HANDSHAKE_BYTES).min(HANDSHAKES_MAX);
        let handshake_growth_bytes = scaled(16 * MIB, 4_096);
        let connection_growth_bytes = memory / 64;
        let growth_bytes = handshake_growth_bytes + connection_growth_bytes;
        let connection_bytes = pool_bytes - handshakes * HANDSHAKE_BYTES - growth_bytes;
        Self {
            state_bytes,
            client_bytes: memory / 10,
            user_bytes,
            reserve_bytes: (memory / 200).max(2 * RESERVE_BYTES),
            call_bytes: (user_bytes / USER_CALLS_MAX).max(SHORT_BYTES_MAX),
            source_logins: (handshakes / 2).min(512),
            pool: TableLimits {
                handshakes,
                has_grace: true,
                connection_bytes,
                reserve_bytes: connection_bytes / 16,
                connections: usize::MAX,
                handshake_growth_bytes,
                connection_growth_bytes,
            },
            etcd_window_bytes: scaled(MIB, 2_048) as u32,
            etcd_streams: scaled(10_000, 1_024) as u32,
            read_turn_bytes: scaled(16 << 10, 1_024),
            device_queue_bytes: user_bytes,
        }
    }

    /// Returns the limits of the pool in a process with this open file limit.
    #[must_use]
    pub fn pool(&self, open_files_max: usize) -> TableLimits {
        let files = open_files_max - 2 * relay_connections_max(open_files_max);
        let sockets = files - OWN_FILES.min(files / 2);
        let handshakes = self.pool.handshakes.min(sockets / 3);
        TableLimits { handshakes, connections: sockets - handshakes, ..self.pool }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gibibyte_serves_a_crowd_on_any_port() {
        let pool = Limits::for_memory(1 << 30).pool(20_000);
        // A native client connects to a server and to a node.
        for (kind, crowd) in
            [(HTTP_PORT, 3_000), (ETCD_PORT, 2_000), (NATIVE_PORT, 4_000), (DEVICE_PORT, 5_000)]
        {
            assert!(crowd * pool.charge(&kind) < pool.connection_bytes, "{kind:?}");
        }
    }

    #[test]
    fn clients_leave_file_descriptors_to_the_storage_the_peers_and_the_relay() {
        for (files, own) in [(256, 100), (1_024, 400), (20_000, OWN_FILES), (131_072, OWN_FILES)] {
            let pool = Limits::for_memory(1 << 40).pool(files);
            let sockets = pool.handshakes + pool.connection_bytes / pool.charge(&DEVICE_PORT);
            assert!(sockets + 2 * relay_connections_max(files) + own <= files, "{files}");
        }
    }

    #[test]
    fn the_limits_fit_together_at_every_size() {
        for memory in [256, 300, 512, 1_024, 2_048, 3_000, 4_096, 65_536].map(|mib| mib * MIB) {
            let limits = Limits::for_memory(memory as u64);
            let pool = limits.pool;
            let growth = pool.handshake_growth_bytes + pool.connection_growth_bytes;
            let ports = pool.handshakes * HANDSHAKE_BYTES + pool.connection_bytes + growth;
            assert!(ports <= memory / 3, "{limits:?}");
            let clients =
                limits.client_bytes + 2 * limits.reserve_bytes + limits.device_queue_bytes;
            // A connection may use all its streams, and remember twice as many that were reset.
            assert!(
                3 * limits.etcd_streams as usize * STREAM_GROWTH_BYTES
                    < pool.connection_growth_bytes
            );
            assert!(
                limits.state_bytes as usize + clients + ports < memory / 100 * 96,
                "{limits:?}"
            );

            // One user leaves room for the others, with all of its three budgets full.
            assert!(3 * limits.user_bytes < limits.client_bytes, "{limits:?}");
            assert!(limits.user_bytes / limits.call_bytes <= USER_CALLS_MAX + 8, "{limits:?}");
            // Password guesses through a proxy leave handshakes for the proxy's other clients.
            assert!(limits.source_logins < pool.handshakes);
            // One turn of reading a connection does not make it hold more refusals than it may.
            let requests_per_turn = limits.read_turn_bytes / 32;
            assert!(requests_per_turn * REFUSAL_BYTES <= limits.reserve_bytes / 2, "{limits:?}");
            // HTTP/2 closes a connection whose unread frames, at 256 bytes each, exceed half of its window. The lease
            // renewals of one turn must fit.
            assert!(limits.read_turn_bytes / 16 * 256 <= limits.etcd_window_bytes as usize / 2);
        }
    }
}
