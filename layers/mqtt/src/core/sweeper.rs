//! Finds the messages of the log that no session needs any more.
//!
//! A message names no sessions. So the sweeper files each under one session that needs it, its *keeper*, and looks at it
//! again only when that session has moved on.

use std::collections::{BTreeMap, BTreeSet};

use super::message::Message;
use super::mirror::{Mirror, MqttSession};
use super::records::SessionId;

/// The most messages that one sweep looks at. Each session that it finds for one counts as another.
const EXAMINED_MAX: usize = 1 << 14;

/// Each message up to `examined_through` is in one of the three sets.
#[derive(Debug, Default)]
pub(crate) struct Sweeper {
    examined_through: u64,
    kept: BTreeMap<SessionId, BTreeSet<u64>>,
    /// Their keepers no longer need them.
    doubtful: BTreeSet<u64>,
    /// Nobody needs them. They stay here until the mirror shows that they are gone.
    garbage: BTreeSet<u64>,
}

impl Sweeper {
    /// A session has stored its position.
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

    /// The subscriptions of a session have changed.
    pub(crate) fn resubscribed(&mut self, id: &SessionId) {
        self.doubtful.extend(self.kept.remove(id).unwrap_or_default());
    }

    /// The messages up to this number are being deleted, needed or not.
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
            // The session that is furthest behind will need it longest.
            match behind.min_by_key(|(_, session)| session.position()) {
                Some((keeper, _)) => self.kept.entry(keeper.clone()).or_default().insert(number),
                None => self.garbage.insert(number),
            };
        }
    }

    /// The oldest messages that are in the log, and that nobody needs.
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
