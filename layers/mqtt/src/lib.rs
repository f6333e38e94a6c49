//! An MQTT broker (3.1.1 and 5) whose gateways keep no durable state. Messages and sessions are in the store, so all
//! gateways together form one broker, and a device may reconnect to any of them. `docs/guides/mqtt.md` is the user
//! guide, and `docs/internals/mqtt-protocol.md` specifies the protocol.
//!
//! ```text
//!  device ──▶ connection ──▶ transaction ──▶ store ──▶ feed ──▶ mirror ──▶ connection ──▶ device
//!                                              ▲                  │
//!                                              └──── router ◀─────┘
//! ```
//!
//! * [`core`]: all of the logic. Like the cores of the node and the server, it does no I/O.
//! * [`codec`]: decodes and encodes packets. The core sees only MQTT 5 packets.
//! * [`devices`]: the sessions, as operators see them.
//! * [`recovery`]: what `quorate recover` changes in the sessions.
//! * `login_name`, `attributes`, `mosquitto`: the users of devices, with their limits and imported passwords.
//! * `shell`: sockets, logins, the lease, and calls to the store.
//! * `layer`: plugs the broker into a machine, with its metrics, its dashboard section and `quorate device`.
//!
//! Shared subscriptions, enhanced authentication and outgoing bridges are deliberately not supported.

pub mod core;
pub mod codec;
pub mod devices;
pub mod recovery;
pub mod findings;
#[cfg(feature = "layer")]
mod login_name;
#[cfg(feature = "layer")]
mod attributes;
#[cfg(feature = "layer")]
mod mosquitto;
#[cfg(feature = "layer")]
mod shell;
#[cfg(feature = "layer")]
mod layer;

#[cfg(feature = "layer")]
pub use layer::{DeviceCommand, ImportArgs, LimitArgs, Mqtt, NewDevice, device};
#[cfg(feature = "layer")]
pub use shell::{Listener, Monitor, serve};
