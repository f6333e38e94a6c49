//! Connects to a process through another machine, as SSH's `ProxyJump` does. This module defines the protocol and
//! implements the client's side.
//!
//! ```text
//!  client                             relay                               target
//!    │── hello (Relay), cluster, member ─▶│ looks up the address             │
//!    │                                    │── hello (Relayed), client's ────▶│
//!    │                                    │◀─ hello ─────────── address ─────│
//!    │◀─ hello, answer ───────────────────│                                  │
//!    │◀═══════════ TLS, hello, login and frames, copied byte by byte ═══════▶│
//! ```
//!
//! If TLS is enabled, the client-relay connection and the relay-target connection each start with their own TLS
//! session. After the exchange above, no data is pending, because each party waits for a response before it sends more.
//! All three can therefore drop those sessions and keep the TCP connections. The client and the target then perform an
//! ordinary handshake over these connections. The relay sees no password and no request, and cannot act for the client.

use std::io;

use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::since::supports;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::timeout_at;

use crate::Message;
use crate::dial::stub::deadline_after;
use crate::dial::{self, ConnectError, Dial, Greeted, Leg};
use crate::service::Service;
use crate::tls::{Socket, into_tcp};
use crate::wire::connection::ClientConnection;
use crate::wire::hello::Hello;

/// The maximum size of a request to a relay, and of its response.
pub const MESSAGE_BYTES_MAX: usize = 1_024;

/// Identifies a process of a cluster in a client's request to a relay.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Member {
    Node(NodeId),
    /// A process, identified by the name under which the registry or the shard map lists it. The relay only compares
    /// this name with the names that it knows. It never resolves or dials a name from a client.
    Listed(String),
    /// The node on the machine of the relay itself.
    Beside,
}

/// The reason why a connection through a relay failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelayedError {
    /// The relay itself cannot be reached, or it does not know the target yet.
    #[error(transparent)]
    Relay(ConnectError),
    /// The relay has no capacity at the moment.
    #[error("{0}")]
    Busy(String),
    /// The process at the relay's address does not relay. Possible reasons: it is an observer, was
    /// started with `--no-relay`, has different TLS settings, or is not Quorate.
    #[error("{0}")]
    NoRelay(String),
    /// The relay could not reach the target. This does not prove that the target is down.
    #[error("{0}")]
    Target(String),
    /// The relay reached the target's address, but their handshake was rejected.
    #[error("{0}")]
    TargetRejected(String),
    /// The handshake with the target failed, as it would on a direct connection.
    #[error(transparent)]
    EndToEnd(ConnectError),
}

impl RelayedError {
    /// Returns whether the relay works, and has tried the target.
    #[must_use]
    pub fn is_about_target(&self) -> bool {
        matches!(self, Self::Target(_) | Self::TargetRejected(_))
    }

    /// Returns whether the relay or the target has had no room for the connection.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        use ConnectError::Busy;
        matches!(self, Self::Busy(_) | Self::Relay(Busy(_)) | Self::EndToEnd(Busy(_)))
    }
}

/// The process that a client wants to reach. The client sends this directly after its hello.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Target {
    pub(crate) cluster: ClusterId,
    pub(crate) member: Member,
}

/// The reason that the relay sends if it has not connected the client to the target.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Refusal {
    Busy,
    UnknownTarget,
    Unreachable(String),
    Rejected(String),
}

impl<'a> Dial<'a> {
    /// Connects to `member` of the cluster in [`hello`](Self::hello), through the machine at `relay`.
    /// [`address`](Self::address) is only used to identify the target in errors. The timeout covers all steps.
    ///
    /// # Errors
    /// [`RelayedError`] indicates which step failed. No request was sent.
    pub async fn through<Req: Message, Resp: Message>(
        self,
        relay: &str,
        member: &Member,
    ) -> Result<ClientConnection<Req, Resp>, RelayedError> {
        self.greet_through(relay, member).await?.log_in().await.map_err(RelayedError::EndToEnd)
    }

    /// Like [`through`](Self::through), but without the login.
    pub async fn greet_through(
        self,
        relay: &str,
        member: &Member,
    ) -> Result<Greeted<'a>, RelayedError> {
        let deadline = deadline_after(self.timeout);
        let (socket, peer) = open(&self, relay, member).await?;
        Ok(Greeted { dial: self, socket, peer, deadline })
    }
}

