//! The device at the other end of a connection, and what was sent to it.

use std::num::NonZeroU32;

use quorate_protocol::access::{Principal, Rights};
use quorate_protocol::ids::Revision;
use rmqtt_codec::v5::{Disconnect, DisconnectReasonCode, Packet};

use crate::core::io::{ConnectionId, Effect, Version};
use crate::core::records::SessionId;
use crate::core::shared::Shared;

/// While this much is not written, a device gets no further message.
pub(super) const UNSENT_BYTES_MAX: usize = 16 << 10;

/// A device that asks for this many bytes of acknowledgements, and does not read them, is cut off.
const UNSENT_ANSWER_BYTES_MAX: usize = 256 << 10;

/// About how long a packet is, without topic, payload and texts.
const PACKET_BYTES: usize = 8;

#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: ConnectionId,
    pub(super) session: SessionId,
    /// The hash of the session.
    pub(super) own: u64,
    pub(super) who: Principal,
    pub(super) version: Version,
    /// The longest packet that the device takes.
    pub(super) packet_bytes_max: Option<NonZeroU32>,
    socket: Socket,
    /// The bytes of messages, and of other packets, since all was last written.
    unsent_messages: usize,
    unsent_answers: usize,
    /// With the revision of the state that gave them.
    rights: Option<(Rights, Revision)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Socket {
    Open,
    /// The shell may still be writing.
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
            who,
            version,
            packet_bytes_max,
            socket: Socket::Open,
            unsent_messages: 0,
            unsent_answers: 0,
            rights: None,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        self.socket == Socket::Open
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        self.unsent_messages + self.unsent_answers
    }

    /// Does nothing if the socket is closed.
    pub(super) fn send(&mut self, packet: Packet, shared: &mut Shared) {
        if !self.is_open() {
            return;
        }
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
    }

    /// Only version 5 can tell the reason.
    pub(super) fn close(&mut self, reason: Option<DisconnectReasonCode>, shared: &mut Shared) {
        if let Some(reason) = reason.filter(|_| self.version == Version::V5) {
            self.send(Packet::Disconnect(Disconnect::new(reason)), shared);
        }
        if self.is_open() {
            self.socket = Socket::Closed;
            shared.effects.push(Effect::Close(self.id));
        }
    }

    pub(super) fn abort(&mut self, shared: &mut Shared) {
        if self.socket != Socket::Aborted {
            self.socket = Socket::Aborted;
            self.drained();
            shared.effects.push(Effect::Abort(self.id));
        }
    }

    /// The user's rights, in a state that is at least as new as any message of the mirror. If they are not known, the
    /// broker fetches them.
    pub(super) fn rights(&self, shared: &mut Shared) -> Option<&Rights> {
        let current = self.rights.as_ref().filter(|(_, at)| *at >= shared.access_changed);
        if current.is_none() {
            shared.awaiting_permissions.insert(self.id);
        }
        current.map(|(rights, _)| rights)
    }

    /// The rights that were last fetched allow this.
    pub(super) fn is_allowed(&self, test: impl FnOnce(&Rights) -> bool) -> bool {
        self.rights.as_ref().is_some_and(|(rights, _)| *rights == Rights::All || test(rights))
    }

    pub(super) fn set_permissions(&mut self, rights: Rights, at: Revision) {
        self.rights = Some((rights, at));
    }
}

/// About how long a packet is.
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
