//! Resource budgets. Every resource that a caller can make a process hold has an owner and a limit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use crate::sync::Mutex;

/// A limited amount of a resource, such as bytes or calls, that is reserved in parts.
#[derive(Debug)]
pub struct Budget {
    held: AtomicUsize,
    max: usize,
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
        Self { held: AtomicUsize::new(0), max }
    }

    /// Reserves `amount`, unless the budget is already exhausted. A reservation is allowed to exceed the remaining
    /// budget, so that even a very large amount can eventually be reserved.
    #[must_use]
    pub fn try_hold(self: &Arc<Self>, amount: usize) -> Option<Held> {
        (self.held() < self.max).then(|| self.hold(amount))
    }

    /// Reserves `amount` without checking the limit. Use this for amounts that are too small to refuse.
    #[must_use]
    pub fn hold(self: &Arc<Self>, amount: usize) -> Held {
        self.held.fetch_add(amount, Relaxed);
        Held { budget: Arc::clone(self), amount }
    }

    /// Returns the amount that is currently reserved.
    #[must_use]
    pub fn held(&self) -> usize {
        self.held.load(Relaxed)
    }
}

impl Held {
    /// Releases the whole reservation. The reservation can grow again later.
    pub fn release(&mut self) {
        self.budget.held.fetch_sub(std::mem::take(&mut self.amount), Relaxed);
    }

    #[must_use]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// Shrinks the reservation to at most `amount`.
    pub fn shrink_to(&mut self, amount: usize) {
        let surplus = self.amount.saturating_sub(amount);
        self.budget.held.fetch_sub(surplus, Relaxed);
        self.amount -= surplus;
    }

    /// Grows the reservation to at least `amount`. Returns `false` if the budget is exhausted.
    #[must_use]
    pub fn grow_to(&mut self, amount: usize) -> bool {
        if amount <= self.amount {
            return true;
        }
        let Some(mut more) = self.budget.try_hold(amount - self.amount) else { return false };
        self.amount += std::mem::take(&mut more.amount);
        true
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
