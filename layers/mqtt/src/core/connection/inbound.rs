//! The queue of a device's packets that need the store. Packets are validated when they arrive, and then processed in
//! order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::num::{NonZeroU16, NonZeroU32};

use bytestring::ByteString;
use quorate_transport::admission::limits::devices::BACKLOG_BYTES_MAX;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{
    DisconnectReasonCode as Reason, Packet, Subscribe, SubscribeAckReason, Unsubscribe,
    UnsubscribeAckReason,
};

use super::link::Link;
use crate::core::message::{Content, Meta, Properties};
use crate::core::topic;

/// The highest topic alias that a device is allowed to use.
pub(super) const ALIASES_MAX: u16 = 16;

/// The approximate memory used by a queued packet, and by each of its filters.
const PACKET_BYTES: usize = 400;
const FILTER_BYTES: usize = 48;

#[derive(Debug)]
pub(super) enum QueuedPacket {
    /// A message, with its packet id unless it has QoS 0.
    Publish(Content, Option<NonZeroU16>),
    Release(NonZeroU16),
    Subscribe(Subscribe),
    Unsubscribe(Unsubscribe),
}

#[derive(Debug, Default)]
pub(super) struct Inbound {
    /// The queued packets, each with its accounted size. A packet stays here until its transaction has finished.
    waiting: VecDeque<(QueuedPacket, usize)>,
    bytes: usize,
    aliases: BTreeMap<NonZeroU16, ByteString>,
    /// The ids of the QoS 2 messages that have been published but not yet released.
    pub(super) received: BTreeSet<NonZeroU16>,
    /// The number of packets at the front of the queue that must each be sent in a separate transaction. The store
    /// refused a batch of these packets, and sending them separately finds the cause.
    pub(super) singly: usize,
    /// Whether the first packet removes a retained message from a full store.
    pub(super) omits_event: bool,
    /// The results for the first filters of the SUBSCRIBE or UNSUBSCRIBE at the front of the queue. A packet with many
    /// filters takes several transactions.
    pub(super) subscribed: Vec<SubscribeAckReason>,
    pub(super) unsubscribed: Vec<UnsubscribeAckReason>,
}

impl Inbound {
    /// # Errors
    /// Fails if a device is not allowed to send this packet.
    pub(super) fn push(&mut self, packet: Packet, link: &Link) -> Result<(), Reason> {
        let (waiting, bytes) = match packet {
            Packet::Publish(publish) => {
                let id = publish.packet_id;
                let content = self.content_of(*publish, link)?;
                let bytes = content.bytes();
                (QueuedPacket::Publish(content, id), bytes)
            }
            Packet::PublishRelease(release) => {
                (QueuedPacket::Release(release.packet_id), PACKET_BYTES)
            }
            Packet::Subscribe(mut subscribe) => {
                subscribe.user_properties = Vec::new();
                let bytes = filter_bytes(subscribe.topic_filters.iter().map(|(filter, _)| filter))?;
                (QueuedPacket::Subscribe(subscribe), bytes)
            }
            Packet::Unsubscribe(mut unsubscribe) => {
                unsubscribe.user_properties = Vec::new();
                let bytes = filter_bytes(unsubscribe.topic_filters.iter())?;
                (QueuedPacket::Unsubscribe(unsubscribe), bytes)
            }
            _ => return Err(Reason::ProtocolError),
        };
        self.bytes += bytes;
        self.waiting.push_back((waiting, bytes));
        Ok(())
    }

    fn content_of(&mut self, publish: Publish, link: &Link) -> Result<Content, Reason> {
        let Publish { dup, retain, qos, mut topic, packet_id, payload, properties } = publish;
        let given = properties.unwrap_or_default();
        if dup && packet_id.is_none() {
            return Err(Reason::MalformedPacket);
        }
        if !given.subscription_ids.is_empty() {
            return Err(Reason::ProtocolError);
        }
        if let Some(alias) = given.topic_alias {
            if alias.get() > ALIASES_MAX {
                return Err(Reason::TopicAliasInvalid);
            }
            if topic.is_empty() {
                topic = self.aliases.get(&alias).cloned().ok_or(Reason::ProtocolError)?;
            } else {
                // Copy the topic, so that it does not keep the whole packet in memory.
                self.aliases.insert(alias, (*topic).into());
            }
        }
        if !topic::is_name(&topic) {
            return Err(Reason::TopicNameInvalid);
        }
        let properties = Properties {
            expiry_s: given.message_expiry_interval.map(NonZeroU32::get),
            is_utf8: given.is_utf8_payload,
            content_type: given.content_type,
            response_topic: given.response_topic,
            correlation: given.correlation_data,
            user: given.user_properties,
        };
        if !properties.are_valid() {
            return Err(Reason::MalformedPacket);
        }
        Ok(Content {
            topic,
            payload,
            meta: Meta { qos, retain, publisher: link.own, retained_at: None, properties },
        })
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BACKLOG_BYTES_MAX
    }

    pub(super) fn front(&self) -> Option<&QueuedPacket> {
        self.iter().next()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &QueuedPacket> {
        self.waiting.iter().map(|(waiting, _)| waiting)
    }

    /// Removes the first `count` packets, which have been processed.
    pub(super) fn pop(&mut self, count: usize) {
        self.bytes -= self.waiting.drain(..count).map(|(_, bytes)| bytes).sum::<usize>();
        self.omits_event &= count == 0;
        self.singly = self.singly.saturating_sub(count);
        if self.waiting.is_empty() {
            self.waiting.shrink_to(4);
        }
    }

    /// Drops all packets. Returns the number of messages among them.
    pub(super) fn clear(&mut self) -> usize {
        let messages = self.iter().filter(|it| matches!(it, QueuedPacket::Publish(..))).count();
        self.pop(self.waiting.len());
        messages
    }
}

/// Returns the accounted size of a packet with these filters.
///
/// # Errors
/// Fails if there are no filters, or if a filter is invalid.
fn filter_bytes<'a>(
    filters: impl ExactSizeIterator<Item = &'a ByteString>,
) -> Result<usize, Reason> {
    if filters.len() == 0 {
        return Err(Reason::ProtocolError);
    }
    let mut bytes = PACKET_BYTES;
    for filter in filters {
        if !topic::is_filter(filter) {
            return Err(Reason::TopicFilterInvalid);
        }
        bytes += FILTER_BYTES + filter.len();
    }
    Ok(bytes)
}
