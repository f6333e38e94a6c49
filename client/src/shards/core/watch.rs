//! A cross-shard watch. It tracks a shard and a revision for each part of its range, and keeps one poll for each shard.
//!
//! Each shard reports its [`Tenure`]s: the revisions during which it owned each part. The watch follows a part at one
//! shard until it has all changes up to the revision at which the part was moved away. It then follows the part at the
//! next owner, and waits until that shard has received it.

use std::collections::BTreeMap;

use quorate_protocol::command::{KeyChange, Range, WatchPosition};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::shard::{Tenure, TenureEnd};

use super::Cut;

/// The position for a poll that needs no changes, and only waits for a range to move to the shard.
const NEVER: WatchPosition = WatchPosition { revision: Revision(u64::MAX), changes: 0 };

/// The parameters of the poll for one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Poll {
    pub range: Range,
    pub after: WatchPosition,
    pub tenures_seen: Revision,
}

/// The reason why a watch cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interrupted {
    /// Changes were lost to compaction. The affected part can be watched again from the revision `oldest`.
    Compacted { oldest: Revision },
    /// The watch's start revision does not belong to this shard for any part of the range.
    Elsewhere,
    /// The watch's start revision belongs to this shard for only some parts of the range.
    SeveralShards,
}

/// The shard and revision at which a part of the range is watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ShardWatch {
    shard: ShardId,
    /// The watch has all changes up to this revision.
    after: Revision,
    /// The part has just moved to this shard, and is not included in the shard's poll yet.
    is_new: bool,
}

#[derive(Clone, Debug)]
struct Stream {
    tenures: RangeMap<Tenure>,
    tenures_seen: Revision,
    /// The position, if it is in the middle of a revision. No new part of the range is added to the poll until that
    /// revision is complete.
    partial: Option<WatchPosition>,
}

impl Default for Stream {
    /// Until a shard reports its tenures, assume that it has always owned everything.
    fn default() -> Self {
        let tenures = RangeMap::of(Tenure { end: TenureEnd::Open, ..Tenure::default() });
        Self { tenures, tenures_seen: Revision(0), partial: None }
    }
}

/// The state of a watch.
#[derive(Clone, Debug)]
pub struct Watcher {
    places: RangeMap<Option<ShardWatch>>,
    streams: BTreeMap<ShardId, Stream>,
    /// Whether the watch started from a revision without a shard id, and the guessed shard is not confirmed yet.
    is_guess: bool,
}

/// Returns the last revision up to which a shard can supply the next changes of a part. Returns `None` if the shard has
/// not received the part yet.
fn last_revision(tenure: &Tenure, after: Revision) -> Option<Revision> {
    match tenure.end {
        TenureEnd::Open => Some(Revision(u64::MAX)),
        TenureEnd::Given { at, .. } if after <= at => Some(at),
        _ => None,
    }
}

impl Watcher {
    /// Starts a watch after a cut.
    #[must_use]
    pub fn after_cut(cut: &Cut) -> Self {
        let mut watcher =
            Self { places: RangeMap::of(None), streams: BTreeMap::new(), is_guess: false };
        for (range, shard, after) in &cut.0 {
            watcher
                .places
                .set(range, &Some(ShardWatch { shard: *shard, after: *after, is_new: false }));
            watcher.streams.entry(*shard).or_default();
        }
        watcher
    }

    /// Starts a watch on a range after a position that probably belongs to `shard`.
    #[must_use]
    pub fn after(range: &Range, shard: ShardId, after: WatchPosition) -> Self {
        let mut watcher = Self::after_cut(&Cut(vec![(range.clone(), shard, after.revision)]));
        watcher.streams.insert(
            shard,
            Stream { partial: Some(after).filter(|it| it.changes > 0), ..Stream::default() },
        );
        Self { is_guess: true, ..watcher }
    }

