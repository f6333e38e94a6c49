//! A simulated MQTT client that follows the standard: it resends unacknowledged packets, and remembers the packet ids
//! of QoS 2 messages.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;

use bytes::Bytes;
use quorate_mqtt::core::Version;
use quorate_mqtt::core::records::NEVER;
use quorate_protocol::ids::Revision;
use quorate_protocol::seeded::SeededRng;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{
    Connect, ConnectAck, LastWill, Packet, PublishAck, PublishAck2, Subscribe, SubscriptionOptions,
    Unsubscribe,
};

use super::check::{Checks, Subscribed, name_of, will_name};
use super::plan::{FILTERS, Kind, RETAINED, TOPICS, Traits};
use crate::rng::RngExt;

pub(super) const KEEP_ALIVE_S: u16 = 4;

/// The number of packet ids that a device uses. It is small, so that ids are soon reused.
const IDS: u16 = 8;

pub(super) struct Device {
    number: usize,
    pub(super) traits: Traits,
    pub(super) socket: Option<u64>,
    /// Whether the device has received its CONNACK.
    pub(super) is_accepted: bool,
    pub(super) heard_ms: u64,
    pub(super) pinged_ms: u64,
    /// The packets to write.
    pub(super) output: Vec<Packet>,
    /// Whether the device has discarded its session. It requests a clean start until a broker confirms one.
    is_clean: bool,
    owes_status: bool,
    messages: u64,
    /// The published messages whose acknowledgement flow is incomplete, in order.
    unfinished: VecDeque<Outgoing>,
    /// The ids of received QoS 2 messages that have not been released yet.
    unreleased: BTreeSet<NonZeroU16>,
    /// The filter of the pending SUBSCRIBE or UNSUBSCRIBE, and the store's revision when it was sent.
    changing: Option<(&'static str, Revision)>,
}

struct Outgoing {
    publish: Publish,
    /// Whether the PUBREC for this message has arrived.
    is_received: bool,
}

impl Device {
    pub(super) fn new(number: usize, traits: Traits) -> Self {
        Self {
            number,
            traits,
            socket: None,
            is_accepted: false,
            heard_ms: 0,
            pinged_ms: 0,
            output: Vec::new(),
            is_clean: false,
            owes_status: false,
            messages: 0,
            unfinished: VecDeque::new(),
            unreleased: BTreeSet::new(),
            changing: None,
        }
    }

    /// The first packet on a new socket.
    pub(super) fn connect(&mut self, socket: u64, rng: &mut SeededRng) -> Connect {
        self.socket = Some(socket);
        self.changing = None;
        let (is_clean, expiry_s) = match self.traits.kind {
            Kind::Stored => (false, NEVER),
            Kind::Passing => (true, 0),
            Kind::Fickle => (rng.percent(30), rng.one_of(&[0, 1, 3])),
        };
        self.is_clean |= is_clean;
        let will = |qos| LastWill {
            qos,
            retain: true,
            topic: self.status_topic().into(),
            message: will_name(socket).into(),
            will_delay_interval_sec: Some(self.traits.will_delay_s),
            correlation_data: None,
            message_expiry_interval: None,
            content_type: None,
            user_properties: Vec::new(),
            is_utf8_payload: None,
            response_topic: None,
        };
        Connect {
            client_id: format!("d{}", self.number).into(),
            clean_start: self.is_clean,
            keep_alive: KEEP_ALIVE_S,
            session_expiry_interval_secs: expiry_s,
            receive_max: NonZeroU16::new(self.traits.receive_max),
            last_will: self.traits.status_qos.map(will),
            ..Connect::default()
        }
    }

    fn status_topic(&self) -> String {
        format!("status/d{}", self.number)
    }

    /// Describes the device's unfinished work, if it has any.
    pub(super) fn open_work(&self) -> Option<String> {
        let unfinished = self.unfinished.len();
        let unreleased = &self.unreleased;
        let awaits_release = self.traits.kind != Kind::Fickle && !unreleased.is_empty();
        let is_open = !self.is_accepted || unfinished > 0 || self.changing.is_some();
        (is_open || awaits_release).then(|| {
            format!(
                "d{} (connected: {}) waits for {unfinished} messages, the release of {unreleased:?} and {:?}",
                self.number, self.is_accepted, self.changing
            )
        })
    }

