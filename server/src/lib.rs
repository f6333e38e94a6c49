//! The server of Quorate: the registry, which elects the coordinator.
//!
//! There is one server with a well-known address, or three or five that act as one. Nodes register
//! here and get an id; clients ask here for the coordinator. When members report that the
//! coordinator is silent, the server appoints another. Keys and values never pass through it: while
//! it is down, reads and writes continue, and only elections and membership changes wait.
//!
//! The modules, in reading order:
//!
//! * [`core`]: every decision, as a pure state machine. Start there.
//! * [`seat`]: how several servers act as one: which of them leads, and what a majority has stored.
//! * [`rebuild`]: a new registry from what the nodes hold, if the servers' disks are lost.
//! * [`shell`]: the event loop, the sockets and the state file around the seat. The simulator builds without it.
//!
//! The files on a majority of the servers are the cluster's root of trust. Never restore an older
//! copy: the registry then stops as soon as it meets an epoch that it never issued.

pub mod core;
pub mod seat;
pub mod rebuild;
#[cfg(feature = "shell")]
pub mod shell;

#[cfg(feature = "shell")]
pub use shell::{Config, Error, Server};
