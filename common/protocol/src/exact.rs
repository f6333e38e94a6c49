//! Decoding that rejects trailing bytes.
//!
//! `postcard::from_bytes` ignores trailing bytes. Checksummed data has an exact length, so leftover bytes mean that
//! another version wrote the data, or that it is damaged.

use serde::Deserialize;

/// Decodes `bytes`; `None` if they are invalid or some are left over.
#[must_use]
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    match postcard::take_from_bytes(bytes) {
        Ok((decoded, [])) => Some(decoded),
        Ok(_) | Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_trailing_bytes_are_errors() {
        assert_eq!(decode::<(u8, bool)>(&[7, 1]), Some((7, true)));
        for wrong in [&[7, 1, 0][..], &[7], &[]] {
            assert_eq!(decode::<(u8, bool)>(wrong), None, "{wrong:?}");
        }
    }
}
