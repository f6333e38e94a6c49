//! Runs the steps against one broker, and reports what each client received.

use std::num::NonZeroU32;

use quorate_harness::mqtt_client::{Client, ack, ack2, clean, message, persistent, subscribe};
use quorate_mqtt::core::records::SessionId;
use quorate_mqtt::core::{Mirror, Version};
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{self, Packet};

use super::peer::{MARKER, Peer};
use super::script::{CLIENTS, ScriptStep, Withhold};
use crate::mqtt::stored::Stored;

const WITHHOLDER: &str = "withholder";
const WITHHELD: &str = "$withheld";

pub(super) struct Side<'a> {
    addresses: Vec<String>,
    /// Access to Quorate's stored state, for waiting until a packet has taken effect. `None` for Mosquitto, which is
    /// single-threaded and handles each packet as soon as it reads it.
    stored: Option<&'a Stored>,
    marker: Client,
    markers: u64,
    peers: [Option<Peer>; CLIENTS],
    /// Whether each client has subscribed with QoS 0 since its session started.
    has_qos_0: [bool; CLIENTS],
}

impl<'a> Side<'a> {
    pub(super) async fn new(addresses: Vec<String>, stored: Option<&'a Stored>) -> Self {
        let mut marker = Client::connect(&addresses[0], Version::V3, clean("marker")).await;
        // Until a client subscribes below `$x`, Mosquitto reports that every UNSUBSCRIBE there has removed a
        // subscription.
        marker.subscribe("$x/unused", QoS::AtMostOnce).await;
        Self {
            addresses,
            stored,
            marker,
            markers: 0,
            peers: Default::default(),
            has_qos_0: [false; CLIENTS],
        }
    }

    /// Runs a step, and waits for all its effects. Returns a line for each packet that a client received.
    pub(super) async fn take(&mut self, client: usize, step: &ScriptStep) -> Vec<String> {
        let mut lines = self.act(client, step.clone()).await;
        self.settle().await;
        for (at, peer) in self.peers.iter_mut().enumerate() {
            let Some(peer) = peer else { continue };
            let mut messages = std::mem::take(&mut peer.messages);
            if matches!(step, ScriptStep::Subscribe(_)) {
                // Retained messages have no order.
                messages.sort_by_key(describe);
            } else {
                messages = merge(messages, self.stored.is_none());
                // MQTT orders only messages of the same QoS. Quorate also preserves the order between QoS 1 and 2.
                messages.sort_by_key(|message| message.qos != QoS::AtMostOnce);
            }
            if at == client && matches!(step, ScriptStep::Connect { .. }) && self.has_qos_0[at] {
                // Mosquitto queues one copy of a message per subscription, but none for QoS 0 subscriptions. Quorate
                // queues a single message for all subscriptions, including those with QoS 0. Ignore the fields that
                // differ as a result.
                for message in &mut messages {
                    message.retain = false;
                    message.properties.get_or_insert_default().subscription_ids.clear();
                }
            }
            let got = peer.answers.drain(..).chain(messages.iter().map(describe));
            lines.extend(got.map(|line| format!("client {at}: {line}")));
        }
        lines
    }

    /// Performs a step. Returns the packets received by connections that the step closed.
    async fn act(&mut self, client: usize, step: ScriptStep) -> Vec<String> {
        let id = format!("client-{client}");
        if let ScriptStep::Connect { gateway, version, connect } = step {
            let old = self.peers[client].take();
            if old.is_some() && !connect.clean_start {
                self.wait_for_progress(&id).await;
            }
            self.has_qos_0[client] &= !connect.clean_start;
            self.peers[client] = Some(self.connect(gateway, version, *connect).await);
            return match old {
                Some(old) => old.wait_for_end().await,
                None => Vec::new(),
            };
        }
        let peer = self.peers[client].as_mut().unwrap();
        let ends =
            matches!(step, ScriptStep::Disconnect(_) | ScriptStep::HangUp | ScriptStep::Violate(_));
        match step {
            ScriptStep::Connect { .. } => unreachable!("it has returned"),
            ScriptStep::Disconnect(disconnect) => peer.send(Packet::Disconnect(disconnect)).await,
            ScriptStep::HangUp => peer.hang_up(),
            ScriptStep::Violate(bytes) => peer.client.send_bytes(&bytes).await.unwrap(),
            ScriptStep::Publish { messages, repeats } => publish(peer, messages, repeats).await,
            ScriptStep::Subscribe(subscribe) => {
                let mut options = subscribe.topic_filters.iter().map(|(_, options)| options);
                self.has_qos_0[client] |= options.any(|options| options.qos == QoS::AtMostOnce);
                peer.send(Packet::Subscribe(subscribe)).await;
                peer.note_answer().await;
            }
            ScriptStep::Unsubscribe(unsubscribe) => {
                peer.send(Packet::Unsubscribe(unsubscribe)).await;
                peer.note_answer().await;
            }
            ScriptStep::Withhold(plan) => return self.withhold(plan).await,
        }
        match self.peers[client].take_if(|_| ends) {
            Some(peer) => self.wait_for_end(peer, &id).await,
            None => Vec::new(),
        }
    }

