//! Resource budgets. Every resource that a caller can make a process hold has an owner and a limit.
//!
//! A budget can be a *part* of another. A part grows only while it holds less than what is left of the whole. One part
//! therefore takes at most half, two take a third each, and so on. The largest part is refused first, and there is
//! always something left for a new one. Network switches share their buffers in this way. The rule needs no lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicIsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use crate::sync::Mutex;

/// A limited amount of a resource, such as bytes or calls, that is reserved piece by piece.
#[derive(Debug)]
pub struct Budget {
    /// Signed, because a release on one thread can reach the whole before a reservation on another.
    held: AtomicIsize,
    max: isize,
    whole: Option<Arc<Budget>>,
}

/// A reservation from a [`Budget`]. Dropping the reservation releases it.
#[derive(Debug)]
pub struct Held {
    budget: Arc<Budget>,
    amount: usize,
}

impl Budget {
    /// Creates a budget with nothing reserved.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self { held: AtomicIsize::new(0), max: signed(max), whole: None }
    }

    /// Creates a part of `whole`. What it holds beyond its own `max` does not count against `whole`, so that one very
    /// large reservation does not take the room of the other parts.
    #[must_use]
    pub fn within(whole: &Arc<Self>, max: usize) -> Self {
        Self { whole: Some(Arc::clone(whole)), ..Self::new(max) }
    }

    /// Like [`within`](Self::within), but returns a shared budget.
    #[must_use]
    pub fn part(self: &Arc<Self>, max: usize) -> Arc<Self> {
        Arc::new(Self::within(self, max))
    }

    /// Reserves `amount`, unless the budget is already exhausted. A reservation is allowed to exceed the remaining
    /// budget, so that even a very large amount can eventually be reserved.
    #[must_use]
    pub fn try_hold(self: &Arc<Self>, amount: usize) -> Option<Held> {
        self.has_room().then(|| self.hold(amount))
    }

    /// Reserves `amount` without checking the limit. Use this for amounts that are too small to refuse.
    #[must_use]
    pub fn hold(self: &Arc<Self>, amount: usize) -> Held {
        self.add(signed(amount));
        Held { budget: Arc::clone(self), amount }
    }

    /// Returns the amount that is currently reserved.
    #[must_use]
    pub fn held(&self) -> usize {
        self.held.load(Relaxed).try_into().unwrap_or(0)
    }

    #[must_use]
    pub fn has_room(&self) -> bool {
        self.room() > 0
    }

    fn room(&self) -> isize {
        let max = self.whole.as_ref().map_or(self.max, |whole| whole.room().min(self.max));
        max.saturating_sub(self.held.load(Relaxed))
    }

    fn add(&self, amount: isize) {
        if amount == 0 {
            return;
        }
        let before = self.held.fetch_add(amount, Relaxed);
        if let Some(whole) = &self.whole {
            whole.add((before + amount).min(self.max) - before.min(self.max));
        }
    }
}

fn signed(amount: usize) -> isize {
    amount.try_into().unwrap_or(isize::MAX)
}

impl Held {
    /// Releases the whole reservation. The reservation can grow again later.
    pub fn release(&mut self) {
        self.resize(0);
    }

    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Changes the reservation without checking the limit.
    pub fn resize(&mut self, amount: usize) {
        self.budget.add(signed(amount) - signed(self.amount));
        self.amount = amount;
    }

    /// Shrinks the reservation to at most `amount`.
    pub fn shrink_to(&mut self, amount: usize) {
        self.resize(amount.min(self.amount));
    }

    /// Grows the reservation to at least `amount`. Returns `false` if the budget is exhausted.
    #[must_use]
    pub fn grow_to(&mut self, amount: usize) -> bool {
        let fits = amount <= self.amount || self.budget.has_room();
        if fits {
            self.resize(amount.max(self.amount));
        }
        fits
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.release();
    }
}

/// A map with one shared value per key. A value lives for as long as it is in use.
#[derive(Debug)]
pub struct PerKey<K, T>(Mutex<Values<K, T>>);

#[derive(Debug)]
struct Values<K, T> {
    all: BTreeMap<K, Weak<T>>,
    /// The length of the map at which unused keys are removed.
    prune_at: usize,
}

impl<K, T> Default for PerKey<K, T> {
    fn default() -> Self {
        Self(Mutex::new(Values { all: BTreeMap::new(), prune_at: 0 }))
    }
}

impl<K: Ord, T> PerKey<K, T> {
    /// Returns the value for a key. Creates a new value if no existing one is in use.
    pub fn get(&self, key: K, new: impl FnOnce() -> T) -> Arc<T> {
        let mut values = self.0.lock();
        if let Some(value) = values.all.get(&key).and_then(Weak::upgrade) {
            return value;
        }
        if values.all.len() >= values.prune_at {
            values.all.retain(|_, value| value.strong_count() > 0);
            values.prune_at = 2 * values.all.len() + 16;
        }
        let value = Arc::new(new());
        values.all.insert(key, Arc::downgrade(&value));
        value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_part_is_refused_first() {
        let whole = Arc::new(Budget::new(64));
        let parts = [(); 3].map(|()| whole.part(usize::MAX));
        let fill = |part: &Arc<Budget>| Vec::from_iter(std::iter::from_fn(|| part.try_hold(1)));
        let held = parts.each_ref().map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [32, 16, 8]);
        drop(held);
        assert_eq!(whole.held(), 0);
    }

    #[test]
    fn a_part_takes_at_most_its_own_limit_from_the_whole() {
        let whole = Arc::new(Budget::new(64));
        let mut huge = whole.part(10).try_hold(1_000).unwrap();
        assert_eq!(whole.held(), 10);
        huge.shrink_to(4);
        assert_eq!(whole.held(), 4);
    }

    #[test]
    fn a_budget_is_shared_while_any_part_is_held() {
        let budgets = PerKey::default();
        let of = |user| budgets.get(user, || Budget::new(10));
        let mut first = of(0).try_hold(4).unwrap();
        assert!(first.grow_to(12), "the last part may exceed it");
        assert!(of(0).try_hold(1).is_none() && !first.grow_to(13));
        for other in 1..1_000 {
            assert!(of(other).try_hold(1).is_some());
        }
        assert!(budgets.0.lock().all.len() < 40);
        drop(first);
        assert!(of(0).try_hold(1).is_some());
    }
}
