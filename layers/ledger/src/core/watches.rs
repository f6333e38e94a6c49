//! The watches that wait for a change.
//!
//! A waiting watch never gets its changes directly, because one block would then produce a large reply for every watch
//! at once. The client is told to ask again instead, and that call waits for its turn like any other.

use std::collections::{BTreeSet, VecDeque};

use quorate_protocol::command::{Range, WatchPosition};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};

use super::LedgerMachine;
use super::event::CallId;
use crate::format::{Found, Reply, WatchQuery};

/// The maximum number of waiting watches. When another watch arrives, the oldest watch returns early.
const WATCHERS_MAX: usize = 1_024;
const WAIT_MAX: Millis = Millis(30_000);

/// A watch whose range has not changed since it began to wait.
#[derive(Debug)]
pub(super) struct Watcher {
    call: CallId,
    range: Range,
    after: WatchPosition,
    until: Moment,
}

pub(super) type Watchers = VecDeque<Watcher>;

impl LedgerMachine {
    /// Returns the next changes, or `None` if the watch now waits for them.
    pub(super) fn watch(&mut self, call: CallId, query: WatchQuery) -> Option<Found> {
        let revision = self.state.store().revision();
        let after = match self.state.changes(&query, None) {
            Found::Changes(changes, up_to)
                if changes.is_empty() && up_to.revision >= revision && query.wait > Millis(0) =>
            {
                up_to
            }
            found => return Some(found),
        };
        let until = self.now + query.wait.min(WAIT_MAX);
        self.watchers.push_back(Watcher { call, range: query.range, after, until });
        if self.watchers.len() > WATCHERS_MAX
            && let Some(oldest) = self.watchers.pop_front()
        {
            self.end_watch(&oldest, revision);
        }
        None
    }

    /// Wakes the watches whose range has changed since the revision `before`.
    pub(super) fn wake_watches(&mut self, before: Revision) {
        if self.watchers.is_empty() {
            return;
        }
        let changed = self.state.store().keys_changed_after(before);
        let changed: BTreeSet<_> = changed.expect("the last block's changes are kept").collect();
        let has_changed = |it: &Watcher| {
            let first = changed.range(it.range.first().as_bytes()..).next();
            first.is_some_and(|key| it.range.contains(&(*key).into()))
        };
        let (woken, waiting): (Watchers, _) =
            std::mem::take(&mut self.watchers).into_iter().partition(has_changed);
        self.watchers = waiting;
        for watcher in woken {
            // The history may no longer reach back to the position at which the watch began to wait.
            match watcher.after.revision < before {
                true => self.end_watch(&watcher, before),
                false => self.reply(watcher.call, Reply::Later),
            }
        }
    }

    /// Makes all waiting watches ask again, so that their permissions and their ledger file are checked again.
    pub(super) fn wake_all_watches(&mut self) {
        let watchers = std::mem::take(&mut self.watchers);
        watchers.into_iter().for_each(|watcher| self.reply(watcher.call, Reply::Later));
    }

    /// Ends the watches whose wait has timed out.
    pub(super) fn end_watches(&mut self) {
        let (ended, waiting): (Watchers, _) =
            std::mem::take(&mut self.watchers).into_iter().partition(|it| it.until <= self.now);
        self.watchers = waiting;
        let revision = self.state.store().revision();
        ended.iter().for_each(|watcher| self.end_watch(watcher, revision));
    }

    /// Replies that the watch's range has not changed up to `revision`.
    fn end_watch(&mut self, watcher: &Watcher, revision: Revision) {
        let up_to = watcher.after.max(WatchPosition { revision, changes: 0 });
        let found = Found::Changes(Vec::new(), up_to);
        self.reply(watcher.call, Reply::Found { revision, found });
    }
}
