//! A gateway's copy of all sessions and of the message log, kept current by the feed.
//!
//! The mirror is loaded at one revision, but the feed starts earlier, at the router's position. Until the feed reaches
//! the loaded revision, the mirror accepts only messages from the feed. It ignores changes to the broker's records,
//! because the loaded state already includes them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::command::{Item, KeyChange};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::Key;
use quorate_protocol::time::Timestamp;
use quorate_transport::admission::budget::Budget;
use rmqtt_codec::types::QoS;
use serde::de::DeserializeOwned;

use super::filter_index::{FilterIndex, Shape, Tally};
use super::log::Log;
use super::message::{Content, Message, Meta, Place};
use super::records::{
    self, End, Head, Lost, Online, ParsedKey, Progress, SessionId, SessionPart, SessionRecord,
    Unconfirmed,
};
use super::subscriptions::{Subscription, Subscriptions};
use super::topic;
use super::usage::Usage;
use super::work::{ITEM_NS, LOOKUP_NS, TEXT_BYTE_NS, Work};

/// The size of the messages that wait for the router at which it is far behind.
const UNROUTED_BYTES_MAX: usize = 8 << 20;

/// The maximum number of sessions that are examined to decide whether a message belongs in the log. If there are more
/// candidates, the message is logged. The router later deletes it if no session needs it.
const CANDIDATES_MAX: usize = 16;

/// A record, with its metadata from the store.
#[derive(Clone, Debug)]
pub struct Stored<T> {
    pub record: T,
    pub revision: Revision,
    pub time: Timestamp,
    pub lease: LeaseId,
    /// Whether the record has the observer mark, so that its contents cannot be trusted.
    pub is_from_observer: bool,
}

/// All keys of one session.
#[derive(Debug, Default)]
pub struct MqttSession {
    pub online: Option<Stored<Online>>,
    /// The session record. Its `end` is never [`End::Now`].
    pub stored: Option<Stored<SessionRecord>>,
    pub progress: Option<Progress>,
    /// The revision that wrote `progress`.
    progress_at: Revision,
    pub(crate) unconfirmed: Vec<Unconfirmed>,
    pub lost: Option<Stored<Lost>>,
    pub subscriptions: Subscriptions,
}

/// The totals of one user's sessions.
#[derive(Debug, Default)]
pub(crate) struct UserTotals {
    pub(crate) usage: Usage,
    /// The shapes of the filters that select messages from the log.
    pub(crate) shapes: Tally<Shape>,
}

impl MqttSession {
    /// Returns the log number up to which the session has finished all messages.
    #[must_use]
    pub fn position(&self) -> u64 {
        self.progress.as_ref().map_or(0, |progress| progress.position)
    }

    /// Returns whether the router has deleted a message that the session needed, and the session has not caught up
    /// since then.
    #[must_use]
    pub fn has_lost(&self) -> bool {
        self.lost.as_ref().is_some_and(|lost| self.position() < lost.record.through)
    }

