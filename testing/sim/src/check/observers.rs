//! What only observers promise. Their answers go to the same checkers as those of nodes.
//!
//! * An observer applies only what a node has applied before, and so only committed entries (INV-15).
//! * Neither the state of a process nor the checkpoint on its disk goes back.
//! * Before it copies a newer history, the last state of the older one is kept.
//! * A weak read claims no younger state than a source has claimed. This needs clocks that run at the same rate.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::Epoch;
use quorate_protocol::rpc::kv::AGE_UNKNOWN;
use quorate_protocol::rpc::source::{Followed, Position};
use quorate_protocol::time::{Millis, Moment};

use super::FirstViolation;
use crate::figures::Figures;

/// Ages are whole milliseconds.
const ROUNDING: Millis = Millis(2);

#[derive(Debug, Default)]
pub(crate) struct Observers {
    pub(super) wrong: FirstViolation,
    pub(crate) checks_ages: bool,
    /// The latest time at which the state after an entry was complete, as any source has said.
    complete_at: BTreeMap<EntryId, Moment>,
    pub(super) seen: Figures,
}

impl Observers {
    /// An observer begins to apply an entry.
    pub(super) fn applies(&mut self, entry_id: EntryId, is_first: bool) {
        self.seen.count("applied by an observer");
        self.wrong.unless(!is_first, || format!("an observer applies {entry_id} before any node"));
    }

    /// An observer has handled an input. Epochs rise from one history to the next, so entry ids do.
    pub(crate) fn moved(&mut self, observer: u32, from: EntryId, to: EntryId) {
        self.wrong.unless(to >= from, || format!("o{observer} goes back from {from} to {to}"));
    }

    /// An observer replaces its checkpoint by one that should end with `at`. `loaded` is what it does end with.
    pub(crate) fn saved(
        &mut self,
        observer: u32,
        old: Option<EntryId>,
        at: EntryId,
        loaded: &Result<EntryId, String>,
    ) {
        self.wrong.unless(*loaded == Ok(at) && Some(at) >= old, || {
            format!("o{observer} replaces the checkpoint of {old:?} by {at}, which has {loaded:?}")
        });
    }

    /// An observer that has answered clients replaces its state by a copy.
    pub(crate) fn copied(
        &mut self,
        observer: u32,
        old: &Position,
        new: &Position,
        kept: Option<EntryId>,
    ) {
        self.seen.count("copied by an observer");
        let is_rebuilt = new.applied.epoch.0 >= old.applied.epoch.0 + Epoch::SKIPPED_BY_REBUILD;
        if is_rebuilt || new.incarnation != old.incarnation {
            self.seen.count("older history kept");
            self.wrong.unless(kept == Some(old.applied), || {
                format!("o{observer} goes from {old:?} to {new:?}, and has kept {kept:?}")
            });
        }
    }

    /// A source answers an observer.
    pub(crate) fn offered(&mut self, followed: &Followed, now: Moment) {
        if let Some(age) = followed.age {
            let at = self.complete_at.entry(followed.source.applied).or_default();
            *at = (now - age).max(*at);
        }
    }

    /// An observer answers a weak read, from the state after this entry.
    pub(crate) fn read_weakly(&mut self, applied: EntryId, age: Option<Millis>, now: Moment) {
        if !self.checks_ages || age == Some(AGE_UNKNOWN) {
            return;
        }
        self.seen.count("age of an observer checked");
        let mut claims = self.complete_at.range(..=applied).rev();
        let is_sound = age.is_some_and(|age| claims.any(|(_, at)| now - age <= *at + ROUNDING));
        self.wrong.unless(is_sound, || {
            format!("at {now} an observer gives {applied} the age {age:?}, which no source has")
        });
    }
}
