//! Watches: calls that wait for the changes of a range.
//!
//! A watch sees only applied entries, which are committed. If the local state is behind, watches are refused instead of
//! waiting, because the changes may never reach this node.
//!
//! Waiting watches are indexed by their ranges. A change wakes only the watches whose range contains its key, and
//! causes no work for other watches. All waiting watches advance to the newest revision together, so a watch on an
//! unchanged range never fails because of a compaction.
//!
//! Permissions are checked against the state that answers the watch, so no user sees data that was written after their
//! permission was revoked.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Range, SYSTEM_KEYS_ARE_RESERVED, WatchPosition, WatchScope};
use quorate_protocol::ids::Revision;
use quorate_protocol::range_index::RangeIndex;
use quorate_protocol::rpc::kv::{KvResponse, Refused, Watch, WatchReply};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{Action, Store};

use super::Reader;
use crate::core::event::CallId;

/// The maximum number of waiting watches. Further watches are refused with `Busy`, unless they come from a machine
/// itself.
const WAITING_MAX: usize = 1 << 16;

/// A change stays in memory for at least this long after it was applied, even if it is compacted. A gateway's feed
/// fetches it within that time.
const KEEP_CHANGES: Millis = Millis(1_000);

/// A waiting watch.
#[derive(Debug)]
struct Watcher {
    who: Principal,
    watch: Watch,
    /// The position that the caller knows. That of `watch` advances while it waits.
    asked_after: WatchPosition,
    deadline: Moment,
    /// The revision at which the watch's permissions were last checked.
    checked_at: Option<Revision>,
}

/// All waiting watches.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    waiting: BTreeMap<CallId, Watcher>,
    /// The waiting watches, indexed by the keys that wake them.
    index: RangeIndex<CallId>,
    deadlines: BTreeSet<(Moment, CallId)>,
    /// No waiting watch has missed a change up to this revision.
    revision: Revision,
    /// A sample of `revision`, taken within the last [`KEEP_CHANGES`].
    sample: (Moment, Revision),
    /// The previous sample. The store keeps the changes after this revision.
    kept_after: Revision,
}

impl Watcher {
    /// Returns whether the watch must be answered at the next revision, even if nothing has changed in its range. For
    /// example, a watch that has received part of a revision may be waiting to learn that the revision is complete.
    fn wants_any_revision(&self) -> bool {
        self.watch.eager || self.watch.scope == WatchScope::Layers || self.watch.after.changes > 0
    }

    fn woken_by(&self) -> Range {
        if self.wants_any_revision() { Range::all() } else { self.watch.range.clone() }
    }
}

impl Watches {
    pub(crate) fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Lets the store free the changes that watchers have had time to fetch, or that would exhaust its memory. Call this on
    /// each tick.
    pub(crate) fn free_history(&mut self, now: Moment, store: &mut Store, bytes_max: u64) {
        if now >= self.sample.0 + KEEP_CHANGES {
            self.kept_after = self.sample.1;
            self.sample = (now, store.revision());
        }
        let overflows = store.history_overflows(bytes_max);
        store.keep_for_watchers(if overflows { store.revision() } else { self.kept_after });
        store.free_history();
    }

    pub(crate) fn next_deadline(&self) -> Option<Moment> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    fn insert(&mut self, call: CallId, watcher: Watcher) {
        self.index.insert(watcher.woken_by(), call);
        self.deadlines.insert((watcher.deadline, call));
        self.waiting.insert(call, watcher);
    }

    /// Removes a watcher, and returns it with its position brought up to date.
    fn remove(&mut self, call: CallId) -> Watcher {
        let mut watcher = self.waiting.remove(&call).expect("only waiting watches are indexed");
        self.index.remove(&watcher.woken_by(), call);
        self.deadlines.remove(&(watcher.deadline, call));
        let reached = WatchPosition { revision: self.revision, changes: 0 };
        watcher.watch.after = watcher.watch.after.max(reached);
        watcher
    }

    /// Returns the watches that the new state may affect, or `None` if it may affect all of them.
    fn concerned(&self, store: &Store) -> Option<BTreeSet<CallId>> {
        if store.access_changed().max(store.owners_changed()) > self.revision {
            return None;
        }
        let mut calls = BTreeSet::new();
        let mut matches = 0;
        for key in store.keys_changed_after(self.revision)? {
            self.index.find(&key.into(), |call| {
                matches += 1;
                calls.insert(call);
            });
            if calls.len() == self.waiting.len() {
                break;
            }
            // If many changes each match many watches, it is cheaper to check every watch once.
            if matches > 16 * WAITING_MAX {
                return None;
            }
        }
        Some(calls)
    }
}

