//! The shards layer: the commands that add shards, and that move and balance keys.

pub mod commands;
