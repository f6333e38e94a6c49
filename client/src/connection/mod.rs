//! A connection to one cluster: the lowest of the library's three levels. This level is unaware of shards.
//!
//! Applications use [`Client`](crate::Client) instead. This module is public for Quorate's own tools and its simulator, and
//! may change with any release.
//!
//! * `handle`: [`Connection`], which passes requests to the shell.
//! * `shell`: the task that runs the core over sockets.
//! * [`core`]: discovery, tokens, retries and deadlines, as a pure state machine.
//! * `links`: the links to each process, and which processes may get a request.
//! * `routes`: the choice between a direct connection and a relayed one.
//! * `own_node`: the node in the process of a gateway.

mod handle;
mod shell;
pub mod core;
mod links;
mod routes;
mod own_node;

pub(crate) use handle::acquire;
pub use handle::{Connection, Stub};
pub use links::{Links, NodeLink, failure_of};
pub use own_node::OwnNode;
