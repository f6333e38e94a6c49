//! The pending output of one connection.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use quorate_transport::admission::audit::Origin;
use rmqtt_codec::v5::{ConnectAckReason, Disconnect, DisconnectReasonCode, Packet};
use tokio::sync::Notify;

use crate::codec::Codec;
use crate::core::refusal;

/// The output buffer of a connection. The core bounds its size: the core stops sending until it is notified that all
/// output has been written.
#[derive(Debug)]
pub(super) struct Outbox {
    pub(super) codec: Codec,
    pub(super) origin: Origin,
    chunks: VecDeque<Bytes>,
    /// The output that follows `chunks`.
    tail: BytesMut,
    pub(super) state: State,
    /// Whether the CONNACK has been queued.
    is_answered: bool,
    /// Whether the connection's task waits for [`Effect::Resume`](crate::core::Effect::Resume).
    pub(super) is_paused: bool,
    pub(super) wake: Arc<Notify>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    /// The remaining output is written, and then the socket is closed.
    Closed,
    Aborted,
}

impl Outbox {
    pub(super) fn new(codec: Codec, origin: Origin, wake: Arc<Notify>) -> Self {
        Self {
            codec,
            origin,
            chunks: VecDeque::new(),
            tail: BytesMut::new(),
            state: State::Open,
            is_answered: false,
            is_paused: false,
            wake,
        }
    }

    pub(super) fn push(&mut self, packet: Packet) {
        self.is_answered = true;
        if self.chunks.is_empty() && self.tail.is_empty() {
            self.tail.reserve(512);
            self.wake.notify_one();
        }
        if let Some(payload) = self.codec.encode(packet, &mut self.tail) {
            self.chunks.extend([std::mem::take(&mut self.tail).freeze(), payload]);
        }
    }

    pub(super) fn end(&mut self, state: State) {
        self.state = state;
        self.wake.notify_one();
    }

    /// Closes the connection because the gateway is unavailable, and tells the device to try another gateway.
    pub(super) fn give_up(&mut self) {
        if self.state == State::Open {
            self.push(match self.is_answered {
                true => Packet::Disconnect(Disconnect::new(DisconnectReasonCode::ServerBusy)),
                false => refusal(ConnectAckReason::ServerUnavailable),
            });
            self.end(State::Closed);
        }
    }

    /// Removes and returns all pending output, so that an idle connection keeps no buffer.
    pub(super) fn take(&mut self) -> impl Iterator<Item = Bytes> + use<> {
        let tail = std::mem::take(&mut self.tail).freeze();
        std::mem::take(&mut self.chunks)
            .into_iter()
            .chain(Some(tail).filter(|tail| !tail.is_empty()))
    }
}
