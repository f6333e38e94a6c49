//! A gateway's copy of the message log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytestring::ByteString;
use rmqtt_codec::types::QoS;

use super::message::Message;
use super::subscriptions::Subscriptions;
use super::topic;

/// The maximum number of messages that a search scans one by one. Beyond that, the topic index is faster.
const SCANNED_MAX: usize = 256;

/// The logged messages, by number. `by_topic` contains the same numbers, and no empty sets.
#[derive(Debug, Default)]
pub(crate) struct Log {
    messages: BTreeMap<u64, Arc<Message>>,
    by_topic: BTreeMap<ByteString, BTreeSet<u64>>,
    bytes: usize,
    /// The highest message number that the log has seen.
    last: u64,
}

impl Log {
    pub(crate) fn insert(&mut self, number: u64, message: Arc<Message>) {
        self.remove(number);
        self.by_topic.entry(message.content.topic.clone()).or_default().insert(number);
        self.bytes += message.content.bytes();
        self.messages.insert(number, message);
        self.note_last(number);
    }

    pub(crate) fn remove(&mut self, number: u64) {
        let Some(message) = self.messages.remove(&number) else { return };
        self.bytes -= message.content.bytes();
        let name = &message.content.topic;
        let numbers = self.by_topic.get_mut(name).expect("each message is in the index");
        numbers.remove(&number);
        if numbers.is_empty() {
            self.by_topic.remove(name);
        }
    }

    pub(crate) fn note_last(&mut self, number: u64) {
        self.last = self.last.max(number);
    }

    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn get(&self, number: u64) -> Option<&Arc<Message>> {
        self.messages.get(&number)
    }

    /// The messages after a number, in order.
    pub(crate) fn after(&self, number: u64) -> impl Iterator<Item = (u64, &Arc<Message>)> {
        let later = self.messages.range((Bound::Excluded(number), Bound::Unbounded));
        later.map(|(number, message)| (*number, message))
    }

    /// Returns the number of the next message after `after` that might be for a session with these subscriptions. The
    /// messages that it skips are certainly not for that session.
    pub(crate) fn next_for(
        &self,
        subscriptions: &Subscriptions,
        own: u64,
        after: u64,
    ) -> Option<u64> {
        let mut later = self.after(after);
        for (number, message) in later.by_ref().take(SCANNED_MAX) {
            if subscriptions.need_logged(message, own) {
                return Some(number);
            }
        }
        let (from, _) = later.next()?;
        let logged = subscriptions.iter().filter(|(_, it)| it.qos != QoS::AtMostOnce);
        let topics = logged.flat_map(|(filter, _)| self.matching(filter));
        topics.filter_map(|numbers| numbers.range(from..).next()).min().copied()
    }

    /// Returns the message numbers of each topic that `filter` matches.
    fn matching<'a>(&'a self, filter: &'a str) -> impl Iterator<Item = &'a BTreeSet<u64>> {
        let stem = topic::stem(filter);
        let end =
            if topic::has_wildcard(filter) { Bound::Unbounded } else { Bound::Included(stem) };
        let candidates = self.by_topic.range::<str, _>((Bound::Included(stem), end));
        candidates
            .take_while(move |(name, _)| name.starts_with(stem))
            .filter_map(move |(name, numbers)| topic::matches(filter, name).then_some(numbers))
    }
}
