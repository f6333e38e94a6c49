//! The transport: carries the messages of [`rpc`](quorate_protocol::rpc) between processes.
//!
//! tarpc generates the requests, responses and typed clients of the services. This crate implements the connections
//! itself, because input from the network must be checked before any other code sees it. It also tracks calls itself,
//! because tarpc's bookkeeping costs more than the rest of a call (see [`link`]).
//!
//! * An acceptor has a [`Listener`]. It passes each [`Accepted`] connection to [`serve_channel`], with the
//!   message types of the connection's [`Service`]. `serve_channel` hands each request to an inbox, with a
//!   [`Responder`].
//! * A dialer has a [`Link`] for each service and address. It dials on the first call, and again after the
//!   connection is lost. A [`CallError`] tells whether the request may have been executed.
//! * Both share a [`KnownCluster`], which is set once the process knows its cluster.
//!
//! ```
//! use std::time::Duration;
//!
//! use quorate_transport::{KnownCluster, Link, Listener, Service, Traced, serve_channel};
//! # mod service {
//! #[tarpc::service]
//! pub trait Echo {
//!     async fn echo(text: String) -> String;
//! }
//! # }
//! # use service::{EchoRequest, EchoResponse};
//!
//! // `Traced` selects the fields that traces show. By default they show none.
//! impl Traced for EchoRequest {}
//! impl Traced for EchoResponse {}
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cluster = KnownCluster::default();
//! let mut listener = Listener::bind("127.0.0.1:0", Service::OF_NODE, cluster.clone()).await?;
//! let address = listener.local_address()?.to_string();
//!
//! tokio::spawn(async move {
//!     loop {
//!         // The error concerns one connection only.
//!         let Ok(accepted) = listener.accept().await else { continue };
//!         match accepted.service() {
//!             Service::Kv => {
//!                 let connection = accepted.into_connection::<EchoRequest, EchoResponse>();
//!                 tokio::spawn(serve_channel(connection, |request, responder| {
//!                     // A real process puts both into its core's inbox and answers later.
//!                     let EchoRequest::Echo { text } = request;
//!                     responder.send(EchoResponse::Echo(text));
//!                 }));
//!             }
//!             // To serve it on another thread, call `accepted.move_here()` there.
//!             _ => drop(accepted),
//!         }
//!     }
//! });
//!
//! let link = Link::<EchoRequest, EchoResponse>::new(address, Service::Kv, cluster);
//! let request = EchoRequest::Echo { text: "hello".to_owned() };
//! let EchoResponse::Echo(text) = link.call(request, Duration::from_secs(5)).await?;
//! assert_eq!(text, "hello");
//! # Ok(())
//! # }
//! ```
//!
//! The modules, in reading order:
//!
//! * [`service`]: the service that a connection is for.
//! * [`hello`]: the handshake before the first frame.
//! * [`tls`]: certificates, and the identities in them; [`password`]: password authentication.
//! * `record_stream`: the socket below TLS.
//! * [`cluster`]: the process's cluster and its credentials.
//! * [`frame`]: bounded frames.
//! * [`wire`]: the messages on a connection: calls and responses.
//! * [`trace_context`]: tracing of messages, and their trace stamps; `trace_fields`: the traced fields of each message.
//! * [`connection`]: a socket after its hello, as a stream and a sink of messages.
//! * [`connection_limit`]: limits across all connections of a process.
//! * [`budget`]: limits on the resources that one user can hold; [`audit`]: the log of refusals.
//! * [`browser`]: protects the HTTP ports against cross-site requests.
//! * [`wrong_port`]: tells a client that it has dialed a gateway's port.
//! * `rate_limit`: the rate limit of a client.
//! * [`dial`]: opens connections.
//! * [`relay`]: opens connections through another machine; [`relaying`]: the relay's side; `relayed`: the target's
//!   side.
//! * [`port`], [`accept`]: accept connections; `socket`: the TCP connection below an accepted socket.
//! * [`serve`]: the server side of a connection.
//! * [`link`]: the client side, which makes calls and connects on demand.
//! * [`stub`]: tarpc's typed clients over a link.
//! * [`leader`]: calls to the registry's leader.
//! * [`own_node`]: calls from a gateway to the node of its own process.
//! * [`sync`]: the mutex for state that connections share.
//!
//! # Features
//!
//! * `server`: enables the accepting side. A client needs only the dialing side, and builds without this feature.
//! * `devices`: adds a port for large numbers of slow devices, with limits of its own.
//! * `trace`: lets a process be traced.
//!
//! # Resource limits
//!
//! | resource | limit | behaviour at the limit |
//! | --- | --- | --- |
//! | a hello | [`HELLO_BYTES`](hello::HELLO_BYTES), [`HELLO_TIMEOUT_MS`](hello::HELLO_TIMEOUT_MS) | the connection ends |
//! | handshakes in progress | [`HANDSHAKES_MAX`](port::HANDSHAKES_MAX) | the oldest is aborted |
//! | relayed handshakes in progress at a target | [`RELAYED_HANDSHAKES_MAX`](relaying::RELAYED_HANDSHAKES_MAX) | the oldest handshake of the client address with the most handshakes is aborted |
//! | connections of a relay | [`TARGET_CONNECTIONS_MAX`](relaying::TARGET_CONNECTIONS_MAX) to one target, [`connections_max`](relaying::connections_max) in all | the new one is refused |
//! | a relay's handshakes with one target | [`TARGET_DIALS_MAX`](relaying::TARGET_DIALS_MAX) | further clients wait |
//! | clients that wait for a relay's lookup | [`WAITING_MAX`](relaying::WAITING_MAX), for [`LOOKUP_TIMEOUT`](relaying::LOOKUP_TIMEOUT) | they are refused |
//! | a relay's lookups | each query to each process once per [`LOOKUP_PAUSE`](relaying::LOOKUP_PAUSE); [`LOOKUPS_MAX`](relaying::LOOKUPS_MAX) for other shards | the last responses are used |
//! | client connections | [`CLIENT_CONNECTIONS_MAX`](connection_limit::CLIENT_CONNECTIONS_MAX) | a connection of the user with the most connections is closed; if that user owns the new connection and has no idle one, the new connection is refused as `Busy` |
//! | unanswered requests of a user | [`USER_BYTES_MAX`](connection_limit::USER_BYTES_MAX) | that user's connections are not read |
//! | peer connections | [`PEER_CONNECTIONS_MAX`](connection_limit::PEER_CONNECTIONS_MAX) | the new one is refused as `Busy` |
//! | unanswered requests of a service | [`SERVICE_BYTES_MAX`](connection_limit::SERVICE_BYTES_MAX) | the service reads only from connections that hold less than [`SHARE_BYTES`](connection_limit::SHARE_BYTES) |
//! | a frame | [`FRAME_BYTES_MAX`] | an incoming frame ends the connection; an outgoing frame fails its call |
//! | the lists in a message | a limit for each, see [`list`](quorate_protocol::list) | as for a frame |
//! | time to receive a frame | [`FRAME_MS_MAX`](connection::FRAME_MS_MAX) | the connection ends |
//! | unsent output | [`WRITE_BUFFER_BYTES`](connection::WRITE_BUFFER_BYTES) and one frame | further messages wait |
//! | time in which a peer reads nothing | [`WRITE_STALL_MS_MAX`](connection::WRITE_STALL_MS_MAX) | the connection ends |
//! | unanswered requests of a connection | [`IN_FLIGHT_MAX`], [`IN_FLIGHT_BYTES_MAX`](serve::IN_FLIGHT_BYTES_MAX) | reading stops; the dialer queues its calls, as long as their callers wait |
//! | requests per second of a client connection | the setting `client_rate` | further requests are read later |
//! | responses that a client, or all clients of a user, have not read | [`QUEUED_ANSWER_BYTES_MAX`](connection_limit::QUEUED_ANSWER_BYTES_MAX) | further long responses are replaced by an error |
//! | responses that all unauthenticated clients have not read | the same | the connection with the most is closed |
//! | a response | one for each request, of at most [`Traced::response_bytes_max`] | the connection ends |
//! | a call | [`DEADLINE_MS_MAX`](wire::DEADLINE_MS_MAX) | the call times out |
//! | a dial | [`DIAL_TIMEOUT_MS`](link::DIAL_TIMEOUT_MS) | the dial fails; the next dial waits up to [`REDIAL_MS_MAX`](link::REDIAL_MS_MAX), or [`REDIAL_HEARTBEAT_MS_MAX`](link::REDIAL_HEARTBEAT_MS_MAX) for heartbeats and between servers |
//!
//! The transport deliberately does not retry calls, because only the caller can decide whether to retry. It also does
//! not check permissions: it identifies the caller, and the store decides.

