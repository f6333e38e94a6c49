//! The input and output of commands on keys.

pub mod time;
