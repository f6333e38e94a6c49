//! The device at the other end of a connection, and the state of the output to that device.

use std::num::{NonZeroU16, NonZeroU32};

use bytes::BytesMut;
use quorate_protocol::access::{Permissions, Principal};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Moment;
use quorate_transport::admission::limits::devices::UNSENT_ANSWER_BYTES_MAX;
use rmqtt_codec::v5::{Disconnect, DisconnectReasonCode, Packet};

use crate::codec::Codec;
use crate::core::account::{AccountId, Task};
use crate::core::io::{ConnectionId, Effect, Version};
use crate::core::records::SessionId;
use crate::core::shared::BrokerState;
use crate::core::work::{ITEM_NS, WRITE_NS};

/// The approximate size of a packet, excluding its topic, payload and strings.
const PACKET_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: ConnectionId,
    pub(super) session: SessionId,
    /// The hash of the session id.
    pub(super) own: u64,
    pub(super) who: Principal,
    pub(super) account: AccountId,
    pub(super) version: Version,
    /// The maximum packet size that the device accepts.
    pub(super) packet_bytes_max: Option<NonZeroU32>,
    socket: Socket,
    /// Whether the CONNACK has been sent.
    is_accepted: bool,
    /// The number of bytes passed to the shell since it last finished writing all output. Messages and other packets
    /// are counted separately.
    unsent_messages: usize,
    unsent_answers: usize,
    /// The time at which the first of those bytes was passed to the shell.
    pub(super) unsent_since: Option<Moment>,
    /// The user's permissions, with the revision at which they were read.
    permissions: Option<(Permissions, Revision)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Socket {
    Open,
    /// The connection is closed, but the shell may still be writing its remaining output.
    Closed,
    Aborted,
}

