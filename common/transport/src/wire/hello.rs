//! The hello: the handshake before the first frame.
//!
//! The size and layout of a hello never change, so that processes of different protocol versions can always read each
//! other's hello. The dialer sends its hello first. The acceptor responds with its own, which contains a status. Frames
//! follow only if the status is 0.
//!
//! ```text
//!  0  magic     8 bytes  "QUORATE\n"
//!  8  version   u16 LE   of the protocol
//! 10  service   u8       the service that the connection is for
//! 11  status    u8       from the acceptor: 0 if accepted, or the reason for rejection; from the dialer: 0
//! 12  flags     u32 LE   see Hello::LOGS_IN and IS_MACHINE; unknown flags are ignored
//! 16  cluster   u128 LE  zero if it is not known yet
//! 32  disk      u128 LE  from the dialer: the disk that must answer, zero for any;
//!                        from the acceptor: its own disk id, zero if it has no disk
//! ```
//!
//! An address does not identify a node. A different process, with an empty or a different disk, might now be listening
//! at the address. Its promises must not count as promises of the previous member. A dialer of a peer service
//! ([`Service::is_for_peers`]) therefore specifies its cluster and the disk id that it expects. An acceptor refuses the
//! connection if its disk id differs, or if it has not registered yet.
//!
//! The magic bytes are checked as they arrive, so clients of another protocol fail immediately. The rest of the
//! handshake has a deadline.

use std::io;

use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::cluster::{KnownCluster, Login};
use crate::service::Service;
use quorate_protocol::access::{NAME_BYTES_MAX, Name};
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::record::Key;
use quorate_protocol::since::{MOVE_BY_BACKUP, PROTOCOL_VERSION, is_too_old, supports};

/// The length of a hello.
pub const HELLO_BYTES: usize = 48;

/// The time that each end waits for the other end's hello.
pub const HELLO_TIMEOUT_MS: u64 = 3_000;

pub(crate) const MAGIC: &[u8; 8] = b"QUORATE\n";

/// The first byte of a TLS record.
const TLS_HANDSHAKE: u8 = 22;
const TLS_ALERT: u8 = 21;

/// The contents of a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The protocol version. An acceptor echoes the dialer's version if it supports that version.
    pub version: u16,
    /// The service. An acceptor echoes the dialer's service, or sends 0 if it does not know that service.
    pub service: Service,
    /// Options of the sender: [`Hello::LOGS_IN`] and [`Hello::IS_MACHINE`].
    pub flags: u32,
    /// The sender's cluster; zero if it does not know it yet.
    pub cluster: ClusterId,
    /// In a dialer's hello, the expected disk id, or zero for any. In an acceptor's hello, its own disk id, or zero if
    /// it has none.
    pub disk_id: DiskId,
}

impl Hello {
    /// The dialer logs in with a password after the hello.
    pub const LOGS_IN: u32 = 2;

    /// The sender claims to be a process of the cluster. With TLS, this flag is not trusted, and the certificate
    /// identifies the sender.
    pub const IS_MACHINE: u32 = 4;

    /// A hello with the current version.
    #[must_use]
    pub fn new(service: Service, cluster: ClusterId) -> Self {
        Self { version: PROTOCOL_VERSION, service, flags: 0, cluster, disk_id: DiskId::default() }
    }

    /// Returns this hello with the given disk id.
    #[must_use]
    pub fn with_disk(self, disk_id: DiskId) -> Self {
        Self { disk_id, ..self }
    }

    pub(crate) fn encode(&self, status: Status) -> [u8; HELLO_BYTES] {
        let mut bytes = [0; HELLO_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..10].copy_from_slice(&self.version.to_le_bytes());
        bytes[10] = self.service as u8;
        bytes[11] = status as u8;
        bytes[12..16].copy_from_slice(&self.flags.to_le_bytes());
        bytes[16..32].copy_from_slice(&self.cluster.0.to_le_bytes());
        bytes[32..48].copy_from_slice(&self.disk_id.0.to_le_bytes());
        bytes
    }

    /// The encoded hello of a dialer.
    #[doc(hidden)]
    #[must_use]
    pub fn to_bytes(&self) -> [u8; HELLO_BYTES] {
        self.encode(Status::Welcome)
    }

