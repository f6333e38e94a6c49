//! Chooses the next message to send to a device.
//!
//! Messages come from three sources: the queue that the feed fills, the message log, and the retained messages. Each
//! source is delivered in order. Retained messages are sent when the queue and the log have reached the revision of
//! the SUBSCRIBE that requested them.

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::sync::Arc;

use quorate_protocol::command::{Operation, Range};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::admission::limits::devices::UNSENT_BYTES_MAX;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{Packet, PublishAck2, PublishAck2Reason};

use super::delivery::{SendOutcome, packet_of, release};
use super::link::{Link, packet_bytes};
use super::queue::Queue;
use super::retained::{self, Retained};
use super::window::{Awaits, IN_FLIGHT_MAX, MessageOrigin, Window};
use crate::core::account::{Charge, Charged};
use crate::core::io::{Failure, Reply};
use crate::core::log::{Found, Search};
use crate::core::message::Message;
use crate::core::mirror::MqttSession;
use crate::core::records::{self, Progress, Sent, SessionPart};
use crate::core::shared::{BrokerState, before};
use crate::core::subscriptions::{DeliveryTerms, Subscription, Subscriptions};
use crate::core::work::{ITEM_NS, LOOKUP_NS, Work};

/// The delay before the session's new position in the message log is stored. If the gateway crashes, the messages
/// acknowledged during the delay are delivered again.
const STORE_DELAY: Millis = Millis(250);

/// The maximum size of the packets that wait for the progress to be stored.
const HELD_BYTES_MAX: usize = 256 << 10;

/// The maximum number of retired subscriptions that one transaction deletes.
const RETIRED_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Outbound {
    pub(super) subscriptions: Subscriptions,
    pub(super) retained: Retained,
    own: u64,
    /// Messages from the feed that might be for this session. Each message is checked against the subscriptions when it
    /// reaches the front of the queue.
    pub(super) queue: Queue,
    pub(super) window: Window,
    /// The time at which to store the progress next.
    pub(super) store_at: Option<Moment>,
    /// The state for reading the message log, or `None` if the session ends with its connection.
    log: Option<Box<Reader>>,
}

/// A stored session's state for reading the message log.
#[derive(Debug, Default)]
struct Reader {
    /// All messages up to this number have been sent, or are not for this session.
    scanned: u64,
    search: Search,
    /// Whether the search has reached the end of the log. The inbox then reports the session's next message.
    is_drained: bool,
    /// The number of upcoming messages that get the DUP flag, because an earlier connection may have sent them. Only
    /// messages numbered up to `dups_through` get the flag.
    dups_left: usize,
    dups_through: u64,
    /// `subscribed_at` is the revision of the last SUBSCRIBE. The device has received all retained messages for the
    /// SUBSCRIBEs up to revision `retained_through`.
    subscribed_at: Revision,
    retained_through: Revision,
    /// The packets that cannot be sent until the progress is stored. The first is a QoS 2 PUBLISH or a PUBREL, and all
    /// later packets wait behind it.
    held: VecDeque<Packet>,
    held_bytes: usize,
    /// The position that the transaction in flight stores, and the number of held packets that wait for it.
    storing: Option<(u64, usize)>,
}

impl Outbound {
    pub(super) fn new(link: &Link, receive_max: Option<NonZeroU16>, shared: &BrokerState) -> Self {
        let account = &shared.accounts.all[&link.account];
        Self {
            subscriptions: Subscriptions::default(),
            retained: Retained::new(account.retained_memory.clone()),
            own: link.own,
            queue: Queue::new(Charge::new(shared.mirror.memory(), &account.memory)),
            window: Window::new(receive_max),
            store_at: None,
            log: None,
        }
    }

