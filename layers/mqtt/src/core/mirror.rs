//! A gateway's copy of all sessions and of the message log, kept current by the feed.
//!
//! The mirror is loaded at one revision, but the feed starts earlier, at the router's position. Until the feed reaches
//! the loaded revision, the mirror accepts only messages from the feed. It ignores changes to the broker's records,
//! because the loaded state already includes them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::command::{Item, KeyChange};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use quorate_transport::budget::Budget;
use rmqtt_codec::types::QoS;
use serde::de::DeserializeOwned;

use super::filter_index::FilterIndex;
use super::log::Log;
use super::message::{Content, Message, Meta, Place};
use super::records::{
    self, End, Head, Online, ParsedKey, Progress, SessionId, SessionPart, SessionRecord,
};
use super::subscriptions::{Subscription, Subscriptions};
use super::topic;

/// The maximum size of the messages that wait for the router. Beyond it, gateways accept no publishes.
const UNROUTED_BYTES_MAX: usize = 8 << 20;

/// A record, with its metadata from the store.
#[derive(Clone, Debug)]
pub struct Stored<T> {
    pub record: T,
    pub revision: Revision,
    pub time: Timestamp,
    pub lease: LeaseId,
}

/// All keys of one session.
#[derive(Debug, Default)]
pub struct MqttSession {
    pub online: Option<Stored<Online>>,
    /// The session record. Its `end` is never [`End::Now`].
    pub stored: Option<Stored<SessionRecord>>,
    pub progress: Option<Progress>,
    pub subscriptions: Subscriptions,
}

impl MqttSession {
    /// Returns the log number up to which the session has finished all messages.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.progress.as_ref().map_or(0, |progress| progress.position)
    }

    fn is_empty(&self) -> bool {
        let has_record = self.online.is_some() || self.stored.is_some() || self.progress.is_some();
        !has_record && self.subscriptions.is_empty()
    }
}

/// The effect that a change had on the mirror.
#[derive(Debug)]
pub(crate) enum Update {
    Message(Arc<Message>),
    /// A message has entered the log.
    Logged(u64, Arc<Message>),
    /// The connection of a session has changed, or its record.
    Session(SessionId),
    /// A session has stored its progress.
    Progress(SessionId),
    /// A subscription of a session was written or removed.
    Subscriptions(SessionId),
}

/// The broker's state as of one revision.
#[derive(Debug)]
pub struct Mirror {
    prefix: String,
    /// Whether the mirror uses the wrong key prefix, because the first router stored a different prefix after the
    /// mirror was loaded.
    is_outdated: bool,
    loaded_at: Revision,
    /// The mirror has seen all changes up to this revision.
    revision: Revision,
    /// The feed began after this revision.
    began_after: Revision,
    /// The place of the last change of a topic.
    place: Place,
    /// The keys for which an event with an empty payload was published in the revision of `place`.
    emptied: BTreeSet<Key>,
    sessions: BTreeMap<SessionId, MqttSession>,
    subscribers: FilterIndex<SessionId>,
    pub(crate) log: Log,
    head: Option<Stored<Head>>,
    /// The lease of the router.
    router: Option<LeaseId>,
    /// The messages that belong in the log, and come after the head's `routed` position.
    unrouted: VecDeque<Arc<Message>>,
    unrouted_bytes: usize,
    /// The place of the last message from before `loaded_at` that this mirror skipped because it found no recipient.
    /// The message may have had a recipient when it was published.
    passed_over: Place,
    /// All messages from the log and the feed count against this budget for as long as they are referenced.
    memory: Arc<Budget>,
}

impl Mirror {
    /// Creates a mirror. `items` are [all keys of the broker](records::all_keys), read at `revision`. `prefix` is the
    /// key prefix for topics, unless the first router has stored one.
    #[must_use]
    pub fn load(prefix: String, items: &[Item], revision: Revision) -> Self {
        let prefix_key = records::prefix_key();
        let fixed = items.iter().find(|item| item.key == prefix_key).and_then(stored);
        let mut mirror = Self {
            prefix: fixed.map_or(prefix, |fixed| fixed.record),
            is_outdated: false,
            loaded_at: revision,
            revision,
            began_after: revision,
            place: Place::default(),
            emptied: BTreeSet::new(),
            sessions: BTreeMap::new(),
            subscribers: FilterIndex::default(),
            log: Log::default(),
            head: None,
            router: None,
            unrouted: VecDeque::new(),
            unrouted_bytes: 0,
            passed_over: Place::default(),
            memory: Arc::new(Budget::new(usize::MAX)),
        };
        for item in items {
            mirror.set(&item.key, Some(item));
        }
        mirror.revision =
            mirror.head().map_or(revision, |head| head.routed.complete().min(revision));
        mirror.began_after = mirror.revision;
        mirror
    }