    /// Publishes a few messages, or changes a subscription.
    pub(super) fn act(
        &mut self,
        rng: &mut SeededRng,
        padding_bytes: usize,
        revision: Revision,
        checks: &mut Checks,
    ) {
        let subscriptions = &mut checks.history.devices[self.number].subscriptions;
        if self.changing.is_none() && (subscriptions.is_empty() || rng.percent(12)) {
            let filter = rng.one_of(&FILTERS);
            let packet_id = NonZeroU16::MAX;
            self.changing = Some((filter, revision));
            let packet = if rng.percent(30) && subscriptions.remove(filter).is_some() {
                let topic_filters = vec![filter.into()];
                Unsubscribe { packet_id, user_properties: Vec::new(), topic_filters }.into()
            } else {
                let options = SubscriptionOptions { qos: self.traits.qos, ..Default::default() };
                let topic_filters = vec![(filter.into(), options)];
                Subscribe { packet_id, id: None, user_properties: Vec::new(), topic_filters }.into()
            };
            self.output.push(packet);
        }
        for _ in 0..rng.one_of(&[0, 0, 1, 1, 4]) {
            let retain = rng.percent(40);
            let any_qos = rng.one_of(&[QoS::AtMostOnce, QoS::AtLeastOnce, QoS::ExactlyOnce]);
            let (topic, qos) =
                if retain { rng.one_of(&RETAINED) } else { (rng.one_of(&TOPICS), any_qos) };
            let payload = match retain && rng.percent(15) {
                true => Bytes::new(),
                false => self.payload(padding_bytes, checks),
            };
            self.publish(topic.to_owned(), payload, qos, retain);
        }
    }

    fn payload(&mut self, padding_bytes: usize, checks: &mut Checks) -> Bytes {
        self.messages += 1;
        let name = format!("m{}.{}", self.number, self.messages);
        checks.history.authors.insert(name.clone(), self.number);
        (name + &" ".repeat(padding_bytes)).into()
    }

    fn free_id(&self) -> Option<NonZeroU16> {
        let is_free = |id: &_| self.unfinished.iter().all(|it| it.publish.packet_id != Some(*id));
        (1..=IDS).filter_map(NonZeroU16::new).find(is_free)
    }

    /// Publishes a message, or drops it if no packet id is free.
    fn publish(&mut self, topic: String, payload: Bytes, qos: QoS, retain: bool) {
        let Some(id) = self.free_id() else { return };
        let packet_id = (qos != QoS::AtMostOnce).then_some(id);
        let topic = topic.into();
        let publish =
            Publish { dup: false, retain, qos, topic, packet_id, payload, properties: None };
        self.output.push(publish.clone().into());
        if packet_id.is_some() {
            self.unfinished.push_back(Outgoing { publish, is_received: false });
        }
    }

    /// Handles a packet from the device's gateway.
    pub(super) fn take(&mut self, packet: Packet, checks: &mut Checks) {
        match packet {
            Packet::ConnectAck(ack) if ack.reason_code as u8 == 0 => self.accepted(&ack, checks),
            Packet::Publish(publish) => self.take_message(&publish, checks),
            Packet::PublishRelease(PublishAck2 { packet_id, .. }) => {
                self.unreleased.remove(&packet_id);
                let complete = PublishAck2 { packet_id, ..PublishAck2::default() };
                self.output.push(Packet::PublishComplete(complete));
            }
            Packet::PublishAck(ack) | Packet::PublishReceived(ack) => self.take_ack(&ack, checks),
            Packet::PublishComplete(ack) => {
                self.unfinished.retain(|it| it.publish.packet_id != Some(ack.packet_id));
            }
            Packet::UnsubscribeAck(_) => self.changing = None,
            _ => {}
        }
        let status_qos = self.traits.status_qos.filter(|_| self.owes_status && self.is_accepted);
        if let Some(qos) = status_qos.filter(|_| self.free_id().is_some()) {
            self.owes_status = false;
            let payload = self.payload(0, checks);
            self.publish(self.status_topic(), payload, qos, true);
        }
    }

