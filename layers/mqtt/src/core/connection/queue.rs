//! The messages from the feed that wait for one connection.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::core::account::{Charge, Charged};
use crate::core::work::{LOOKUP_NS, Work};

/// The approximate memory used by one entry, excluding its message.
const ENTRY_BYTES: usize = size_of::<Arc<Charged>>();

#[derive(Debug)]
pub(super) struct Queue {
    entries: VecDeque<Arc<Charged>>,
    /// The size of the messages, including those that other connections also hold.
    bytes: usize,
    /// The memory of the entries themselves.
    charge: Charge,
}

impl Queue {
    pub(super) fn new(charge: Charge) -> Self {
        Self { entries: VecDeque::new(), bytes: 0, charge }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn front(&self) -> Option<&Arc<Charged>> {
        self.entries.front()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<Charged>> {
        self.entries.iter()
    }

    pub(super) fn push(&mut self, entry: Arc<Charged>) {
        self.bytes += entry.message.content.bytes();
        self.entries.push_back(entry);
        self.charge.set(self.entries.len() * ENTRY_BYTES);
    }

    pub(super) fn pop(&mut self) {
        let Some(entry) = self.entries.pop_front() else { return };
        self.bytes -= entry.message.content.bytes();
        if self.entries.is_empty() {
            assert_eq!(self.bytes, 0, "an empty queue is charged nothing");
            self.charge.set(0);
            self.entries.shrink_to(64);
        }
    }

    /// Empties the queue, and returns the number of dropped messages.
    pub(super) fn clear(&mut self, work: &Work) -> usize {
        work.spend(self.entries.len() as u64 * LOOKUP_NS / 4);
        self.bytes = 0;
        self.charge.set(0);
        std::mem::take(&mut self.entries).len()
    }
}
