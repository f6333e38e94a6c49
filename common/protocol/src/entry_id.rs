//! Entry ids and promises. An entry id is a position in the log. A promise determines which coordinator is allowed to
//! write to the log.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{Epoch, Index};

/// The position of an entry: compared by epoch first, then by index.
///
/// No two entries ever share an id (INV-1). Within one log, neither field ever decreases: the index increases by one
/// per entry, and the epoch increases at each barrier.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EntryId {
    /// The epoch whose coordinator ordered the entry.
    pub epoch: Epoch,
    pub index: Index,
}

impl EntryId {
    /// The position before the first entry.
    pub const ZERO: Self = Self { epoch: Epoch(0), index: Index(0) };

    #[must_use]
    pub const fn new(epoch: u64, index: u64) -> Self {
        Self { epoch: Epoch(epoch), index: Index(index) }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch.0, self.index.0)
    }
}

/// The text is not an entry id.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("'{0}' is not an entry id; use EPOCH.INDEX, such as 3.17")]
pub struct NotAnEntryId(String);

impl FromStr for EntryId {
    type Err = NotAnEntryId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let wrong = || NotAnEntryId(text.to_owned());
        let (epoch, index) = text.split_once('.').ok_or_else(wrong)?;
        Ok(Self::new(epoch.parse().map_err(|_| wrong())?, index.parse().map_err(|_| wrong())?))
    }
}

/// A node's promise to refuse lower epochs, and to accept this epoch from only one coordinator (INV-3). A node's
/// promise never decreases, and is made durable before the node sends any response that depends on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Promise {
    pub epoch: Epoch,
    /// The only coordinator that may use the epoch.
    pub coordinator: crate::ids::NodeId,
}

impl Promise {
    /// Whether a node with this promise may accept a request made under `other`.
    #[must_use]
    pub fn admits(&self, other: &Self) -> bool {
        other.epoch > self.epoch || other == self
    }
}

impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.epoch, self.coordinator)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    #[test]
    fn entry_ids_compare_by_epoch_then_index() {
        assert!(EntryId::new(1, 9) < EntryId::new(2, 3));
        assert!(EntryId::new(2, 3) < EntryId::new(2, 4));
        assert_eq!("2.4".parse(), Ok(EntryId::new(2, 4)));
        assert_eq!(EntryId::new(2, 4).to_string(), "2.4");
        assert!("2".parse::<EntryId>().is_err());
        assert!("2.x".parse::<EntryId>().is_err());
    }

    #[test]
    fn a_promise_admits_higher_epochs_and_itself_only() {
        let promise = |e, c| Promise { epoch: Epoch(e), coordinator: NodeId(c) };
        assert!(promise(3, 1).admits(&promise(3, 1)));
        assert!(promise(3, 1).admits(&promise(4, 2)));
        assert!(!promise(3, 1).admits(&promise(3, 2)));
        assert!(!promise(3, 1).admits(&promise(2, 1)));
    }
}
