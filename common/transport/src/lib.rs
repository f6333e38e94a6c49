//! The transport: carries the messages of [`rpc`](quorate_protocol::rpc) between processes.
//!
//! tarpc generates the requests, responses and typed clients of the services. This crate implements the connections
//! itself, because input from the network must be checked before any other code sees it. It also tracks calls itself,
//! because tarpc's bookkeeping costs more than the rest of a call (see [`link`](dial::link)).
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
//! * [`admission`]: limits the resources that clients can hold.
//! * [`tls`]: certificates, and the identities in them; [`password`]: password authentication.
//! * [`cluster`]: the process's cluster and its credentials.
//! * [`wire`]: the hello, frames and messages of a connection.
//! * [`dial`]: opens connections, and makes calls.
//! * [`relay`]: connections through another machine.
//! * [`listen`]: accepts connections, and serves calls.
//! * [`progress`]: detects a thread that hangs.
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
//! [`admission`] limits each user and each port. These limits apply to each connection:
//!
//! | resource | limit | behaviour at the limit |
//! | --- | --- | --- |
//! | a hello | [`HELLO_BYTES`](wire::hello::HELLO_BYTES), [`HELLO_TIMEOUT_MS`](wire::hello::HELLO_TIMEOUT_MS) | the connection ends |
//! | a frame | [`FRAME_BYTES_MAX`] | an incoming frame ends the connection; an outgoing frame fails its call |
//! | the lists in a message | a limit for each, see [`list`](quorate_protocol::list) | as for a frame |
//! | time to receive a frame, or 64 KiB of it | [`FRAME_MS_MAX`](wire::connection::FRAME_MS_MAX) | the connection ends |
//! | unsent output | [`WRITE_BUFFER_BYTES`](wire::connection::WRITE_BUFFER_BYTES) and one frame | further messages wait |
//! | time in which a peer reads nothing | [`WRITE_STALL_MS_MAX`](wire::connection::WRITE_STALL_MS_MAX) | the connection ends |
//! | unanswered requests of a connection | [`IN_FLIGHT_MAX`] | reading stops; the dialer queues its calls, as long as their callers wait |
//! | a response | one for each request, of at most [`Traced::response_bytes_max`] | the connection ends |
//! | a call | [`DEADLINE_MS_MAX`](wire::DEADLINE_MS_MAX) | the call times out |
//! | a dial | [`DIAL_TIMEOUT_MS`](dial::link::DIAL_TIMEOUT_MS) | the dial fails; the next dial waits up to [`REDIAL_MS_MAX`](dial::link::REDIAL_MS_MAX), or [`REDIAL_HEARTBEAT_MS_MAX`](dial::link::REDIAL_HEARTBEAT_MS_MAX) for heartbeats and between servers |
//!
//! The transport deliberately does not retry calls, because only the caller can decide whether to retry. It also does
//! not check permissions: it identifies the caller, and the store decides.

#![cfg_attr(
    not(feature = "server"),
    expect(dead_code, reason = "the handshake modules also contain the accepting side")
)]

pub mod service;
pub mod admission;
pub mod tls;
pub mod password;
pub mod cluster;
pub mod wire;
pub mod dial;
pub mod relay;
#[cfg(feature = "server")]
pub mod listen;
pub mod sync;
#[cfg(feature = "server")]
pub mod progress;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// Makes an `async fn` return a boxed `dyn Future`. Write `#[boxed(?Send)]` if the future stays on its thread.
///
/// The body of an ordinary `async fn` is compiled again in every crate that awaits it, along with everything that it
/// awaits in turn. A boxed function is compiled once, at the cost of one allocation per call. Use this attribute for
/// large functions that other crates call.
pub use async_recursion::async_recursion as boxed;
pub use cluster::{Credentials, KnownCluster, Login};
pub use dial::link::{CallError, Link};
pub use dial::{ConnectError, Dial, connect};
#[cfg(feature = "server")]
pub use listen::accept::{Accepted, Listener, Users};
#[cfg(feature = "server")]
pub use listen::own_node::OwnNode;
#[cfg(feature = "server")]
pub use listen::port::AcceptError;
#[cfg(feature = "server")]
pub use listen::serve::{Responder, serve_channel};
pub use service::Service;
pub use tls::{Tls, TlsError};
pub use wire::connection::{ClientConnection, Connection, ServerConnection};
pub use wire::frame::{FRAME_BYTES_MAX, FrameError, IN_FLIGHT_MAX};
pub use wire::hello::Hello;
pub use wire::trace_context::Traced;

/// The request or response type of a service. All types that `tarpc::service` generates qualify, once they are
/// [`Traced`].
pub trait Message: Serialize + DeserializeOwned + Traced + Send + 'static {}

impl<M: Serialize + DeserializeOwned + Traced + Send + 'static> Message for M {}
