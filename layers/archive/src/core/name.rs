//! The names of objects. A listing is enough to plan a replay.
//!
//! ```text
//! CLUSTER/snapshots/INDEX-REVISION-TIME
//! CLUSTER/segments/INDEX-REVISION-TIME-AFTER
//! ```

use std::fmt;

use quorate_protocol::ids::{ClusterId, Index, Revision};
use quorate_protocol::time::Timestamp;

use super::error::{Damage, Error, Flaw, Point};

pub(super) const SNAPSHOTS: &str = "snapshots";
pub(super) const SEGMENTS: &str = "segments";

/// The name of a snapshot or a segment. The names of one cluster sort by their last entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    pub cluster: ClusterId,
    /// The last entry.
    pub index: Index,
    /// The revision after that entry.
    pub revision: Revision,
    /// When the uploader began the object. This is never before the time of the last entry.
    pub time: Timestamp,
    /// The entry that a segment continues. `None` for a snapshot.
    pub after: Option<Index>,
}

/// A snapshot or a segment in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Object {
    pub name: Name,
    pub bytes: u64,
    /// When the object was stored, by the bucket's clock.
    pub modified: Timestamp,
}

impl Name {
    /// Returns `None` for a path that no uploader creates.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        let (cluster, _) = path.split_once('/')?;
        let mut numbers = path.rsplit_once('/')?.1.split('-').map_while(|it| it.parse().ok());
        let name = Self {
            cluster: cluster.parse().ok()?,
            index: Index(numbers.next()?),
            revision: Revision(numbers.next()?),
            time: Timestamp(numbers.next()?),
            after: numbers.next().map(Index),
        };
        (name.to_string() == path).then_some(name)
    }

    #[must_use]
    pub fn point(&self) -> Point {
        Point { revision: self.revision, time: self.time }
    }

    pub(super) fn damaged(&self, why: Flaw) -> Error {
        Error::Damaged(Damage { path: self.to_string(), why })
    }
}

impl Object {
    /// Returns whether this is one of the damaged objects.
    pub(super) fn is_among(&self, damage: &[Damage]) -> bool {
        let path = self.name.to_string();
        damage.iter().any(|it| it.path == path)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, index, revision, time, after } = self;
        let kind = if after.is_some() { SEGMENTS } else { SNAPSHOTS };
        write!(f, "{cluster}/{kind}/{:020}-{}-{}", index.0, revision.0, time.0)?;
        after.map_or(Ok(()), |after| write!(f, "-{}", after.0))
    }
}

/// Selects the segments that continue the state at `from` without a gap. `segments` must be sorted.
pub(super) fn chain<'a>(
    segments: impl IntoIterator<Item = &'a Object>,
    from: Index,
) -> Vec<Object> {
    let mut reached = from;
    let mut chain = Vec::new();
    for segment in segments {
        let Name { index, after: Some(after), .. } = segment.name else { continue };
        let has_entries = after <= reached && reached < index;
        let has_only_settings = after == reached && index == reached;
        if has_entries || has_only_settings {
            chain.push(*segment);
            reached = index;
        }
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment((after, index): (u64, u64)) -> Object {
        let name = Name {
            cluster: ClusterId(7),
            index: Index(index),
            revision: Revision(3),
            time: Timestamp(9),
            after: Some(Index(after)),
        };
        Object { name, bytes: 1, modified: Timestamp(9) }
    }

    #[test]
    fn only_the_exact_form_of_a_name_is_accepted() {
        let name = segment((4, 5)).name;
        let path = name.to_string();
        assert_eq!(path, format!("{}/segments/00000000000000000005-3-9-4", name.cluster));
        assert_eq!(Name::parse(&path), Some(name));
        for other in [format!("{path}#1"), format!("{path}-1"), path.replace(SEGMENTS, SNAPSHOTS)] {
            assert_eq!(Name::parse(&other), None, "{other}");
        }
    }

    #[test]
    fn a_chain_uses_overlapping_segments_and_ends_at_a_gap() {
        let all = [(0, 2), (2, 4), (6, 7), (3, 8), (4, 8), (8, 8), (9, 12)].map(segment);
        assert_eq!(chain(&all, Index(3)), [(2, 4), (3, 8), (8, 8)].map(segment));
    }
}
