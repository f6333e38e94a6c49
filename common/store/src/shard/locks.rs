//! The locks of prepared transactions. Requests never wait for a lock here: a conflicting request fails with `Locked`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_protocol::command::Range;
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;

use crate::part::Mode;

/// The number of prepared transactions that hold each lock.
#[derive(Debug, Default)]
pub(super) struct Locks {
    keys: [BTreeMap<Key, u32>; 2],
    /// Locks on ranges of several keys. They are rare, so a linear search is enough.
    spans: [BTreeMap<Range, u32>; 2],
    leases: BTreeMap<LeaseId, u32>,
}

/// Whether a lock is taken or released.
#[derive(Clone, Copy)]
pub(super) enum Count {
    Up,
    Down,
}

impl Count {
    fn apply<K: Ord>(self, counts: &mut BTreeMap<K, u32>, key: K) {
        match (self, counts.entry(key)) {
            (Self::Up, entry) => *entry.or_default() += 1,
            (Self::Down, Entry::Occupied(last)) if *last.get() == 1 => drop(last.remove()),
            (Self::Down, Entry::Occupied(mut held)) => *held.get_mut() -= 1,
            (Self::Down, Entry::Vacant(_)) => panic!("only a lock that is held is released"),
        }
    }
}

impl Locks {
    pub(super) fn count(&mut self, ranges: &[(Range, Mode)], leases: &[LeaseId], count: Count) {
        for (range, mode) in ranges {
            match range {
                Range::Key(key) => count.apply(&mut self.keys[*mode as usize], key.clone()),
                Range::Span(..) => count.apply(&mut self.spans[*mode as usize], range.clone()),
            }
        }
        for lease in leases {
            count.apply(&mut self.leases, *lease);
        }
    }

    /// Returns whether locking `range` in this mode would conflict with an existing lock.
    pub(super) fn blocks(&self, range: &Range, mode: Mode) -> bool {
        let is_held = |mode: Mode| {
            self.keys[mode as usize].range::<Key, _>(range.bounds()).next().is_some()
                || self.spans[mode as usize].keys().any(|span| span.overlaps(range))
        };
        is_held(Mode::Exclusive) || (mode == Mode::Exclusive && is_held(Mode::Shared))
    }

    pub(super) fn holds_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Returns the number of prepared writes that use a lease.
    pub(super) fn of_lease(&self, lease: LeaseId) -> usize {
        self.leases.get(&lease).map_or(0, |count| *count as usize)
    }

    /// Every range that is locked.
    pub(super) fn ranges(&self) -> impl Iterator<Item = Range> + '_ {
        let keys = self.keys.iter().flat_map(BTreeMap::keys).cloned().map(Range::Key);
        keys.chain(self.spans.iter().flat_map(BTreeMap::keys).cloned())
    }

    pub(super) fn spans(&self) -> usize {
        self.spans.iter().map(BTreeMap::len).sum()
    }
}