impl Reader<'_> {
    pub(crate) fn watch(&mut self, call: CallId, who: Principal, watch: Watch, deadline: Moment) {
        let user = who.account();
        let refused = if watch.range.first().is_system() {
            Some(Refused::Invalid { why: SYSTEM_KEYS_ARE_RESERVED.to_owned() })
        } else if who == Principal::Machine {
            // Never refuse a machine. Its permissions do not depend on the state, and its watch is a change feed that
            // serves many users.
            None
        } else if watch.scope == WatchScope::Layers {
            Some(Refused::Invalid { why: SYSTEM_KEYS_ARE_RESERVED.to_owned() })
        } else if self.waiting.watches.len() >= WAITING_MAX
            || self.waiting.shares.must_wait(&user, self.now)
        {
            Some(Refused::Busy)
        } else {
            (!self.has_caught_up).then_some(Refused::Behind)
        };
        if let Some(refused) = refused {
            return self.answer_watch(call, WatchReply::Refused(refused));
        }
        // Use an earlier deadline than the caller's, so that the empty response arrives before the caller times out.
        let deadline = self.now + Millis(deadline.since(self.now).0 * 4 / 5);
        // Charge the user for searching the history. Later changes cost little.
        let cost = |reader: &Self| reader.store.map_or(0, Store::cost);
        let cost_before = cost(self);
        let pays = who != Principal::Machine;
        self.answer_or_wait(
            call,
            Watcher { who, asked_after: watch.after, watch, deadline, checked_at: None },
        );
        if pays {
            self.waiting.shares.charge(&user, cost(self) - cost_before, self.now);
        }
    }

    fn answer_watch(&mut self, call: CallId, reply: WatchReply) {
        self.out.answer(call, KvResponse::Watch(reply));
    }

    fn answer_or_wait(&mut self, call: CallId, mut watcher: Watcher) {
        match self.changes(&mut watcher) {
            Ok(Some(reply)) => self.answer_watch(call, reply),
            Ok(None) => self.waiting.watches.insert(call, watcher),
            Err(refused) => self.answer_watch(call, WatchReply::Refused(refused)),
        }
    }

    /// Returns the reply to a watch if there is anything new for it, and advances the watch's position.
    fn changes(&self, watcher: &mut Watcher) -> Result<Option<WatchReply>, Refused> {
        let store = self.store.ok_or(Refused::Damaged)?;
        let wants_any_revision = watcher.wants_any_revision();
        let Watcher { who, watch, checked_at, .. } = watcher;
        let has_waited = checked_at.is_some();
        let access_changed = store.access_changed();
        let may_have_ended = |at: Revision| at < access_changed;
        if checked_at.is_none_or(may_have_ended) {
            store.authorize(who, Action::Read(&watch.range))?;
            *checked_at = Some(store.revision());
        }
        if let Some(seen) = watch.tenures_seen
            && store.owners_changed() > seen
            && store.tenures_changed(&watch.range) > seen
        {
            return Ok(Some(WatchReply::Tenures {
                tenures: store.tenures(&watch.range),
                up_to: watch.after,
            }));
        }
        // Nothing is new, or the client has seen a newer revision on another node.
        if store.revision() <= watch.after.revision {
            return Ok(None);
        }
        if store.is_busy() {
            return Err(Refused::Busy);
        }
        let watched = (&watch.range, watch.scope);
        let changes = match watch.eager || has_waited {
            true => store.unfreed_changes_after(watch.after, watched, self.part_bytes),
            false => store.changes_after(watch.after, watched, self.part_bytes),
        };
        if store.is_damaged() {
            return Err(Refused::Damaged);
        }
        let (mut changes, up_to) = match changes {
            Ok(found) => found,
            Err(oldest) => return Ok(Some(WatchReply::Compacted { oldest })),
        };
        watch.after = up_to;
        if !watch.previous {
            changes.iter_mut().for_each(|change| change.previous = None);
        }
        // A long search stops early, and the watcher then continues from where it stopped.
        let is_due = !changes.is_empty() || wants_any_revision || store.revision() > up_to.revision;
        Ok(is_due.then_some(WatchReply::Changes { changes, up_to, access_changed }))
    }

    /// Wakes the affected watches after the local state has applied more entries or was replaced.
    pub(super) fn wake_watchers(&mut self) {
        let watches = &mut self.waiting.watches;
        if !watches.waiting.is_empty() {
            let concerned = self.store.and_then(|store| watches.concerned(store));
            for call in concerned.unwrap_or_else(|| watches.waiting.keys().copied().collect()) {
                let watcher = self.waiting.watches.remove(call);
                self.answer_or_wait(call, watcher);
            }
        }
        self.waiting.watches.revision = self.store.map_or(Revision(0), Store::revision);
    }

    /// Answers idle watches with their position.
    pub(super) fn expire_watches(&mut self) {
        if self.waiting.watches.len() > 0 && self.is_behind {
            while let Some(&(_, call)) = self.waiting.watches.deadlines.first() {
                let Watcher { watch, asked_after, .. } = self.waiting.watches.remove(call);
                // Return a newer position first, because the caller's own may be compacted by now.
                let reply = match self.store.filter(|_| watch.after > asked_after) {
                    Some(store) => WatchReply::Changes {
                        changes: Vec::new(),
                        up_to: watch.after,
                        access_changed: store.access_changed(),
                    },
                    None => WatchReply::Refused(Refused::Behind),
                };
                self.answer_watch(call, reply);
            }
        }
        let Some(store) = self.store else { return };
        let access_changed = store.access_changed();
        while let Some(&(deadline, call)) = self.waiting.watches.deadlines.first()
            && self.now >= deadline
        {
            let changes = Vec::new();
            let up_to = self.waiting.watches.remove(call).watch.after;
            self.answer_watch(call, WatchReply::Changes { changes, up_to, access_changed });
        }
    }
}
