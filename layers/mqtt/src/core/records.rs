//! The broker's keys in the store, and the records that they hold. All of them are layer keys.
//!
//! ```text
//! mqtt/head                                 Head
//! mqtt/log/NUMBER                           a message
//! mqtt/prefix                               the key prefix of all topics; never changes
//! mqtt/router                               empty; attached to the router's lease
//! mqtt/session/USER\0CLIENT\0a              Online; attached to the gateway's lease
//!                          \0b              SessionRecord
//!                          \0c              Progress
//!                          \0cl             Lost
//!                          \0crSINCE/FILTER a retired Subscription
//!                          \0cu             a list of Unconfirmed
//!                          \0dFILTER        Subscription
//! ```

use core::net::SocketAddr;
use std::fmt;
use std::num::NonZeroU16;
use std::sync::Arc;

use bytes::Bytes;
use bytestring::ByteString;
use quorate_protocol::access::{Name, Principal, ROOT, encode};
use quorate_protocol::command::{Compare, Delete, Operation, Put, Range, Relation, Target};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::record::{Headers, Key, Value};
use quorate_protocol::time::Timestamp;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::message::{Content, Message, Meta, Place};
use super::topic;
pub use crate::codec::NEVER;

const FOLDER: &[u8] = b"mqtt/";

/// Identifies a session by user and client id, so that no user can take over another user's session.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SessionId(Arc<str>);

impl SessionId {
    /// Creates a session id. `client_id` must not contain a zero byte.
    #[must_use]
    pub fn new(user: Option<&Name>, client_id: &str) -> Self {
        Self(format!("{}\0{client_id}", user.map_or("", Name::as_str)).into())
    }

    /// Returns the user, or `None` for a client without one.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.0.split('\0').next().filter(|user| !user.is_empty())
    }

    #[must_use]
    pub fn client_id(&self) -> &str {
        self.0.split_once('\0').map_or("", |(_, client_id)| client_id)
    }

    /// Returns the name under which the session competes for space in the message log. That is its user. Root and
    /// clients without a user are often many unrelated devices, so each of their sessions competes separately.
    pub(crate) fn owner(&self) -> &str {
        self.user().filter(|user| *user != ROOT).unwrap_or(&self.0)
    }

    /// Returns the hash that identifies this session in the messages that it publishes.
    pub(crate) fn hash(&self) -> u64 {
        xxh3_64(self.0.as_bytes())
    }

    #[must_use]
    pub fn key(&self, part: &SessionPart<'_>) -> Key {
        match part {
            SessionPart::Online => self.key_with(b"a", ""),
            SessionPart::Record => self.key_with(b"b", ""),
            SessionPart::Progress => self.key_with(b"c", ""),
            SessionPart::Lost => self.key_with(b"cl", ""),
            SessionPart::Retired(since, filter) => {
                self.key_with(b"cr", &format!("{}/{filter}", since.0))
            }
            SessionPart::Unconfirmed => self.key_with(b"cu", ""),
            SessionPart::Subscription(filter) => self.key_with(b"d", filter),
        }
    }

    /// Returns the range of this session's keys from `part` onwards.
    #[must_use]
    pub fn keys_from(&self, part: &SessionPart<'_>) -> Range {
        Range::Span(self.key(part), Some(self.key_with(b"e", "")))
    }

    fn key_with(&self, letter: &[u8], rest: &str) -> Key {
        key(&[b"session/", self.0.as_bytes(), b"\0", letter, rest.as_bytes()])
    }
}

impl fmt::Debug for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.user().unwrap_or_default(), self.client_id())
    }
}

/// The keys of a session, in key order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionPart<'a> {
    Online,
    Record,
    Progress,
    Lost,
    /// A retired subscription, with the revision at which it started. The revision of the key is its end.
    Retired(Revision, &'a str),
    Unconfirmed,
    Subscription(&'a str),
}

/// The meaning of one of the broker's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedKey<'a> {
    Head,
    Logged(u64),
    Prefix,
    Router,
    Session(SessionId, SessionPart<'a>),
}

impl<'a> ParsedKey<'a> {
    /// Parses a key. Returns `None` if the broker does not use the key.
    #[must_use]
    pub fn of(key: &'a Key) -> Option<Self> {
        let path = key.as_bytes().strip_prefix(Key::LAYER_PREFIX)?.strip_prefix(FOLDER)?;
        if let Some(number) = path.strip_prefix(b"log/") {
            return parse_number(number).map(Self::Logged);
        }
        let path = match std::str::from_utf8(path).ok()? {
            "head" => return Some(Self::Head),
            "prefix" => return Some(Self::Prefix),
            "router" => return Some(Self::Router),
            path => path.strip_prefix("session/")?,
        };
        let (session, part) = path.rsplit_once('\0')?;
        let part = match part.split_at_checked(1)? {
            ("a", "") => SessionPart::Online,
            ("b", "") => SessionPart::Record,
            ("c", "") => SessionPart::Progress,
            ("c", "l") => SessionPart::Lost,
            ("c", "u") => SessionPart::Unconfirmed,
            ("c", rest) => {
                let (since, filter) = rest.strip_prefix('r')?.split_once('/')?;
                SessionPart::Retired(Revision(since.parse().ok()?), filter)
            }
            ("d", filter) if !topic::is_shared(filter) => SessionPart::Subscription(filter),
            _ => return None,
        };
        Some(Self::Session(SessionId(session.into()), part))
    }
}

/// Whether a router can have counted this far. A record with a larger number is forged, and could cause an overflow.
pub(crate) fn is_plausible(number: u64) -> bool {
    number < 1 << 62
}

fn parse_number(bytes: &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.try_into().ok()?)).filter(|it| is_plausible(*it))
}