#![cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "the handshake modules also contain the accepting side")
)]

pub mod service;
pub mod hello;
pub mod tls;
pub mod password;
mod record_stream;
pub mod cluster;
pub mod frame;
pub mod wire;
pub mod trace_context;
mod trace_fields;
pub mod connection;
#[cfg(feature = "server")]
pub mod connection_limit;
pub mod budget;
#[cfg(feature = "server")]
pub mod audit;
#[cfg(feature = "server")]
pub mod browser;
pub mod wrong_port;
#[cfg(feature = "server")]
mod rate_limit;
pub mod dial;
pub mod relay;
#[cfg(feature = "server")]
mod socket;
#[cfg(feature = "server")]
pub mod relaying;
#[cfg(feature = "server")]
mod relayed;
#[cfg(feature = "server")]
pub mod port;
#[cfg(feature = "devices")]
pub mod devices;
#[cfg(feature = "server")]
pub mod accept;
#[cfg(feature = "server")]
pub mod serve;
pub mod link;
pub mod stub;
pub mod leader;
#[cfg(feature = "server")]
pub mod own_node;
pub mod sync;
#[cfg(feature = "server")]
pub mod progress;

use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(feature = "server")]
pub use accept::{Accepted, Listener, Users};
/// Makes an `async fn` return a boxed `dyn Future`. Write `#[boxed(?Send)]` if the future stays on its thread.
///
/// The body of an ordinary `async fn` is compiled again in every crate that awaits it, along with everything that it
/// awaits in turn. A boxed function is compiled once, at the cost of one allocation per call. Use this attribute for
/// large functions that other crates call.
pub use async_recursion::async_recursion as boxed;
pub use cluster::{Credentials, KnownCluster, Login};
pub use connection::{ClientConnection, Connection, ServerConnection};
pub use dial::{ConnectError, Dial, connect};
pub use frame::{FRAME_BYTES_MAX, FrameError, IN_FLIGHT_MAX};
pub use hello::Hello;
pub use link::{CallError, Link};
#[cfg(feature = "server")]
pub use own_node::OwnNode;
#[cfg(feature = "server")]
pub use port::{AcceptError, Port};
#[cfg(feature = "server")]
pub use serve::{Responder, serve_channel};
pub use service::Service;
pub use tls::{Tls, TlsError};
pub use trace_context::Traced;

/// The request or response type of a service. All types that `tarpc::service` generates qualify, once they are
/// [`Traced`].
pub trait Message: Serialize + DeserializeOwned + Traced + Send + 'static {}

impl<M: Serialize + DeserializeOwned + Traced + Send + 'static> Message for M {}
