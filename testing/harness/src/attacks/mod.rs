//! The target of the attack tests and of the attack benchmark.

pub mod machine;
pub mod web;