fn key(parts: &[&[u8]]) -> Key {
    let mut bytes = Vec::with_capacity(96);
    for part in [Key::LAYER_PREFIX, FOLDER].iter().chain(parts) {
        bytes.extend_from_slice(part);
    }
    bytes.into()
}

/// All keys of the broker.
#[must_use]
pub fn all_keys() -> Range {
    Range::prefix(&key(&[]))
}

/// Returns the filter if this is the key of a shared subscription, which only earlier releases have stored.
#[must_use]
pub fn shared_filter_of(key: &Key) -> Option<&str> {
    let path = key.as_bytes().strip_prefix(Key::LAYER_PREFIX)?.strip_prefix(FOLDER)?;
    let (_, part) = std::str::from_utf8(path).ok()?.strip_prefix("session/")?.rsplit_once('\0')?;
    part.strip_prefix('d').filter(|filter| topic::is_shared(filter))
}

/// Returns whether an earlier release has stored this key for a shared subscription. The mirror ignores such keys.
#[must_use]
pub fn is_obsolete(key: &Key) -> bool {
    let path =
        key.as_bytes().strip_prefix(Key::LAYER_PREFIX).and_then(|it| it.strip_prefix(FOLDER));
    let is_in = |folder: &str| path.is_some_and(|it| it.starts_with(folder.as_bytes()));
    ["assigned/", "group/", "position/"].into_iter().any(is_in) || shared_filter_of(key).is_some()
}

/// The keys of all sessions of a user.
#[must_use]
pub fn keys_of_user(user: &Name) -> Range {
    Range::prefix(&key(&[b"session/", user.as_str().as_bytes(), b"\0"]))
}

#[must_use]
pub fn head_key() -> Key {
    key(&[b"head"])
}

pub(crate) fn prefix_key() -> Key {
    key(&[b"prefix"])
}

pub(crate) fn router_key() -> Key {
    key(&[b"router"])
}

/// Returns the key that an observer writes when its first device connects. The key makes the gateways on the machines
/// start their brokers.
#[cfg(feature = "layer")]
pub(crate) fn wanted_key() -> Key {
    key(&[b"wanted"])
}

pub(crate) fn log_key(number: u64) -> Key {
    key(&[b"log/", &number.to_be_bytes()])
}

/// Writes a record.
pub(crate) fn put(key: Key, record: &impl Serialize) -> Operation {
    put_leased(key, record, LeaseId::NONE)
}

pub(crate) fn put_leased(key: Key, record: &impl Serialize, lease: LeaseId) -> Operation {
    Operation::Put(Put::of(key, encode(record)).with_lease(lease))
}

/// Adds the [observer mark](Headers::observer_mark) to the write of a record. Use this in a transaction that publishes
/// or keeps a will from an observer, which may have been forged in an administrator's name.
pub(crate) fn mark_if(is_from_observer: bool, mut operation: Operation) -> Operation {
    if is_from_observer && let Operation::Put(put) = &mut operation {
        put.headers = Headers::observer_mark();
    }
    operation
}

pub(crate) fn delete(range: Range) -> Operation {
    Operation::Delete(Delete::of(range))
}

/// Returns the condition that a key was last written at `revision`. If `revision` is zero, the condition is that the
/// key does not exist.
#[must_use]
pub fn unchanged(key: Key, revision: Revision) -> Compare {
    Compare {
        range: Range::Key(key),
        relation: Relation::Equal,
        target: Target::Modified(revision),
    }
}

/// The state of the message log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// The highest number that the router has given to a message or a gap.
    pub last: u64,
    /// The router has processed all messages up to this position.
    pub routed: Place,
    /// Any session whose position is below this number may have lost a message. The router sets it at a gap.
    pub cut_through: u64,
    /// The number of messages that were deleted while a session still needed them.
    pub cut: u64,
    /// The number of gaps. A gap occurs when the history is compacted before a router has read it, while some session
    /// has a subscription.
    pub gaps: u64,
}

impl Head {
    pub(crate) fn is_plausible(&self) -> bool {
        [self.last, self.cut_through, self.cut, self.gaps].into_iter().all(is_plausible)
    }
}

/// The record of an open connection. The revision of this record is the connection's generation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Online {
    /// The machine that runs the connection's gateway.
    pub node: NodeId,
    /// The connection's id on that gateway.
    pub connection: u64,
    /// The device's address.
    pub address: SocketAddr,
}

