//! The machine that the attack tests and the attack benchmark run against, and an HTTP client for it.

pub mod machine;
pub mod web;
