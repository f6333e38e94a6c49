//! A short, sorted list of records, which can be searched without looking at most of them.
//!
//! In a large store, looking at a record is a cache miss. Neighbouring keys usually begin alike, so a leaf keeps their
//! common prefix once, and for each key a *hint*: the four bytes after that prefix.

use std::mem;

use quorate_protocol::record::Key;

use crate::record::Record;

/// The number of records by which the capacity grows.
const GROWTH: usize = 8;

/// Invariant: all keys begin with `prefix`, and `hints` has the hint of each record.
#[derive(Debug, Default)]
pub(crate) struct Leaf {
    prefix: Key,
    hints: Vec<u32>,
    records: Vec<Record>,
}

impl Leaf {
    /// Creates a leaf from records in strictly ascending key order.
    pub(crate) fn new(records: Vec<Record>) -> Self {
        let prefix = Key::from(common_prefix(&records));
        let hints = records.iter().map(|it| hint(&it.key()[prefix.len()..])).collect();
        Self { prefix, hints, records }
    }

    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the position of a key, or else the position at which it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = self.prefix.as_bytes();
        let Some(rest) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let hint = hint(rest);
        // Counting has no branches and reads memory in order, so it is faster than a binary search.
        let first = self.hints.iter().map(|it| u32::from(*it < hint)).sum::<u32>() as usize;
        let equal = self.hints[first..].iter().take_while(|it| **it == hint).count();
        let found = self.records[first..first + equal].binary_search_by(|it| it.key().cmp(key));
        found.map(|at| first + at).map_err(|at| first + at)
    }

    pub(crate) fn replace(&mut self, at: usize, record: Record) -> Record {
        mem::replace(&mut self.records[at], record)
    }

    pub(crate) fn insert(&mut self, at: usize, record: Record) {
        if self.records.len() == self.records.capacity() {
            self.records.reserve_exact(GROWTH);
            self.hints.reserve_exact(GROWTH);
        }
        let hint = record.key().strip_prefix(self.prefix.as_bytes()).map(hint);
        self.records.insert(at, record);
        match hint {
            Some(hint) => self.hints.insert(at, hint),
            None => self.rebuild(),
        }
    }

    pub(crate) fn remove(&mut self, at: usize) -> Record {
        self.hints.remove(at);
        let record = self.records.remove(at);
        if self.records.capacity() > self.len() + 2 * GROWTH {
            self.shrink();
        }
        record
    }

    /// Appends a leaf whose keys are all greater.
    pub(crate) fn append(&mut self, later: Self) {
        self.records.reserve_exact(later.len());
        self.records.extend(later.records);
        self.rebuild();
    }

    /// Removes and returns the upper half.
    pub(crate) fn split(&mut self) -> Self {
        let at = self.len() / 2;
        let mut upper = Self {
            prefix: self.prefix.clone(),
            hints: self.hints.split_off(at),
            records: self.records.split_off(at),
        };
        self.shrink();
        for half in [self, &mut upper] {
            if common_prefix(&half.records).len() > half.prefix.len() {
                half.rebuild();
            }
        }
        upper
    }

    fn shrink(&mut self) {
        self.hints.shrink_to_fit();
        self.records.shrink_to_fit();
    }

    fn rebuild(&mut self) {
        *self = Self::new(mem::take(&mut self.records));
    }
}

fn common_prefix(records: &[Record]) -> &[u8] {
    let Some((first, last)) = records.first().zip(records.last()) else { return &[] };
    let equal = first.key().iter().zip(last.key()).take_while(|(one, other)| one == other);
    &first.key()[..equal.count()]
}

/// Returns the first four bytes as a number, padded with zeros. A greater key never has a smaller hint.
fn hint(rest: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)))
}