    /// Reads and checks a dialer's hello, as a [`Listener`](crate::Listener) does. Returns the hello or the refusal
    /// status, or `None` if no hello arrived. For fuzzing.
    #[doc(hidden)]
    pub async fn receive(
        stream: &mut (impl AsyncRead + Unpin),
        cluster: ClusterId,
        disk_id: DiskId,
        served: &'static [Service],
    ) -> Option<Result<Self, u8>> {
        let (theirs, _) = read_hello(stream).await.ok()?;
        let policy = HelloPolicy { cluster: KnownCluster::new(cluster), disk_id, served };
        Some(
            policy
                .check(&theirs, Route::Direct { relays: true })
                .map(|()| theirs)
                .map_err(|status| status as u8),
        )
    }
}

/// The acceptor's verdict on a hello. The discriminants match postcard's numbering of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[repr(u8)]
pub(crate) enum Status {
    Welcome = 0,
    OtherVersion = 1,
    OtherCluster = 2,
    NotServed = 3,
    Busy = 4,
    /// The acceptor's disk id differs from the one that the dialer specified.
    OtherDisk = 5,
    /// The acceptor has not registered yet, and so serves no peers. In response to a login, this status means that the
    /// acceptor has not caught up and does not know the users yet.
    NotRegistered = 6,
    /// The dialer asked for a peer service without specifying its cluster.
    NoCluster = 7,
    /// The service needs a machine certificate, and the dialer has none.
    NotMachine = 8,
    /// The dialer's certificate is revoked.
    Revoked = 9,
    /// There is no such user, or the password is wrong.
    WrongPassword = 10,
    /// The connection is relayed, and the dialer is a machine or an observer.
    NotRelayable = 11,
}

impl Status {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        postcard::from_bytes(&[byte]).ok()
    }
}

/// The length of a user's name in a login: one byte for its length, and the name padded with zeros.
const NAME_BYTES: usize = 1 + NAME_BYTES_MAX;

/// Logs in, and returns the acceptor's last status.
///
/// The dialer sends the user's name. The acceptor answers with a status and the salt of the password. The dialer sends
/// the key, and the acceptor answers with another status.
pub(crate) async fn log_in(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    login: &Login,
) -> io::Result<u8> {
    let user = login.user();
    let mut bytes = [0; NAME_BYTES];
    // A name that is truncated here is too long to belong to any user, so the login fails anyway.
    let name = &user.as_bytes()[..user.len().min(NAME_BYTES_MAX)];
    bytes[0] = u8::try_from(user.len()).unwrap_or(u8::MAX);
    bytes[1..=name.len()].copy_from_slice(name);
    stream.write_all(&bytes).await?;
    stream.flush().await?;
    let status = stream.read_u8().await?;
    let salt = ClusterId(stream.read_u128_le().await?);
    if status != Status::Welcome as u8 {
        return Ok(status);
    }
    stream.write_all(&login.key(salt).await.0).await?;
    stream.flush().await?;
    stream.read_u8().await
}

/// Reads the user name of a login. Returns `None` if it is not a valid user name.
pub(crate) async fn read_name(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Name>> {
    let mut bytes = [0; NAME_BYTES];
    stream.read_exact(&mut bytes).await?;
    let name = bytes[1..].get(..usize::from(bytes[0])).unwrap_or_default();
    Ok(Key::from(name).try_into().ok())
}

/// Responds to the user name of a login with a status and the password's salt.
pub(crate) async fn send_salt(
    stream: &mut (impl AsyncWrite + Unpin),
    status: Status,
    salt: ClusterId,
) -> io::Result<()> {
    stream.write_all(&[&[status as u8][..], &salt.0.to_le_bytes()].concat()).await?;
    stream.flush().await
}

/// The reason why no hello was received.
#[derive(Debug)]
pub(crate) enum HelloError {
    /// The peer speaks TLS.
    Tls,
    /// The peer speaks another protocol. These are its first bytes, padded with zeros.
    Garbage([u8; 8]),
    /// The connection ended before the hello was complete.
    Closed,
    /// The connection failed.
    Io(io::Error),
}

/// Reads one hello and its status. The caller sets the deadline. Only the magic is checked here.
pub(crate) async fn read_hello(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(Hello, u8), HelloError> {
    let mut bytes = [0; HELLO_BYTES];
    let mut filled = 0;
    while filled < HELLO_BYTES {
        match stream.read(&mut bytes[filled..]).await {
            Ok(0) => return Err(HelloError::Closed),
            Ok(read) => filled += read,
            Err(error) if is_disconnect(&error) => return Err(HelloError::Closed),
            Err(error) => return Err(HelloError::Io(error)),
        }
        let seen = filled.min(MAGIC.len());
        if bytes[..seen] != MAGIC[..seen] {
            let is_tls = matches!(bytes, [TLS_HANDSHAKE | TLS_ALERT, 3, ..]);
            let start = *bytes.first_chunk().expect("the hello's size is fixed");
            return Err(if is_tls { HelloError::Tls } else { HelloError::Garbage(start) });
        }
    }
    let [_, _, _, _, _, _, _, _, v0, v1, service, status, f0, f1, f2, f3, rest @ ..] = bytes;
    let (cluster, rest) = rest.split_first_chunk::<16>().expect("the hello's size is fixed");
    let (disk_id, _) = rest.split_first_chunk::<16>().expect("the hello's size is fixed");
    let hello = Hello {
        version: u16::from_le_bytes([v0, v1]),
        service: Service::from_byte(service),
        flags: u32::from_le_bytes([f0, f1, f2, f3]),
        cluster: ClusterId(u128::from_le_bytes(*cluster)),
        disk_id: DiskId(u128::from_le_bytes(*disk_id)),
    };
    Ok((hello, status))
}

fn is_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionReset
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::BrokenPipe
            | io::ErrorKind::UnexpectedEof
    )
}

