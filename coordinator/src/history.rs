//! Drops old history. All nodes must drop the same, so the coordinator orders it as a command.

use std::collections::VecDeque;

use quorate_protocol::command::Command;
use quorate_protocol::ids::Revision;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment};

use super::event::OwnReplica;

/// The time between two samples.
const SAMPLE_INTERVAL: Millis = Millis(1_000);

/// The revision at some moments. The oldest sample comes first.
#[derive(Clone, Debug, Default)]
pub(super) struct History {
    samples: VecDeque<(Moment, Revision)>,
    /// The sample for the limit on size. It is apart from the others, because a `history_keep` of zero leaves none of them.
    size_sample: Option<(Moment, Revision)>,
}

impl History {
    /// The command that drops what is too old or takes too much room, if there is any.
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
        // Changes since the last sample stay, however large they are, so that watchers have time to fetch them.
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
