//! The transaction that writes a device's queued PUBLISH and PUBREL packets, and the session's progress.

use std::collections::BTreeSet;
use std::num::NonZeroU16;

use quorate_protocol::command::Operation;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{
    DisconnectReasonCode, Packet, PublishAck, PublishAck2, PublishAck2Reason, PublishAckReason,
};

use super::inbound::QueuedPacket;
use super::{Connection, Pending};
use crate::core::counts::Dropped;
use crate::core::io::{Effect, Failure, Version};
use crate::core::shared::Shared;

/// The maximum number of packets in one transaction.
const BATCH_MAX: usize = 1_024;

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
    /// Sends the PUBLISH and PUBREL packets at the front of the queue to the store. The batch ends before a second
    /// retained message on the same topic, because a transaction can change a key only once.
    pub(super) fn publish(&mut self, shared: &mut Shared) {
        let mut batch = Batch::default();
        let mut operations = Vec::new();
        let mut retained = BTreeSet::new();
        let received = || self.inbound.received.clone();
        for waiting in self.inbound.iter().take(if self.inbound.singly > 0 { 1 } else { BATCH_MAX })
        {
            match waiting {
                QueuedPacket::Publish(content, _)
                    if content.meta.retain && !retained.insert(&content.topic) =>
                {
                    break;
                }
                QueuedPacket::Publish(content, id) => {
                    let qos = content.meta.qos;
                    let is_new = match id.filter(|_| qos == QoS::ExactlyOnce) {
                        Some(id) => batch.received.get_or_insert_with(received).insert(id),
                        None => true,
                    };
                    if is_new {
                        content.publish(shared.mirror.prefix(), shared.clock.time, &mut operations);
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
        self.send_batch(batch, operations, shared);
    }

    /// Adds the session's progress to the transaction if the progress has changed. Then sends the transaction, unless
    /// it is empty.
    pub(super) fn send_batch(
        &mut self,
        batch: Batch,
        mut operations: Vec<Operation>,
        shared: &mut Shared,
    ) {
        let is_due = self.outbound.store_at().is_some_and(|at| at <= shared.clock.now);
        let needs_storing = is_due || batch.received.is_some();
        if self.outbound.is_stored() && needs_storing {
            let received = batch.received.as_ref().unwrap_or(&self.inbound.received);
            operations.push(self.put_progress(received.iter().copied().collect(), shared));
        }
        if operations.is_empty() {
            return self.published(batch, shared);
        }
        self.change(Pending::Batch(batch), operations, false, shared);
    }

    pub(super) fn published(&mut self, batch: Batch, shared: &mut Shared) {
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
        shared: &mut Shared,
    ) {
        self.inbound.pop(count);
        for answer in answers {
            self.link.send(answer, shared);
        }
        shared.effects.push(Effect::Resume(self.link.id));
    }

    /// Handles a batch that the store refused. To find the refused message, the messages are resent one at a time.
    pub(super) fn refused(&mut self, batch: &Batch, why: Failure, shared: &mut Shared) {
        let (dropped, reason_code, text) = match why {
            Failure::Denied => (Dropped::Denied, PublishAckReason::NotAuthorized, None),
            Failure::Invalid(why) => {
                (Dropped::Invalid, PublishAckReason::ImplementationSpecificError, Some(why))
            }
            _ => (Dropped::Full, PublishAckReason::QuotaExceeded, None),
        };
        // The store is full, but MQTT 3 has no way to refuse a message. Close the connection instead, so that the
        // device keeps the message and sends it again later.
        if dropped == Dropped::Full && self.link.version == Version::V3 {
            shared.counts.note_dropped(dropped, self.inbound.clear());
            return self.close(None, shared);
        }
        match self.inbound.front() {
            _ if batch.count > 1 => self.inbound.singly = batch.count,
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
