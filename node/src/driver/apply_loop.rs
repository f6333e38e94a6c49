//! The loop that applies entries to a state. A node and an observer both run it, each with its own [`Entries`].

use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_store::{ApplyResult, Store};

use super::Probe;

/// Applying yields to reads after this much cost per byte of [`part_bytes`](super::InitialState::part_bytes).
const COST_PER_PART_BYTE: u64 = 256;

/// Supplies committed entries in order, and receives their results.
pub(crate) trait Entries {
    /// Whether a committed entry follows the last one that `store` has applied.
    fn has_next(&self, store: &Store) -> bool;

    /// Takes the next committed entry. Returns `None` if it cannot be applied now.
    fn take_next(&mut self, store: &Store) -> Option<Entry>;

    /// Receives the result of a finished entry.
    fn applied(&mut self, _store: &Store, _entry_id: EntryId, _result: &ApplyResult) {}
}

/// The reason why the loop returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stopped {
    /// No further entry is available.
    OutOfEntries,
    /// Other work must get a turn. The caller runs the loop again afterwards.
    OutOfTime,
}

/// The progress of applying, between two runs of the loop.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ApplyLoop {
    /// The unfinished entry that is being applied in slices.
    unfinished: Option<EntryId>,
    /// The [cost](Store::cost) of applying in this turn.
    cost: u64,
}

impl ApplyLoop {
    pub(crate) fn is_within_entry(&self) -> bool {
        self.unfinished.is_some()
    }

    /// Resets the work budget for applying.
    pub(crate) fn begin_turn(&mut self) {
        self.cost = 0;
    }

    /// Applies entries until there are no more, or this turn's time is used up.
    pub(crate) fn run(
        &mut self,
        store: &mut Store,
        entries: &mut impl Entries,
        part_bytes: usize,
        probe: &mut impl Probe,
    ) -> Stopped {
        let cost_max = part_bytes as u64 * COST_PER_PART_BYTE;
        let cost_before = store.cost();
        let stopped = loop {
            let (entry_id, result) = if let Some(entry_id) = self.unfinished.take() {
                (entry_id, store.apply_more())
            } else {
                if !entries.has_next(store) {
                    break Stopped::OutOfEntries;
                }
                if self.cost + (store.cost() - cost_before) > cost_max {
                    break Stopped::OutOfTime;
                }
                let Some(entry) = entries.take_next(store) else { break Stopped::OutOfEntries };
                probe.applies(store, &entry);
                (entry.id, store.apply(entry))
            };
            let Some(result) = result else {
                self.unfinished = Some(entry_id);
                break Stopped::OutOfTime;
            };
            probe.applied(store, &result);
            entries.applied(store, entry_id, &result);
        };
        self.cost += store.cost() - cost_before;
        stopped
    }
}
