//! The transaction that writes a device's queued PUBLISH and PUBREL packets, and the session's progress.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use quorate_protocol::command::Operation;
use quorate_transport::admission::limits::devices::{
    ADMINISTRATOR_WEIGHT_MAX, BEHIND_WEIGHT_MAX, USER_WEIGHT_MAX,
};
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{
    DisconnectReasonCode, Packet, PublishAck, PublishAck2, PublishAck2Reason, PublishAckReason,
};

use super::inbound::QueuedPacket;
use super::{Connection, Pending, RECEIVE_MAX};
use crate::core::account::Reservation;
use crate::core::counts::Dropped;
use crate::core::io::{Effect, Failure, Version};
use crate::core::shared::BrokerState;
use crate::core::topic;
use crate::core::work::ITEM_NS;

/// The maximum number of packets in one transaction.
const BATCH_MAX: usize = 1_024;

/// The maximum number of unreleased QoS 2 messages from an MQTT 3 device, which cannot be told [`RECEIVE_MAX`].
const V3_RECEIVE_MAX: usize = 2_048;

/// A batch of packets from the front of the queue, and the results that take effect once it is committed.
#[derive(Debug, Default)]
pub(super) struct Batch {
    count: usize,
    /// The number of messages that the batch publishes. A duplicate QoS 2 message is not published.
    messages: u64,
    answers: Vec<Packet>,
    /// The new set of unreleased QoS 2 ids, if the batch changes it.
    received: Option<BTreeSet<NonZeroU16>>,
}

impl Connection {
    /// Returns the weight of the messages that the user may publish now. Any positive amount allows one message.
    pub(super) fn weight_allowed(&self, shared: &mut BrokerState) -> usize {
        let delivered = shared.delivered_through();
        let account = shared.accounts.of(&self.link.account);
        account.settle_messages(delivered);
        let max = if shared.mirror.is_router_behind() {
            BEHIND_WEIGHT_MAX
        } else if self.link.who.is_limited() {
            USER_WEIGHT_MAX
        } else {
            ADMINISTRATOR_WEIGHT_MAX
        };
        max.saturating_sub(account.reserved.weight)
    }

    /// Returns whether a packet would be one unreleased QoS 2 message too many.
    fn exceeds_receive_max(&self, packet: &QueuedPacket, batch: &Batch) -> bool {
        let QueuedPacket::Publish(content, Some(id)) = packet else { return false };
        let received = batch.received.as_ref().unwrap_or(&self.inbound.received);
        let max = match self.link.version {
            Version::V3 => V3_RECEIVE_MAX,
            Version::V5 => RECEIVE_MAX.get().into(),
        };
        content.meta.qos == QoS::ExactlyOnce && received.len() >= max && !received.contains(id)
    }

    /// Sends the PUBLISH and PUBREL packets at the front of the queue to the store. The batch ends before a second
    /// retained message on the same topic, because a transaction can change a key only once.
    pub(super) fn publish(&mut self, shared: &mut BrokerState) {
        let mut batch = Batch::default();
        let Some(first) = self.inbound.front() else { return };
        if self.exceeds_receive_max(first, &batch) {
            shared.counts.malformed += 1;
            return self.fail(DisconnectReasonCode::ReceiveMaximumExceeded, shared);
        }
        if matches!(first, QueuedPacket::Publish(it, _) if topic::is_reserved(&it.topic)) {
            return self.refused(&Batch { count: 1, ..batch }, Failure::Denied, shared);
        }
        let weight_allowed = self.weight_allowed(shared);
        let is_single = self.inbound.singly > 0 || self.inbound.omits_event;
        let count_max = if is_single { 1 } else { BATCH_MAX };
        let mut weight = 0;
        let mut operations = Vec::new();
        let mut retained = BTreeSet::new();
        let received = || self.inbound.received.clone();
        for waiting in self.inbound.iter().take(count_max) {
            shared.work.spend(ITEM_NS);
            match waiting {
                QueuedPacket::Publish(content, id) => {
                    let is_repeated = content.meta.retain && !retained.insert(&content.topic);
                    let is_refused = topic::is_reserved(&content.topic)
                        || self.exceeds_receive_max(waiting, &batch);
                    let is_full = batch.count > 0 && weight >= weight_allowed;
                    if is_repeated || is_refused || is_full {
                        break;
                    }
                    let qos = content.meta.qos;
                    let is_new = match id.filter(|_| qos == QoS::ExactlyOnce) {
                        Some(id) => batch.received.get_or_insert_with(received).insert(id),
                        None => true,
                    };
                    if is_new {
                        content.publish(shared.mirror.prefix(), shared.clock.time, &mut operations);
                        if self.inbound.omits_event {
                            operations.retain(|it| !matches!(it, Operation::Publish(_)));
                        }
                        weight += shared.weight_of(content);
                        batch.messages += 1;
                    }
                    batch.answers.extend(id.map(|packet_id| {
                        answer(qos, PublishAck { packet_id, ..PublishAck::default() })
                    }));
                }
                &QueuedPacket::Release(packet_id) => {
                    let reason_code =
                        match batch.received.get_or_insert_with(received).remove(&packet_id) {
                            true => PublishAck2Reason::Success,
                            false => PublishAck2Reason::PacketIdNotFound,
                        };
                    batch.answers.push(Packet::PublishComplete(PublishAck2 {
                        packet_id,
                        reason_code,
                        ..PublishAck2::default()
                    }));
                }
                QueuedPacket::Subscribe(_) | QueuedPacket::Unsubscribe(_) => break,
            }
            batch.count += 1;
        }
        self.reserve(Reservation { weight, ..Reservation::default() }, shared);
        self.send_batch(batch, operations, shared);
    }

