//! Finds the messages of the log that no session needs any more.
//!
//! A message does not list its recipients. The sweeper therefore assigns each message to one session that needs it,
//! called the message's *keeper*. The sweeper examines the message again only after the keeper's position has passed
//! it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::mirror::{Mirror, MqttSession};
use super::records::SessionId;
use super::work::{LOOKUP_NS, Work};

/// The maximum number of sessions that are compared to choose a keeper.
const COMPARED_MAX: usize = 32;

/// Finds the logged messages that no session needs. Invariant: each message up to `examined_through` is in
/// one of `kept`, `doubtful`, `current` and `garbage`.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    examined_through: u64,
    kept: BTreeMap<SessionId, BTreeSet<u64>>,
    /// The most recent keeper of each message.
    keepers: BTreeMap<u64, SessionId>,
    /// The messages that must be examined again. Whole sets are queued, so that releasing a long backlog is cheap.
    doubtful: VecDeque<BTreeSet<u64>>,
    current: Option<Examination>,
    /// The messages that no session needs. They stay here until the mirror shows that they have been deleted.
    garbage: BTreeSet<u64>,
}

/// The examination of one message, which can span several turns. A session that did not need the message when it was
/// examined cannot need it later, because a new subscription gets only new messages.
#[derive(Debug)]
struct Examination {
    number: u64,
    /// The matching filters whose subscribers remain to be examined, and the last examined subscriber.
    filters: Vec<Arc<str>>,
    after: Option<SessionId>,
}

impl Sweeper {
    /// Handles a keeper that has a new position, or no longer exists.
    pub(crate) fn moved(&mut self, id: &SessionId, mirror: &Mirror) {
        let Some(kept) = self.kept.get_mut(id) else { return };
        let position = mirror.session(id).map(MqttSession::position);
        let later = kept.split_off(&position.map_or(u64::MAX, |it| it + 1));
        let passed = std::mem::replace(kept, later);
        self.doubtful.extend(Some(passed).filter(|it| !it.is_empty()));
        if kept.is_empty() {
            self.kept.remove(id);
        }
    }

    /// Handles a change of a session's subscriptions.
    pub(crate) fn resubscribed(&mut self, id: &SessionId) {
        self.doubtful.extend(self.kept.remove(id));
    }

    /// Handles the deletion of a message.
    pub(crate) fn unlogged(&mut self, number: u64) {
        self.garbage.remove(&number);
        self.release(number);
    }

    /// Takes a message from its keeper.
    fn release(&mut self, number: u64) {
        let Some(keeper) = self.keepers.remove(&number) else { return };
        let Some(kept) = self.kept.get_mut(&keeper) else { return };
        kept.remove(&number);
        if kept.is_empty() {
            self.kept.remove(&keeper);
        }
    }

    /// Whether a sweep has anything to look at.
    pub(crate) fn has_work(&self, mirror: &Mirror) -> bool {
        let has_new = mirror.log.after(self.examined_through).is_some();
        has_new || self.current.is_some() || !self.doubtful.is_empty()
    }

    /// Examines messages for one turn.
    pub(crate) fn sweep(&mut self, mirror: &Mirror, work: &Work) {
        while self.has_work(mirror) {
            work.spend(4 * LOOKUP_NS);
            if let Some(examination) = self.current.take().or_else(|| self.begin(mirror, work)) {
                self.examine(examination, mirror, work);
            }
            if work.is_turn_over() {
                return;
            }
        }
    }

    /// Takes the next message. Returns `None` if that message no longer exists.
    fn begin(&mut self, mirror: &Mirror, work: &Work) -> Option<Examination> {
        let number = match self.doubtful.pop_front() {
            Some(mut numbers) => {
                let first = numbers.pop_first()?;
                self.doubtful.extend(Some(numbers).filter(|it| !it.is_empty()));
                first
            }
            None => {
                self.examined_through = mirror.log.after(self.examined_through)?.0;
                self.examined_through
            }
        };
        self.release(number);
        let message = mirror.log.get(number)?;
        let matching = mirror.subscribers.matching(&message.content.topic, work);
        let filters = matching.into_iter().map(|(filter, _)| filter.clone()).collect();
        Some(Examination { number, filters, after: None })
    }

    /// Finds a keeper, finds that the message is garbage, or stops at the end of the turn.
    fn examine(&mut self, mut examination: Examination, mirror: &Mirror, work: &Work) {
        let number = examination.number;
        let Some(message) = mirror.log.get(number) else { return };
        let mut candidates = Vec::new();
        while let Some(filter) = examination.filters.last() {
            work.spend(3 * LOOKUP_NS);
            let next = mirror.subscribers.next_subscriber(filter, examination.after.as_ref());
            examination.after = next.cloned();
            let Some((id, session)) = next.and_then(|id| Some((id, mirror.session(id)?))) else {
                examination.filters.pop();
                continue;
            };
            let is_behind = session.position() < number;
            if is_behind && session.subscriptions.need_logged(message, id.hash(), work) {
                candidates.push((session.position(), id));
            }
            if candidates.len() >= COMPARED_MAX || work.is_turn_over() {
                break;
            }
        }
        // Choose the session that is furthest behind as the keeper, because it will need the message for the longest
        // time.
        match candidates.into_iter().min() {
            Some((_, id)) => self.keep(number, id.clone()),
            None if examination.filters.is_empty() => drop(self.garbage.insert(number)),
            None => self.current = Some(examination),
        }
    }

    fn keep(&mut self, number: u64, keeper: SessionId) {
        self.kept.entry(keeper.clone()).or_default().insert(number);
        self.keepers.insert(number, keeper);
    }

    /// Returns the oldest logged messages that nobody needs.
    pub(crate) fn garbage(&self, count_max: usize) -> Vec<u64> {
        self.garbage.iter().take(count_max).copied().collect()
    }
}
