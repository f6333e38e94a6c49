//! Chooses the next message to send to a device.
//!
//! Messages come from three sources: the queue that the feed fills, the message log, and the retained messages. Each
//! source is delivered in order. Retained messages are sent when the other two sources have reached the revision of the
//! SUBSCRIBE that requested them.

use std::collections::VecDeque;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use quorate_protocol::command::Range;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::budget::{Budget, Held};
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{Packet, PublishAck2, PublishAck2Reason, PublishProperties};

use super::link::{Link, UNSENT_BYTES_MAX, packet_bytes};
use super::retained::{self, Retained};
use super::window::{Awaits, IN_FLIGHT_MAX, Window};
use crate::codec;
use crate::core::counts::Dropped;
use crate::core::io::{Failure, Reply, Version};
use crate::core::message::{Message, Properties};
use crate::core::mirror::MqttSession;
use crate::core::records::{Progress, Sent};
use crate::core::shared::Shared;
use crate::core::subscriptions::{DeliveryTerms, Subscription, Subscriptions};
use crate::core::topic;

/// The delay before the session's new position in the message log is stored. If the gateway crashes, the messages
/// acknowledged during the delay are delivered again.
const STORE_DELAY: Millis = Millis(250);

/// The maximum size of the packets that wait for the progress to be stored.
const HELD_BYTES_MAX: usize = 256 << 10;

/// The approximate memory used by one queue entry.
const QUEUED_BYTES: usize = 16;

#[derive(Debug)]
pub(super) struct Outbound {
    pub(super) subscriptions: Subscriptions,
    pub(super) retained: Retained,
    own: u64,
    /// Messages from the feed that might be for this session. Each message is checked against the subscriptions when it
    /// reaches the front of the queue.
    queue: VecDeque<Arc<Message>>,
    queue_bytes: usize,
    queue_held: Held,
    window: Window,
    /// The state for reading the message log, or `None` if the session ends with its connection.
    log: Option<Box<Reader>>,
}

/// A stored session's state for reading the message log.
#[derive(Debug, Default)]
struct Reader {
    /// All messages up to this number have been sent, or are not for this session.
    scanned: u64,
    /// Whether all messages currently in the log have been sent, or are not for this session.
    is_drained: bool,
    /// The number of upcoming messages that get the DUP flag, because an earlier connection may have sent them. Only
    /// messages numbered up to `dups_through` get the flag.
    dups_left: usize,
    dups_through: u64,
    /// `subscribed_at` is the revision of the last SUBSCRIBE. The device has received all retained messages for the
    /// SUBSCRIBEs up to revision `retained_through`.
    subscribed_at: Revision,
    retained_through: Revision,
    /// The time at which to store the progress next.
    store_at: Option<Moment>,
    /// The packets that cannot be sent until the progress is stored. The first is a QoS 2 PUBLISH or a PUBREL, and all
    /// later packets wait behind it.
    held: VecDeque<Packet>,
    held_bytes: usize,
    /// The position that the transaction in flight stores, and the number of held packets that wait for it.
    storing: Option<(u64, usize)>,
}

/// The result of trying to send the next message from one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendOutcome {
    Done,
    /// The source has a message that cannot be sent yet.
    Blocked,
    /// The source has no message to send before the pending retained messages, or no message at all.
    Empty,
}

impl Outbound {
    pub(super) fn new(link: &Link, receive_max: Option<NonZeroU16>, shared: &Shared) -> Self {
        let budget = shared
            .retained_budgets
            .get(link.who.account(), || Budget::new(retained::USER_BYTES_MAX));
        Self {
            subscriptions: Subscriptions::default(),
            retained: Retained::new(budget),
            own: link.own,
            queue: VecDeque::new(),
            queue_bytes: 0,
            queue_held: shared.mirror.memory().hold(0),
            window: Window::new(receive_max),
            log: None,
        }
    }

    /// Resumes a stored session, using the session's state at `generation`, the revision of the CONNECT. Returns the
    /// packets to send.
    pub(super) fn resume(
        &mut self,
        session: &MqttSession,
        generation: Revision,
        shared: &Shared,
    ) -> Vec<Packet> {
        let Progress { position, retained_through, sent, .. } =
            session.progress.clone().unwrap_or_default();
        self.subscriptions = session.subscriptions.clone();
        for (filter, subscription) in session.subscriptions.iter() {
            if subscription.sends_retained && subscription.made_at > retained_through {
                self.retained.push(
                    filter.clone(),
                    *subscription,
                    generation,
                    shared.mirror.prefix(),
                );
            }
        }
        self.log = Some(Box::new(Reader {
            scanned: position,
            dups_left: IN_FLIGHT_MAX,
            dups_through: shared.mirror.log.last(),
            subscribed_at: generation,
            retained_through,
            ..Reader::default()
        }));
        self.window.resume(&sent).into_iter().map(release).collect()
    }