    /// Returns the parts watched at a shard, split at its tenure boundaries.
    fn parts_at(&self, shard: ShardId) -> Vec<(Range, ShardWatch, Tenure)> {
        let Some(stream) = self.streams.get(&shard) else { return Vec::new() };
        let mut parts = Vec::new();
        for (range, place) in self.places.iter() {
            if let Some(place) = place.filter(|it| it.shard == shard && !it.is_new) {
                parts.extend(
                    stream.tenures.cut(&range).map(|(piece, tenure)| (piece, place, *tenure)),
                );
            }
        }
        parts
    }

    /// Returns the poll to send to each shard now. The caller must discard the response to any poll that is no longer
    /// in this set.
    #[must_use]
    pub fn polls(&self) -> BTreeMap<ShardId, Poll> {
        let poll = |(shard, stream): (&ShardId, &Stream)| {
            let parts = self.parts_at(*shard);
            let first = parts.first()?.0.first().clone();
            let end = parts.last()?.0.end();
            // Watch a single key as a key and not as a span, because the user might have permission for only that key.
            let range = if end == Some(first.successor()) {
                Range::Key(first)
            } else {
                Range::Span(first, end)
            };
            let held = parts
                .iter()
                .filter(|(_, place, tenure)| last_revision(tenure, place.after).is_some());
            let oldest =
                held.map(|(_, place, _)| WatchPosition { revision: place.after, changes: 0 }).min();
            let after = stream.partial.or(oldest).unwrap_or(NEVER);
            Some((*shard, Poll { range, after, tenures_seen: stream.tenures_seen }))
        };
        self.streams.iter().filter_map(poll).collect()
    }

    /// Returns the lowest position of any part. It is meaningful only while one shard owns the whole range.
    #[must_use]
    pub fn position(&self) -> WatchPosition {
        let of = |place: &ShardWatch| {
            let partial = self.streams.get(&place.shard).and_then(|stream| stream.partial);
            partial
                .filter(|it| it.revision == place.after)
                .unwrap_or(WatchPosition { revision: place.after, changes: 0 })
        };
        self.places.iter().filter_map(|(_, place)| place.as_ref().map(of)).min().unwrap_or(NEVER)
    }

    /// Returns the cut up to which the watch has returned complete revisions. [`after_cut`](Self::after_cut) resumes
    /// from it.
    ///
    /// The cut is split at tenure boundaries. So when the next response contains a change, the watch has already
    /// returned all earlier revisions of the part that contains the change. The same is not true of a neighboring part
    /// that has moved to another shard in the meantime.
    #[must_use]
    pub fn cut(&self) -> Cut {
        let mut parts = Vec::new();
        for (range, place) in self.places.iter() {
            let Some(ShardWatch { shard, after, .. }) = *place else { continue };
            let pieces = self.streams[&shard].tenures.cut(&range);
            parts.extend(pieces.map(|(piece, _)| (piece, shard, after)));
        }
        Cut(parts)
    }

    /// Returns whether the watch is interrupted at a shard only by parts that may still be on their way there. A shard
    /// that was resumed cannot tell these from the parts that it has lost. Nor can a former owner that has merged its old
    /// tenures tell them from the parts that it gave away before its history begins.
    #[must_use]
    pub fn may_be_early(&self, shard: ShardId) -> bool {
        let parts = self.parts_at(shard);
        let mut missed =
            parts.iter().filter(|(_, place, tenure)| place.after < tenure.after).peekable();
        missed.peek().is_some()
            && missed.all(|(_, place, tenure)| last_revision(tenure, place.after).is_none())
    }

    /// Whether a shard has returned only a part of this revision.
    #[must_use]
    pub fn is_within(&self, shard: ShardId, revision: Revision) -> bool {
        let partial = self.streams.get(&shard).and_then(|stream| stream.partial);
        partial.is_some_and(|it| it.revision < revision)
    }

