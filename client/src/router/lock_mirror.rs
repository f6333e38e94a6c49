//! A local copy of the queue of one lock. All waiters in a process share the copy, so that each waiter does not have to
//! read the whole queue.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{Item, KeyChange};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::Key;
use tokio::time::Instant;

/// The keys of a queue at one revision.
#[derive(Debug, Default)]
pub(super) struct Mirror {
    as_of: Revision,
    created: BTreeMap<Key, Revision>,
    in_order: BTreeSet<(Revision, Key)>,
    /// When a waiter last called the coordinator.
    pub(super) route_checked_at: Option<Instant>,
}

/// The place of a key in a queue.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum QueuePosition {
    First,
    Behind(Key),
    Missing,
}

impl Mirror {
    pub(super) fn new(queue: Vec<Item>, as_of: Revision) -> Self {
        let created: BTreeMap<_, _> = queue.into_iter().map(|it| (it.key, it.created)).collect();
        let in_order = created.iter().map(|(key, created)| (*created, key.clone())).collect();
        Self { as_of, created, in_order, route_checked_at: None }
    }

    pub(super) fn as_of(&self) -> Revision {
        self.as_of
    }

    pub(super) fn len(&self) -> usize {
        self.created.len()
    }

    /// Applies `changes`, which must be all changes under the lock's name up to the revision `to`.
    pub(super) fn advance(&mut self, name: &[u8], changes: Vec<KeyChange>, to: Revision) {
        for KeyChange { key, item, .. } in changes {
            if let Some(created) = self.created.remove(&key) {
                self.in_order.remove(&(created, key.clone()));
            }
            if let Some(item) = item.filter(|item| is_in_queue(item, name)) {
                self.created.insert(key.clone(), item.created);
                self.in_order.insert((item.created, key));
            }
        }
        self.as_of = to;
    }

    pub(super) fn place(&self, key: &Key, created: Revision) -> QueuePosition {
        if self.created.get(key) != Some(&created) {
            return QueuePosition::Missing;
        }
        let before = self.in_order.range(..(created, key.clone())).next_back();
        before.map_or(QueuePosition::First, |(_, key)| QueuePosition::Behind(key.clone()))
    }
}

/// Returns whether a key is in the queue of this lock or election. Other keys may have the same prefix, but only queue
/// keys end with the id of their own lease.
#[must_use]
pub fn is_in_queue(item: &Item, name: &[u8]) -> bool {
    let end = item.key.as_bytes().strip_prefix(name).and_then(|rest| rest.strip_prefix(b"/"));
    let end = end.and_then(|end| std::str::from_utf8(end).ok());
    let lease = end.and_then(|end| u64::from_str_radix(end, 16).ok());
    item.lease != LeaseId::NONE && lease == Some(item.lease.0)
}
