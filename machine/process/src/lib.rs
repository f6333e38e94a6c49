//! Starts and supervises a long-running process: a machine, a server, a node, an observer or a sink.
//!
//! Every such role needs logging, certificates, ports, signal handlers and a readiness message, and their order matters.
//! [`Process`] performs these steps in one order for all roles.
//!
//! * `process`: the order of the steps; `options`: their configuration; `error`: their failures.
//! * `supervisor`: ends the process when a long-running thread dies.
//! * [`port`]: listening sockets; `security`: certificates, and which ports may be open without them.
//! * [`logging`]: the log and the trace.
//! * `stop`: graceful shutdown; [`signals`]: Unix signals; `notify`: messages to systemd and to the operator.
//!
//! This crate does not depend on any particular role, so that commands and layers can use it without compiling the node
//! and the gateways. The crate `quorate-machine` assembles the roles.

mod process;
mod options;
mod error;
mod supervisor;
pub mod port;
mod security;
pub mod logging;
mod stop;
pub mod signals;
mod notify;

pub use error::Error;
pub use options::{Child, Options, ProcessMode};
pub use process::{Process, Role, exec_again, raise_open_files, same_command};
pub use stop::Stop;
pub use supervisor::{Fault, Restart, Supervisor, TaskError};
