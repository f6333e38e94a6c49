//! Checks strict serializability: the order of the log must explain every result.
//!
//! A change is ordered at its entry, and a read directly after the last entry that its node had applied. The order is
//! therefore known, and no search is needed. Four things are checked:
//!
//! * An operation that began after another had ended comes after it.
//! * A store that applies the log entry by entry gives every read the same answer at its place.
//! * Quotas hold after each entry.
//! * Each watch got exactly the changes of its range between two positions, in order.
//!
//! Real-time order also holds across recoveries, and no watch continues from one cluster's history into another's.

use std::collections::BTreeMap;

use quorate_protocol::command::{Answer, KeyChange, Range, Txn, WatchPosition, WatchScope};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Index, Revision};
use quorate_protocol::rpc::kv::Watch;
use quorate_protocol::rpc::recovery::Founding;
use quorate_store::Store;

use super::FirstViolation;
use super::history::{History, apply};
use crate::quotas;

/// The start and end times of an operation, on a clock shared by all clients.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    pub(crate) begun: u64,
    pub(crate) ended: u64,
}

/// A watch request and its response.
#[derive(Debug)]
pub(crate) struct Watched {
    pub(crate) watch: Watch,
    pub(crate) changes: Vec<KeyChange>,
    pub(crate) up_to: WatchPosition,
}

/// The results that clients received.
#[derive(Debug, Default)]
pub(crate) struct Order {
    pub(super) wrong: FirstViolation,
    /// The position of each operation in the serial order, as an entry and a flag. The flag is false for a change,
    /// which is ordered at the entry. It is true for a read, which is ordered directly after the entry.
    places: Vec<(Span, (Index, bool))>,
    reads: BTreeMap<EntryId, Vec<(Txn, Answer)>>,
    watched: Vec<Watched>,
    /// The number of changes that a quota has rejected.
    pub(super) over_quota: u64,
}

impl Order {
    /// Records that a change was acknowledged as this entry.
    pub(crate) fn changed_at(&mut self, span: Span, entry_id: EntryId) {
        self.places.push((span, (entry_id.index, false)));
    }

    /// Records that a linearizable read was served directly after this entry.
    pub(crate) fn read_at(&mut self, span: Span, applied: EntryId) {
        self.places.push((span, (applied.index, true)));
    }

    /// Records the result of a read that was served directly after this entry.
    pub(crate) fn read(&mut self, applied: EntryId, txn: Txn, answer: Answer) {
        self.reads.entry(applied).or_default().push((txn, answer));
    }

    /// Checks that a read got at least the minimum revision that it asked for.
    pub(crate) fn check_revision(&mut self, asked: Revision, got: Revision) {
        self.wrong.unless(got >= asked, || format!("revision {asked} was asked for, {got} given"));
    }

    pub(crate) fn watched(&mut self, watched: Watched) {
        self.watched.push(watched);
    }

    pub(crate) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn end(&mut self, histories: &[History]) {
        self.check_real_time();
        let mut expected = Vec::new();
        for history in histories {
            expected = self.replay(history);
        }
        self.wrong.unless(self.reads.is_empty(), || {
            format!("reads were answered after entries that do not exist: {:?}", self.reads)
        });
        self.wrong.unless(self.watched.is_empty(), || {
            format!("{:?} should have got {expected:?}", self.watched[0])
        });
    }

    /// Replays a history, and removes the recorded reads and watches that it explains. Returns the changes that the
    /// first unexplained watch would receive from this history.
    fn replay(&mut self, history: &History) -> Vec<KeyChange> {
        let mut store = history.state_after(0);
        // A watch may begin before the first revision, unless that is where another cluster has ended.
        let is_successor = history.first > Founding::FIRST_ENTRY;
        let first = Revision(if is_successor { history.first.index.0 } else { 0 });
        self.check_reads(&store);
        let mut changes: BTreeMap<Revision, Vec<KeyChange>> = BTreeMap::new();
        for entry in history.entries.iter().cloned() {
            let before = WatchPosition { revision: store.revision(), changes: 0 };
            let command = entry.command.clone();
            let usage = store.quotas();
            let result = apply(&mut store, entry);
            self.over_quota += u64::from(quotas::is_over_a_limit(&result));
            if let Err(why) = quotas::check(&usage, (&command, &result), &store) {
                self.wrong.unless(false, || why);
            }
            if store.revision() > before.revision
                && let Ok((new, _)) =
                    store.changes_after(before, (&Range::all(), WatchScope::Events), usize::MAX)
            {
                changes.insert(store.revision(), new);
            }
            self.check_reads(&store);
        }
        let expected = |it: &Watched| expected_changes(&changes, &it.watch, it.up_to);
        self.watched.retain(|it| {
            let is_outside =
                it.watch.after.revision < first || it.up_to.revision > store.revision();
            (it.up_to > it.watch.after && is_outside) || it.changes != expected(it)
        });
        self.watched.first().map(expected).unwrap_or_default()
    }

    /// Checks the reads that were answered from this state.
    fn check_reads(&mut self, store: &Store) {
        let entry_id = store.applied();
        for (txn, answer) in self.reads.remove(&entry_id).into_iter().flatten() {
            let expected = store.read(&txn);
            self.wrong.unless(answer == expected, || {
                format!("after {entry_id}, {txn:?} got {answer:?} instead of {expected:?}")
            });
        }
    }

    /// Checks real-time order: if one operation ended before another started, it must be ordered first.
    fn check_real_time(&mut self) {
        let mut places = self.places.clone();
        let mut ended: Vec<_> = places.iter().map(|(span, at)| (span.ended, *at)).collect();
        ended.sort_unstable();
        places.sort_unstable_by_key(|(span, _)| span.begun);
        let mut ended = ended.into_iter().peekable();
        let mut furthest = (Index(0), false);
        for (span, place) in &places {
            while let Some((_, at)) = ended.next_if(|(end, _)| *end < span.begun) {
                furthest = furthest.max(at);
            }
            self.wrong.unless(*place >= furthest, || {
                format!("{span:?} has place {place:?}, but {furthest:?} had ended before it began")
            });
        }
    }
}

/// The changes that a watch must return.
fn expected_changes(
    changes: &BTreeMap<Revision, Vec<KeyChange>>,
    watch: &Watch,
    up_to: WatchPosition,
) -> Vec<KeyChange> {
    let count = |changes: u64| usize::try_from(changes).unwrap_or(usize::MAX);
    let mut all = Vec::new();
    for (revision, changes) in changes.range(watch.after.revision.next()..) {
        let from = match *revision == watch.after.revision.next() {
            true => count(watch.after.changes),
            false => 0,
        };
        let to = match *revision {
            whole if whole <= up_to.revision => changes.len(),
            part if part == up_to.revision.next() => count(up_to.changes),
            _ => 0,
        };
        let covered = changes.iter().take(to).skip(from);
        let wanted = covered.filter(|change| !change.is_event || watch.scope == WatchScope::Events);
        all.extend(wanted.filter(|change| watch.range.contains(&change.key)).cloned());
    }
    all
}