/// The part of a session that outlives a connection. A session that has neither an expiry nor a will has no such
/// record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionRecord {
    /// The time for which the session is kept without a connection.
    pub expiry_s: u32,
    pub will: Option<Box<Will>>,
    pub end: End,
}

/// The time at which a session's last connection ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// The connection is open, or its end has not been recorded yet.
    NotYet,
    /// The connection ended at this record's timestamp. The gateway cannot write the time itself, because the
    /// coordinator assigns the timestamp.
    Now,
    At(Timestamp),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Will {
    pub content: Content,
    pub delay_s: u32,
    /// The user whose permissions apply when the will message is published.
    pub who: Principal,
}

impl SessionRecord {
    /// Returns the time at which the session expires unless the device reconnects. Returns `None` if the session never
    /// expires, or if the end of its connection has not been recorded.
    #[must_use]
    pub fn expires_at(&self) -> Option<Timestamp> {
        self.after_end(self.expiry_s).filter(|_| self.expiry_s != NEVER)
    }

    /// Returns the time at which the will is due: after its delay or when the session expires, whichever comes first.
    pub(crate) fn will_at(&self) -> Option<Timestamp> {
        self.after_end(self.will.as_ref()?.delay_s.min(self.expiry_s))
    }

    fn after_end(&self, seconds: u32) -> Option<Timestamp> {
        match self.end {
            // A delay of zero is always due, regardless of the clocks.
            _ if seconds == 0 => Some(Timestamp(0)),
            End::At(ended) => Some(Timestamp(ended.0.saturating_add(u64::from(seconds) * 1_000))),
            End::NotYet | End::Now => None,
        }
    }
}

/// The delivery progress of a stored session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The session has finished all logged messages up to this number.
    pub position: u64,
    /// The session has received the retained messages for all subscriptions made up to this revision.
    pub retained_through: Revision,
    /// The outbound QoS 2 messages that `position` does not cover. Each message is added to this list before it is
    /// sent.
    pub sent: Vec<Sent>,
    /// The ids of the inbound QoS 2 messages that have been published but not yet released.
    pub received: Vec<NonZeroU16>,
}

impl Progress {
    pub(crate) fn is_plausible(&self) -> bool {
        let mut numbers = self.sent.iter().filter_map(|sent| sent.number);
        is_plausible(self.position) && numbers.all(|it| it > 0 && is_plausible(it))
    }
}

/// A message of QoS 2 to a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    pub id: NonZeroU16,
    /// The message's number in the log, or `None` for a retained message.
    pub number: Option<u64>,
    /// The device has answered with PUBREC, so the message must never be sent again.
    pub is_received: bool,
}

/// Identifies the retained message behind a [`Sent`] without a number, so that the next connection can send the same
/// message with the same packet id. The list is valid only if it was written together with the current [`Progress`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unconfirmed {
    pub id: NonZeroU16,
    /// A hash of the message's topic and revision.
    pub fingerprint: u64,
}

/// The router writes this record before it deletes a message that the session still needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lost {
    /// The last number of the log at that time. Further losses are not recorded until the session has got that far.
    pub through: u64,
}

/// Encodes a message as a value in the log. The payload comes last, so that a mirror can share the payload's memory
/// with its node.
pub(crate) fn encode_logged(message: &Message) -> Value {
    let Content { topic, payload, meta } = &message.content;
    let mut bytes = Vec::with_capacity(topic.len() + payload.len() + 48);
    exact::append(&(message.place, message.time, topic, meta), &mut bytes)
        .expect("encoding into memory cannot fail");
    bytes.extend_from_slice(payload);
    bytes.into()
}

#[must_use]
pub fn decode_logged(value: &Value) -> Option<(Place, Timestamp, Content)> {
    let bytes = Bytes::from(value.clone());
    let ((place, time, topic, meta), payload): ((_, _, ByteString, Meta), _) =
        postcard::take_from_bytes(&bytes).ok()?;
    Some((place, time, Content { topic, payload: bytes.slice_ref(payload), meta }))
}

#[cfg(test)]
mod tests {
    use quorate_protocol::command::Item;

    use super::*;
    use crate::core::mirror::Mirror;

    #[test]
    fn a_record_with_a_number_near_overflow_is_ignored() {
        let head_with = |last| {
            let head = postcard::to_vec(&Head { last, ..Head::default() }).unwrap();
            let item = Item {
                key: head_key(),
                value: head.into(),
                headers: Headers::default(),
                created: Revision(1),
                modified: Revision(1),
                changes: 1,
                lease: LeaseId::default(),
                ttl: None,
                time: Timestamp::default(),
            };
            Mirror::load(String::new(), &[item], Revision(1)).head().copied()
        };
        assert!(head_with(7).is_some());
        assert!(head_with(u64::MAX).is_none());
        assert!(ParsedKey::of(&log_key(7)).is_some());
        assert!(ParsedKey::of(&log_key(u64::MAX)).is_none());
    }
}
