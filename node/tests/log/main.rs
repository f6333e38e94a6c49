//! Tests the log against a simple model, with crashes at any byte, flipped bytes, failing disks and real files.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod crash;
mod damage;
mod errors;
mod hostile;
mod model;
mod real;
