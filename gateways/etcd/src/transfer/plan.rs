//! Compares the two sides, and lists the changes that make the target equal to the source.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::{Key, LeaseId};
use ring::digest::{SHA256, digest};

use super::spool::Spooled;
use crate::{convert, pb};

/// The keys of one side.
pub(super) type Contents = BTreeMap<Key, Summary>;

/// A key without its value.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Summary {
    hash: [u8; 16],
    created: i64,
    pub(super) lease: LeaseId,
    /// Set only for the keys that are to be copied.
    pub(super) value: Spooled,
}

impl Summary {
    pub(super) fn of(found: &pb::KeyValue) -> Self {
        let hash = *digest(&SHA256, &found.value).as_ref().first_chunk().expect("it has 32 bytes");
        Self {
            hash,
            created: found.create_revision,
            lease: convert::lease(found.lease),
            value: Spooled::default(),
        }
    }

    pub(super) fn is_leased(&self) -> bool {
        self.lease != LeaseId::NONE
    }

    fn equals(&self, other: &Self) -> bool {
        self.hash == other.hash && self.lease == other.lease
    }
}

/// The changes, in the order in which they are made.
#[derive(Debug, Default)]
pub(super) struct Plan<'a> {
    /// The keys that the source lacks.
    pub(super) surplus: Vec<&'a Key>,
    /// The leased keys that are deleted, because they must be created after another key.
    pub(super) misplaced: Vec<&'a Key>,
    /// The keys that can be written in any order.
    pub(super) unordered: Vec<&'a Key>,
    /// The leased keys to create, one per revision. Locks and queues depend on this order.
    pub(super) ordered: Vec<&'a Key>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(source: &'a Contents, target: &'a Contents) -> Self {
        let surplus = target.keys().filter(|key| !source.contains_key(*key)).collect();
        let mut plan = Self { surplus, ..Self::default() };
        let mut keys: Vec<_> = source.iter().collect();
        keys.sort_by_key(|(_, it)| it.is_leased().then_some(it.created));
        let mut previous = None;
        for (key, wanted) in keys {
            let found = target.get(key);
            if wanted.is_leased() {
                let place = found.map(|it| (it.created, key));
                if place <= previous || !plan.ordered.is_empty() {
                    plan.misplaced.extend(found.map(|_| key));
                    plan.ordered.push(key);
                    continue;
                }
                previous = place;
            }
            if !found.is_some_and(|it| it.equals(wanted)) {
                plan.unordered.push(key);
            }
        }
        plan
    }

    pub(super) fn writes(&self) -> usize {
        self.unordered.len() + self.ordered.len()
    }
}

/// Returns the keys that are not the same on both sides.
pub(super) fn differences<'a>(one: &'a Contents, other: &'a Contents) -> Vec<&'a Key> {
    let changed =
        one.iter().filter(|(key, it)| !other.get(*key).is_some_and(|other| other.equals(it)));
    changed.map(|(key, _)| key).chain(other.keys().filter(|key| !one.contains_key(*key))).collect()
}

/// Returns a lock that has waiters. Each client of a lock has the key `NAME/LEASE`.
pub(super) fn contended_lock(contents: &Contents) -> Option<Key> {
    let mut held = BTreeSet::new();
    contents.iter().filter(|(_, it)| it.is_leased()).find_map(|(key, it)| {
        let name = key.as_bytes().strip_suffix(format!("/{:x}", it.lease.0).as_bytes())?;
        held.replace(name).map(Key::from)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a key and its value, in the order of creation. Capital letters have a lease.
    fn contents(text: &str) -> Contents {
        let words = text.split_whitespace().map(str::as_bytes).zip(1..);
        let summary = |word: &[u8], created| Summary {
            hash: [word[1]; 16],
            created,
            lease: LeaseId(word[0].is_ascii_uppercase().into()),
            ..Summary::default()
        };
        words.map(|(word, created)| (Key::from(&word[..1]), summary(word, created))).collect()
    }

    #[test]
    fn only_differences_are_written_and_leased_keys_keep_their_order() {
        for (source, target, expected) in [
            ("a1 B1 A1", "B1 a1 A1", ["", "", "", ""]),
            ("a1 b2 c1", "a1 b1 d1", ["d", "", "bc", ""]),
            ("B1 A1", "", ["", "", "", "BA"]),
            ("B2 A1", "B1 A1", ["", "", "B", ""]),
            ("B1 A1", "A1 B1", ["", "A", "", "A"]),
            ("A1 B1 C1", "A1 C1", ["", "C", "", "BC"]),
        ] {
            let sides = [source, target].map(contents);
            let plan = Plan::new(&sides[0], &sides[1]);
            let found = [plan.surplus, plan.misplaced, plan.unordered, plan.ordered]
                .map(|keys| keys.iter().map(ToString::to_string).collect::<String>());
            assert_eq!(found, expected, "{source} to {target}");
        }
    }
}
