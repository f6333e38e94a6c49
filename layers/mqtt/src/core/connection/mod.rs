//! The connection of one device, from its CONNECT until the store has recorded its end.
//!
//! A connection has at most one transaction in flight. Each transaction is conditional on the connection's generation
//! being unchanged.
//!
//! The submodules are:
//! * `link`: the device's identity, and the state of the output to it.
//! * `window`: the messages that wait for the device's acknowledgement.
//! * `delivery`: builds the packets for a message.
//! * `queue`: the messages from the feed.
//! * `retained`: the retained messages that a SUBSCRIBE has requested.
//! * `outbound`: chooses the next message for the device.
//! * `inbound`: the packets received from the device.
//! * `connect`, `publish`, `subscribe`: the transactions.

mod link;
mod window;
mod delivery;
mod queue;
mod retained;
mod outbound;
mod inbound;
mod connect;
mod publish;
mod subscribe;

use std::sync::Arc;

use quorate_protocol::access::{Denial, Permissions, Principal};
use quorate_protocol::command::{Operation, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};
use rmqtt_codec::v5::{ConnectAckReason, Disconnect, DisconnectReasonCode as Reason, Packet};

use self::connect::ConnectTerms;
pub use self::connect::{RECEIVE_MAX, refusal};
use self::inbound::{Inbound, QueuedPacket};
use self::link::Link;
use self::outbound::Outbound;
use self::publish::Batch;
use self::subscribe::{Subscribing, Unsubscribing};
use super::account::{AccountId, Charged, Reservation};
use super::counts::Dropped;
use super::io::{ConnectionId, Failure, Hello, Reply, Request, Requester};
use super::records::{self, SessionId, SessionPart};
use super::shared::BrokerState;
use super::work::{ITEM_NS, Work};

#[derive(Debug)]
pub(crate) struct Connection {
    link: Link,
    terms: ConnectTerms,
    phase: Phase,
    /// The revision of this connection's CONNECT transaction.
    generation: Revision,
    /// The transaction in flight.
    pending: Option<Pending>,
    /// What that transaction adds to the user's totals.
    reservation: Reservation,
    /// Set if a transaction had an unknown outcome. The store may then hold QoS 2 packet ids that this connection does
    /// not know about.
    is_in_doubt: bool,
    heard_at: Moment,
    inbound: Inbound,
    outbound: Outbound,
}

/// A connection in the broker's table.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) connection: Box<Connection>,
    /// The time under which the broker lists the connection among its timers. This time can be earlier than the
    /// connection's actual next deadline.
    pub(crate) timer: Option<Moment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The connection waits for an earlier connection of the same session to end on this gateway.
    Queued,
    /// The CONNECT transaction is sent once the mirror has reached this revision.
    Connecting(Revision),
    /// CONNECT is committed, and the mirror does not show it yet.
    Committed,
    Open,
    /// The end of the connection is committed, but the mirror does not show it yet.
    Ended,
    /// The broker can drop the connection.
    Gone,
}

/// The result of trying to process a device's next packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    Begun,
    /// There is no packet, or the packet must wait.
    Waiting,
}

/// The purpose of the transaction in flight.
#[derive(Debug)]
enum Pending {
    Connect {
        is_resumed: bool,
        /// The revision of the session record whose will this transaction publishes.
        old_will: Option<Revision>,
    },
    /// A batch that writes the device's PUBLISH and PUBREL packets, and the session's progress.
    Batch(Batch),
    Subscribe(Subscribing),
    Unsubscribe(Unsubscribing),
    End,
}

impl Connection {
    /// # Errors
    /// Fails if the CONNECT cannot be accepted.
    pub(crate) fn new(
        id: ConnectionId,
        hello: Hello,
        shared: &BrokerState,
    ) -> Result<Self, ConnectAckReason> {
        let Hello { who, version, connect, .. } = &hello;
        let assigned = || format!("auto-{:x}-{}", shared.lease.0, id.0);
        let client_id =
            if connect.client_id.is_empty() { assigned() } else { connect.client_id.to_string() };
        let session = SessionId::new(who.account().as_ref(), &client_id);
        let link = Link::new(id, session, who.clone(), *version, connect.max_packet_size);
        Ok(Self {
            outbound: Outbound::new(&link, connect.receive_max, shared),
            terms: ConnectTerms::of(hello, &link)?,
            link,
            phase: Phase::Queued,
            generation: Revision(0),
            pending: None,
            reservation: Reservation::default(),
            is_in_doubt: false,
            heard_at: shared.clock.now,
            inbound: Inbound::default(),
        })
    }

    pub(crate) fn session(&self) -> &SessionId {
        &self.link.session
    }

    pub(crate) fn who(&self) -> &Principal {
        &self.link.who
    }

