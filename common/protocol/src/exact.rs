//! Encoding into a buffer, and decoding that rejects trailing bytes.
//!
//! `postcard::from_bytes` ignores trailing bytes. Checksummed data has an exact length, so leftover bytes mean that
//! another version wrote the data, or that it is damaged.

use bytes::BufMut;
use postcard::ser_flavors::Flavor;
use serde::{Deserialize, Serialize};

/// A type that postcard cannot encode, such as a sequence of unknown length.
pub type EncodeError = postcard::SerializerError<!, !>;

/// Appends the encoding of `value`. It copies strings and byte arrays whole, and `postcard::to_extend` byte by byte.
///
/// # Errors
/// Fails if the type cannot be encoded. The buffer may then have a part of it.
pub fn append(value: &impl Serialize, buffer: &mut impl BufMut) -> Result<(), EncodeError> {
    postcard::serialize_with_flavor(value, Appender(buffer))
}

struct Appender<'a, B>(&'a mut B);

impl<B: BufMut> Flavor for Appender<'_, B> {
    type Output = ();
    type PushError = !;
    type FinalizeError = !;

    fn try_push(&mut self, byte: u8) -> Result<(), !> {
        self.0.put_u8(byte);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), !> {
        self.0.put_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), !> {
        Ok(())
    }
}

/// Decodes `bytes`; `None` if they are invalid or some are left over.
#[must_use]
pub fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    postcard::from_bytes_exact(bytes).ok()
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
