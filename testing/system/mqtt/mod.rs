//! Tests of the MQTT broker, with real processes.

mod brokers;
mod device_commands;
mod device_limits;
mod device_import;
mod recipes;
mod stored;
mod comparison;
mod access;
mod bounds;
mod certificates;
mod conformance;
mod expiry;
mod handshakes;
mod isolation;
mod keys;
mod operating;
mod readiness;
mod shared_subscriptions;
mod websocket;
