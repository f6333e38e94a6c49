#![doc = include_str!("../README.md")]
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
