//! The header that says when a device took a reading, by the device's own clock.
//!
//! The time of a change records when it reached the cluster, which may be a week after the reading. `quorate spool`
//! writes this header, and the PostgreSQL sink reads it. The header has nine bytes: `T`, followed by the microseconds
//! since 1970 in UTC as a big-endian integer.
//!
//! ```
//! use quorate_client::device_time;
//!
//! let headers = device_time::encode(1_700_000_000_000_000);
//! assert_eq!(device_time::decode(&headers), Some(1_700_000_000_000_000));
//! ```

use quorate_protocol::record::Headers;

/// The first byte, which distinguishes these headers from others. MQTT headers start with `M`.
const TAG: u8 = b'T';

/// The last microsecond of 29 December 9999. Every calendar library can show a time up to this one.
pub const MICROS_MAX: u64 = 253_402_127_999_999_999;

/// Encodes a time in microseconds since 1970 as headers. Times after [`MICROS_MAX`] are clamped.
#[must_use]
pub fn encode(micros: u64) -> Headers {
    [[TAG].as_slice(), &micros.min(MICROS_MAX).to_be_bytes()].concat().into()
}

/// Decodes the microseconds since 1970, at most [`MICROS_MAX`]. Returns `None` for any other headers, since any client
/// can write arbitrary bytes.
#[must_use]
pub fn decode(headers: &Headers) -> Option<u64> {
    let bytes = headers.as_bytes().strip_prefix(&[TAG])?;
    Some(u64::from_be_bytes(bytes.try_into().ok()?)).filter(|micros| *micros <= MICROS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_fixed() {
        assert_eq!(encode(0x0102).as_bytes(), b"T\0\0\0\0\0\0\x01\x02");
        assert_eq!(decode(&encode(0)), Some(0));
        assert_eq!(decode(&encode(u64::MAX)), Some(MICROS_MAX));
    }

    #[test]
    fn other_headers_have_no_time() {
        let too_late = b"T\xff\xff\xff\xff\xff\xff\xff\xff";
        for bytes in [b"".as_slice(), b"T", b"M\0\0\0\0\0\0\0\0", b"T\0\0\0\0\0\0\0\0\0", too_late]
        {
            assert_eq!(decode(&bytes.to_vec().into()), None, "{bytes:?}");
        }
    }
}