    fn address(&self, gateway: usize) -> &str {
        &self.addresses[gateway % self.addresses.len()]
    }

    async fn connect(&self, gateway: usize, version: Version, connect: v5::Connect) -> Peer {
        let mut peer = Peer::connect(self.address(gateway), version, connect).await;
        peer.send(Packet::Subscribe(subscribe(MARKER, QoS::AtLeastOnce))).await;
        peer.note_answer().await;
        peer
    }

    async fn wait_for_end(&self, peer: Peer, client_id: &str) -> Vec<String> {
        let lines = peer.wait_for_end().await;
        if let Some(stored) = self.stored {
            stored.wait_until_offline(client_id).await;
        }
        lines
    }

    /// Waits until Quorate has stored a client's acknowledgements, which happens with a delay. If another gateway took
    /// over the session before then, it would deliver duplicates.
    async fn wait_for_progress(&self, client_id: &str) {
        let Some(stored) = self.stored else { return };
        let id = SessionId::new(None, client_id);
        let is_stored = |mirror: &Mirror| {
            let session = mirror.session(&id).filter(|session| session.stored.is_some());
            let lacks_retained = session.is_some_and(|session| {
                let through =
                    session.progress.as_ref().map(|it| it.retained_through).unwrap_or_default();
                session
                    .subscriptions
                    .iter()
                    .any(|(_, it)| it.sends_retained && it.made_at > through)
            });
            !lacks_retained && mirror.waiting_for(&id).is_empty()
        };
        stored.wait_until("the progress is stored", is_stored).await;
    }

    /// Waits until every client has received everything published so far. QoS 0 may take a different path, so it has
    /// its own marker.
    async fn settle(&mut self) {
        self.markers += 1;
        let number = self.markers.to_string();
        let first = message(MARKER, &number, QoS::AtMostOnce);
        self.marker.send(Packet::Publish(Box::new(first))).await.unwrap();
        self.marker.publish(MARKER, &number, false).await;
        for peer in self.peers.iter_mut().flatten() {
            peer.reach(self.markers).await;
        }
    }

    async fn withhold(&mut self, plan: Withhold) -> Vec<String> {
        let Withhold { gateways, version, qos, receive_max, published, acknowledged } = plan;
        let connect = v5::Connect { receive_max, ..persistent(WITHHOLDER) };
        let mut peer = Peer::connect(self.address(gateways[0]), version, connect).await;
        peer.client.subscribe(WITHHELD, qos).await;
        for number in 0..published {
            let message = message(WITHHELD, number.to_string(), qos);
            self.marker.ask(Packet::Publish(Box::new(message))).await;
            if qos == QoS::ExactlyOnce {
                self.marker.ask(Packet::PublishRelease(ack2(std::num::NonZeroU16::MIN))).await;
            }
        }
        self.settle().await;

        let mut first = Vec::new();
        for _ in 0..receive_max.map_or(published, |max| published.min(max.get().into())) {
            let Some(Packet::Publish(message)) = peer.client.next().await else {
                panic!("a message is missing")
            };
            first.push(*message);
        }
        let mut lines: Vec<_> = first.iter().map(describe).collect();
        lines.push(format!("beyond the window: {:?}", peer.client.ask(Packet::PingRequest).await));
        // With QoS 2, perform only the first half of the exchange.
        let mut open = Vec::new();
        for id in first[..acknowledged].iter().filter_map(|message| message.packet_id) {
            if qos == QoS::ExactlyOnce {
                let release = peer.client.ask(Packet::PublishReceived(ack(id))).await;
                assert_eq!(release, Some(Packet::PublishRelease(ack2(id))));
                open.push(id);
            } else {
                peer.send(Packet::PublishAck(ack(id))).await;
            }
        }
        peer.hang_up();
        // The acknowledgement may have freed a slot for one more message.
        self.wait_for_end(peer, WITHHOLDER).await;

        let mut peer =
            Peer::connect(self.address(gateways[1]), version, persistent(WITHHOLDER)).await;
        peer.open.extend(open);
        peer.send(Packet::Subscribe(subscribe(MARKER, QoS::AtLeastOnce))).await;
        peer.note_answer().await;
        self.settle().await;
        peer.reach(self.markers).await;
        for message in &peer.messages {
            let before = first.iter().find(|it| it.payload == message.payload);
            let again = before.map(|before| (message.dup, message.packet_id == before.packet_id));
            lines.push(format!("{}, DUP and the same id: {again:?}", describe(message)));
        }
        peer.hang_up();
        lines.extend(self.wait_for_end(peer, WITHHOLDER).await);
        self.remove_session(WITHHOLDER).await;
        lines
    }

