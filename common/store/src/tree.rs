//! A sorted set of records that needs about 15 bytes for each.
//!
//! A plain `BTreeMap` would store every key a second time, in nodes that are often half empty. Here the map holds only
//! [leaves](Leaf), which have little spare capacity.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_protocol::command::Range;
use quorate_protocol::record::Key;

use crate::leaf::Leaf;
use crate::record::Record;

/// A longer leaf is split in half.
const LEAF_RECORDS_MAX: usize = 128;
/// A shorter leaf is merged into the leaf before it.
const LEAF_RECORDS_MIN: usize = 16;

const FIRST_LEAF: &str = "the first leaf begins at the empty key";

/// Invariant: each leaf has the records from its key in `leaves` up to the next leaf's key. The first leaf has the
/// empty key, and is never removed.
#[derive(Debug)]
pub(crate) struct Tree {
    leaves: BTreeMap<Key, Leaf>,
    len: usize,
}

impl Tree {
    /// Builds a tree from records in strictly ascending key order.
    pub(crate) fn from_sorted(records: Vec<Record>) -> Self {
        let len = records.len();
        let mut records = records.into_iter();
        let mut next_leaf = || Leaf::new(records.by_ref().take(LEAF_RECORDS_MAX).collect());
        let first = (Key::default(), next_leaf());
        let others = std::iter::from_fn(|| {
            let leaf = next_leaf();
            Some((leaf.records().first()?.to_key(), leaf))
        });
        Self { leaves: std::iter::once(first).chain(others).collect(), len }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    fn leaf_of(&self, key: &Key) -> (&Key, &Leaf) {
        self.leaves.range::<Key, _>(..=key).next_back().expect(FIRST_LEAF)
    }

    pub(crate) fn get(&self, key: &Key) -> Option<&Record> {
        let (_, leaf) = self.leaf_of(key);
        leaf.search(key.as_bytes()).ok().map(|at| &leaf.records()[at])
    }

    /// Passes a key's record to `change`, and replaces the record with the result, or deletes it if the result is
    /// `None`. Returns the old record.
    pub(crate) fn update<E>(
        &mut self,
        key: &Key,
        change: impl FnOnce(Option<&Record>) -> Result<Option<Record>, E>,
    ) -> Result<Option<Record>, E> {
        let (start, leaf) = self.leaves.range_mut::<Key, _>(..=key).next_back().expect(FIRST_LEAF);
        let place = leaf.search(key.as_bytes());
        let after = change(place.ok().map(|at| &leaf.records()[at]))?;
        assert!(after.as_ref().is_none_or(|it| it.key() == key.as_bytes()), "it has this key");
        Ok(match (place, after) {
            (Ok(at), Some(after)) => Some(leaf.replace(at, after)),
            (Ok(at), None) => {
                let before = leaf.remove(at);
                self.len -= 1;
                if leaf.len() < LEAF_RECORDS_MIN && !start.is_empty() {
                    let start = start.clone();
                    self.merge_into_previous(&start);
                }
                Some(before)
            }
            (Err(at), Some(after)) => {
                leaf.insert(at, after);
                self.len += 1;
                let upper = split_if_long(leaf);
                self.leaves.extend(upper);
                None
            }
            (Err(_), None) => None,
        })
    }

    fn merge_into_previous(&mut self, start: &Key) {
        let short = self.leaves.remove(start).expect("it was just found");
        let (_, previous) = self.leaves.range_mut::<Key, _>(..start).next_back().expect(FIRST_LEAF);
        previous.append(short);
        let upper = split_if_long(previous);
        self.leaves.extend(upper);
    }

    /// The records of a range, in key order.
    pub(crate) fn range(&self, range: &Range) -> impl DoubleEndedIterator<Item = &Record> {
        let (_, end) = range.bounds();
        let first = range.first();
        let (start, _) = self.leaf_of(first);
        let leaves = self.leaves.range::<Key, _>((Bound::Included(start), end));
        leaves.flat_map(move |(start, leaf)| {
            let skipped = match start < first {
                true => leaf.search(first.as_bytes()).unwrap_or_else(|at| at),
                false => 0,
            };
            let rest = &leaf.records()[skipped..];
            match rest.last() {
                Some(last) if contains(range, last.key()) => rest,
                _ => &rest[..rest.partition_point(|it| contains(range, it.key()))],
            }
        })
    }
}

impl Default for Tree {
    fn default() -> Self {
        Self::from_sorted(Vec::new())
    }
}

/// Like [`Range::contains`], but for a key that is borrowed from a record.
pub(crate) fn contains(range: &Range, key: &[u8]) -> bool {
    match range {
        Range::Key(only) => key == only.as_bytes(),
        Range::Span(first, end) => {
            key >= first.as_bytes() && end.as_ref().is_none_or(|end| key < end.as_bytes())
        }
    }
}

/// Removes the upper half of a leaf that is too long, and returns it with its first key.
fn split_if_long(leaf: &mut Leaf) -> Option<(Key, Leaf)> {
    let upper = (leaf.len() > LEAF_RECORDS_MAX).then(|| leaf.split())?;
    Some((upper.records()[0].to_key(), upper))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;
    use quorate_protocol::command::Expiry;

    use super::*;

    /// Returns a key for a number. The keys have long common prefixes, and some differ only in trailing zeros.
    fn key(number: u16) -> Key {
        let [group, rest] = [number / 300, number % 300];
        let prefix = vec![group as u8; usize::from(group) * 4];
        let middle = vec![1; usize::from(rest / 100) * 3];
        let last = vec![(rest % 100 / 2) as u8; usize::from(rest % 100 > 1)];
        [prefix, middle, last, vec![0; usize::from(number % 2)]].concat().into()
    }

    fn record(key: &Key) -> Record {
        Record::new(key, Default::default(), Expiry::NEVER, None, Default::default())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn a_tree_behaves_like_a_sorted_set(
            loaded in prop::collection::btree_set(0u16..1_200, 0..600),
            runs in prop::collection::vec((0u16..1_200, 0u16..400, 1usize..4, any::<bool>()), 0..20),
        ) {
            let mut model: BTreeSet<_> = loaded.into_iter().map(key).collect();
            let mut tree = Tree::from_sorted(model.iter().map(record).collect());
            for (first, count, step, is_put) in runs {
                for key in (first..first + count).step_by(step).map(key) {
                    let Ok(before) =
                        tree.update::<!>(&key, |_| Ok(is_put.then(|| record(&key))));
                    let existed = if is_put { !model.insert(key.clone()) } else { model.remove(&key) };
                    prop_assert_eq!(before.is_some(), existed);
                    prop_assert_eq!(tree.get(&key).is_some(), is_put);
                }
                let span = Range::Span(key(count), Some(key(first)));
                for range in [Range::all(), Range::Key(key(first)), span] {
                    let expected = Vec::from_iter(model.range::<Key, _>(range.bounds()).cloned());
                    prop_assert!(tree.range(&range).rev().map(Record::to_key).eq(expected.iter().rev().cloned()));
                    prop_assert_eq!(Vec::from_iter(tree.range(&range).map(Record::to_key)), expected);
                }
                prop_assert_eq!(tree.len(), model.len());
                let sizes = LEAF_RECORDS_MIN..=LEAF_RECORDS_MAX;
                let inner = tree.leaves.values().skip(1).rev().skip(1);
                prop_assert!(inner.map(Leaf::len).all(|len| sizes.contains(&len)));
            }
        }
    }
}
