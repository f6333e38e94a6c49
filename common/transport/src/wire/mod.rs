//! The bytes on a connection, for both of its ends.
//!
//! * [`hello`]: the handshake before the first frame.
//! * [`wrong_port`]: tells a client that it has dialed a gateway's port.
//! * [`frame`]: bounded frames.
//! * `message`: the contents of a frame: a [`Call`] or a [`Reply`].
//! * [`trace_context`]: tracing of messages, and their trace stamps; `trace_fields`: the traced fields of each message.
//! * [`connection`]: a socket after its hello, as a stream and a sink of messages.

pub mod hello;
pub mod wrong_port;
pub mod frame;
mod message;
pub mod trace_context;
mod trace_fields;
pub mod connection;

pub(crate) use message::CONFIRMED_BYTES_MIN;
pub use message::{Call, DEADLINE_MS_MAX, Reply, Wire};
