//! A connection to one cluster.

pub mod core;
