//! The machine that the attack tests and the attack benchmark run against, and HTTP clients for it.

pub mod client;
pub mod container;
pub mod machine;
pub mod web;
