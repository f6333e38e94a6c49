//! The storage engine of `quorate spool`: a durable queue of lines on a device's own disk. See `docs/sites.md`.
//!
//! * [`queue`]: appends lines, and returns the oldest ones until the caller has published them.
//! * [`files`]: the directory and its lock.
//! * [`segment`]: the file format.
//!
//! This crate does not connect to a cluster. The command in `cli/src/spool/` reads the input and publishes the lines.

pub mod queue;
pub mod files;
pub mod segment;
