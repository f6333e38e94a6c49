//! Fields that older versions of the protocol lack.
//!
//! Each version of the protocol works with the one before, so that a cluster can be upgraded machine by machine. Both
//! ends of a connection use the older of their two versions. A field that version 7 added is marked like this:
//!
//! ```
//! use quorate_protocol::since::Since;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Metrics {
//!     refused: u64,
//!     #[serde(with = "Since::<7>")]
//!     queue: Vec<u64>,
//! }
//! ```
//!
//! A process with an older protocol version neither receives nor sends the field. In messages from such a process, the
//! field decodes to its default. Add new calls and enum variants after the existing ones, and send them only once every
//! machine runs a release that knows them.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// This program's version of the protocol. It rises by one with each release that changes a message. Release 1.0 has 21.
pub const PROTOCOL_VERSION: u16 = 22;

/// The previous version, which is supported as well.
pub const PROTOCOL_VERSION_BEFORE: u16 = PROTOCOL_VERSION - 1;

/// The protocol version used to encode a server's state and an observer's saved view of its cluster. It stays at the
/// version of release 1.0, because the operator may roll back to that release until the upgrade is finished.
pub const PROTOCOL_VERSION_OF_FILES: u16 = 21;

/// Whether this program supports a protocol version.
#[must_use]
pub fn supports(version: u16) -> bool {
    (PROTOCOL_VERSION_BEFORE..=PROTOCOL_VERSION).contains(&version)
}

thread_local! {
    /// The protocol version to encode and decode with on this thread.
    static WIRE_VERSION: Cell<u16> = const { Cell::new(PROTOCOL_VERSION) };
}

/// Runs `work`, encoding and decoding with this protocol version.
pub fn with_protocol_version<T>(version: u16, work: impl FnOnce() -> T) -> T {
    let previous = WIRE_VERSION.replace(version);
    let result = work();
    WIRE_VERSION.set(previous);
    result
}

/// The protocol version that this thread encodes and decodes with.
pub(crate) fn wire_version() -> u16 {
    WIRE_VERSION.get()
}

/// For `#[serde(with = "Since::<VERSION>")]`.
#[derive(Debug)]
pub struct Since<const VERSION: u16>;

impl<const VERSION: u16> Since<VERSION> {
    /// Writes the field, if the peer's version has it.
    pub fn serialize<T: Serialize, S: Serializer>(field: &T, to: S) -> Result<S::Ok, S::Error> {
        // A unit takes no bytes.
        if WIRE_VERSION.get() < VERSION { to.serialize_unit() } else { field.serialize(to) }
    }

    /// Reads the field, if the peer's version has it.
    pub fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        if WIRE_VERSION.get() < VERSION { Ok(T::default()) } else { T::deserialize(from) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Old(u32, u32);

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New(u32, #[serde(with = "Since::<PROTOCOL_VERSION>")] Option<u32>, u32);

    #[test]
    fn an_older_process_neither_gets_nor_sends_a_newer_field() {
        let old = postcard::to_stdvec(&Old(1, 3)).unwrap();
        with_protocol_version(PROTOCOL_VERSION - 1, || {
            assert_eq!(postcard::to_stdvec(&New(1, Some(2), 3)).unwrap(), old);
            assert_eq!(postcard::from_bytes(&old), Ok(New(1, None, 3)));
        });
        let new = postcard::to_stdvec(&New(1, Some(2), 3)).unwrap();
        assert_eq!(postcard::from_bytes(&new), Ok(New(1, Some(2), 3)));
    }
}
