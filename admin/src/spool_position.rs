//! The value of a spool's position key. A spool writes it, and a restore recognises spools by it.

use std::fmt;

use quorate_client::Value;

/// A spool and its last published line, stored as `IDLnumberCsum`. The text contains only letters and digits, because a
/// cluster's value pattern may require that.
#[derive(Debug, PartialEq, Eq)]
pub struct SpoolPosition {
    pub id: String,
    pub number: u64,
    /// The checksum of the line.
    pub sum: u32,
}

impl SpoolPosition {
    /// Returns `None` for any value that a spool would not write.
    #[must_use]
    pub fn parse(value: &Value) -> Option<Self> {
        let (id, rest) = std::str::from_utf8(value.as_bytes()).ok()?.split_once('L')?;
        let (number, sum) = rest.split_once('C').filter(|(_, sum)| sum.len() == 8)?;
        let is_id = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let sum = u32::from_str_radix(sum, 16).ok().filter(|_| is_id)?;
        Some(Self { id: id.to_owned(), number: number.parse().ok()?, sum })
    }
}

impl fmt::Display for SpoolPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}L{}C{:08x}", self.id, self.number, self.sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_has_a_fixed_form() {
        let position = SpoolPosition { id: "00c0ffee".to_owned(), number: 17, sum: 0xabc };
        assert_eq!(position.to_string(), "00c0ffeeL17C00000abc");
        assert_eq!(SpoolPosition::parse(&position.to_string().into()), Some(position));
        for other in ["", "21.5", "aLCb", "aL1C", "aL1C2", "XL1C00000abc"] {
            assert_eq!(SpoolPosition::parse(&other.into()), None, "{other}");
        }
    }
}
