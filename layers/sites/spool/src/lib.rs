//! `quorate spool`: publishes a device's readings. They wait in a durable queue on its own disk until a database has
//! them. The protocol is in `quorate_delivery`. See `docs/guides/sites.md`.
//!
//! * `command`: the arguments, the input, and publishing.
//! * [`queue`]: appends lines, and returns the oldest ones until the caller deletes them.
//! * [`files`]: the directory and its lock.
//! * [`segment`]: the file format.
//!
//! The spool does not interpret the lines. Only `command` connects to a cluster.

mod command;
pub mod queue;
pub mod files;
pub mod segment;

pub use command::{Spool, spool};