    pub(crate) fn account(&self) -> &AccountId {
        &self.link.account
    }

    pub(crate) fn is_gone(&self) -> bool {
        self.phase == Phase::Gone
    }

    /// Starts the connection, once no other connection of its session remains on this gateway.
    pub(crate) fn begin(&mut self) {
        if self.phase == Phase::Queued {
            self.phase = Phase::Connecting(Revision(0));
        }
    }

    /// Returns the size of the packets that wait for the store, or `None` if the connection currently accepts no
    /// packets.
    pub(crate) fn backlog(&self) -> Option<usize> {
        let takes_more =
            self.phase == Phase::Open && self.link.is_open() && !self.inbound.is_full();
        takes_more.then(|| self.inbound.bytes())
    }

    /// Returns how far the device is behind: the size of the output that it has not yet read or acknowledged, times the
    /// age of that output. A healthy device can have much output for a moment, and a stalled one only a little.
    pub(crate) fn lag(&self, now: Moment) -> u64 {
        let bytes = self.outbound.queued_bytes() + self.link.unsent_bytes();
        let queued_since = self.outbound.queue.front().map(|it| it.arrived_at);
        let since = queued_since.into_iter().chain(self.link.unsent_since).min();
        (bytes as u64).saturating_mul(1 + since.map_or(0, |since| now.since(since).0))
    }

    pub(crate) fn take_packet(&mut self, packet: Packet, shared: &mut BrokerState) {
        if self.phase != Phase::Open || !self.link.is_open() {
            return;
        }
        self.heard_at = shared.clock.now;
        let taken = match packet {
            Packet::PingRequest => return self.link.send(Packet::PingResponse, shared),
            Packet::Disconnect(disconnect) => self.disconnect(&disconnect, shared),
            Packet::PublishAck(_) | Packet::PublishReceived(_) | Packet::PublishComplete(_) => {
                return self.outbound.acknowledged(&packet, &mut self.link, shared);
            }
            packet => self.inbound.push(packet, &self.link),
        };
        if let Err(reason) = taken {
            shared.counts.malformed += 1;
            self.close(Some(reason), shared);
        }
    }

    fn disconnect(
        &mut self,
        disconnect: &Disconnect,
        shared: &mut BrokerState,
    ) -> Result<(), Reason> {
        match disconnect.session_expiry_interval_secs {
            Some(1..) if self.terms.expiry_s == 0 => return Err(Reason::ProtocolError),
            Some(expiry_s) => self.terms.expiry_s = expiry_s,
            None => {}
        }
        if disconnect.reason_code == Reason::NormalDisconnection {
            self.terms.will = None;
        }
        self.close(None, shared);
        Ok(())
    }

    pub(crate) fn drained(&mut self) {
        self.link.drained();
    }

    /// Closes the socket. The packets already received are still written to the store, and then the connection ends.
    pub(crate) fn close(&mut self, reason: Option<Reason>, shared: &mut BrokerState) {
        let is_accepted = self.phase == Phase::Open;
        self.link.close(reason.filter(|_| is_accepted), shared);
        let has_begun =
            self.pending.is_some() || !matches!(self.phase, Phase::Queued | Phase::Connecting(_));
        if !has_begun {
            self.phase = Phase::Gone;
        }
    }

    /// Closes the socket, and drops the packets received from the device. The device will resend the unacknowledged
    /// ones.
    fn fail(&mut self, reason: Reason, shared: &mut BrokerState) {
        shared.counts.note_dropped(Dropped::Unacknowledged, self.inbound.clear());
        self.close(Some(reason), shared);
    }

    /// Drops the messages queued for a slow device. Also closes the connection, unless all dropped messages had QoS 0.
    /// Returns the number of additional bytes that the shell will free.
    pub(crate) fn shed(&mut self, shared: &mut BrokerState) -> usize {
        let may_continue = self.outbound.waits_with_qos_0();
        let dropped = self.outbound.queue.clear(&shared.work);
        shared.work.spend(ITEM_NS);
        shared.counts.note_dropped(Dropped::Slow, dropped);
        if may_continue {
            return 0;
        }
        let unsent = self.link.unsent_bytes();
        self.link.abort(shared);
        unsent
    }

    /// Handles the loss of the account's inbox. Closes the connection if it may have missed a message of QoS 1 or 2.
    pub(crate) fn miss_offers(&mut self, shared: &mut BrokerState) {
        self.outbound.miss_offers();
        if self.outbound.relies_on_feed() || self.is_subscribing() {
            self.link.abort(shared);
        }
    }