    /// Resumes a stored session, using the session's state at `generation`, the revision of the CONNECT.
    pub(super) fn resume(
        &mut self,
        session: &MqttSession,
        generation: Revision,
        shared: &BrokerState,
    ) {
        shared.work.spend(session.subscriptions.len() as u64 * 2 * LOOKUP_NS);
        let Progress { position, retained_through, sent, .. } =
            session.progress.clone().unwrap_or_default();
        self.subscriptions = session.subscriptions.clone();
        let retired = session.subscriptions.retired().map(|it| (it, Some(it.1.made_at)));
        for ((filter, it), until) in
            retired.chain(session.subscriptions.iter().map(|it| (it, None)))
        {
            if it.sends_retained && it.made_at > retained_through {
                self.retained.push(
                    filter.clone(),
                    *it,
                    (generation, until),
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
        self.window.resume(&sent, &session.unconfirmed);
        self.store_soon_if_retired(shared);
    }

    pub(super) fn is_stored(&self) -> bool {
        self.log.is_some()
    }

    pub(super) fn queued_bytes(&self) -> usize {
        self.queue.bytes() + self.log.as_ref().map_or(0, |log| log.held_bytes)
    }

    pub(super) fn retry_at(&self) -> Option<Moment> {
        self.retained.retry_at
    }

    pub(super) fn subscribe(&mut self, filter: Arc<str>, subscription: Subscription, prefix: &str) {
        if subscription.sends_retained {
            self.retained.push(filter.clone(), subscription, (subscription.made_at, None), prefix);
        }
        if let Some(log) = &mut self.log {
            log.subscribed_at = subscription.made_at;
            log.search = Search::default();
        }
        self.subscriptions.insert(filter, subscription);
    }

    /// Returns the subscription that must be retired if this filter stops selecting messages from the log.
    pub(super) fn retirement_of(&self, filter: &str) -> Option<Subscription> {
        let log = self.log.as_ref().filter(|_| self.subscriptions.has_filter(filter))?;
        let old = self.subscriptions.get(filter).filter(|old| old.uses_log())?;
        let sends_retained = old.sends_retained && old.made_at > log.retained_through;
        Some(Subscription { continues: Some(old.since()), sends_retained, ..*old })
    }

    /// Ends a subscription at revision `at`. The session still gets the logged messages up to that revision.
    pub(super) fn unsubscribe(&mut self, filter: &Arc<str>, at: Revision, shared: &BrokerState) {
        if let Some(retired) = self.retirement_of(filter) {
            self.subscriptions
                .insert_retired(filter.clone(), Subscription { made_at: at, ..retired });
            self.store_soon(shared);
            if let Some(log) = &mut self.log {
                log.subscribed_at = at;
            }
        }
        self.subscriptions.remove(filter);
    }

    /// Queues a message from the feed. While a SUBSCRIBE is in flight, every offered message is queued, because it is
    /// not yet known which messages the new subscriptions cover.
    pub(super) fn offer(&mut self, entry: Arc<Charged>, is_subscribing: bool, work: &Work) {
        let is_certain = self.is_stored() && !is_subscribing;
        if !is_certain || self.terms_from_feed(&entry.message, work).is_some() {
            self.queue.push(entry);
        }
    }

    pub(super) fn offer_logged(&mut self, number: u64) {
        if let Some(log) = self.log.as_mut().filter(|log| log.is_drained && log.scanned < number) {
            log.scanned = number - 1;
            log.is_drained = false;
        }
    }

    /// Handles the loss of offers. The session's position must not pass the logged messages among them.
    pub(super) fn miss_offers(&mut self) {
        if let Some(log) = &mut self.log {
            log.is_drained = false;
        }
    }

    pub(super) fn take_page(&mut self, outcome: Result<Reply, Failure>, shared: &BrokerState) {
        self.retained.take_page(outcome, shared.mirror.prefix());
    }

    /// Returns the delivery options for a message from the feed, or `None` if the message is not for this session or is
    /// delivered through the log.
    fn terms_from_feed(&self, message: &Message, work: &Work) -> Option<DeliveryTerms> {
        let terms = self.subscriptions.terms(message, self.own, work)?;
        (!self.is_stored() || terms.qos == QoS::AtMostOnce).then_some(terms)
    }

    /// Returns whether the feed can bring this session messages that the broker is not allowed to drop.
    pub(super) fn relies_on_feed(&self) -> bool {
        !self.is_stored() && self.subscriptions.iter().any(|(_, it)| it.qos != QoS::AtMostOnce)
    }

    /// Returns whether the queue is non-empty and holds only QoS 0 messages, which the broker is allowed to drop.
    pub(super) fn waits_with_qos_0(&self) -> bool {
        let has_qos_0 = |it: &Arc<Charged>| it.message.content.meta.qos == QoS::AtMostOnce;
        self.queue.front().is_some() && (!self.relies_on_feed() || self.queue.iter().all(has_qos_0))
    }

    /// Discards all pending output, because the socket is closed.
    pub(super) fn discard(&mut self, work: &Work) {
        self.queue.clear(work);
        self.retained.discard();
        if let Some(log) = &mut self.log {
            log.held = VecDeque::new();
            log.held_bytes = 0;
        }
    }

    /// Sends as many messages as the window, the socket and the turn allow.
    pub(super) fn pump(&mut self, link: &mut Link, shared: &mut BrokerState) {
        self.retained.retry_at = None;
        let has_log_work = self.log.as_ref().is_some_and(|log| !log.is_drained);
        let has_retained = self.retained.barrier().is_some() || self.window.has_unconfirmed();
        let has_work = has_log_work || has_retained || self.queue.front().is_some();
        if !has_work || link.permissions(shared).is_none() {
            return;
        }
        while link.is_open() && link.unsent_bytes() < UNSENT_BYTES_MAX && self.has_room_to_hold() {
            shared.work.spend(2 * LOOKUP_NS);
            let barrier = self.retained.barrier();
            let from_feed = self.step_feed(barrier, link, shared);
            let from_log = self.step_log(barrier, link, shared);
            let retained = match (from_feed, from_log, barrier) {
                (SendOutcome::Empty, SendOutcome::Empty, Some(barrier)) => {
                    self.step_retained(barrier, link, shared)
                }
                (_, _, None) => self.step_unconfirmed(link, shared),
                _ => SendOutcome::Blocked,
            };
            if ![from_feed, from_log, retained].contains(&SendOutcome::Done) {
                return;
            }
            if shared.work.is_turn_over() {
                return link.wake(shared);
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
        shared: &mut BrokerState,
    ) -> SendOutcome {
        let is_due = |it: &&Arc<Charged>| is_before(&it.message, barrier);
        let Some(entry) = self.queue.front().filter(is_due) else { return SendOutcome::Empty };
        if let Some(terms) = self.terms_from_feed(&entry.message, &shared.work) {
            if terms.qos != QoS::AtMostOnce && !self.window.can_send(MessageOrigin::Other) {
                return SendOutcome::Blocked;
            }
            let message = (&entry.message, Some(entry));
            if let Some(publish) = packet_of(message, terms, link, shared) {
                self.send(publish, MessageOrigin::Other, link, shared);
            }
        }
        self.queue.pop();
        self.store_soon_if_retired(shared);
        SendOutcome::Done
    }

    fn step_log(
        &mut self,
        barrier: Option<Revision>,
        link: &mut Link,
        shared: &mut BrokerState,
    ) -> SendOutcome {
        // Retained messages must not overtake a logged message whose offer is still in the inbox.
        let must_search = |log: &&mut Box<Reader>| !log.is_drained || barrier.is_some();
        let Some(log) = self.log.as_mut().filter(must_search) else { return SendOutcome::Empty };
        let resumed = self.window.first_resumed();
        let reader = (&self.subscriptions, self.own);
        let next = match log.search.next(&shared.mirror.log, reader, log.scanned, &shared.work) {
            Found::Message(number) => Some(number),
            Found::Nothing => None,
            Found::Unfinished => return SendOutcome::Done,
        };
        let next = next.into_iter().chain(resumed.map(|(number, _)| number)).min();
        log.is_drained = next.is_none();
        let Some(number) = next else {
            log.scanned = log.scanned.max(shared.mirror.log.last());
            return SendOutcome::Empty;
        };
        log.scanned = number - 1;
        let message = shared.mirror.log.get(number).cloned();
        if message.as_ref().is_some_and(|message| !is_before(message, barrier)) {
            return SendOutcome::Empty;
        }
        if !self.window.can_send(MessageOrigin::Log(number)) {
            return SendOutcome::Blocked;
        }
        log.scanned = number;
        let resumed = resumed.filter(|(first, _)| *first == number).map(|(_, sent)| sent);
        let publish = message.and_then(|message| {
            let terms = self.subscriptions.terms(&message, self.own, &shared.work);
            let mut terms = terms.filter(|it| it.qos != QoS::AtMostOnce)?;
            match resumed {
                Some(Sent { is_received: true, .. }) => return None,
                Some(_) => terms.qos = QoS::ExactlyOnce,
                None => {}
            }
            packet_of((&message, None), terms, link, shared)
        });
        match (publish, resumed) {
            (Some(mut publish), _) => {
                let may_have_been_sent = log.dups_left > 0 && number <= log.dups_through;
                publish.dup = resumed.is_some() || may_have_been_sent;
                log.dups_left = log.dups_left.saturating_sub(1);
                self.send(publish, MessageOrigin::Log(number), link, shared);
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
        shared: &mut BrokerState,
    ) -> SendOutcome {
        let is_routed = !self.is_stored() || shared.mirror.is_routed_through(barrier);
        if !is_routed || shared.offered_through(&link.account) < barrier {
            link.wait(shared);
            return SendOutcome::Blocked;
        }
        if self.retained.is_exhausted() {
            self.retained.finish();
            self.store_soon(shared);
            return SendOutcome::Done;
        }
        let Some((message, subscription)) = self.retained.front() else {
            return self.retained.read(link, shared);
        };
        // Wait for the mirror to reach the message. After a compaction, a retained message can be newer than the
        // mirror, and the known permissions might then be outdated.
        if message.place.revision > shared.mirror.revision() {
            link.wait(shared);
            return SendOutcome::Blocked;
        }
        let qos = subscription.qos.min(message.content.meta.qos);
        let fingerprint = retained::fingerprint(message);
        let source = MessageOrigin::Retained(fingerprint);
        if qos != QoS::AtMostOnce && !self.window.can_send(source) {
            return SendOutcome::Blocked;
        }
        let terms = DeliveryTerms { qos, retain: true, ids: subscription.id.into_iter().collect() };
        if let Some(mut publish) = packet_of((message, None), terms, link, shared) {
            publish.dup = qos == QoS::ExactlyOnce && self.window.is_unconfirmed(fingerprint);
            self.send(publish, source, link, shared);
        }
        self.retained.pop();
        SendOutcome::Done
    }

    /// Releases the id of a retained QoS 2 message from an earlier connection, if the message could not be sent again
    /// because its topic has changed. The device may still hold the id.
    fn step_unconfirmed(&mut self, link: &mut Link, shared: &mut BrokerState) -> SendOutcome {
        if !self.window.can_send(MessageOrigin::Other) {
            return SendOutcome::Blocked;
        }
        let Some(id) = self.window.release_unconfirmed() else { return SendOutcome::Empty };
        self.send_after_storing(release(id), link, shared);
        SendOutcome::Done
    }

    fn send(
        &mut self,
        mut publish: Publish,
        source: MessageOrigin,
        link: &mut Link,
        shared: &mut BrokerState,
    ) {
        let qos = publish.qos;
        publish.packet_id = (qos != QoS::AtMostOnce).then(|| self.window.send(source, qos));
        let packet = Packet::Publish(Box::new(publish));
        let is_behind_others = self.log.as_ref().is_some_and(|log| !log.held.is_empty());
        if qos == QoS::ExactlyOnce || is_behind_others {
            self.send_after_storing(packet, link, shared);
        } else {
            link.send(packet, shared);
        }
    }

    /// Sends a packet once the current progress has been stored. Only a stored session has to wait.
    fn send_after_storing(&mut self, packet: Packet, link: &mut Link, shared: &mut BrokerState) {
        let Some(log) = &mut self.log else { return link.send(packet, shared) };
        log.held_bytes += packet_bytes(&packet);
        log.held.push_back(packet);
        self.store_at = Some(shared.clock.now);
    }

    fn store_soon(&mut self, shared: &BrokerState) {
        if self.is_stored() {
            self.store_at.get_or_insert(shared.clock.now + STORE_DELAY);
        }
    }

    /// Schedules an attempt to delete the retired subscriptions, if there are any.
    fn store_soon_if_retired(&mut self, shared: &BrokerState) {
        if self.subscriptions.retired().next().is_some() {
            self.store_soon(shared);
        }
    }

    /// Handles a PUBACK, PUBREC or PUBCOMP. An acknowledgement that does not match the state of its message is ignored.
    pub(super) fn acknowledged(
        &mut self,
        packet: &Packet,
        link: &mut Link,
        shared: &mut BrokerState,
    ) {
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

    /// Adds the operations that store the progress, with `received` as the ids of inbound QoS 2 messages. They must be
    /// part of the next transaction.
    pub(super) fn store_progress(
        &mut self,
        received: Vec<NonZeroU16>,
        operations: &mut Vec<Operation>,
        link: &Link,
        shared: &mut BrokerState,
    ) {
        self.store_at = None;
        let Some(log) = &mut self.log else { return };
        let has_all_offers = shared.accounts.of(&link.account).oldest_offer().is_none();
        if log.is_drained && has_all_offers {
            log.scanned = log.scanned.max(shared.mirror.log.last());
        }
        let position = self.window.first_open().map_or(log.scanned, |first| first - 1);
        if self.retained.barrier().is_none() && !self.window.has_retained() {
            log.retained_through = log.subscribed_at;
        }
        log.storing = Some((position, log.held.len()));
        let sent = self.window.sent(position);
        let progress =
            Progress { position, retained_through: log.retained_through, sent, received };
        operations.push(records::put(link.session.key(&SessionPart::Progress), &progress));
        let unconfirmed = self.window.unconfirmed();
        if !unconfirmed.is_empty() {
            operations
                .push(records::put(link.session.key(&SessionPart::Unconfirmed), &unconfirmed));
        }
        self.delete_retired(position, operations, link, shared);
    }

    /// Deletes the retired subscriptions whose messages all lie at or before `position`, and have also left the inbox
    /// and the queue. Without its subscription, such a message could match one of QoS 0, and be sent a second time.
    fn delete_retired(
        &mut self,
        position: u64,
        operations: &mut Vec<Operation>,
        link: &Link,
        shared: &mut BrokerState,
    ) {
        let mirror = &shared.mirror;
        let retained_through = self.log.as_ref().map_or(Revision(0), |log| log.retained_through);
        let next = mirror.log.after(position).map(|(_, message)| message.place.revision);
        let queued = self.queue.front().map(|it| before(it.message.place.revision));
        let fed_through = queued.unwrap_or_else(|| shared.offered_through(&link.account));
        let finished = self.subscriptions.retired().filter(|(_, it)| {
            shared.work.spend(LOOKUP_NS / 8);
            let has_retained = it.sends_retained && it.made_at > retained_through;
            let has_logged = next.is_some_and(|next| next <= it.made_at);
            let has_passed = mirror.is_routed_through(it.made_at) && it.made_at <= fed_through;
            has_passed && !has_logged && !has_retained
        });
        let finished = finished.map(|(filter, it)| (filter.clone(), it.since()));
        for (filter, since) in finished.take(RETIRED_MAX).collect::<Vec<_>>() {
            shared.work.spend(2 * ITEM_NS);
            let key = link.session.key(&SessionPart::Retired(since, &filter));
            operations.push(records::delete(Range::Key(key)));
            self.subscriptions.remove_retired(&filter, since);
            let is_used = self.subscriptions.has_filter(&filter);
            shared.accounts.set_filter(&link.account, link.id, &filter, is_used);
        }
        // If a message is in flight or queued, its acknowledgement or its departure causes the next attempt.
        let is_in_flight = self.window.first_open().is_some() || self.window.has_retained();
        if !is_in_flight && queued.is_none() {
            self.store_soon_if_retired(shared);
        }
    }

    /// Handles the end of a transaction, which may have stored the progress.
    pub(super) fn stored(&mut self, is_committed: bool, link: &mut Link, shared: &mut BrokerState) {
        let Some(log) = &mut self.log else { return };
        let Some((position, count)) = log.storing.take() else { return };
        if !is_committed {
            self.store_at = Some(shared.clock.now);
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
