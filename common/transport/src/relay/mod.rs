//! Connections through another machine.
//!
//! * `protocol`: the messages, and the client's side.
//! * `forward`: the relay's side; `targets` finds the address of a target, and `pipe` copies the bytes.

mod protocol;
#[cfg(feature = "server")]
mod targets;
#[cfg(feature = "server")]
mod pipe;
#[cfg(feature = "server")]
pub mod forward;

pub use protocol::{MESSAGE_BYTES_MAX, Member, RelayedError};
#[cfg(feature = "server")]
pub(crate) use protocol::{Refusal, Target, encode, read};
