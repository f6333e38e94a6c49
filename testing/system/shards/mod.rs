//! Tests of shards, with real processes.

#[allow(dead_code, reason = "each test binary uses only some of the helpers")]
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
mod recovery;
mod stalls;
mod library;
mod tunnel;