    pub(super) fn is_stored(&self) -> bool {
        self.log.is_some()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queue_bytes + self.log.as_ref().map_or(0, |log| log.held_bytes)
    }

    pub(super) fn store_at(&self) -> Option<Moment> {
        self.log.as_ref()?.store_at
    }

    pub(super) fn retry_at(&self) -> Option<Moment> {
        self.retained.retry_at
    }

    pub(super) fn subscribe(&mut self, filter: Arc<str>, subscription: Subscription, prefix: &str) {
        if subscription.sends_retained {
            self.retained.push(filter.clone(), subscription, subscription.made_at, prefix);
        }
        if let Some(log) = &mut self.log {
            log.subscribed_at = subscription.made_at;
        }
        self.subscriptions.insert(filter, subscription);
    }

    /// Queues a message from the feed. While a SUBSCRIBE is in flight, every offered message is queued, because it is
    /// not yet known which messages the new subscriptions cover.
    pub(super) fn offer(&mut self, message: &Arc<Message>, is_subscribing: bool) {
        if self.is_stored() && !is_subscribing && self.terms_from_feed(message).is_none() {
            return;
        }
        self.queue_bytes += message.content.bytes();
        self.queue.push_back(message.clone());
        let _ = self.queue_held.grow_to(self.queue.len() * QUEUED_BYTES);
    }

    pub(super) fn offer_logged(&mut self, number: u64) {
        if let Some(log) = self.log.as_mut().filter(|log| log.is_drained) {
            log.scanned = number - 1;
            log.is_drained = false;
        }
    }

    pub(super) fn take_page(&mut self, outcome: Result<Reply, Failure>, shared: &Shared) {
        self.retained.take_page(outcome, shared.mirror.prefix());
    }

    /// Returns the delivery options for a message from the feed, or `None` if the message is not for this session or is
    /// delivered through the log.
    fn terms_from_feed(&self, message: &Message) -> Option<DeliveryTerms> {
        let terms = self.subscriptions.terms(message, self.own)?;
        (!self.is_stored() || terms.qos == QoS::AtMostOnce).then_some(terms)
    }

    /// Returns whether the queue is non-empty and holds only QoS 0 messages, which the broker is allowed to drop.
    pub(super) fn waits_with_qos_0(&self) -> bool {
        let may_be_lost = |message: &Arc<Message>| {
            self.terms_from_feed(message).is_none_or(|it| it.qos == QoS::AtMostOnce)
        };
        !self.queue.is_empty() && self.queue.iter().all(may_be_lost)
    }

    /// Discards all pending output, because the socket is closed.
    pub(super) fn discard(&mut self) {
        self.clear_queue();
        self.retained.discard();
        if let Some(log) = &mut self.log {
            log.held = VecDeque::new();
            log.held_bytes = 0;
        }
    }

    /// Empties the queue, and returns the number of dropped messages.
    pub(super) fn clear_queue(&mut self) -> usize {
        self.queue_bytes = 0;
        self.queue_held.release();
        std::mem::take(&mut self.queue).len()
    }

    /// Sends as many messages as the window and the socket allow.
    pub(super) fn pump(&mut self, link: &mut Link, shared: &mut Shared) {
        self.retained.retry_at = None;
        let has_log_work = self.log.as_ref().is_some_and(|log| !log.is_drained);
        let has_work = has_log_work || !self.queue.is_empty() || self.retained.barrier().is_some();
        if !has_work || link.rights(shared).is_none() {
            return;
        }
        while link.is_open() && link.unsent_bytes() < UNSENT_BYTES_MAX && self.has_room_to_hold() {
            let barrier = self.retained.barrier();
            let from_feed = self.step_feed(barrier, link, shared);
            let from_log = self.step_log(barrier, link, shared);
            let step = match (from_feed, from_log, barrier) {
                (SendOutcome::Done, _, _) | (_, SendOutcome::Done, _) => SendOutcome::Done,
                (SendOutcome::Empty, SendOutcome::Empty, Some(barrier)) => {
                    self.step_retained(barrier, link, shared)
                }
                _ => SendOutcome::Blocked,
            };
            if step != SendOutcome::Done {
                return;
            }
        }
    }

    fn has_room_to_hold(&self) -> bool {
        self.log
            .as_ref()
            .is_none_or(|log| log.held_bytes < HELD_BYTES_MAX && log.held.len() < 4 * IN_FLIGHT_MAX)
    }