    /// Skips the compacted history before `oldest`. Returns whether the feed can continue from `oldest`, which requires
    /// that the mirror was loaded at or after `oldest`. In that case the skip loses messages but no session state, and
    /// the router records the loss.
    #[must_use]
    pub fn skip_to(&mut self, oldest: Revision) -> bool {
        if oldest <= self.revision || oldest > self.loaded_at {
            return false;
        }
        self.revision = oldest;
        self.began_after = oldest;
        true
    }

    /// Returns the revision up to which the mirror has seen all changes. The feed continues from there.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the head of the log, or `None` if there has never been a router.
    #[must_use]
    pub fn head(&self) -> Option<&Head> {
        self.head.as_ref().map(|head| &head.record)
    }

    pub fn sessions(&self) -> impl Iterator<Item = (&SessionId, &MqttSession)> {
        self.sessions.iter()
    }

    #[must_use]
    pub fn session(&self, id: &SessionId) -> Option<&MqttSession> {
        self.sessions.get(id)
    }

    /// Returns the logged messages that a session has not acknowledged, according to its stored progress.
    pub fn waiting_for<'a>(
        &'a self,
        id: &SessionId,
    ) -> impl Iterator<Item = &'a Message> + use<'a> {
        let session = self.sessions.get(id);
        let own = id.hash();
        let mut after = session.map_or(0, MqttSession::position);
        std::iter::from_fn(move || {
            let subscriptions = &session?.subscriptions;
            loop {
                after = self.log.next_for(subscriptions, own, after)?;
                let message = self.log.get(after)?;
                if subscriptions.need_logged(message, own) {
                    return Some(&**message);
                }
            }
        })
    }

    /// Returns the number of messages in the log, and their accounted size.
    #[must_use]
    pub fn log_size(&self) -> (usize, usize) {
        (self.log.len(), self.log.bytes())
    }

    /// Whether the feed has reached the revision at which the mirror was loaded.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.revision >= self.loaded_at && !self.is_outdated
    }

    /// Returns whether the mirror follows the wrong key prefix, and must be reloaded.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    /// Returns whether there may be unrouted messages that this mirror has never seen.
    pub(crate) fn has_gap(&self) -> bool {
        self.head().is_some_and(|head| head.routed.complete() < self.began_after)
    }

    /// Returns whether a session may have lost a message in the gap. No message was lost if all subscriptions started
    /// after the gap.
    pub(crate) fn has_loss(&self) -> bool {
        let is_hit = |it: &Subscription| it.qos != QoS::AtMostOnce && it.since() < self.began_after;
        let mut all = self.sessions.values().flat_map(|session| session.subscriptions.iter());
        self.has_gap() && all.any(|(_, subscription)| is_hit(subscription))
    }

    /// The revision that wrote the head; zero if there is none.
    pub(crate) fn head_revision(&self) -> Revision {
        self.head.as_ref().map_or(Revision(0), |head| head.revision)
    }

    /// The lease of the router, if there is one.
    #[must_use]
    pub fn router(&self) -> Option<LeaseId> {
        self.router
    }

    pub(crate) fn unrouted(&self) -> &VecDeque<Arc<Message>> {
        &self.unrouted
    }

    /// Returns whether this mirror has skipped a message that other gateways might still expect the router to log.
    pub(crate) fn may_have_passed_over(&self) -> bool {
        self.head().is_some_and(|head| self.passed_over > head.routed)
    }

    pub(crate) fn is_router_behind(&self) -> bool {
        self.unrouted_bytes > UNROUTED_BYTES_MAX
    }

    /// Returns whether all messages up to `revision` that belong in the log have been logged.
    pub(crate) fn is_routed_through(&self, revision: Revision) -> bool {
        self.revision >= revision
            && self.unrouted.front().is_none_or(|it| it.place.revision > revision)
    }

    pub(crate) fn memory(&self) -> &Arc<Budget> {
        &self.memory
    }

    /// Returns the approximate memory used by messages that only connections reference, excluding logged and unrouted
    /// messages.
    pub(crate) fn queued_bytes(&self) -> usize {
        self.memory.held().saturating_sub(self.log.bytes() + self.unrouted_bytes)
    }

    /// Returns the stored sessions that receive a message through the log. A session may appear more than once.
    pub(crate) fn recipients<'a>(
        &'a self,
        message: &'a Message,
    ) -> impl Iterator<Item = (&'a SessionId, &'a MqttSession)> {
        let subscribed = self
            .subscribers
            .find(&message.content.topic)
            .into_iter()
            .map(|id| (id, &self.sessions[id]));
        subscribed.filter(|(id, session)| session.subscriptions.need_logged(message, id.hash()))
    }

    /// Records that the feed has delivered all changes up to this revision.
    pub(crate) fn reach(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Applies the next change from the feed.
    pub(crate) fn apply(&mut self, change: KeyChange) -> Option<Update> {
        if change.key.is_layer() {
            let is_new = change.revision > self.loaded_at;
            return if is_new { self.set(&change.key, change.item.as_ref()) } else { None };
        }
        let message = self.message_of(change)?;
        let is_due = message.content.meta.qos != QoS::AtMostOnce
            && self.head().is_some_and(|head| message.place > head.routed);
        if is_due && self.recipients(&message).next().is_some() {
            self.unrouted_bytes += message.content.bytes();
            self.unrouted.push_back(message.clone());
        } else if is_due && message.place.revision <= self.loaded_at {
            self.passed_over = message.place;
        }
        Some(Update::Message(message))
    }

    /// Converts a change of a topic's key into a message. A delete becomes an empty message, unless an empty event for
    /// that key came earlier in the same revision.
    fn message_of(&mut self, change: KeyChange) -> Option<Arc<Message>> {
        let KeyChange { revision, time, key, item, is_event, .. } = change;
        if revision > self.place.revision {
            self.place = Place { revision, index: 0 };
            self.emptied.clear();
        }
        self.place.index += 1;
        let topic = topic::of_key(&self.prefix, &key)?.into();
        let content = match item {
            Some(item) => {
                if is_event && item.value.is_empty() {
                    self.emptied.insert(key);
                }
                let meta = Meta::decode(&item.headers).unwrap_or_else(|| Meta::plain(!is_event));
                Content { topic, payload: item.value.into(), meta }
            }
            None if self.emptied.contains(&key) => return None,
            None => Content { topic, payload: Bytes::new(), meta: Meta::plain(true) },
        };
        Some(Message::new(self.place, time, content, &self.memory))
    }

    /// Updates the mirror for one of the broker's keys. A record that cannot be decoded is treated as missing.
    fn set(&mut self, key: &Key, item: Option<&Item>) -> Option<Update> {
        match ParsedKey::of(key)? {
            ParsedKey::Head => self.set_head(item.and_then(stored)),
            ParsedKey::Prefix => {
                self.is_outdated |=
                    item.and_then(stored::<String>).is_some_and(|it| it.record != self.prefix);
            }
            ParsedKey::Router => self.router = item.map(|item| item.lease),
            ParsedKey::Logged(number) => {
                match item.and_then(|item| records::decode_logged(&item.value)) {
                    Some((place, time, content)) => {
                        let message = Message::new(place, time, content, &self.memory);
                        self.log.insert(number, message.clone());
                        return Some(Update::Logged(number, message));
                    }
                    None => self.log.remove(number),
                }
            }
            ParsedKey::Session(id, part) => return Some(self.set_session(id, &part, item)),
        }
        None
    }

    fn set_head(&mut self, head: Option<Stored<Head>>) {
        self.head = head;
        let Some(&Head { last, routed, .. }) = self.head() else { return };
        self.log.note_last(last);
        while let Some(message) = self.unrouted.pop_front_if(|first| first.place <= routed) {
            self.unrouted_bytes -= message.content.bytes();
        }
    }

    fn set_session(
        &mut self,
        id: SessionId,
        part: &SessionPart<'_>,
        item: Option<&Item>,
    ) -> Update {
        let session = self.sessions.entry(id.clone()).or_default();
        let update = match *part {
            SessionPart::Online => {
                session.online = item.and_then(stored);
                Update::Session
            }
            SessionPart::Record => {
                session.stored = item.and_then(stored);
                if let Some(stored) = session.stored.as_mut().filter(|it| it.record.end == End::Now)
                {
                    stored.record.end = End::At(stored.time);
                }
                Update::Session
            }
            SessionPart::Progress => {
                session.progress = item.and_then(stored).map(|stored| stored.record);
                Update::Progress
            }
            SessionPart::Subscription(filter) => {
                if let Some(Stored { record, revision, .. }) = item.and_then(stored) {
                    let filter = Arc::from(filter);
                    self.subscribers.insert(&filter, id.clone());
                    session
                        .subscriptions
                        .insert(filter, Subscription { made_at: revision, ..record });
                } else {
                    self.subscribers.remove(filter, &id);
                    session.subscriptions.remove(filter);
                }
                Update::Subscriptions
            }
        };
        if session.is_empty() {
            self.sessions.remove(&id);
        }
        update(id)
    }
}

fn stored<T: DeserializeOwned>(item: &Item) -> Option<Stored<T>> {
    let record = exact::decode(item.value.as_bytes())?;
    Some(Stored { record, revision: item.modified, time: item.time, lease: item.lease })
}
