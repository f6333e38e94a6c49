//! The code that all commands share, whether they are in `cli/` or in a layer.
//!
//! * `args`: shared arguments; `connect`: finds the cluster that they name.
//! * `context`: saved connections; `local`: the files of a cluster on this machine.
//! * `exit`: exit codes and errors; `output`: standard output and standard error.
//! * `invocation`: what each program does before and after its command.
//! * `data`: the input and output of commands on keys.
//! * `password`, `address`, `logging`, `signals`, `process`: small services of a command-line process.
//!
//! Apart from `quorate context`, nothing here knows a particular command.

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