    fn step_feed(
        &mut self,
        barrier: Option<Revision>,
        link: &mut Link,
        shared: &mut Shared,
    ) -> SendOutcome {
        let Some(message) = self.queue.front().filter(|it| is_before(it, barrier)).cloned() else {
            return SendOutcome::Empty;
        };
        if let Some(terms) = self.terms_from_feed(&message) {
            if terms.qos != QoS::AtMostOnce && !self.window.has_room() {
                return SendOutcome::Blocked;
            }
            if let Some(publish) = packet_of(&message, terms, link, shared) {
                self.send(publish, None, link, shared);
            }
        }
        self.queue.pop_front();
        self.queue_bytes -= message.content.bytes();
        if self.queue.is_empty() {
            self.queue_held.release();
            self.queue.shrink_to(64);
        }
        SendOutcome::Done
    }

    fn step_log(
        &mut self,
        barrier: Option<Revision>,
        link: &mut Link,
        shared: &mut Shared,
    ) -> SendOutcome {
        let Some(log) = self.log.as_mut().filter(|log| !log.is_drained) else {
            return SendOutcome::Empty;
        };
        let resumed = self.window.first_resumed();
        let next = shared.mirror.log.next_for(&self.subscriptions, self.own, log.scanned);
        let Some(number) = next.into_iter().chain(resumed.map(|(number, _)| number)).min() else {
            log.is_drained = true;
            return SendOutcome::Empty;
        };
        log.scanned = number - 1;
        let message = shared.mirror.log.get(number).cloned();
        if message.as_ref().is_some_and(|message| !is_before(message, barrier)) {
            return SendOutcome::Empty;
        }
        if !self.window.has_room() || !self.window.is_id_free(number) {
            return SendOutcome::Blocked;
        }
        log.scanned = number;
        let resumed = resumed.filter(|(first, _)| *first == number).map(|(_, sent)| sent);
        let publish = message.and_then(|message| {
            let terms = self
                .subscriptions
                .terms(&message, self.own)
                .filter(|it| it.qos != QoS::AtMostOnce)?;
            match resumed {
                Some(Sent { is_received: true, .. }) => None,
                Some(_) => packet_of(
                    &message,
                    DeliveryTerms { qos: QoS::ExactlyOnce, ..terms },
                    link,
                    shared,
                ),
                None => packet_of(&message, terms, link, shared),
            }
        });
        match (publish, resumed) {
            (Some(mut publish), _) => {
                let may_have_been_sent = log.dups_left > 0 && number <= log.dups_through;
                publish.dup = resumed.is_some() || may_have_been_sent;
                log.dups_left = log.dups_left.saturating_sub(1);
                self.send(publish, Some(number), link, shared);
            }
            // An earlier connection may have delivered this QoS 2 message, so send a PUBREL for its id. Otherwise the
            // device would treat the next message with that id as a duplicate.
            (None, Some(_)) => {
                let id = self.window.release(number);
                self.send_after_storing(release(id), link, shared);
            }
            (None, None) => self.store_soon(shared),
        }
        SendOutcome::Done
    }

    fn step_retained(
        &mut self,
        barrier: Revision,
        link: &mut Link,
        shared: &mut Shared,
    ) -> SendOutcome {
        let mirror = &shared.mirror;
        let is_due = if self.is_stored() {
            mirror.is_routed_through(barrier)
        } else {
            mirror.revision() >= barrier
        };
        if !is_due {
            shared.awaiting_feed.insert(link.id);
            return SendOutcome::Blocked;
        }
        if self.retained.is_exhausted() {
            self.retained.finish();
            self.store_soon(shared);
            return SendOutcome::Done;
        }
        let Some((message, subscription)) = self.retained.front() else {
            self.retained.read(link.id, shared);
            return SendOutcome::Blocked;
        };
        // Wait for the mirror to reach the message. After a compaction, a retained message can be newer than the
        // mirror, and the known permissions might then be outdated.
        if message.place.revision > shared.mirror.revision() {
            shared.awaiting_feed.insert(link.id);
            return SendOutcome::Blocked;
        }
        let qos = subscription.qos.min(message.content.meta.qos);
        if qos != QoS::AtMostOnce && !self.window.has_room() {
            return SendOutcome::Blocked;
        }
        let terms = DeliveryTerms { qos, retain: true, ids: subscription.id.into_iter().collect() };
        if let Some(publish) = packet_of(message, terms, link, shared) {
            self.send(publish, None, link, shared);
        }
        self.retained.pop();
        SendOutcome::Done
    }

    fn send(
        &mut self,
        mut publish: Publish,
        number: Option<u64>,
        link: &mut Link,
        shared: &mut Shared,
    ) {
        let qos = publish.qos;
        publish.packet_id = (qos != QoS::AtMostOnce).then(|| self.window.send(number, qos));
        let packet = Packet::Publish(Box::new(publish));
        let is_behind_others = self.log.as_ref().is_some_and(|log| !log.held.is_empty());
        if qos == QoS::ExactlyOnce || is_behind_others {
            self.send_after_storing(packet, link, shared);
        } else {
            link.send(packet, shared);
        }
    }

