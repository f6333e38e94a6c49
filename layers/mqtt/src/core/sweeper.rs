//! Finds the messages of the log that no session needs any more.
//!
//! A message does not list its recipients. The sweeper therefore assigns each message to one session that needs it,
//! called the message's *keeper*. The sweeper examines the message again only after the keeper's position has passed
//! it.

use std::collections::{BTreeMap, BTreeSet};

use super::message::Message;
use super::mirror::{Mirror, MqttSession};
use super::records::SessionId;

/// The maximum work of one sweep. Each examined message counts as one unit, and so does each of its recipients.
const EXAMINED_MAX: usize = 1 << 14;

/// Finds the logged messages that no session needs. Invariant: each message up to `examined_through` is in one of
/// `kept`, `doubtful` and `garbage`.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    examined_through: u64,
    kept: BTreeMap<SessionId, BTreeSet<u64>>,
    /// The messages that their keepers no longer need, and that must be examined again.
    doubtful: BTreeSet<u64>,
    /// The messages that no session needs. They stay here until the mirror shows that they have been deleted.
    garbage: BTreeSet<u64>,
}

impl Sweeper {
    /// Handles a session that has stored a new position.
    pub(crate) fn moved(&mut self, id: &SessionId, mirror: &Mirror) {
        let Some(kept) = self.kept.get_mut(id) else { return };
        let position = mirror.session(id).map_or(u64::MAX, MqttSession::position);
        let later = kept.split_off(&position.saturating_add(1));
        let passed = std::mem::replace(kept, later);
        self.doubtful.extend(passed);
        if kept.is_empty() {
            self.kept.remove(id);
        }
    }

    /// Handles a change of a session's subscriptions.
    pub(crate) fn resubscribed(&mut self, id: &SessionId) {
        self.doubtful.extend(self.kept.remove(id).unwrap_or_default());
    }

    /// Handles the deletion of all messages up to this number, whether or not they are needed.
    pub(crate) fn cut(&mut self, through: u64) {
        self.kept.retain(|_, kept| {
            while kept.first().is_some_and(|first| *first <= through) {
                self.doubtful.extend(kept.pop_first());
            }
            !kept.is_empty()
        });
    }

    /// Whether a sweep has anything to look at.
    pub(crate) fn has_work(&self, mirror: &Mirror) -> bool {
        !self.doubtful.is_empty() || mirror.log.after(self.examined_through).next().is_some()
    }

    pub(crate) fn sweep(&mut self, mirror: &Mirror) {
        let mut examined = 0;
        while examined < EXAMINED_MAX {
            examined += 1;
            let new = || Some(mirror.log.after(self.examined_through).next()?.0);
            let Some(number) = self.doubtful.pop_first().or_else(new) else { return };
            self.examined_through = self.examined_through.max(number);
            let Some(message) = mirror.log.get(number) else { continue };
            let recipients: Vec<_> = mirror.recipients(message).collect();
            examined += recipients.len();
            let behind = recipients.into_iter().filter(|(_, session)| session.position() < number);
            // Choose the session that is furthest behind as the keeper, because it will need the message for the
            // longest time.
            match behind.min_by_key(|(_, session)| session.position()) {
                Some((keeper, _)) => self.kept.entry(keeper.clone()).or_default().insert(number),
                None => self.garbage.insert(number),
            };
        }
    }

    /// Returns the oldest logged messages that no session needs.
    pub(crate) fn garbage(&mut self, mirror: &Mirror, count_max: usize) -> Vec<u64> {
        let mut found = Vec::new();
        while found.len() < count_max
            && let Some(number) = self.garbage.pop_first()
        {
            found.extend(mirror.log.get(number).map(|_| number));
        }
        self.garbage.extend(&found);
        found
    }
}

/// The sessions that have yet to acknowledge a message of the log.
pub(crate) fn needed_by<'a>(
    mirror: &'a Mirror,
    number: u64,
    message: &'a Message,
) -> impl Iterator<Item = (&'a SessionId, &'a MqttSession)> {
    mirror.recipients(message).filter(move |(_, session)| session.position() < number)
}
