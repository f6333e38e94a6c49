//! Checks that the revisions of a key only increase, and that a watch receives each change once and in order, or else a
//! justified `Compacted` error.

use std::collections::BTreeMap;

use quorate_client::router::Cut;
use quorate_protocol::command::{KeyChange, Range};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::record::{Key, Value};

use super::verdict::{Verdict, require};

/// The keys with this prefix only fill a store, and are not checked.
pub(crate) const FILLER_PREFIX: &str = "~/";

const WATCHES: &str = "watches";

/// An event that may interrupt a watch at a shard.
#[derive(Debug)]
pub(super) enum Event {
    /// The shard has dropped or lost history.
    Compacted,
    Given(Range),
    Taken(Range),
    Resumed,
    /// An unknown key is known again. This interrupts no watch.
    Learned,
}

#[derive(Default)]
pub(crate) struct Watches {
    /// The changes of each key, as the stores have made them.
    changes: BTreeMap<Key, Vec<(Revision, Option<Value>)>>,
    pub(super) events: Vec<(ShardId, Event)>,
    /// For each watcher and each of its keys, the index of the next expected change.
    open: BTreeMap<u64, BTreeMap<Key, usize>>,
    /// For each key that was ever unknown, the number of the first event from which a new watch of it is checked.
    checked_from: BTreeMap<Key, usize>,
}

pub(super) fn is_filler(key: &Key) -> bool {
    key.as_bytes().starts_with(FILLER_PREFIX.as_bytes())
}

fn content(change: &KeyChange) -> (Revision, Option<Value>) {
    (change.revision, change.item.as_ref().map(|item| item.value.clone()))
}

impl Watches {
    /// Records a change that a store has made, and checks that its revision increases.
    pub(super) fn record(&mut self, change: &KeyChange) -> Verdict {
        let changes = self.changes.entry(change.key.clone()).or_default();
        let last = changes.last().map_or(Revision(0), |(revision, _)| *revision);
        changes.push(content(change));
        require(change.revision > last, "revisions rise", || {
            format!("{} has revision {} after {last}", change.key, change.revision)
        })
    }

    /// The number of the next event.
    pub(crate) fn now(&self) -> usize {
        self.events.len()
    }

    /// Stops checking the deliveries of keys that have become unknown.
    pub(super) fn forget(&mut self, keys: &[Key]) {
        for places in self.open.values_mut() {
            places.retain(|key, _| !keys.contains(key));
        }
        self.checked_from.extend(keys.iter().map(|key| (key.clone(), usize::MAX)));
    }

    pub(super) fn learn(&mut self, shard: ShardId, key: Key) {
        self.events.push((shard, Event::Learned));
        self.checked_from.insert(key, self.now());
    }

    /// Records that a watcher has asked for a cut at the event `began`, and now starts after that cut.
    pub(crate) fn begin(&mut self, (watcher, began): (u64, usize), keys: &[Key], cut: &Cut) {
        let place = |key: &Key| {
            let (_, _, after) = cut.0.iter().find(|(range, ..)| range.contains(key))?;
            let changes = self.changes.get(key).map_or(&[][..], Vec::as_slice);
            Some((key.clone(), changes.partition_point(|(revision, _)| revision <= after)))
        };
        let is_checked = |key: &&Key| self.checked_from.get(key).is_none_or(|from| *from <= began);
        self.open.insert(watcher, keys.iter().filter(is_checked).filter_map(place).collect());
    }

    pub(crate) fn end(&mut self, watcher: u64) {
        self.open.remove(&watcher);
    }

    pub(crate) fn deliver(&mut self, watcher: u64, change: &KeyChange) -> Verdict {
        if is_filler(&change.key) {
            return Ok(());
        }
        let place = self.open.get_mut(&watcher).and_then(|places| places.get_mut(&change.key));
        if place.is_none() && self.checked_from.contains_key(&change.key) {
            return Ok(());
        }
        let expected = place.and_then(|place| {
            *place += 1;
            self.changes.get(&change.key)?.get(*place - 1)
        });
        require(expected == Some(&content(change)), WATCHES, || {
            format!(
                "watcher {watcher} gets {:?} of {}, not {expected:?}",
                content(change),
                change.key
            )
        })
    }

    /// Checks that a `Compacted` error is justified. Since the watch started, the shard must have compacted its
    /// history, or given away and regained part of the range. The second case counts because a shard keeps history only
    /// for its latest period of ownership (tenure). The error is also justified if the shard, or the source of a
    /// move that the watch has followed, was resumed.
    pub(crate) fn compacted(&self, began: usize, shard: ShardId, watched: &Range) -> Verdict {
        // A watch that follows a move can reach the target before the slice does. If the target was ever resumed, it
        // cannot tell that watch from one whose changes it has lost.
        if self.events.iter().any(|(at, event)| *at == shard && matches!(event, Event::Resumed)) {
            return Ok(());
        }
        // A watch may have followed a move that the source then lost. The source's later move does not continue it.
        if self.has_lost_source(began, watched) {
            return Ok(());
        }
        let mut given = Vec::new();
        for (_, event) in self.events[began..].iter().filter(|(at, _)| *at == shard) {
            match event {
                Event::Compacted => return Ok(()),
                Event::Given(range) if range.overlaps(watched) => given.push(range),
                Event::Taken(range) if given.iter().any(|it| it.overlaps(range)) => return Ok(()),
                Event::Given(_) | Event::Taken(_) | Event::Learned | Event::Resumed => {}
            }
        }
        require(false, WATCHES, || format!("{shard} ends a watch of {watched} without a reason"))
    }

    /// Whether a shard has given away keys of `watched` since the event `began`, and was resumed after that.
    fn has_lost_source(&self, began: usize, watched: &Range) -> bool {
        let mut sources = Vec::new();
        for (shard, event) in &self.events[began..] {
            match event {
                Event::Given(range) if range.overlaps(watched) => sources.push(shard),
                Event::Resumed if sources.contains(&shard) => return true,
                _ => {}
            }
        }
        false
    }

    pub(super) fn are_complete(&self) -> Verdict {
        for (watcher, places) in &self.open {
            for (key, place) in places {
                let missing = self.changes.get(key).and_then(|changes| changes.get(*place));
                require(missing.is_none(), WATCHES, || {
                    format!("watcher {watcher} never gets {missing:?} of {key}")
                })?;
            }
        }
        Ok(())
    }
}
