//! A gateway's copy of the message log, and the search for a session's next message in it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytestring::ByteString;

use super::message::Message;
use super::subscriptions::Subscriptions;
use super::topic;
use super::work::{LOOKUP_NS, Work};

/// The number of consecutive messages for other sessions after which a search switches to the topic index.
const MISSES_MAX: usize = 64;

/// The maximum number of messages that one pass over the topic index collects.
const FOUND_MAX: usize = 512;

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
        let mut numbers = self.by_topic.remove(name).expect("each message is in the index");
        numbers.remove(&number);
        // A key shares its memory with a message, so take the new key from the message that should stay the longest.
        if let Some(newest) = numbers.last() {
            self.by_topic.insert(self.messages[newest].content.topic.clone(), numbers);
        }
        assert_eq!(self.messages.is_empty(), self.by_topic.is_empty(), "the index matches the log");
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

    /// Returns the first message after a number.
    pub(crate) fn after(&self, number: u64) -> Option<(u64, &Arc<Message>)> {
        let mut later = self.messages.range((Bound::Excluded(number), Bound::Unbounded));
        later.next().map(|(number, message)| (*number, message))
    }

    /// Returns all messages of a session that follow its position. `own` is the session's publisher hash.
    pub(crate) fn all_for(
        &self,
        (subscriptions, own): (&Subscriptions, u64),
        mut after: u64,
    ) -> Vec<&Message> {
        let work = Work::default();
        let mut search = Search::default();
        let mut all = Vec::new();
        while let Found::Message(number) = search.next(self, (subscriptions, own), after, &work) {
            let message = self.get(number).filter(|it| subscriptions.need_logged(it, own, &work));
            all.extend(message.map(Arc::as_ref));
            after = number;
        }
        all
    }

    /// Returns the last message before a number.
    pub(crate) fn before(&self, number: u64) -> Option<(u64, &Arc<Message>)> {
        self.messages.range(..number).next_back().map(|(number, message)| (*number, message))
    }
}

/// The search for one session's messages. The search can be interrupted at the end of a turn. It must be replaced by
/// a new one when the session's subscriptions change.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// Among the messages up to `covered`, only those in `found` can be for the session.
    covered: u64,
    found: BTreeSet<u64>,
    misses: usize,
    pass: Option<Box<IndexPass>>,
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// This is the next message that might be for the session.
    Message(u64),
    /// The log has no further message for the session.
    Nothing,
    /// The turn has ended. Ask again to continue.
    Unfinished,
}

/// One pass over the topics that a session's filters can match. The pass visits each topic once, so its cost is the
/// sum of the numbers of filters and topics, and not their product.
#[derive(Debug)]
struct IndexPass {
    /// The highest number that the pass collects. It is fixed first, because later messages may be logged under topics
    /// that the pass has already visited.
    through: u64,
    /// The groups of topics that remain, in descending order.
    stems: Vec<Stem>,
    /// The last visited topic of the current stem.
    visited: Option<ByteString>,
}

/// A single topic, or all topics with a prefix.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stem {
    text: String,
    is_exact: bool,
}

impl Search {
    /// Finds the session's first message after number `after`. `own` is the session's publisher hash.
    pub(crate) fn next(
        &mut self,
        log: &Log,
        (subscriptions, own): (&Subscriptions, u64),
        after: u64,
        work: &Work,
    ) -> Found {
        loop {
            work.spend(LOOKUP_NS);
            if self.pass.is_some() {
                self.visit_topic(log, subscriptions, work);
            } else {
                while self.found.first().is_some_and(|first| *first <= after) {
                    self.found.pop_first();
                }
                if let Some(first) = self.found.first() {
                    return Found::Message(*first);
                }
                self.covered = self.covered.max(after);
                let Some((number, message)) = log.after(self.covered) else {
                    self.misses = 0;
                    return Found::Nothing;
                };
                assert!(number > after, "a session gets its messages in the order of the log");
                if subscriptions.need_logged(message, own, work) {
                    self.covered = number - 1;
                    self.misses = 0;
                    return Found::Message(number);
                }
                self.covered = number;
                self.misses += 1;
                if self.misses >= MISSES_MAX {
                    self.misses = 0;
                    let stems = stems_of(subscriptions, work);
                    self.pass =
                        Some(Box::new(IndexPass { through: log.last, stems, visited: None }));
                }
            }
            if work.is_turn_over() {
                return Found::Unfinished;
            }
        }
    }

