//! Builds the packets that deliver a message to a device.

use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use quorate_protocol::command::Range;
use rmqtt_codec::types::Publish;
use rmqtt_codec::v5::{Packet, PublishAck2, PublishProperties};

use super::link::Link;
use crate::codec;
use crate::core::account::Charged;
use crate::core::counts::Dropped;
use crate::core::io::Version;
use crate::core::message::{Message, Properties};
use crate::core::shared::BrokerState;
use crate::core::subscriptions::DeliveryTerms;
use crate::core::topic;

/// Returns whether the device's user may read a message, according to the most recently fetched permissions.
fn may_read(message: &Message, link: &Link, shared: &BrokerState) -> bool {
    let key = || Range::Key(topic::key(shared.mirror.prefix(), &message.content.topic));
    link.is_allowed(|permissions| permissions.may_read(&key()))
}

/// Builds the PUBLISH for a message, without a packet id. Returns `None` if the user has no permission to read the
/// message, or if the message has expired or is too large.
///
/// The shell writes a large payload without copying it, so the message stays in memory until then. `charged` is the
/// message's charge to the account, if it already has one.
pub(super) fn packet_of(
    (message, charged): (&Arc<Message>, Option<&Arc<Charged>>),
    terms: DeliveryTerms,
    link: &Link,
    shared: &mut BrokerState,
) -> Option<Publish> {
    if !may_read(message, link, shared) {
        return None;
    }
    let content = &message.content;
    shared.work.spend(content.meta.properties.bytes() as u64);
    let seconds_left = message.seconds_left(shared.clock.time);
    if seconds_left == Some(0) {
        shared.counts.note_dropped(Dropped::Expired, 1);
        return None;
    }
    let properties = (link.version == Version::V5).then(|| {
        let Properties { is_utf8, content_type, response_topic, correlation, user, .. } =
            content.meta.properties.clone();
        PublishProperties {
            topic_alias: None,
            correlation_data: correlation,
            message_expiry_interval: seconds_left.and_then(NonZeroU32::new),
            content_type,
            user_properties: user,
            is_utf8_payload: is_utf8,
            response_topic,
            subscription_ids: terms.ids,
        }
    });
    let payload = match charged {
        _ if content.payload.len() < codec::SHARED_BYTES_MIN => content.payload.clone(),
        Some(charged) => charged.clone().payload(),
        None => {
            shared.accounts.of(&link.account).charge_fetched(message, shared.clock.now).payload()
        }
    };
    let publish = Publish {
        dup: false,
        retain: terms.retain,
        qos: terms.qos,
        topic: content.topic.clone(),
        packet_id: None,
        payload,
        properties,
    };
    if link.packet_bytes_max.is_some_and(|max| codec::publish_bytes(&publish) > max.get() as usize)
    {
        shared.counts.note_dropped(Dropped::TooLarge, 1);
        return None;
    }
    Some(publish)
}

pub(super) fn release(id: NonZeroU16) -> Packet {
    Packet::PublishRelease(PublishAck2 { packet_id: id, ..PublishAck2::default() })
}

/// The result of trying to send the next message from one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendOutcome {
    /// The source has made progress, and should be asked again.
    Done,
    /// The source has a message that cannot be sent yet.
    Blocked,
    /// The source has no message to send before the pending retained messages, or no message at all.
    Empty,
}
