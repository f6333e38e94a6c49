//! Sets of nodes or servers, and their quorums.

use std::fmt;

/// A set of numbers below 128.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Set(u128);

impl Set {
    pub const EMPTY: Self = Self(0);

    /// All subsets of `0..count`.
    pub fn subsets(count: usize) -> impl Iterator<Item = Self> {
        (0..1 << count).map(Self)
    }

    pub fn contains(self, item: usize) -> bool {
        self.0 & (1 << item) != 0
    }

    pub fn with(self, item: usize) -> Self {
        Self(self.0 | (1 << item))
    }

    pub fn without(self, item: usize) -> Self {
        Self(self.0 & !(1 << item))
    }

    pub fn minus(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn size(self) -> usize {
        self.0.count_ones() as usize
    }

    pub fn iter(self) -> impl Iterator<Item = usize> {
        let end = (u128::BITS - self.0.leading_zeros()) as usize;
        (0..end).filter(move |item| self.contains(*item))
    }

    pub fn filter(self, test: impl Fn(usize) -> bool) -> Self {
        self.iter().filter(|item| test(*item)).collect()
    }

    /// The number of items that pass `test`.
    pub fn count(self, test: impl Fn(usize) -> bool) -> usize {
        self.iter().filter(|item| test(*item)).count()
    }

    /// A majority, which is also the write quorum `w(n)`.
    pub fn majority(self) -> usize {
        self.size() / 2 + 1
    }

    /// The takeover quorum `r(n)`: the fewest members that overlap every majority.
    pub fn takeover_quorum(self) -> usize {
        self.size() + 1 - self.majority()
    }
}

impl FromIterator<usize> for Set {
    fn from_iter<I: IntoIterator<Item = usize>>(items: I) -> Self {
        items.into_iter().fold(Self::EMPTY, Self::with)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter()).finish()
    }
}
