//! Measures the broker's work, so that long work can be split into turns.
//!
//! The core has no clock within a step. Each operation instead adds its estimated duration, in nanoseconds, to a
//! counter. The split into turns therefore depends only on the inputs, and a simulation can replay it.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The default length of a turn. A step of the broker consists of at most about fifty turns.
pub const TURN_NS: u64 = 200_000;

/// The estimated cost of one search in a sorted map.
pub(crate) const LOOKUP_NS: u64 = 200;

/// The estimated cost of decoding or building one message, record or packet.
pub(crate) const ITEM_NS: u64 = 1_500;

/// The estimated cost of checking and indexing one byte of a topic or a filter, if each byte is a level.
pub(crate) const TEXT_BYTE_NS: u64 = 20;

/// The estimated cost of the system call with which the shell writes a connection's output after the step.
pub(crate) const WRITE_NS: u64 = 12_000;

#[derive(Debug)]
pub(crate) struct Work {
    pub(crate) turn_ns: u64,
    spent_ns: Cell<u64>,
    turn_ends_at_ns: Cell<u64>,
}

impl Default for Work {
    /// Creates a counter whose first turn never ends.
    fn default() -> Self {
        Self { turn_ns: TURN_NS, spent_ns: Cell::new(0), turn_ends_at_ns: Cell::new(u64::MAX) }
    }
}

impl Work {
    pub(crate) fn spend(&self, nanoseconds: u64) {
        self.spent_ns.set(self.spent_ns.get() + nanoseconds);
    }

    pub(crate) fn spent_ns(&self) -> u64 {
        self.spent_ns.get()
    }

    /// Starts a turn that is `length` times as long as an ordinary one.
    pub(crate) fn begin_turn(&self, length: u64) {
        self.turn_ends_at_ns.set(self.spent_ns() + length * self.turn_ns);
    }

    /// Returns whether the caller should stop. Callers ask only after making some progress, so any turn length works.
    pub(crate) fn is_turn_over(&self) -> bool {
        self.spent_ns() >= self.turn_ends_at_ns.get()
    }
}

/// A first-in, first-out queue that holds each item at most once.
#[derive(Debug)]
pub(crate) struct TurnQueue<T> {
    order: VecDeque<T>,
    members: BTreeSet<T>,
}

impl<T> Default for TurnQueue<T> {
    fn default() -> Self {
        Self { order: VecDeque::new(), members: BTreeSet::new() }
    }
}

impl<T: Clone + Ord> TurnQueue<T> {
    /// Appends an item. An item that is already queued keeps its place.
    pub(crate) fn push(&mut self, item: &T) {
        if !self.members.contains(item) {
            self.members.insert(item.clone());
            self.order.push_back(item.clone());
        }
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let item = self.order.pop_front()?;
        self.members.remove(&item);
        Some(item)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }
}

/// A queue for each owner. The owners take turns, so that the many items of one do not delay those of everybody else.
#[derive(Debug)]
pub(crate) struct FairQueue<T> {
    items: BTreeMap<String, TurnQueue<T>>,
    owners: TurnQueue<String>,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { items: BTreeMap::new(), owners: TurnQueue::default() }
    }
}

impl<T: Clone + Ord> FairQueue<T> {
    pub(crate) fn push(&mut self, owner: &str, item: &T) {
        let owner = owner.to_owned();
        self.owners.push(&owner);
        self.items.entry(owner).or_default().push(item);
    }

    pub(crate) fn pop(&mut self) -> Option<T> {
        let owner = self.owners.pop()?;
        let items = self.items.get_mut(&owner).expect("an owner in the queue has items");
        let item = items.pop();
        match items.is_empty() {
            true => drop(self.items.remove(&owner)),
            false => self.owners.push(&owner),
        }
        item
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }
}
