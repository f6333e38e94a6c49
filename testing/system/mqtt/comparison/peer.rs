//! A client connection that acknowledges and records the packets it receives.

use std::collections::BTreeSet;
use std::net::{Shutdown, TcpStream};
use std::num::NonZeroU16;

use quorate_harness::mqtt_client::{Client, ack, ack2};
use quorate_mqtt::core::Version;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{self, Packet, PublishAckReason};

/// The topic of marker messages, whose arrival shows that all earlier messages have arrived. No filter of a script
/// matches it.
pub(super) const MARKER: &str = "$marker";

pub(super) struct Peer {
    pub(super) client: Client,
    socket: TcpStream,
    /// The received messages and, in `answers`, descriptions of all other received packets.
    pub(super) messages: Vec<Publish>,
    pub(super) answers: Vec<String>,
    /// The ids of received QoS 2 messages that have not been released yet.
    pub(super) open: BTreeSet<NonZeroU16>,
    /// The numbers of the last marker messages received with QoS 0 and with QoS 1.
    markers: [u64; 2],
}

impl Peer {
    pub(super) async fn connect(address: &str, version: Version, connect: v5::Connect) -> Self {
        let socket = TcpStream::connect(address).unwrap();
        socket.set_nodelay(true).unwrap();
        socket.set_nonblocking(true).unwrap();
        let stream = tokio::net::TcpStream::from_std(socket.try_clone().unwrap()).unwrap();
        let mut client = Client::over(stream, version);
        let v5::ConnectAck { reason_code, session_present, .. } =
            client.greet(connect).await.unwrap();
        let answers = vec![format!("CONNACK {reason_code:?}, session present: {session_present}")];
        Self {
            client,
            socket,
            messages: Vec::new(),
            answers,
            open: BTreeSet::new(),
            markers: [0; 2],
        }
    }

    pub(super) async fn send(&mut self, packet: Packet) {
        self.client.send(packet).await.unwrap();
    }

    /// Receives and handles one packet. Returns it if it is a response to a packet that this client sent.
    async fn take(&mut self) -> Option<Packet> {
        match self.client.next().await.expect("the broker has closed the connection") {
            Packet::Publish(publish) => {
                match (publish.qos, publish.packet_id) {
                    (QoS::AtLeastOnce, Some(id)) => self.send(Packet::PublishAck(ack(id))).await,
                    (QoS::ExactlyOnce, Some(id)) => {
                        self.open.insert(id);
                        self.send(Packet::PublishReceived(ack(id))).await;
                    }
                    _ => {}
                }
                if publish.topic == MARKER {
                    let number = str::from_utf8(&publish.payload).unwrap().parse().unwrap();
                    self.markers[usize::from(publish.qos.value())] = number;
                } else {
                    self.messages.push(*publish);
                }
            }
            Packet::PublishRelease(release) => {
                if !self.open.remove(&release.packet_id) {
                    self.answers.push("PUBREL without a message".to_owned());
                }
                self.send(Packet::PublishComplete(ack2(release.packet_id))).await;
            }
            answer => return Some(answer),
        }
        None
    }

    pub(super) async fn answer(&mut self) -> Packet {
        loop {
            if let Some(answer) = self.take().await {
                return answer;
            }
        }
    }

    /// Waits for the next response, and records it.
    pub(super) async fn note_answer(&mut self) {
        let mut answer = self.answer().await;
        // Reporting `NoMatchingSubscribers` is optional, so treat it as success.
        if let Packet::PublishAck(ack) | Packet::PublishReceived(ack) = &mut answer
            && ack.reason_code == PublishAckReason::NoMatchingSubscribers
        {
            ack.reason_code = PublishAckReason::Success;
        }
        self.answers.push(format!("{answer:?}"));
    }

    /// Waits until both markers with this number have arrived, and the broker has read all of this client's
    /// acknowledgements.
    pub(super) async fn reach(&mut self, marker: u64) {
        while self.markers != [marker; 2] || !self.open.is_empty() {
            let unasked = self.take().await;
            self.answers.extend(unasked.map(|packet| format!("unasked: {packet:?}")));
        }
        self.send(Packet::PingRequest).await;
        assert_eq!(self.answer().await, Packet::PingResponse);
    }

    pub(super) fn hang_up(&self) {
        self.socket.shutdown(Shutdown::Write).unwrap();
    }

    /// Waits until the broker closes the connection, and returns the responses received until then. Ignores DISCONNECT
    /// and PUBLISH packets, because a broker need not give a reason, and is allowed to send the client its own will.
    pub(super) async fn wait_for_end(mut self) -> Vec<String> {
        while let Some(packet) = self.client.next().await {
            if !matches!(packet, Packet::Disconnect(_) | Packet::Publish(_)) {
                self.answers.push(format!("at the end: {packet:?}"));
            }
        }
        self.answers
    }
}
