//! The server of Quorate: the registry, which elects the coordinator.
//!
//! A cluster has one server with a well-known address, or three or five servers that act as one. Nodes register with
//! the server and get an id, and clients ask it for the coordinator. When members report that the coordinator is
//! silent, the server appoints another. Keys and values never pass through the server. While it is down, reads and
//! writes continue, and only elections and membership changes wait.
//!
//! The modules, in reading order:
//!
//! * [`core`]: every decision, as a pure state machine. Start there.
//! * [`member`]: makes several servers act as one, by electing a leader and replicating the state to a majority.
//! * [`recovery`]: plans a new cluster from the data that has survived a disaster.
//! * [`shell`]: the event loop, the sockets and the state file around a registry member. The simulator builds without
//!   the shell.
//!
//! The files on a majority of the servers are the cluster's root of trust. Never restore an older copy of them: the
//! registry would stop as soon as it sees an epoch that it never issued.

pub mod core;
pub mod member;
pub mod recovery;
#[cfg(feature = "shell")]
pub mod shell;

#[cfg(feature = "shell")]
pub use shell::{Config, Error, Server};
