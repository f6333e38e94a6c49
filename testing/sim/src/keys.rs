//! The keys, ranges and conditions that the simulated applications use.

use quorate_protocol::command::{Compare, Get, Operation, Range, Relation, Target, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::seeded::SeededRng;

pub(crate) fn everything() -> Txn {
    Txn::of([Operation::Get(Get::of(Range::all()))])
}

/// Returns the condition that the key was last modified at revision `since`. Revision zero means that the key does not
/// exist.
pub(crate) fn unchanged(key: Key, since: Revision) -> Compare {
    let relation = Relation::Equal;
    let target = Target::Modified(since);
    Compare { range: Range::Key(key), relation, target }
}

pub(crate) fn key(number: u64) -> Key {
    Key::from(format!("k{number}").as_str())
}

/// The key that clients use as a lock.
pub(crate) fn lock() -> Key {
    Key::from("lock")
}

/// Returns a random key range that excludes the lock key.
pub(crate) fn random_range(keys: u64, rng: &mut SeededRng) -> Range {
    match rng.below(4) {
        0 => Range::prefix(&Key::from("k")),
        1 => Range::Span(key(rng.below(keys)), Some(key(keys))),
        _ => Range::Key(key(rng.below(keys))),
    }
}