    pub(crate) fn usage(&self) -> Usage {
        let record = self.stored.as_ref().map(|stored| &stored.record);
        Usage {
            connections: usize::from(self.online.is_some()),
            sessions: usize::from(self.progress.is_some()),
            bytes: Usage::bytes_of(record) + self.subscriptions.bytes(),
        }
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
    /// A message has left the log.
    Unlogged(u64),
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
    /// The totals of each user that has a session. Clients without a user have the empty name.
    users: BTreeMap<String, UserTotals>,
    /// The filters that select messages from the log.
    pub(crate) subscribers: FilterIndex<SessionId>,
    pub(crate) log: Log,
    head: Option<Stored<Head>>,
    /// The lease of the router.
    router: Option<LeaseId>,
    /// The messages that belong in the log, and come after the head's `routed` position.
    unrouted: VecDeque<Arc<Message>>,
    unrouted_bytes: usize,
    /// The place of the last skipped message that another gateway may expect in the log. A mirror judges the messages
    /// from before it was loaded by the loaded sessions, which can have fewer recipients.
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
        let fixed = items.iter().find(|item| item.key == prefix_key).and_then(stored_prefix);
        let mut mirror = Self {
            prefix: fixed.unwrap_or(prefix),
            is_outdated: false,
            loaded_at: revision,
            revision,
            began_after: revision,
            place: Place::default(),
            emptied: BTreeSet::new(),
            sessions: BTreeMap::new(),
            users: BTreeMap::new(),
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

    pub fn sessions(&self) -> impl ExactSizeIterator<Item = (&SessionId, &MqttSession)> {
        self.sessions.iter()
    }

    #[must_use]
    pub fn session(&self, id: &SessionId) -> Option<&MqttSession> {
        self.sessions.get(id)
    }

    /// Returns the session that follows `after`, or the first one.
    pub(crate) fn next_session(&self, after: Option<&SessionId>) -> Option<&SessionId> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.sessions.range((start, Bound::Unbounded)).next().map(|(id, _)| id)
    }

    /// Returns the totals of a session's user, or `None` if the user has no sessions.
    pub(crate) fn totals_of(&self, session: &SessionId) -> Option<&UserTotals> {
        self.users.get(session.user().unwrap_or_default())
    }

    /// Returns the logged messages that a session has not acknowledged, according to the store.
    #[must_use]
    pub fn waiting_for(&self, id: &SessionId) -> Vec<&Message> {
        let Some(session) = self.sessions.get(id) else { return Vec::new() };
        self.log.all_for((&session.subscriptions, id.hash()), session.position())
    }

    /// Returns the number of messages in the log, and their accounted size.
    #[must_use]
    pub fn log_size(&self) -> (usize, usize) {
        (self.log.len(), self.log.bytes())
    }

    /// Returns the publication time of the oldest logged message.
    #[must_use]
    pub fn oldest_logged_at(&self) -> Option<Timestamp> {
        self.log.after(0).map(|(_, message)| message.time)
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

    /// Returns the revision after which the feed began.
    pub(crate) fn began_after(&self) -> Revision {
        self.began_after
    }

    /// Returns whether a session may have lost a message in the gap. No message was lost if all subscriptions started
    /// after the gap.
    pub(crate) fn has_loss(&self) -> bool {
        if !self.has_gap() {
            return false;
        }
        let all = self.sessions.values().map(|it| &it.subscriptions);
        let mut starts =
            all.flat_map(|it| it.filters().filter_map(|filter| it.logged_since(filter)));
        starts.any(|since| since < self.began_after)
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

    /// Returns whether a message of QoS 1 or 2 belongs in the log.
    fn has_recipient(&self, message: &Message, work: &Work) -> bool {
        let name = &message.content.topic;
        // Do not guess for a message from before the mirror was loaded, because the router might not guess the same.
        let may_guess = message.place.revision > self.loaded_at;
        let sets = self.subscribers.matching(name, work);
        sets.into_iter().flat_map(|(_, ids)| ids).enumerate().any(|(examined, id)| {
            work.spend(LOOKUP_NS);
            let subscriptions = &self.sessions[id].subscriptions;
            let is_guessed = may_guess && examined >= CANDIDATES_MAX;
            is_guessed || subscriptions.need_logged(message, id.hash(), work)
        })
    }

    /// Records that the feed has delivered all changes up to this revision.
    pub(crate) fn reach(&mut self, revision: Revision) {
        self.revision = self.revision.max(revision);
    }

    /// Applies the next change from the feed.
    pub(crate) fn apply(&mut self, change: KeyChange, work: &Work) -> Option<Update> {
        work.spend(ITEM_NS + change.key.len() as u64 * TEXT_BYTE_NS);
        if change.key.is_layer() {
            work.spend(ITEM_NS);
            let is_new = change.revision > self.loaded_at;
            return if is_new { self.set(&change.key, change.item.as_ref()) } else { None };
        }
        let message = self.message_of(change)?;
        let is_due = message.content.meta.qos != QoS::AtMostOnce
            && self.head().is_some_and(|head| message.place > head.routed);
        if is_due && self.has_recipient(&message, work) {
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
                    item.and_then(stored_prefix).is_some_and(|it| it != self.prefix);
            }
            ParsedKey::Router => self.router = item.map(|item| item.lease),
            ParsedKey::Logged(number) => {
                match item.and_then(|item| records::decode_logged(&item.value)) {
                    Some((place, time, content)) => {
                        let message = Message::new(place, time, content, &self.memory);
                        self.log.insert(number, message.clone());
                        return Some(Update::Logged(number, message));
                    }
                    None => {
                        self.log.remove(number);
                        return Some(Update::Unlogged(number));
                    }
                }
            }
            ParsedKey::Session(id, part) => return self.set_session(&id, &part, item),
        }
        None
    }

    fn set_head(&mut self, head: Option<Stored<Head>>) {
        self.head = head.filter(|it| it.record.is_plausible());
        let Some(&Head { last, routed, .. }) = self.head() else { return };
        self.log.note_last(last);
        while let Some(message) = self.unrouted.pop_front_if(|first| first.place <= routed) {
            self.unrouted_bytes -= message.content.bytes();
        }
    }

    fn set_session(
        &mut self,
        id: &SessionId,
        part: &SessionPart<'_>,
        item: Option<&Item>,
    ) -> Option<Update> {
        let session = self.sessions.entry(id.clone()).or_default();
        let user = id.user().unwrap_or_default();
        let totals = self.users.entry(user.to_owned()).or_default();
        totals.usage -= session.usage();
        let update = session.set(id, part, item);
        totals.usage += session.usage();
        if let SessionPart::Subscription(filter) | SessionPart::Retired(_, filter) = *part {
            let uses_log = session.subscriptions.logged_since(filter).is_some();
            let is_changed = self.subscribers.set(&filter.into(), id, uses_log);
            if let Some(shape) = Shape::of(filter).filter(|_| is_changed) {
                totals.shapes.count(shape, uses_log);
            }
        }
        if totals.usage == Usage::default() {
            self.users.remove(user);
        }
        // The keys that `is_empty` ignores are deleted in the same revision as the others.
        if session.is_empty() {
            self.sessions.remove(id);
        }
        update
    }
}

impl MqttSession {
    fn set(
        &mut self,
        id: &SessionId,
        part: &SessionPart<'_>,
        item: Option<&Item>,
    ) -> Option<Update> {
        let subscription = || {
            let Stored { record, revision, .. } = item.and_then(stored)?;
            Some(Subscription { made_at: revision, ..record })
        };
        let update = match *part {
            SessionPart::Online => {
                self.online = item.and_then(stored);
                Update::Session
            }
            SessionPart::Record => {
                self.stored = item.and_then(stored);
                if let Some(stored) = self.stored.as_mut().filter(|it| it.record.end == End::Now) {
                    stored.record.end = End::At(stored.time);
                }
                Update::Session
            }
            SessionPart::Progress => {
                self.progress = item
                    .and_then(stored)
                    .map(|stored| stored.record)
                    .filter(Progress::is_plausible);
                self.progress_at = item.map_or(Revision(0), |item| item.modified);
                self.unconfirmed = Vec::new();
                Update::Progress
            }
            SessionPart::Lost => {
                let lost = item.and_then(stored::<Lost>);
                self.lost = lost.filter(|it| records::is_plausible(it.record.through));
                return None;
            }
            SessionPart::Unconfirmed => {
                let current = item.filter(|item| item.modified == self.progress_at);
                self.unconfirmed = current.and_then(stored).map_or(Vec::new(), |it| it.record);
                return None;
            }
            SessionPart::Retired(since, filter) => {
                match subscription() {
                    Some(it) => self.subscriptions.insert_retired(filter.into(), it),
                    None => self.subscriptions.remove_retired(filter, since),
                }
                Update::Subscriptions
            }
            SessionPart::Subscription(filter) => {
                match subscription() {
                    Some(it) => self.subscriptions.insert(filter.into(), it),
                    None => self.subscriptions.remove(filter),
                }
                Update::Subscriptions
            }
        };
        Some(update(id.clone()))
    }
}

fn stored<T: DeserializeOwned>(item: &Item) -> Option<Stored<T>> {
    let record = exact::decode(item.value.as_bytes())?;
    Some(Stored {
        record,
        revision: item.modified,
        time: item.time,
        lease: item.lease,
        is_from_observer: item.headers.is_observer_mark(),
    })
}

/// Decodes the stored prefix. Only a router writes it, so a prefix from an observer is forged, and is ignored.
fn stored_prefix(item: &Item) -> Option<String> {
    stored(item).filter(|it| !it.is_from_observer).map(|it| it.record)
}