/// The values against which an acceptor checks a dialer's hello.
pub(crate) struct HelloPolicy {
    pub(crate) cluster: KnownCluster,
    /// The acceptor's disk; zero if it has none.
    pub(crate) disk_id: DiskId,
    pub(crate) served: &'static [Service],
}

/// The route by which a hello arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// `relays` says whether the listener has a relay.
    Direct {
        relays: bool,
    },
    Relayed,
}

impl HelloPolicy {
    fn serves(&self, service: Service, route: Route) -> bool {
        let is_of_machine = [Service::OF_SERVER, Service::OF_NODE].contains(&self.served);
        match (route, service) {
            (Route::Direct { relays }, Service::Relay) => is_of_machine && relays,
            (Route::Direct { .. }, Service::Relayed) => is_of_machine,
            (Route::Direct { .. }, Service::Recovery) => {
                is_of_machine || self.served == Service::OF_OBSERVER
            }
            (Route::Direct { .. }, _) | (Route::Relayed, Service::Kv | Service::Registry) => {
                self.served.contains(&service)
            }
            (Route::Relayed, _) => false,
        }
    }

    /// Accepts a dialer's hello, or returns the status to refuse it with.
    pub(crate) fn check(&self, theirs: &Hello, route: Route) -> Result<(), Status> {
        let cluster = self.cluster.id();
        if !supports(theirs.version) {
            return Err(Status::OtherVersion);
        }
        if clusters_conflict(cluster, theirs.cluster) {
            return Err(Status::OtherCluster);
        }
        if !self.serves(theirs.service, route) {
            return Err(Status::NotServed);
        }
        let is_for_peers = theirs.service.is_for_peers();
        // Check the disk id first, because this refusal tells the server that the old node no longer exists.
        if is_for_peers && theirs.disk_id != self.disk_id {
            return Err(Status::OtherDisk);
        }
        if is_for_peers || theirs.service == Service::Relayed || route == Route::Relayed {
            if cluster == ClusterId::default() {
                return Err(Status::NotRegistered);
            }
            if theirs.cluster == ClusterId::default() {
                return Err(Status::NoCluster);
            }
        }
        Ok(())
    }

    /// Answers a dialer with the acceptor's hello and this status.
    pub(crate) async fn reply(
        &self,
        stream: &mut (impl AsyncWrite + Unpin),
        theirs: &Hello,
        status: Status,
        cluster: ClusterId,
    ) -> io::Result<()> {
        let mut hello = Hello::new(theirs.service, cluster).with_disk(self.disk_id);
        if supports(theirs.version) {
            hello.version = theirs.version;
        }
        stream.write_all(&hello.encode(status)).await?;
        stream.flush().await
    }
}

/// Describes a peer whose protocol version is not supported, as the rest of a sentence that starts with the peer.
pub(crate) fn version_mismatch(ours: u16, theirs: u16) -> String {
    match is_too_old(theirs.into()) {
        true => format!(
            "runs an old release of Quorate, which does not work with this one; {MOVE_BY_BACKUP}"
        ),
        false => format!(
            "speaks protocol version {theirs}, but this program speaks version {ours}; run the same \
             release on both ends"
        ),
    }
}

/// Whether both clusters are known and differ.
pub(crate) fn clusters_conflict(ours: ClusterId, theirs: ClusterId) -> bool {
    ours != ClusterId::default() && theirs != ClusterId::default() && ours != theirs
}
