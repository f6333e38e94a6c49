//! A map that assigns a value to every key, stored as contiguous ranges.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::list;
use crate::range::Range;
use crate::record::Key;

/// The maximum number of pieces in a decoded map.
const PIECES_MAX: usize = 1 << 17;

/// A partition of the key space into *pieces*, each with a value. A piece starts at its key and ends where the next
/// piece starts. The first piece starts at the empty key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeMap<V>(BTreeMap<Key, V>);

impl<V: Default> Default for RangeMap<V> {
    fn default() -> Self {
        Self::of(V::default())
    }
}

impl<V> RangeMap<V> {
    /// Creates a map in which all keys have this value.
    #[must_use]
    pub fn of(value: V) -> Self {
        Self(BTreeMap::from([(Key::default(), value)]))
    }

    fn entry(&self, key: &Key) -> (&Key, &V) {
        self.0.range::<Key, _>(..=key).next_back().expect("a piece begins at the empty key")
    }

    #[must_use]
    pub fn get(&self, key: &Key) -> &V {
        self.entry(key).1
    }

    /// Returns the whole piece that contains `key`.
    #[must_use]
    pub fn piece(&self, key: &Key) -> (Range, &V) {
        let (first, value) = self.entry(key);
        let next = self.0.range::<Key, _>((Bound::Excluded(key), Bound::Unbounded)).next();
        (Range::Span(first.clone(), next.map(|(end, _)| end.clone())), value)
    }

    /// Returns the value of each piece that overlaps `range`, with the piece's first key within `range`. An empty range
    /// yields nothing.
    pub fn values<'a>(&'a self, range: &'a Range) -> impl Iterator<Item = (&'a Key, &'a V)> {
        let first = range.first();
        let later = match range {
            Range::Key(_) => None,
            Range::Span(..) => {
                Some(self.0.range::<Key, _>((Bound::Excluded(first), Bound::Unbounded)))
            }
        };
        let all = [(first, self.get(first))].into_iter().chain(later.into_iter().flatten());
        all.take_while(|(key, _)| range.contains(key))
    }

    /// Splits `range` at the piece boundaries, and returns each subrange with its value.
    pub fn cut<'a>(&'a self, range: &'a Range) -> impl Iterator<Item = (Range, &'a V)> {
        let mut values = self.values(range).peekable();
        std::iter::from_fn(move || {
            let (first, value) = values.next()?;
            let Range::Span(_, end) = range else { return Some((range.clone(), value)) };
            let end = values.peek().map(|(next, _)| *next).or(end.as_ref());
            Some((Range::Span(first.clone(), end.cloned()), value))
        })
    }

    /// All pieces.
    pub fn iter(&self) -> impl Iterator<Item = (Range, &V)> {
        let ends = self.0.keys().skip(1).map(Some).chain([None]);
        self.0
            .iter()
            .zip(ends)
            .map(|((first, value), end)| (Range::Span(first.clone(), end.cloned()), value))
    }

    /// Merges adjacent pieces. `join` returns the value of the merged piece, or `None` to keep the two pieces separate.
    pub fn join(&mut self, join: impl Fn(&V, &V) -> Option<V>) {
        let mut pieces: Vec<(Key, V)> = Vec::new();
        for (first, value) in std::mem::take(&mut self.0) {
            match pieces.last_mut().and_then(|(_, last)| Some((join(last, &value)?, last))) {
                Some((joined, last)) => *last = joined,
                None => pieces.push((first, value)),
            }
        }
        self.0 = pieces.into_iter().collect();
    }
}

impl<V: Clone + PartialEq> RangeMap<V> {
    /// Changes the values of a range. Adjacent pieces with equal values are merged.
    pub fn update(&mut self, range: &Range, mut change: impl FnMut(&mut V)) {
        if range.is_empty() {
            return;
        }
        let first = range.first();
        let end = range.end();
        for cut in [Some(first), end.as_ref()].into_iter().flatten() {
            let value = self.get(cut).clone();
            self.0.insert(cut.clone(), value);
        }
        self.0.range_mut::<Key, _>(range.bounds()).for_each(|(_, value)| change(value));
        let within =
            (Bound::Included(first), end.as_ref().map_or(Bound::Unbounded, Bound::Included));
        let mut before = self.0.range::<Key, _>(..first).next_back().map(|(_, value)| value);
        let mut needless = Vec::new();
        for (key, value) in self.0.range::<Key, _>(within) {
            if before.replace(value) == Some(value) {
                needless.push(key.clone());
            }
        }
        for key in needless {
            self.0.remove(&key);
        }
    }

    pub fn set(&mut self, range: &Range, value: &V) {
        self.update(range, |old| old.clone_from(value));
    }

    /// Splits `range` into maximal runs for which `of` returns the same result.
    pub fn runs<T: PartialEq>(&self, range: &Range, of: impl Fn(&V) -> T) -> Vec<(Range, T)> {
        let mut runs: Vec<(Range, T)> = Vec::new();
        for (piece, value) in self.cut(range) {
            let value = of(value);
            match runs.last_mut() {
                Some((Range::Span(_, end), last)) if *last == value => *end = piece.end(),
                _ => runs.push((piece, value)),
            }
        }
        runs
    }
}

impl<V: Serialize> Serialize for RangeMap<V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(&self.0)
    }
}

impl<'de, V: Deserialize<'de>> Deserialize<'de> for RangeMap<V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let pieces: Vec<(Key, V)> = list::at_most::<_, _, PIECES_MAX>(from)?;
        match pieces.first() {
            Some((first, _)) if first.is_empty() => Ok(Self(pieces.into_iter().collect())),
            _ => Err(D::Error::custom("a range map must start at the empty key")),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key(number: u8) -> Key {
        if number == 0 { Key::default() } else { vec![number].into() }
    }

    fn span(from: u8, to: u8) -> Range {
        Range::Span(key(from), (to < 8).then(|| key(to)))
    }

    proptest! {
        #[test]
        fn it_agrees_with_an_array(sets in prop::collection::vec((0..8u8, 0..9u8, 0..3u8), 0..12), from in 0..8u8, to in 0..9u8) {
            let mut map = RangeMap::of(0);
            let mut array = [0; 8];
            for (from, to, value) in sets {
                map.set(&span(from, to), &value);
                (from..to).for_each(|at| array[usize::from(at)] = value);
            }
            prop_assert_eq!(map.iter().count(), array.chunk_by(|a, b| a == b).count());
            for at in 0..8 {
                let asked = span(from, to);
                let found: Vec<_> = map.cut(&asked).filter(|(piece, _)| piece.contains(&key(at))).collect();
                let expected = (from..to).contains(&at).then_some(&array[usize::from(at)]);
                prop_assert_eq!(found.iter().map(|(_, value)| *value).collect::<Vec<_>>(), Vec::from_iter(expected));
            }
            prop_assert_eq!(postcard::from_bytes(&postcard::to_vec(&map).unwrap()), Ok(map));
        }
    }
}
