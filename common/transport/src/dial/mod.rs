//! The client side of a connection.
//!
//! * `connect`: opens a connection, and logs in.
//! * [`link`]: makes calls, and connects on demand.
//! * [`stub`]: tarpc's typed clients over a link.
//! * [`leader`]: calls to the registry's leader.
//! * [`keeper`]: calls about another process's data directory.

mod connect;
pub mod link;
pub mod stub;
pub mod leader;
pub mod keeper;

pub use connect::{ConnectError, Dial, Greeted, connect, other_clusters_met};
pub(crate) use connect::{Leg, handshake, open};
