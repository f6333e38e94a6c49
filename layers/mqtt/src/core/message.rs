//! Messages, as they are written to the store and read back by a gateway.

use std::sync::Arc;

use bytes::Bytes;
use bytestring::ByteString;
use quorate_protocol::command::{Delete, Operation, Publish, Put, Range};
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Headers;
use quorate_protocol::time::Timestamp;
use quorate_transport::admission::budget::{Budget, Held};
use rmqtt_codec::types::QoS;
use serde::{Deserialize, Serialize};

use super::topic;

/// The first byte of the headers that the broker writes. The byte distinguishes them from headers that other programs
/// write.
const HEADERS_TAG: u8 = b'M';

/// The approximate memory used by a message, excluding its topic, payload and properties. For a logged message, this
/// includes its record.
const MESSAGE_BYTES: usize = 400;

/// The position of a message in the total order of all messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub revision: Revision,
    /// The index of this change among the topic changes in the revision.
    pub index: u64,
}

impl Place {
    /// The place after all messages of a revision.
    #[must_use]
    pub fn end_of(revision: Revision) -> Self {
        Self { revision, index: u64::MAX }
    }

    /// Returns the newest revision whose messages are all at or before this place.
    #[must_use]
    pub fn complete(self) -> Revision {
        if self.index == u64::MAX {
            self.revision
        } else {
            Revision(self.revision.0.saturating_sub(1))
        }
    }
}

/// The metadata of a message: everything except its topic and payload. The store keeps it in headers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    pub qos: QoS,
    pub retain: bool,
    /// A hash of the session that published the message, which implements the No Local subscription option.
    pub publisher: u64,
    /// The publication time of a retained message with an expiry. The record's own timestamp cannot be used, because a
    /// restore changes it.
    pub retained_at: Option<Timestamp>,
    pub properties: Properties,
}

/// The MQTT 5 properties that are forwarded to subscribers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Properties {
    pub expiry_s: Option<u32>,
    pub is_utf8: bool,
    pub content_type: Option<ByteString>,
    pub response_topic: Option<ByteString>,
    pub correlation: Option<Bytes>,
    pub user: Vec<(ByteString, ByteString)>,
}

impl Properties {
    /// Returns whether the properties are valid for every subscriber.
    #[must_use]
    pub fn are_valid(&self) -> bool {
        self.texts().all(|text| topic::is_text(text))
            && self.response_topic.as_deref().is_none_or(topic::is_name)
    }

    /// Returns the approximate memory used by the properties.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let texts = self.texts().map(|text| size_of::<ByteString>() + text.len());
        texts.sum::<usize>() + self.correlation.as_ref().map_or(0, Bytes::len)
    }

    fn texts(&self) -> impl Iterator<Item = &ByteString> {
        let user = self.user.iter().flat_map(|(name, value)| [name, value]);
        self.content_type.iter().chain(&self.response_topic).chain(user)
    }
}

impl Meta {
    /// Returns the metadata for a change that was not made through MQTT.
    #[must_use]
    pub fn plain(retain: bool) -> Self {
        Self {
            qos: QoS::AtLeastOnce,
            retain,
            publisher: 0,
            retained_at: None,
            properties: Properties::default(),
        }
    }

    /// Decodes the metadata. Returns `None` if the broker did not write these headers.
    #[must_use]
    pub fn decode(headers: &Headers) -> Option<Self> {
        let meta: Self = exact::decode(headers.as_bytes().strip_prefix(&[HEADERS_TAG])?)?;
        meta.properties.are_valid().then_some(meta)
    }

    #[must_use]
    pub fn encode(&self) -> Headers {
        let mut bytes = Vec::with_capacity(24);
        bytes.push(HEADERS_TAG);
        exact::append(self, &mut bytes).expect("encoding into memory cannot fail");
        bytes.into()
    }
}

/// A message that a device publishes, either directly or as its will.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    pub topic: ByteString,
    pub payload: Bytes,
    pub meta: Meta,
}

impl Content {
    /// Returns whether this message removes the retained message of its topic.
    pub(crate) fn is_removal(&self) -> bool {
        self.meta.retain && self.payload.is_empty()
    }

    /// Appends the operations that publish this message.
    pub fn publish(&self, prefix: &str, now: Timestamp, operations: &mut Vec<Operation>) {
        let key = topic::key(prefix, &self.topic);
        let headers = match self.meta.retain && self.meta.properties.expiry_s.is_some() {
            true => Meta { retained_at: Some(now), ..self.meta.clone() }.encode(),
            false => self.meta.encode(),
        };
        let value = self.payload.clone().into();
        if !self.meta.retain {
            operations.push(Operation::Publish(Publish { key, value, headers }));
        } else if self.is_removal() {
            // Subscribers get the empty message even if there was nothing to delete. The event must come first: see
            // `Mirror::message_of`.
            operations.push(Operation::Publish(Publish { key: key.clone(), value, headers }));
            operations.push(Operation::Delete(Delete::of(Range::Key(key))));
        } else {
            operations.push(Operation::Put(Put { headers, ..Put::of(key, value) }));
        }
    }

    /// Returns the approximate memory that the message uses in a gateway.
    #[must_use]
    pub fn bytes(&self) -> usize {
        MESSAGE_BYTES + self.topic.len() + self.payload.len() + self.meta.properties.bytes()
    }
}

/// A committed message, shared by all of its recipients.
#[derive(Debug)]
pub struct Message {
    pub place: Place,
    /// The publication time, by the coordinator's clock.
    pub time: Timestamp,
    pub content: Content,
    _held: Held,
}

impl Message {
    /// Creates a message that counts against `budget` until it is dropped.
    pub(crate) fn new(
        place: Place,
        time: Timestamp,
        content: Content,
        budget: &Arc<Budget>,
    ) -> Arc<Self> {
        let _held = budget.hold(content.bytes());
        Arc::new(Self { place, time, content, _held })
    }

    /// Returns the number of seconds until the message expires, or `None` if it never expires.
    pub(crate) fn seconds_left(&self, now: Timestamp) -> Option<u32> {
        let published_at = self.content.meta.retained_at.map_or(self.time, |at| at.min(self.time));
        let age_s = u32::try_from(now.since(published_at).0 / 1_000).unwrap_or(u32::MAX);
        Some(self.content.meta.properties.expiry_s?.saturating_sub(age_s))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_does_not_renew_the_expiry_of_a_retained_message() {
        let mut meta = Meta::plain(true);
        meta.properties.expiry_s = Some(10);
        let content = Content { topic: "a".into(), payload: "1".into(), meta };
        let mut operations = Vec::new();
        content.publish("", Timestamp(1_000), &mut operations);
        let [Operation::Put(put)] = &operations[..] else { panic!("{operations:?}") };
        let content = Content { meta: Meta::decode(&put.headers).unwrap(), ..content };
        let restored_at = Timestamp(8_000);
        let message =
            Message::new(Place::default(), restored_at, content, &Arc::new(Budget::new(0)));
        assert_eq!(message.seconds_left(restored_at), Some(3));
    }
}
