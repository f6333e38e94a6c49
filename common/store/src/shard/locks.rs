//! The locks of prepared transactions. Requests never wait for a lock here: a conflicting request fails with `Locked`.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::Range;
use quorate_protocol::ids::{AttemptId, LeaseId};
use quorate_protocol::record::Key;

use crate::prepared::{Mode, Prepared};

/// The maximum number of holders that are reported for one range.
pub const LOCK_HOLDERS_OF_RANGE_MAX: usize = 64;

/// The prepared transactions that hold one lock. Never empty.
type Holders = BTreeSet<AttemptId>;

/// The locks of each mode.
#[derive(Debug, Default)]
pub(super) struct Locks {
    keys: [BTreeMap<Key, Holders>; 2],
    /// Locks on ranges of several keys. They are rare, so a linear search is enough.
    spans: [BTreeMap<Range, Holders>; 2],
    /// The number of prepared writes that use each lease.
    leases: BTreeMap<LeaseId, usize>,
}

fn release<K: Ord>(locks: &mut BTreeMap<K, Holders>, lock: K, holder: AttemptId) {
    // The lock is already gone if the transaction names it twice.
    if let Entry::Occupied(mut holders) = locks.entry(lock) {
        holders.get_mut().remove(&holder);
        if holders.get().is_empty() {
            holders.remove();
        }
    }
}

impl Locks {
    pub(super) fn take(&mut self, prepared: &Prepared) {
        for (range, mode) in &prepared.locks {
            let holders = match range {
                Range::Key(key) => self.keys[*mode as usize].entry(key.clone()).or_default(),
                Range::Span(..) => self.spans[*mode as usize].entry(range.clone()).or_default(),
            };
            holders.insert(prepared.attempt.id);
        }
        for lease in &prepared.leases {
            *self.leases.entry(*lease).or_default() += 1;
        }
    }

    pub(super) fn release(&mut self, prepared: &Prepared) {
        let holder = prepared.attempt.id;
        for (range, mode) in &prepared.locks {
            match range {
                Range::Key(key) => release(&mut self.keys[*mode as usize], key.clone(), holder),
                Range::Span(..) => release(&mut self.spans[*mode as usize], range.clone(), holder),
            }
        }
        for lease in &prepared.leases {
            let count = self.leases.get_mut(lease).expect("only a lock that is held is released");
            *count -= 1;
            if *count == 0 {
                self.leases.remove(lease);
            }
        }
    }

    /// Returns the holders of the locks that conflict with locking `range` in this mode.
    fn holders<'a>(&'a self, range: &'a Range, mode: Mode) -> impl Iterator<Item = &'a AttemptId> {
        let conflicting: &[Mode] = match mode {
            Mode::Shared => &[Mode::Exclusive],
            Mode::Exclusive => &[Mode::Exclusive, Mode::Shared],
        };
        conflicting.iter().flat_map(move |mode| {
            let keys = self.keys[*mode as usize].range::<Key, _>(range.bounds());
            let spans = self.spans[*mode as usize].iter().filter(|(span, _)| span.overlaps(range));
            keys.map(|(_, holders)| holders).chain(spans.map(|(_, holders)| holders)).flatten()
        })
    }

    /// Returns whether locking `range` in this mode would conflict with an existing lock.
    pub(super) fn blocks(&self, range: &Range, mode: Mode) -> bool {
        self.holders(range, mode).next().is_some()
    }

    /// Returns up to [`LOCK_HOLDERS_OF_RANGE_MAX`] holders of conflicting locks.
    pub(super) fn some_holders(&self, range: &Range, mode: Mode) -> Vec<AttemptId> {
        self.holders(range, mode).take(LOCK_HOLDERS_OF_RANGE_MAX).copied().collect()
    }

    pub(super) fn holds_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains_key(&lease)
    }

    /// Returns the number of prepared writes that use a lease.
    pub(super) fn of_lease(&self, lease: LeaseId) -> usize {
        self.leases.get(&lease).copied().unwrap_or(0)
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