    /// Handles a SUBACK that arrives while the store is at `revision`.
    pub(super) fn subscribed(&mut self, is_granted: bool, revision: Revision, checks: &mut Checks) {
        let (filter, sent_at) = self.changing.take().expect("a SUBACK answers a SUBSCRIBE");
        let socket = self.socket.expect("the packet came through it");
        let seen = &mut checks.history.devices[self.number];
        // If the device's permissions have changed in the meantime, it may have missed the retained messages.
        if is_granted && seen.user_changed <= sent_at {
            seen.subscriptions.entry(filter).or_insert(Subscribed { at: revision, socket });
        }
    }

    fn accepted(&mut self, ack: &ConnectAck, checks: &mut Checks) {
        let seen = &mut checks.history.devices[self.number];
        seen.socket = self.socket;
        let had_session = !seen.subscriptions.is_empty();
        if self.traits.kind != Kind::Stored {
            seen.subscriptions.clear();
        } else if had_session && !ack.session_present {
            checks.judge("delivery", Err(format!("the session of d{} is gone", self.number)));
        }
        if !ack.session_present {
            self.unfinished.clear();
            self.unreleased.clear();
        }
        // A delayed CONNECT might have replaced the session. QoS 2 guarantees nothing in that case, so do not resend
        // the QoS 2 messages that have no PUBREC yet.
        if self.traits.kind == Kind::Fickle {
            self.unfinished.retain(|it| it.publish.qos != QoS::ExactlyOnce || it.is_received);
        }
        self.is_accepted = true;
        self.is_clean = false;
        self.owes_status = true;
        for Outgoing { publish, is_received } in &self.unfinished {
            self.output.push(match publish.packet_id.filter(|_| *is_received) {
                Some(id) => release(id),
                None => Publish { dup: true, ..publish.clone() }.into(),
            });
        }
    }

    fn take_message(&mut self, publish: &Publish, checks: &mut Checks) {
        let Some(packet_id) = publish.packet_id else {
            return checks.delivered(self.number, publish);
        };
        let ack = PublishAck { packet_id, ..PublishAck::default() };
        if publish.qos == QoS::AtLeastOnce {
            checks.delivered(self.number, publish);
            return self.output.push(Packet::PublishAck(ack));
        }
        // A `Fickle` device can still hold an id of an expired session. It does not learn of the new session if the
        // CONNECT that created it was not confirmed. Such a device therefore takes any first attempt for a new message.
        let is_first_attempt = self.traits.kind == Kind::Fickle && !publish.dup;
        if self.unreleased.insert(packet_id) || is_first_attempt {
            checks.delivered(self.number, publish);
        }
        self.output.push(Packet::PublishReceived(ack));
    }

    fn take_ack(&mut self, ack: &PublishAck, checks: &mut Checks) {
        let at = self.unfinished.iter().position(|it| it.publish.packet_id == Some(ack.packet_id));
        let at = at.expect("an acknowledgement has its message");
        let outgoing = &mut self.unfinished[at];
        let is_refused = ack.reason_code as u8 >= 0x80;
        let is_qos_2 = outgoing.publish.qos == QoS::ExactlyOnce;
        // A `Fickle` device forgets packet ids that the broker can still hold. The broker can then mistake a new QoS 2
        // message for a duplicate, so its acknowledgement is not checked.
        let may_seem_repeated = is_qos_2 && self.traits.kind == Kind::Fickle;
        if !is_refused && !may_seem_repeated {
            checks.acknowledged(self.number, &name_of(&outgoing.publish.payload));
        }
        // MQTT 3 cannot report a rejection, so an MQTT 3 client sends PUBREL even for a rejected message.
        let hears_refusal = is_refused && self.traits.version == Version::V5;
        if is_qos_2 && !hears_refusal {
            outgoing.is_received = true;
            self.output.push(release(ack.packet_id));
        } else {
            self.unfinished.remove(at);
        }
    }
}

fn release(packet_id: NonZeroU16) -> Packet {
    Packet::PublishRelease(PublishAck2 { packet_id, ..PublishAck2::default() })
}