    /// Adds the session's progress to the transaction if the progress has changed. Then sends the transaction, unless
    /// it is empty.
    pub(super) fn send_batch(
        &mut self,
        batch: Batch,
        mut operations: Vec<Operation>,
        shared: &mut BrokerState,
    ) {
        let is_due = self.outbound.store_at.is_some_and(|at| at <= shared.clock.now);
        if is_due || batch.received.is_some() {
            let received = batch.received.as_ref().unwrap_or(&self.inbound.received);
            let received = received.iter().copied().collect();
            self.outbound.store_progress(received, &mut operations, &self.link, shared);
        }
        if operations.is_empty() {
            return self.published(batch, shared);
        }
        self.change(Pending::Batch(batch), operations, false, shared);
    }

    pub(super) fn published(&mut self, batch: Batch, shared: &mut BrokerState) {
        shared.counts.published += batch.messages;
        if let Some(received) = batch.received {
            self.inbound.received = received;
        }
        self.finish(batch.count, batch.answers, shared);
    }

    /// Removes the first `count` packets from the queue, and sends their acknowledgements.
    pub(super) fn finish(
        &mut self,
        count: usize,
        answers: impl IntoIterator<Item = Packet>,
        shared: &mut BrokerState,
    ) {
        self.inbound.pop(count);
        for answer in answers {
            self.link.send(answer, shared);
        }
        shared.effects.push(Effect::Resume(self.link.id));
    }

    /// Handles a batch that the store refused. To find the refused message, the messages are resent one at a time.
    pub(super) fn refused(&mut self, batch: &Batch, why: Failure, shared: &mut BrokerState) {
        let (dropped, reason_code, text) = match why {
            Failure::Denied => (Dropped::Denied, PublishAckReason::NotAuthorized, None),
            Failure::Invalid(why) => {
                (Dropped::Invalid, PublishAckReason::ImplementationSpecificError, Some(why))
            }
            Failure::OverQuota => (Dropped::Quota, PublishAckReason::QuotaExceeded, None),
            _ => (Dropped::Full, PublishAckReason::QuotaExceeded, None),
        };
        let may_fit_later = matches!(dropped, Dropped::Full | Dropped::Quota);
        match self.inbound.front() {
            _ if batch.count > 1 => self.inbound.singly = batch.count,
            // A full store accepts the delete of a retained message, but not the empty event that comes with it.
            // Subscribers get a bare delete with QoS 1, so it can replace only a message of QoS 1. Later messages of
            // QoS 0 could overtake it, and a duplicate of it could follow later messages of QoS 2.
            Some(QueuedPacket::Publish(content, Some(_)))
                if dropped == Dropped::Full
                    && content.meta.qos == QoS::AtLeastOnce
                    && content.is_removal()
                    && !self.inbound.omits_event =>
            {
                self.inbound.omits_event = true;
            }
            // MQTT 3 has no way to refuse a message. Close the connection instead, so that the device keeps the message
            // and sends it again later.
            Some(QueuedPacket::Publish(_, Some(_)))
                if may_fit_later && self.link.version == Version::V3 =>
            {
                shared.counts.note_dropped(dropped, self.inbound.clear());
                self.close(None, shared);
            }
            Some(QueuedPacket::Publish(content, id)) if batch.count == 1 => {
                shared.counts.note_dropped(dropped, 1);
                let reason_string = text.map(Into::into);
                let refusal = |packet_id| PublishAck {
                    packet_id,
                    reason_code,
                    reason_string,
                    ..PublishAck::default()
                };
                let refusal = id.map(refusal).map(|ack| answer(content.meta.qos, ack));
                self.finish(1, refusal, shared);
            }
            _ => self.fail(DisconnectReasonCode::UnspecifiedError, shared),
        }
    }
}

fn answer(qos: QoS, ack: PublishAck) -> Packet {
    if qos == QoS::ExactlyOnce { Packet::PublishReceived(ack) } else { Packet::PublishAck(ack) }
}
