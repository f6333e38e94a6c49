//! Fields that older versions of the protocol lack.
//!
//! Each version of the protocol works with the one before, so that a cluster can be upgraded machine by machine. Both
//! ends of a connection use the older of their two versions. A field that version 25 added is marked like this:
//!
//! ```
//! use quorate_protocol::since::Since;
//! use serde::{Deserialize, Serialize};
//!
//! #[derive(Serialize, Deserialize)]
//! struct Metrics {
//!     refused: u64,
//!     #[serde(with = "Since::<25>")]
//!     queue: Vec<u64>,
//! }
//! ```
//!
//! A process with an older protocol version neither receives nor sends the field. In messages from such a process, the
//! field decodes to its default. Add new calls and enum variants after the existing ones, and send them only once every
//! machine runs a release that knows them.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// This program's version of the protocol. It rises by one with each release that changes a message.
pub const PROTOCOL_VERSION: u16 = 24;

/// The oldest version that this program also speaks: that of the previous release, unless that [is too old](is_too_old).
pub const PROTOCOL_VERSION_MIN: u16 = 24;

/// The protocol version used to encode a server's state and an observer's saved view of its cluster. The previous release
/// must know this version, because the operator may roll back until the upgrade is finished.
pub const PROTOCOL_VERSION_OF_FILES: u16 = PROTOCOL_VERSION_MIN;

/// The remedy for a peer or a data directory that is too old.
pub const MOVE_BY_BACKUP: &str = "to move the data, run `quorate backup FILE` with the old release, start \
    this release in new directories, and run `quorate recover --from FILE`: see docs/guides/upgrades.md";

/// Whether this program supports a protocol version.
#[must_use]
pub fn supports(version: u16) -> bool {
    (PROTOCOL_VERSION_MIN..=PROTOCOL_VERSION).contains(&version)
}

/// Whether a release before 2.0.0-rc.2 had this protocol version. Only the backups of those releases can be used.
#[must_use]
pub fn is_too_old(version: u32) -> bool {
    matches!(version, 21..=23)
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

    const NEXT: u16 = PROTOCOL_VERSION + 1;

    /// `Old`, as the next release might define it.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New(u32, #[serde(with = "Since::<NEXT>")] Option<u32>, u32);

    #[test]
    fn an_older_process_neither_gets_nor_sends_a_newer_field() {
        let old = postcard::to_vec(&Old(1, 3)).unwrap();
        with_protocol_version(PROTOCOL_VERSION, || {
            assert_eq!(postcard::to_vec(&New(1, Some(2), 3)).unwrap(), old);
            assert_eq!(postcard::from_bytes(&old), Ok(New(1, None, 3)));
        });
        with_protocol_version(NEXT, || {
            let new = postcard::to_vec(&New(1, Some(2), 3)).unwrap();
            assert_eq!(postcard::from_bytes(&new), Ok(New(1, Some(2), 3)));
        });
    }
}