    /// Handles a shard's response with changes. Returns the changes that are new.
    ///
    /// # Errors
    /// Fails if changes were lost.
    pub fn take_changes(
        &mut self,
        shard: ShardId,
        mut changes: Vec<KeyChange>,
        up_to: WatchPosition,
    ) -> Result<Vec<KeyChange>, Interrupted> {
        let Some(stream) = self.streams.get(&shard) else { return Ok(Vec::new()) };
        changes.retain(|change| {
            let place = self.places.get(&change.key).filter(|it| it.shard == shard && !it.is_new);
            place.is_some_and(|place| {
                let last = last_revision(stream.tenures.get(&change.key), place.after);
                change.revision > place.after && Some(change.revision) <= last
            })
        });
        self.advance(shard, up_to)?;
        Ok(changes)
    }

    /// Handles a shard's report that its tenures have changed.
    ///
    /// # Errors
    /// Fails if changes were lost, or the start revision does not belong to this shard.
    pub fn take_tenures(
        &mut self,
        shard: ShardId,
        tenures: &[(Range, Tenure)],
        up_to: WatchPosition,
    ) -> Result<(), Interrupted> {
        let mut awaited = self.parts_at(shard);
        awaited.retain(|(_, place, tenure)| last_revision(tenure, place.after).is_none());
        let Some(stream) = self.streams.get_mut(&shard) else { return Ok(()) };
        for (range, tenure) in tenures {
            stream.tenures.set(range, tenure);
            stream.tenures_seen = stream.tenures_seen.max(tenure.changed);
        }
        // `up_to` applies only to the parts that were already at this shard. A part that has just arrived might be
        // further behind, so it is added to the poll as a new part.
        for (range, place, _) in awaited {
            for (piece, tenure) in stream.tenures.cut(&range) {
                if last_revision(tenure, place.after).is_some() {
                    self.places.set(&piece, &Some(ShardWatch { is_new: true, ..place }));
                }
            }
        }
        if std::mem::take(&mut self.is_guess) {
            let parts = self.parts_at(shard);
            let held = parts
                .iter()
                .filter(|(_, place, tenure)| last_revision(tenure, place.after).is_some())
                .count();
            if held < parts.len() {
                return Err(if held == 0 {
                    Interrupted::Elsewhere
                } else {
                    Interrupted::SeveralShards
                });
            }
        }
        self.advance(shard, up_to)
    }

    /// Advances a shard's parts to a position, and passes the parts that are complete at this shard on to their next
    /// owners.
    fn advance(&mut self, shard: ShardId, up_to: WatchPosition) -> Result<(), Interrupted> {
        let parts = self.parts_at(shard);
        if let Some((_, _, tenure)) =
            parts.iter().find(|(_, place, tenure)| place.after < tenure.after)
        {
            return Err(Interrupted::Compacted { oldest: tenure.from });
        }
        let reached = if up_to == NEVER { WatchPosition::default() } else { up_to };
        let mut is_partial = false;
        for (range, place, tenure) in parts {
            let Some(last) = last_revision(&tenure, place.after) else { continue };
            let after = place.after.max(tenure.from).max(reached.revision).min(last);
            let next = match tenure.end {
                TenureEnd::Given { to, at } if after == at => {
                    ShardWatch { shard: to, after, is_new: true }
                }
                _ => ShardWatch { after, ..place },
            };
            is_partial |= reached.changes > 0 && !next.is_new && after == reached.revision;
            self.places.set(&range, &Some(next));
        }
        self.streams.entry(shard).or_default().partial = is_partial.then_some(reached);
        self.let_new_parts_join();
        Ok(())
    }

    fn let_new_parts_join(&mut self) {
        let new = self
            .places
            .iter()
            .filter_map(|(range, place)| Some((range, place.filter(|it| it.is_new)?)));
        for (range, place) in new.collect::<Vec<_>>() {
            let stream = self.streams.entry(place.shard).or_default();
            if stream.partial.is_none() {
                // The shard's poll now covers a larger range, whose tenures we have not seen.
                *stream = Stream::default();
                self.places.set(&range, &Some(ShardWatch { is_new: false, ..place }));
            }
        }
    }
}
