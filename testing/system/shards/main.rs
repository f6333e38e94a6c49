//! Tests of shards, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

#[allow(dead_code, reason = "each test uses a part")]
mod cluster;
mod moving;
mod outages;
mod access;
mod bank;
mod capacity;
mod commands;
mod gateways;
mod http;
mod overview;
mod operator;
mod library;
mod tunnel;