    /// Handles a change of this session in the mirror. If the generation has changed, the connection ends.
    pub(crate) fn check_generation(&mut self, shared: &mut BrokerState) {
        let online = shared.mirror.session(&self.link.session).and_then(|it| it.online.as_ref());
        let is_ours = online.is_some_and(|online| online.revision == self.generation);
        if !is_ours && matches!(self.phase, Phase::Open | Phase::Ended) {
            let reason =
                if online.is_some() { Reason::SessionTakenOver } else { Reason::UnspecifiedError };
            self.fail(reason, shared);
            self.phase = Phase::Gone;
        }
    }

    /// Offers a message from the feed that matches one of this connection's filters. The inbox can still hold messages
    /// from before the CONNECT. They are ignored, because an earlier connection may have delivered them.
    pub(crate) fn offer(&mut self, charged: Arc<Charged>, work: &Work) {
        if self.link.is_open() && charged.message.place.revision > self.generation {
            self.outbound.offer(charged, self.is_subscribing(), work);
        }
    }

    /// Offers a message from the message log that matches one of this connection's filters.
    pub(crate) fn offer_logged(&mut self, number: u64) {
        self.outbound.offer_logged(number);
    }

    fn is_subscribing(&self) -> bool {
        matches!(self.pending, Some(Pending::Subscribe(_)))
    }

    /// Returns whether this connection must fetch its permissions again after users or roles change, even if it has
    /// nothing to deliver.
    pub(crate) fn needs_permissions(&self) -> bool {
        self.phase == Phase::Open && self.link.is_open()
    }

    pub(crate) fn set_permissions(
        &mut self,
        permissions: Result<Permissions, Denial>,
        at: Revision,
        shared: &mut BrokerState,
    ) {
        match permissions {
            Ok(permissions) => self.link.set_permissions(permissions, at),
            Err(_) => self.close(Some(Reason::NotAuthorized), shared),
        }
    }

    pub(crate) fn take_page(&mut self, outcome: Result<Reply, Failure>, shared: &mut BrokerState) {
        self.outbound.take_page(outcome, shared);
    }

    /// Performs the work that is currently possible. If the turn ends first, the connection requests another one.
    pub(crate) fn advance(&mut self, shared: &mut BrokerState) {
        if self.pending.is_none() {
            match self.phase {
                Phase::Connecting(after) => self.connect(after, shared),
                Phase::Committed => self.open(shared),
                _ => {}
            }
        }
        if self.phase != Phase::Open {
            return;
        }
        if self.inbound.is_full() {
            // The gateway is not reading from the device, so the device's silence must not count against its
            // keep-alive.
            self.heard_at = shared.clock.now;
        }
        if self.silence_ends_at().is_some_and(|at| at <= shared.clock.now) {
            self.close(Some(Reason::KeepAliveTimeout), shared);
        }
        while self.pending.is_none() && self.begin_request(shared) == Attempt::Begun {
            if shared.work.is_turn_over() {
                self.link.wake(shared);
                break;
            }
        }
        if !self.link.is_open() {
            self.outbound.discard(&shared.work);
        } else if !self.is_subscribing() {
            self.outbound.pump(&mut self.link, shared);
        }
        if self.pending.is_some() {
            return;
        }
        if !self.link.is_open() && self.inbound.front().is_none() {
            self.end(shared);
        } else if self.outbound.store_at.is_some_and(|at| at <= shared.clock.now) {
            self.send_batch(Batch::default(), Vec::new(), shared);
        }
    }

    /// Starts processing the device's next packet.
    fn begin_request(&mut self, shared: &mut BrokerState) -> Attempt {
        match self.inbound.front() {
            None => return Attempt::Waiting,
            Some(QueuedPacket::Release(_)) => self.publish(shared),
            Some(_) if self.weight_allowed(shared) == 0 => {
                self.link.wait(shared);
                return Attempt::Waiting;
            }
            Some(QueuedPacket::Publish(..)) => self.publish(shared),
            Some(QueuedPacket::Subscribe(_))
                if self.link.is_open() && self.link.permissions(shared).is_none() =>
            {
                return Attempt::Waiting;
            }
            Some(QueuedPacket::Subscribe(_)) => return self.subscribe(shared),
            Some(QueuedPacket::Unsubscribe(_)) => self.unsubscribe(shared),
        }
        Attempt::Begun
    }

    /// Returns the time at which the connection next has work, unless an input arrives first.
    pub(crate) fn next_timer(&self) -> Option<Moment> {
        if self.phase != Phase::Open {
            return None;
        }
        let store_at = self.outbound.store_at.filter(|_| self.pending.is_none());
        let retry_at = self.outbound.retry_at().filter(|_| !self.is_subscribing());
        [self.silence_ends_at(), store_at, retry_at].into_iter().flatten().min()
    }

