#![doc = include_str!(concat!("../", env!("CARGO_PKG_README")))]
//!
//! This crate is the recorder. A [`Recorder`] logs the events, and a [`ChromeTrace`] writes the spans.
//!
//! The modules, in reading order:
//!
//! * [`clock`]: host names, and vector clocks with their partial order.
//! * [`stamp`]: the sender and the sender's clock, which each message carries.
//! * [`level`]: the severity of an event.
//! * [`record`]: writes the event log of one process.
//! * [`event_layer`]: a `tracing` layer that copies log messages into the event log.
//! * [`chrome`]: writes the spans of one process.
//! * [`current`], [`switch`]: turn the recording of a running process on and off.
//!
//! `event_layer`, `chrome` and `switch` need the feature `subscriber`, which is on by default.
//!
//! This crate deliberately knows nothing about the store and its messages, and opens no sockets.

pub mod clock;
pub mod stamp;
pub mod level;
pub mod record;
pub mod current;
#[cfg(feature = "subscriber")]
pub mod event_layer;
#[cfg(feature = "subscriber")]
pub mod chrome;
#[cfg(feature = "subscriber")]
pub mod switch;

#[cfg(feature = "subscriber")]
pub use chrome::ChromeTrace;
pub use clock::{BadHost, Host, VectorClock};
#[cfg(feature = "subscriber")]
pub use event_layer::EventLayer;
pub use level::Level;
pub use record::{Bounds, Fields, Options, ProcessIdentity, Recorder, TraceError};
pub use stamp::{NoSendEvent, Stamp};
