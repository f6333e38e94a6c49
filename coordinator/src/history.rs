//! Compacts old history. All nodes must drop the same changes, so the coordinator orders compaction as a command.

use std::collections::VecDeque;

use quorate_protocol::command::Command;
use quorate_protocol::ids::Revision;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};

use super::event::OwnReplica;

/// The time between two samples.
const SAMPLE_INTERVAL: Millis = Millis(1_000);

/// Periodic samples of the current revision, oldest first.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    samples: VecDeque<(Moment, Revision)>,
    /// The latest sample, used to enforce the history's size limit. It is stored separately because `samples` is always
    /// empty if `history_keep` is zero.
    size_sample: Option<(Moment, Revision)>,
}

impl History {
    /// Returns a command that compacts the history, if the history is too old or too large.
    pub(super) fn compact(
        &mut self,
        now: Moment,
        replica: &OwnReplica<'_>,
        settings: &Settings,
    ) -> Option<Command> {
        let store = replica.store?;
        let is_recent = |(at, _): &(Moment, Revision)| now < *at + SAMPLE_INTERVAL;
        if self.samples.back().is_some_and(is_recent) {
            return None;
        }
        let sample = (now, store.revision());
        self.samples.push_back(sample);
        let last = match self.size_sample.as_ref().is_some_and(is_recent) {
            true => None,
            false => self.size_sample.replace(sample),
        };
        let bytes_max =
            settings.history_bytes_max(replica.state_bytes_max, store.live_bytes() as u64);
        let fitting = store.oldest_within(bytes_max);
        // Keep the changes since the last sample, however large they are, so that watchers have time to fetch them.
        let for_size = last.map_or(Revision(0), |(_, sampled)| sampled.min(fitting));
        let is_old = |(at, _): &mut (Moment, Revision)| now >= *at + settings.history_keep_ms;
        let mut for_age = Revision(0);
        while let Some((_, sampled)) = self.samples.pop_front_if(is_old) {
            for_age = sampled;
        }
        let revision = for_size.max(for_age.min(store.oldest_within(settings.history_bytes_min)));
        if revision <= store.oldest() {
            return None;
        }
        let compactable = store.compactable();
        if for_size > compactable.max(store.oldest()) {
            return Some(Command::Shrink { revision: for_size });
        }
        (compactable > store.oldest()).then_some(Command::Compact { revision })
    }
}