impl Link {
    pub(super) fn new(
        id: ConnectionId,
        session: SessionId,
        who: Principal,
        version: Version,
        packet_bytes_max: Option<NonZeroU32>,
    ) -> Self {
        Self {
            id,
            own: session.hash(),
            session,
            account: who.account(),
            who,
            version,
            packet_bytes_max,
            socket: Socket::Open,
            is_accepted: false,
            unsent_messages: 0,
            unsent_answers: 0,
            unsent_since: None,
            permissions: None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.socket == Socket::Open
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent_messages + self.unsent_answers
    }

    /// Requests another turn for the connection.
    pub(super) fn wake(&self, shared: &mut BrokerState) {
        shared.accounts.add_task(&self.account, Task::Advance(self.id));
    }

    /// Requests a turn for the connection once the mirror has advanced, or a reservation has been released.
    pub(super) fn wait(&self, shared: &mut BrokerState) {
        shared.accounts.wait(&self.account, self.id);
    }

    /// Writes to the audit log that this connection has reached a limit.
    pub(super) fn audit(&self, what: &str, shared: &mut BrokerState) {
        let text = format!("MQTT client {} of {}: {what}", self.session.client_id(), self.who);
        shared.effects.push(Effect::Audit(self.id, self.who.clone(), text));
    }

    /// Sends a packet. Does nothing if the socket is closed. An answer that cannot be made small enough for the device
    /// closes the socket, because the device would wait for it forever.
    pub(super) fn send(&mut self, mut packet: Packet, shared: &mut BrokerState) {
        if !self.is_open() {
            return;
        }
        let is_answer = !matches!(packet, Packet::Publish(_));
        assert!(is_answer || self.is_accepted, "no message precedes the CONNACK");
        let bytes_max = self.packet_bytes_max.filter(|_| is_answer);
        while bytes_max.is_some_and(|max| encoded_bytes(&packet) > max.get() as usize) {
            let is_disconnect = matches!(packet, Packet::Disconnect(_));
            let Some(shorter) = shortened(packet) else {
                let reason = (!is_disconnect).then_some(DisconnectReasonCode::PacketTooLarge);
                return self.close(reason.filter(|_| self.is_accepted), shared);
            };
            packet = shorter;
        }
        self.is_accepted |= matches!(packet, Packet::ConnectAck(_));
        shared.work.spend(if self.unsent_since.is_none() { WRITE_NS } else { ITEM_NS });
        self.unsent_since.get_or_insert(shared.clock.now);
        match &packet {
            Packet::Publish(_) => {
                self.unsent_messages += packet_bytes(&packet);
                shared.counts.delivered += 1;
            }
            _ => self.unsent_answers += packet_bytes(&packet),
        }
        shared.effects.push(Effect::Send(self.id, packet));
        if self.unsent_answers > UNSENT_ANSWER_BYTES_MAX {
            self.abort(shared);
        }
    }

    pub(super) fn drained(&mut self) {
        self.unsent_messages = 0;
        self.unsent_answers = 0;
        self.unsent_since = None;
    }

    /// Closes the socket. Only MQTT 5 can report the reason to the device.
    pub(super) fn close(&mut self, reason: Option<DisconnectReasonCode>, shared: &mut BrokerState) {
        if let Some(reason) = reason.filter(|_| self.version == Version::V5) {
            self.send(Packet::Disconnect(Disconnect::new(reason)), shared);
        }
        if self.is_open() {
            self.socket = Socket::Closed;
            shared.effects.push(Effect::Close(self.id));
        }
    }

    pub(super) fn abort(&mut self, shared: &mut BrokerState) {
        if self.socket != Socket::Aborted {
            self.socket = Socket::Aborted;
            self.drained();
            shared.effects.push(Effect::Abort(self.id));
        }
    }

    /// Returns the user's permissions, if they are at least as recent as every message in the mirror. Otherwise returns
    /// `None`, and asks the broker to fetch them.
    pub(super) fn permissions(&self, shared: &mut BrokerState) -> Option<&Permissions> {
        let current =
            self.permissions.as_ref().filter(|(_, at)| *at >= shared.readers.access_changed);
        if current.is_none() {
            shared.awaiting_permissions.insert(self.id);
        }
        current.map(|(permissions, _)| permissions)
    }

    /// Returns the most recently fetched permissions.
    pub(super) fn known_permissions(&self) -> Option<&Permissions> {
        self.permissions.as_ref().map(|(permissions, _)| permissions)
    }

    /// Returns whether the most recently fetched permissions pass `test`.
    pub(super) fn is_allowed(&self, test: impl FnOnce(&Permissions) -> bool) -> bool {
        self.permissions
            .as_ref()
            .is_some_and(|(permissions, _)| *permissions == Permissions::All || test(permissions))
    }

    pub(super) fn set_permissions(&mut self, permissions: Permissions, at: Revision) {
        self.permissions = Some((permissions, at));
    }
}

/// Returns the approximate size of a packet.
pub(super) fn packet_bytes(packet: &Packet) -> usize {
    PACKET_BYTES
        + match packet {
            Packet::Publish(publish) => {
                let user = publish.properties.iter().flat_map(|it| &it.user_properties);
                let texts: usize = user.map(|(name, value)| name.len() + value.len()).sum();
                publish.topic.len() + publish.payload.len() + texts
            }
            Packet::PublishAck(ack) | Packet::PublishReceived(ack) => {
                ack.reason_string.as_deref().map_or(0, str::len)
            }
            Packet::SubscribeAck(ack) => ack.status.len(),
            Packet::UnsubscribeAck(ack) => ack.status.len(),
            _ => 0,
        }
}

/// Returns the exact size of an MQTT 5 packet other than a PUBLISH.
fn encoded_bytes(packet: &Packet) -> usize {
    let mut bytes = BytesMut::new();
    let _ = Codec::new(Version::V5).encode(packet.clone(), &mut bytes);
    bytes.len()
}

/// Returns a packet without its least important optional property, or `None` if it has no such property.
fn shortened(mut packet: Packet) -> Option<Packet> {
    match &mut packet {
        Packet::PublishAck(ack) | Packet::PublishReceived(ack) => drop(ack.reason_string.take()?),
        Packet::ConnectAck(ack) if ack.reason_string.is_some() => ack.reason_string = None,
        Packet::ConnectAck(ack) if ack.topic_alias_max > 0 => ack.topic_alias_max = 0,
        Packet::ConnectAck(ack) if ack.max_packet_size.is_some() => ack.max_packet_size = None,
        Packet::ConnectAck(ack) if !ack.shared_subscription_available => {
            ack.shared_subscription_available = true;
        }
        Packet::ConnectAck(ack) if ack.receive_max < NonZeroU16::MAX => {
            ack.receive_max = NonZeroU16::MAX;
        }
        _ => return None,
    }
    Some(packet)
}
