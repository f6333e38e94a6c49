//! Vector clocks, message stamps and Chrome traces, which record the happened-before order of events across machines.
//!
//! The clocks of different machines disagree, so the timestamps in their logs cannot order their events. A *vector
//! clock* solves this with one counter for each process. Every process counts its own events, and every message carries
//! the sender's counters. The receiver keeps the higher value of each counter. Event A happened before event B if none
//! of A's counters is higher than B's. If neither event happened before the other, the events are concurrent.
//!
//! This crate runs in every process: a [`Recorder`] logs sends, receipts and local events, and a [`ChromeTrace`]
//! writes spans. The crate in `traces/viewer` reads them afterwards, and has an example of both.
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