    /// Sends a packet once the current progress has been stored. Only a stored session has to wait.
    fn send_after_storing(&mut self, packet: Packet, link: &mut Link, shared: &mut Shared) {
        let Some(log) = &mut self.log else { return link.send(packet, shared) };
        log.held_bytes += packet_bytes(&packet);
        log.held.push_back(packet);
        log.store_at = Some(shared.clock.now);
    }

    fn store_soon(&mut self, shared: &Shared) {
        if let Some(log) = &mut self.log {
            log.store_at.get_or_insert(shared.clock.now + STORE_DELAY);
        }
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP. An acknowledgement that does not match the state of its message is ignored.
    pub(super) fn acknowledged(&mut self, packet: &Packet, link: &mut Link, shared: &mut Shared) {
        let (id, kind, is_refusal) = match packet {
            Packet::PublishAck(ack) => (ack.packet_id, Awaits::Ack, false),
            Packet::PublishReceived(ack) => {
                (ack.packet_id, Awaits::Received, ack.reason_code as u8 >= 0x80)
            }
            Packet::PublishComplete(ack) => (ack.packet_id, Awaits::Complete, false),
            _ => return,
        };
        let wants_release = kind == Awaits::Received && !is_refusal;
        match self.window.awaits(id) {
            Some(awaits) if awaits != kind => {}
            Some(_) if wants_release => {
                self.window.advance(id, Awaits::Complete);
                self.send_after_storing(release(id), link, shared);
            }
            Some(_) => {
                self.window.advance(id, Awaits::Nothing);
                self.store_soon(shared);
            }
            None if wants_release => {
                let reason_code = PublishAck2Reason::PacketIdNotFound;
                link.send(
                    Packet::PublishRelease(PublishAck2 {
                        packet_id: id,
                        reason_code,
                        ..PublishAck2::default()
                    }),
                    shared,
                );
            }
            None => {}
        }
    }

    /// Returns the progress for the next transaction to store. The caller must add the ids of inbound QoS 2 messages.
    pub(super) fn begin_storing(&mut self, shared: &Shared) -> Progress {
        let log = self.log.as_mut().expect("only a stored session has a progress");
        let scanned =
            if log.is_drained { log.scanned.max(shared.mirror.log.last()) } else { log.scanned };
        let position = self.window.first_open().map_or(scanned, |first| first - 1);
        if self.retained.barrier().is_none() && !self.window.has_own() {
            log.retained_through = log.subscribed_at;
        }
        log.store_at = None;
        log.storing = Some((position, log.held.len()));
        let sent = self.window.sent(position);
        Progress { position, retained_through: log.retained_through, sent, received: Vec::new() }
    }

    /// Handles the end of a transaction, which may have stored the progress.
    pub(super) fn stored(&mut self, is_committed: bool, link: &mut Link, shared: &mut Shared) {
        let Some(log) = &mut self.log else { return };
        let Some((position, count)) = log.storing.take() else { return };
        if !is_committed {
            log.store_at = Some(shared.clock.now);
            return;
        }
        self.window.stored(position);
        for packet in log.held.drain(..count.min(log.held.len())) {
            log.held_bytes -= packet_bytes(&packet);
            link.send(packet, shared);
        }
    }
}

fn is_before(message: &Message, barrier: Option<Revision>) -> bool {
    barrier.is_none_or(|barrier| message.place.revision <= barrier)
}

fn release(id: NonZeroU16) -> Packet {
    Packet::PublishRelease(PublishAck2 { packet_id: id, ..PublishAck2::default() })
}

/// Builds the PUBLISH for a message, without a packet id. Returns `None` if the user has no permission to read the
/// message, or if the message has expired or is too large.
fn packet_of(
    message: &Arc<Message>,
    terms: DeliveryTerms,
    link: &Link,
    shared: &mut Shared,
) -> Option<Publish> {
    let content = &message.content;
    let key = || Range::Key(topic::key(shared.mirror.prefix(), &content.topic));
    if !link.is_allowed(|rights| rights.may_read(&key())) {
        return None;
    }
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
    let publish = Publish {
        dup: false,
        retain: terms.retain,
        qos: terms.qos,
        topic: content.topic.clone(),
        packet_id: None,
        payload: message.shared_payload(),
        properties,
    };
    if link.packet_bytes_max.is_some_and(|max| codec::publish_bytes(&publish) > max.get() as usize)
    {
        shared.counts.note_dropped(Dropped::TooLarge, 1);
        return None;
    }
    Some(publish)
}