    /// Collects the messages of the next topic, or ends the pass.
    fn visit_topic(&mut self, log: &Log, subscriptions: &Subscriptions, work: &Work) {
        let Some(pass) = &mut self.pass else { return };
        let Some(stem) = pass.stems.last() else {
            self.covered = pass.through;
            self.pass = None;
            return;
        };
        let start = pass.visited.as_deref().map_or(Bound::Included(&*stem.text), Bound::Excluded);
        let next = log.by_topic.range::<str, _>((start, Bound::Unbounded)).next();
        let Some((name, numbers)) = next.filter(|(name, _)| stem.contains(name)) else {
            pass.stems.pop();
            pass.visited = None;
            return;
        };
        pass.visited = Some(name.clone());
        if !subscriptions.log_topic(name, work) {
            return;
        }
        for number in numbers.range(self.covered + 1..) {
            if *number > pass.through {
                break;
            }
            work.spend(LOOKUP_NS);
            self.found.insert(*number);
            if self.found.len() > FOUND_MAX {
                pass.through = self.found.pop_last().expect("the set is not empty") - 1;
            }
        }
    }
}

impl Stem {
    fn contains(&self, topic: &str) -> bool {
        if self.is_exact { topic == self.text } else { topic.starts_with(&self.text) }
    }
}

/// Returns disjoint stems that contain every topic of the subscriptions, in descending order.
fn stems_of(subscriptions: &Subscriptions, work: &Work) -> Vec<Stem> {
    let mut stems = Vec::new();
    for filter in subscriptions.filters() {
        work.spend(2 * LOOKUP_NS);
        let text = topic::literal_prefix(filter).to_owned();
        if let Some(parent) = topic::parent(filter) {
            stems.push(Stem { text: parent.to_owned(), is_exact: true });
        }
        stems.push(Stem { text, is_exact: !topic::has_wildcard(filter) });
    }
    stems.sort_unstable();
    stems.dedup_by(|later, earlier| earlier.contains(&later.text));
    stems.reverse();
    stems
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::Revision;
    use quorate_protocol::seeded::SeededRng;
    use quorate_protocol::time::Timestamp;
    use quorate_transport::admission::budget::Budget;
    use rmqtt_codec::types::QoS;

    use super::*;
    use crate::core::message::{Content, Meta, Place};
    use crate::core::subscriptions::Subscription;

    fn append(log: &mut Log, topic: &str) {
        let content = Content { topic: topic.into(), payload: "".into(), meta: Meta::plain(false) };
        let place = Place::end_of(Revision(1));
        let message = Message::new(place, Timestamp(0), content, &Arc::new(Budget::new(0)));
        log.insert(log.last() + 1, message);
    }

    fn subscribed_to(filters: impl IntoIterator<Item = String>) -> Subscriptions {
        let mut subscriptions = Subscriptions::default();
        let subscription = Subscription {
            qos: QoS::AtLeastOnce,
            no_local: false,
            retain_as_published: false,
            id: None,
            sends_retained: false,
            continues: None,
            made_at: Revision(0),
        };
        for filter in filters {
            subscriptions.insert(filter.into(), subscription);
        }
        subscriptions
    }

    #[test]
    fn an_interrupted_search_of_a_growing_log_finds_what_a_scan_finds() {
        const TOPICS: [&str; 7] = ["a", "a/", "a/b", "a!", "ab/b", "b/a/b", "c"];
        const FILTERS: [&str; 8] = ["a", "a/#", "a/+", "+/b", "ab/b", "b/+/#", "a!", "c/#"];
        for seed in 0..40 {
            let mut rng = SeededRng::new(seed);
            let filters = [(); 2].map(|()| (*rng.pick(&FILTERS).unwrap()).to_owned());
            let subscriptions = subscribed_to(filters);
            let mut log = Log::default();
            let mut grow = |log: &mut Log| {
                let name = *rng.pick(&TOPICS).unwrap();
                for _ in 0..*rng.pick(&[1, 1, 70, 600]).unwrap() {
                    append(log, name);
                }
            };
            (0..10).for_each(|_| grow(&mut log));
            let mut work = Work::default();
            work.turn_ns = 1;
            let mut search = Search::default();
            let mut found = Vec::new();
            let mut growths = 0;
            loop {
                work.begin_turn(1);
                let after = found.last().copied().unwrap_or(0);
                match search.next(&log, (&subscriptions, 1), after, &work) {
                    Found::Message(number) => found.push(number),
                    Found::Unfinished if search.pass.is_some() && growths < 10 => {
                        growths += 1;
                        grow(&mut log);
                    }
                    Found::Unfinished => {}
                    Found::Nothing => break,
                }
            }
            let is_needed = |it: &u64| subscriptions.need_logged(&log.messages[it], 1, &work);
            assert_eq!(found, (1..=log.last()).filter(is_needed).collect::<Vec<_>>(), "{seed}");
        }
    }
}
