//! The value of a spool's position key, and of its receipt.

use std::fmt;

use quorate_protocol::record::Value;

/// The ending by which a sink recognises a position key.
pub const POSITION_SUFFIX: &str = ".spool";

/// A spool and a batch of its lines, stored as `IDLlastCsumEevents`. The text contains only letters and digits, because
/// a cluster's value pattern may require that. The texts of one spool sort by their last line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Position {
    /// The spool's id, in lowercase hexadecimal.
    pub id: String,
    /// The number of the batch's last line.
    pub last: u64,
    /// The checksum of all lines up to that one.
    pub sum: u32,
    /// The number of events in the batch's transaction. It is zero for a line that the cluster has refused, and `None`
    /// in a position that release 1 has written.
    pub events: Option<usize>,
}

impl Position {
    /// Returns `None` for any value that a spool would not write.
    #[must_use]
    pub fn parse(value: &Value) -> Option<Self> {
        let (id, rest) = std::str::from_utf8(value.as_bytes()).ok()?.split_once('L')?;
        let (last, rest) = rest.split_once('C')?;
        let (sum, rest) = rest.split_at_checked(8)?;
        let events = match rest {
            "" => None,
            _ => Some(rest.strip_prefix('E')?.parse().ok()?),
        };
        let is_id = (1..=32).contains(&id.len()) && id.bytes().all(|it| it.is_ascii_hexdigit());
        let sum = u32::from_str_radix(sum, 16).ok().filter(|_| is_id)?;
        Some(Self { id: id.to_owned(), last: last.parse().ok()?, sum, events })
    }

    /// Returns two texts, between which sort exactly the positions of this spool that reach at least as far.
    pub(crate) fn bounds_of_later(&self) -> [Value; 2] {
        [format!("{}L{:020}", self.id, self.last).into(), format!("{}M", self.id).into()]
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}L{:020}C{:08x}", self.id, self.last, self.sum)?;
        self.events.map_or(Ok(()), |events| write!(f, "E{events}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_has_a_fixed_form() {
        let position = Position { id: "c0ffee".to_owned(), last: 17, sum: 0xabc, events: Some(3) };
        assert_eq!(position.to_string(), "c0ffeeL00000000000000000017C00000abcE3");
        assert_eq!(Position::parse(&position.to_string().into()).as_ref(), Some(&position));
        let old = Position::parse(&"c0ffeeL17C00000abc".into());
        assert_eq!(old, Some(Position { events: None, ..position }));
        for other in ["", "21.5", "aLCb", "aL1C", "aL1C2", "XL1C00000abc", "aL1C00000abcE"] {
            assert_eq!(Position::parse(&other.into()), None, "{other}");
        }
    }
}