#[crate::boxed]
async fn open<'a>(
    dial: &'a Dial<'a>,
    relay: &str,
    member: &Member,
) -> Result<(Socket, Hello), RelayedError> {
    let dial = *dial;
    let deadline = deadline_after(dial.timeout);
    match attempt(dial, relay, member).await {
        Err(RelayedError::EndToEnd(ConnectError::OtherVersion { theirs, .. }))
            if supports(theirs) =>
        {
            let hello = Hello { version: theirs, ..dial.hello };
            let timeout = deadline.saturating_duration_since(tokio::time::Instant::now());
            attempt(Dial { hello, timeout, ..dial }, relay, member).await
        }
        outcome => outcome,
    }
}

async fn attempt(
    dial: Dial<'_>,
    relay: &str,
    member: &Member,
) -> Result<(Socket, Hello), RelayedError> {
    let name = dial.address;
    let deadline = deadline_after(dial.timeout);
    let after_ms = u64::try_from(dial.timeout.as_millis()).unwrap_or(u64::MAX);
    let request = encode(&Target { cluster: dial.hello.cluster, member: member.clone() });
    // Send no cluster id, because a load balancer may route us to a machine of any shard.
    let hello = Hello::new(Service::Relay, ClusterId::default());
    let to_relay = Dial { address: relay, hello, requires_cluster: false, ..dial };
    let (mut socket, _) =
        dial::open(to_relay, Leg::WithRequest(&request)).await.map_err(of_relay)?;

    let unreachable = |why| RelayedError::Target(format!("{relay} cannot reach {name}: {why}"));
    let answer = timeout_at(deadline, read::<Result<(), Refusal>>(&mut socket)).await;
    let answer = answer.map_err(|_| unreachable(format!("no response within {after_ms} ms")))?;
    let failed = |why| RelayedError::Relay(ConnectError::Failed(why));
    let answer = answer.map_err(|error| failed(format!("the relay at {relay} failed: {error}")))?;
    answer.map_err(|refusal| match refusal {
        Refusal::Busy => RelayedError::Busy(format!(
            "{relay} has reached its limit of relayed connections; try again, or close some \
             connections"
        )),
        Refusal::UnknownTarget => {
            failed(format!("{relay} does not know {name} of cluster {}", dial.hello.cluster))
        }
        Refusal::Unreachable(why) => unreachable(why),
        Refusal::Rejected(why) => {
            RelayedError::TargetRejected(format!("{relay} cannot reach {name}: {why}"))
        }
    })?;

    let to_target = Dial { requires_cluster: true, ..dial };
    let handshake = dial::handshake(to_target, into_tcp(socket), Leg::Relayed);
    let outcome = timeout_at(deadline, handshake).await;
    let outcome = outcome.unwrap_or_else(|_| Err(ConnectError::timed_out(name, after_ms)));
    outcome.map_err(RelayedError::EndToEnd)
}

/// Classifies a failed handshake with the relay.
fn of_relay(error: ConnectError) -> RelayedError {
    match error {
        // The target would also refuse a revoked certificate.
        ConnectError::Revoked => RelayedError::EndToEnd(error),
        _ if error.is_rejection() => RelayedError::NoRelay(error.to_string()),
        _ => RelayedError::Relay(error),
    }
}

/// Encodes a message of this protocol: its length as `u16` LE, and then its postcard encoding.
pub(crate) fn encode(message: &impl Serialize) -> Vec<u8> {
    let body = postcard::to_vec(message).expect("these messages are plain data");
    // The receiver refuses a message that is too long.
    let length = u16::try_from(body.len()).unwrap_or(u16::MAX);
    [&length.to_le_bytes()[..], &body].concat()
}

/// Reads exactly one message. The caller sets the deadline.
pub(crate) async fn read<M: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
) -> io::Result<M> {
    let length = usize::from(stream.read_u16_le().await?);
    if length > MESSAGE_BYTES_MAX {
        return Err(io::Error::other("a message of the relay protocol is too long"));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    postcard::from_bytes(&body)
        .map_err(|_| io::Error::other("a message of the relay protocol is invalid"))
}
