//! Tests of the MQTT broker, with real processes.

#![allow(clippy::unwrap_used, clippy::print_stderr, reason = "a test's helpers are test code")]

mod brokers;
mod device_commands;
mod recipes;
mod stored;
mod comparison;
mod access;
mod bounds;
mod expiry;
mod keys;
mod operating;
mod websocket;
