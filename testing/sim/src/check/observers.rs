//! Checks the guarantees that are specific to observers. Their responses also go to the same checkers as those of
//! nodes.
//!
//! * An observer applies only entries that a node has already applied, and therefore only committed entries (INV-15).
//! * Neither the state of an observer process nor the checkpoint on its disk regresses.
//! * A stale read never reports a fresher state than a source has reported. This check requires clocks that run at the
//!   same rate.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::rpc::kv::AGE_UNKNOWN;
use quorate_protocol::rpc::source::Followed;
use quorate_protocol::time::{Millis, Moment};

use super::FirstViolation;
use crate::figures::Figures;

/// The tolerance for comparing ages, which are rounded to whole milliseconds.
const ROUNDING: Millis = Millis(2);

#[derive(Debug, Default)]
pub(crate) struct Observers {
    pub(super) wrong: FirstViolation,
    pub(crate) checks_ages: bool,
    /// For each entry, the latest time at which a source reported the state after that entry as up to date.
    complete_at: BTreeMap<EntryId, Moment>,
    pub(crate) seen: Figures,
}

impl Observers {
    /// Checks an entry that an observer starts to apply.
    pub(super) fn applies(&mut self, entry_id: EntryId, is_first: bool) {
        self.seen.count("applied by an observer");
        self.wrong.unless(!is_first, || format!("an observer applies {entry_id} before any node"));
    }

    /// Checks that an observer's applied entry did not move backwards while it handled an input.
    pub(crate) fn moved(&mut self, observer: u32, from: EntryId, to: EntryId) {
        self.wrong.unless(to >= from, || format!("o{observer} goes back from {from} to {to}"));
    }

    /// Checks an observer's new checkpoint, which should end with entry `at`. `loaded` is the entry that it actually
    /// ends with.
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

    /// Records a source's response to an observer.
    pub(crate) fn offered(&mut self, followed: &Followed, now: Moment) {
        if let Some(age) = followed.age {
            let at = self.complete_at.entry(followed.source.applied).or_default();
            *at = (now - age).max(*at);
        }
    }

    /// Checks the age that an observer reports for a stale read from the state after entry `applied`.
    pub(crate) fn read_stale(&mut self, applied: EntryId, age: Option<Millis>, now: Moment) {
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