    async fn remove_session(&self, client_id: &str) {
        Client::connect(self.address(0), Version::V3, clean(client_id)).await.disconnect().await;
    }

    /// Removes all sessions.
    pub(super) async fn finish(self) {
        for client in 0..CLIENTS {
            self.remove_session(&format!("client-{client}")).await;
        }
    }
}

/// Publishes messages, and returns once the broker has accepted all of them.
async fn publish(peer: &mut Peer, mut messages: Vec<Publish>, repeats: bool) {
    let ids: Vec<_> = messages.iter().filter_map(|message| message.packet_id).collect();
    let qos = messages[0].qos;
    if repeats {
        messages.push(Publish { dup: true, ..messages[messages.len() - 1].clone() });
    }
    if qos == QoS::AtMostOnce {
        messages.push(message("$nobody", "", QoS::AtLeastOnce));
    }
    let answers = messages.iter().filter(|message| message.packet_id.is_some()).count();
    for message in messages {
        peer.send(Packet::Publish(Box::new(message))).await;
    }
    for _ in 0..answers {
        peer.note_answer().await;
    }
    for id in ids.into_iter().filter(|_| qos == QoS::ExactlyOnce) {
        peer.send(Packet::PublishRelease(ack2(id))).await;
        peer.note_answer().await;
    }
}

/// Merges the copies that Mosquitto sends, one per matching subscription, into the single message that Quorate sends.
/// Separate empty messages look like copies, so the empty messages of a topic are merged for both brokers.
fn merge(messages: Vec<Publish>, has_copies: bool) -> Vec<Publish> {
    let mut merged: Vec<Publish> = Vec::new();
    for message in messages {
        let is_same =
            |it: &&mut Publish| it.topic == message.topic && it.payload == message.payload;
        let may_be_copy = has_copies || message.payload.is_empty();
        let Some(first) = merged.iter_mut().find(is_same).filter(|_| may_be_copy) else {
            merged.push(message);
            continue;
        };
        first.qos = first.qos.max(message.qos);
        first.retain |= message.retain;
        let ids = message.properties.unwrap_or_default().subscription_ids;
        first.properties.get_or_insert_default().subscription_ids.extend(ids);
    }
    merged
}

/// Describes a message, except for its packet id and DUP flag.
fn describe(message: &Publish) -> String {
    let Publish { retain, qos, topic, payload, .. } = message;
    let mut properties = message.properties.clone().unwrap_or_default();
    properties.subscription_ids.sort_unstable();
    properties.subscription_ids.dedup();
    // Round the expiry interval, because it counts down.
    let round = |seconds: NonZeroU32| NonZeroU32::new(seconds.get().next_multiple_of(1_000));
    properties.message_expiry_interval = properties.message_expiry_interval.and_then(round);
    let text = String::from_utf8_lossy(payload);
    let length = payload.len();
    format!(
        "{topic} {:?} ({length} bytes) {qos:?} retain: {retain} {properties:?}",
        text.trim_end_matches('.')
    )
}
