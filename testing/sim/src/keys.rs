//! The keys, ranges and conditions that the simulated applications use.

use quorate_protocol::command::{
    Add, Command, Compare, Get, Lifetime, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;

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

/// Writes a key with a TTL, or adds to a counter that has one. Such keys are written so rarely that many of them expire.
pub(crate) fn expiring_write(beside: &Key, value: Value, number: u64) -> Command {
    let ttl = Some(Millis(100 + number % 7 * 400));
    Command::Txn(Txn::of([match number % 4 {
        0 => Operation::Add(Add { key: format!("{beside}.count").into(), amount: 1, ttl }),
        other => Operation::Put(Put {
            lifetime: Lifetime::of_ttl(ttl),
            ..Put::of(format!("{beside}.ttl{other}").into(), value)
        }),
    }]))
}