    /// Returns the keep-alive deadline: one and a half keep-alive periods after the last packet.
    fn silence_ends_at(&self) -> Option<Moment> {
        let is_watched = self.terms.keep_alive_s > 0 && self.link.is_open();
        is_watched.then(|| self.heard_at + Millis(u64::from(self.terms.keep_alive_s) * 1_500))
    }

    /// Handles the outcome of the connection's transaction.
    pub(crate) fn take_reply(&mut self, outcome: Result<Reply, Failure>, shared: &mut BrokerState) {
        if self.is_gone() {
            return;
        }
        let pending = self.pending.take().expect("each reply has its transaction");
        let outcome = outcome.map(|reply| match reply {
            Reply::Done { revision, succeeded } => (revision, succeeded),
            Reply::Page(_) | Reply::Permissions(_) => {
                unreachable!("a transaction is answered with Done")
            }
        });
        let reservation = std::mem::take(&mut self.reservation);
        match outcome {
            _ if reservation == Reservation::default() => {}
            Ok((at, true)) => shared.accounts.of(&self.link.account).commit(reservation, at),
            _ => shared.accounts.of(&self.link.account).release(reservation),
        }
        shared.accounts.end_waiting_of(&self.link.account);
        self.outbound.stored(matches!(outcome, Ok((_, true))), &mut self.link, shared);
        match (pending, outcome) {
            (Pending::Connect { is_resumed, old_will }, outcome) => {
                self.connected(is_resumed, old_will, &outcome, shared);
            }
            // Do nothing, because the failed transaction is retried.
            (Pending::End, Err(_)) => {}
            (Pending::End, Ok(_)) => {
                self.phase = Phase::Ended;
                self.check_generation(shared);
            }
            (Pending::Batch(batch), Ok((_, true))) => self.published(batch, shared),
            (
                Pending::Batch(batch),
                Err(
                    why @ (Failure::Denied
                    | Failure::Invalid(_)
                    | Failure::Full
                    | Failure::OverQuota),
                ),
            ) => {
                self.refused(&batch, why, shared);
            }
            (Pending::Subscribe(it), Ok((revision, true))) => {
                self.subscribed(it, Some(revision), shared);
            }
            (Pending::Subscribe(it), Err(Failure::Full)) => self.subscribed(it, None, shared),
            (Pending::Unsubscribe(it), Ok((at, true))) => self.unsubscribed(&it, at, shared),
            (pending, outcome) => {
                if let Pending::Subscribe(subscribing) = pending {
                    self.forget_filters(&subscribing, shared);
                }
                self.is_in_doubt |= outcome == Err(Failure::Unknown);
                let reason = match outcome {
                    Ok(_) => Reason::SessionTakenOver,
                    Err(Failure::LoginEnded) => Reason::NotAuthorized,
                    Err(_) => Reason::ServerBusy,
                };
                self.fail(reason, shared);
            }
        }
    }

    /// Sends a transaction on behalf of the user, conditional on the generation being unchanged.
    fn change(
        &mut self,
        pending: Pending,
        operations: Vec<Operation>,
        needs_room: bool,
        shared: &mut BrokerState,
    ) {
        let request = Request::Change {
            who: self.link.who.clone(),
            txn: self.fenced(operations),
            needs_room,
        };
        self.pending = Some(pending);
        shared.call(Requester::Connection(self.link.id), request);
    }

    fn fenced(&self, operations: Vec<Operation>) -> Txn {
        let compares =
            vec![records::unchanged(self.link.session.key(&SessionPart::Online), self.generation)];
        Txn { compares, ..Txn::of(operations) }
    }

    /// Reserves what the connection's next transaction adds to the user's totals.
    fn reserve(&mut self, reservation: Reservation, shared: &mut BrokerState) {
        assert_eq!(self.reservation, Reservation::default(), "one transaction is in flight");
        self.reservation = reservation;
        shared.accounts.of(&self.link.account).reserve(reservation);
    }

    /// Returns what a connection that is gone still holds in its account. Runs for one turn.
    pub(crate) fn clean_up(&mut self, shared: &mut BrokerState) {
        if let Some(Pending::Subscribe(subscribing)) = self.pending.take() {
            self.forget_filters(&subscribing, shared);
        }
        shared.accounts.of(&self.link.account).release(std::mem::take(&mut self.reservation));
        while let Some(filter) = self.outbound.subscriptions.pop_filter() {
            shared.accounts.set_filter(&self.link.account, self.link.id, &filter, false);
            shared.work.spend(2 * ITEM_NS);
            if shared.work.is_turn_over() {
                return;
            }
        }
    }

    pub(crate) fn is_cleaned_up(&self) -> bool {
        self.outbound.subscriptions.filters().next().is_none()
    }
}
