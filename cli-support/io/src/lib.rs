//! The input and output of all commands, whether they are in `cli/` or in a layer.
//!
//! * `args`: shared arguments.
//! * `connect`: finds the cluster that the arguments specify.
//! * `context`: saved connections.
//! * `local`: the files of a cluster on this machine.
//! * `exit`: exit codes and errors.
//! * `output`: standard output and standard error.
//! * `invocation`: the entry point shared by all programs.
//! * `data`: the input and output of commands on keys.
//! * `password`, `address`, `logging`, `signals`, `process`: utilities for command-line processes.
//!
//! Apart from `quorate context`, this crate contains no code for a specific command.

pub mod args;
pub mod connect;
pub mod context;
pub mod local;
pub mod exit;
pub mod output;
pub mod invocation;
pub mod data;
pub mod password;
pub mod address;
pub mod logging;
pub mod process;

pub use quorate_process::signals;
