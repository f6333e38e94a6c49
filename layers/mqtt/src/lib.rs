//! An MQTT broker (3.1.1 and 5) that keeps nothing that matters. Messages and sessions are in the store, so all gateways
//! together are one broker, and a device may come back at any of them. `docs/guides/mqtt.md` is for users, and
//! `docs/internals/protocol.md` has the rules.
//!
//! ```text
//!  device ──▶ connection ──▶ transaction ──▶ store ──▶ feed ──▶ mirror ──▶ connection ──▶ device
//!                                              ▲                  │
//!                                              └──── router ◀─────┘
//! ```
//!
//! * [`core`]: all decisions. Pure, like the cores of node and server.
//! * [`codec`]: bytes to packets, and back. The core only sees packets of version 5.
//! * [`devices`]: the sessions, as operators see them.
//! * `shell`: sockets, logins, the lease, and calls to the store.
//! * `layer`: plugs the broker into a machine, with its metrics, its section of the dashboard and `quorate device`.
//!
//! What is deliberately absent: shared subscriptions, enhanced authentication, and bridges.

pub mod core;
pub mod codec;
pub mod devices;
#[cfg(feature = "layer")]
mod shell;
#[cfg(feature = "layer")]
mod layer;

#[cfg(feature = "layer")]
pub use layer::{DeviceCommand, Mqtt, NewDevice, device};
#[cfg(feature = "layer")]
pub use shell::{Listener, Monitor, serve};

/// The usual port, and the usual one with TLS.
pub const PORT: u16 = 1883;
pub const TLS_PORT: u16 = 8883;
