//! The transactions that open and close a connection.

use core::net::SocketAddr;
use std::num::{NonZeroU16, NonZeroU32};
use std::sync::Arc;

use quorate_protocol::command::{Range, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::HEADERS_BYTES_MAX;
use quorate_transport::admission::budget::Held;
use rmqtt_codec::v5::{ConnectAck, ConnectAckReason as Reason, LastWill, Packet};

use super::delivery::release;
use super::inbound::ALIASES_MAX;
use super::link::Link;
use super::{Connection, Pending, Phase};
use crate::core::account::Reservation;
use crate::core::counts::Dropped;
use crate::core::io::{Effect, Failure, Hello, PACKET_BYTES_MAX, Request, Requester, UserLimits};
use crate::core::message::{Content, Meta, Properties};
use crate::core::mirror::MqttSession;
use crate::core::records::{self, End, Online, Progress, SessionPart, SessionRecord, Will};
use crate::core::shared::BrokerState;
use crate::core::topic;
use crate::core::usage::Usage;
use crate::core::work::ITEM_NS;

/// The maximum length of a client id.
const CLIENT_ID_BYTES_MAX: usize = 256;

/// The Receive Maximum announced to MQTT 5 devices: the number of unacknowledged messages that a device is allowed to
/// send. A device with more unreleased QoS 2 messages is disconnected. One with more QoS 1 messages is slowed down.
pub const RECEIVE_MAX: NonZeroU16 = NonZeroU16::new(512).expect("it is not zero");

/// A device that resumes its session may bring a will of this accounted size even if there is no room. Its earlier will
/// has usually been published and removed, and the device must still be able to fetch its messages.
const FREE_WILL_BYTES: usize = 1 << 10;

/// The options that the CONNECT requested.
#[derive(Debug)]
pub(super) struct ConnectTerms {
    address: SocketAddr,
    has_assigned_id: bool,
    is_clean: bool,
    pub(super) keep_alive_s: u16,
    pub(super) expiry_s: u32,
    pub(super) will: Option<Box<Will>>,
    pub(super) limits: UserLimits,
    /// Whether this connection resumed the session of an earlier connection.
    is_resumed: bool,
    /// The revision of the session record whose will message the store refused to publish. Only that will message is
    /// skipped, because a later record can have a different one.
    refused_will: Option<Revision>,
    /// The same for a will message that was refused because of a quota, and is therefore published unretained.
    unretained_will: Option<Revision>,
    /// The filters of the resumed session that are not in the index yet. `None` until the session has been resumed.
    unindexed: Option<Vec<Arc<str>>>,
    /// The reservation for this connection's subscriptions in its user's budget.
    pub(super) share: Option<Held>,
}

impl ConnectTerms {
    /// # Errors
    /// Fails if the CONNECT cannot be accepted.
    pub(super) fn of(hello: Hello, link: &Link) -> Result<Self, Reason> {
        let Hello { address, connect, limits, .. } = hello;
        if connect.client_id.len() > CLIENT_ID_BYTES_MAX || !topic::is_text(&connect.client_id) {
            return Err(Reason::ClientIdentifierNotValid);
        }
        if connect.auth_method.is_some() {
            return Err(Reason::BadAuthenticationMethod);
        }
        Ok(Self {
            address,
            has_assigned_id: connect.client_id.is_empty(),
            is_clean: connect.clean_start,
            keep_alive_s: connect.keep_alive,
            expiry_s: connect.session_expiry_interval_secs,
            will: connect.last_will.map(|will| will_of(will, link)).transpose()?,
            limits,
            is_resumed: false,
            refused_will: None,
            unretained_will: None,
            unindexed: None,
            share: None,
        })
    }

    /// Returns the session record to store, or `None` if the connection has neither a stored session nor a will
    /// message.
    fn record(&self, is_stored: bool, end: End) -> Option<SessionRecord> {
        (is_stored || self.will.is_some()).then(|| SessionRecord {
            expiry_s: self.expiry_s,
            will: self.will.clone(),
            end,
        })
    }
}

fn will_of(will: LastWill, link: &Link) -> Result<Box<Will>, Reason> {
    let properties = Properties {
        expiry_s: will.message_expiry_interval.map(NonZeroU32::get),
        is_utf8: will.is_utf8_payload.unwrap_or_default(),
        content_type: will.content_type,
        response_topic: will.response_topic,
        correlation: will.correlation_data,
        user: will.user_properties,
    };
    let meta = Meta {
        qos: will.qos,
        retain: will.retain,
        publisher: link.own,
        retained_at: None,
        properties,
    };
    if !topic::is_name(&will.topic) {
        return Err(Reason::TopicNameInvalid);
    }
    if topic::is_reserved(&will.topic) {
        return Err(Reason::NotAuthorized);
    }
    if !meta.properties.are_valid() {
        return Err(Reason::MalformedPacket);
    }
    if meta.encode().len() > HEADERS_BYTES_MAX {
        return Err(Reason::PacketTooLarge);
    }
    let content = Content { topic: will.topic, payload: will.message, meta };
    Ok(Box::new(Will {
        content,
        delay_s: will.will_delay_interval_sec.unwrap_or(0),
        who: link.who.clone(),
    }))
}

/// Returns the CONNACK that rejects a device.
#[must_use]
pub fn refusal(reason_code: Reason) -> Packet {
    Packet::ConnectAck(Box::new(ConnectAck { reason_code, ..ConnectAck::default() }))
}

/// Whether a user's limits allow a transaction.
#[derive(Debug)]
pub(super) enum Room {
    Available,
    /// The answer depends on transactions that the mirror does not show yet.
    Reserved,
    /// The text names the limit.
    Exceeded(String),
}

/// Returns what a CONNECT adds to its user's totals, if it replaces the record of the `old` session with `record`.
fn growth(
    old: Option<&MqttSession>,
    record: Option<&SessionRecord>,
    is_stored: bool,
    is_resumed: bool,
) -> Usage {
    let before = old.map_or(Usage::default(), MqttSession::usage);
    let old_record = old.and_then(|it| it.stored.as_ref()).map(|it| &it.record);
    let will = record.and_then(|it| it.will.as_ref());
    let is_free = is_resumed && will.is_none_or(|it| it.content.bytes() <= FREE_WILL_BYTES);
    let bytes = Usage::bytes_of(record).saturating_sub(Usage::bytes_of(old_record));
    Usage {
        connections: 1 - before.connections,
        sessions: usize::from(is_stored).saturating_sub(before.sessions),
        bytes: if is_free { 0 } else { bytes },
    }
}

impl Connection {
    /// Takes over the session from its previous connection, on any gateway. Waits instead if the mirror has not reached
    /// revision `after`.
    pub(super) fn connect(&mut self, after: Revision, shared: &mut BrokerState) {
        shared.work.spend(10 * ITEM_NS);
        let mirror = &shared.mirror;
        let id = &self.link.session;
        let now = shared.clock.time;
        if !mirror.has_caught_up() || mirror.head().is_none() || mirror.revision() < after {
            return self.link.wait(shared);
        }
        let old = mirror.session(id).and_then(|session| session.stored.as_ref());
        let lives_on = old.is_some_and(|old| old.record.expires_at().is_none_or(|at| at > now));
        let is_resumed = lives_on && !self.terms.is_clean;
        let is_stored = is_resumed || self.terms.expiry_s > 0;

        let is_delayed = old.is_some_and(|old| old.record.will_at().is_none_or(|at| at > now));
        let seen = old.map_or(Revision(0), |old| old.revision);
        let is_cancelled = is_resumed && is_delayed;
        let is_refused = self.terms.refused_will == Some(seen);
        let old_will = old.and_then(|old| old.record.will.as_ref());
        let old_will = old_will.filter(|_| !is_cancelled && !is_refused);
        let is_marked = old_will.is_some() && old.is_some_and(|old| old.is_from_observer);
        let online =
            Online { node: shared.node, connection: self.link.id.0, address: self.terms.address };
        let online = records::put_leased(id.key(&SessionPart::Online), &online, shared.lease);
        let mut then = vec![records::mark_if(is_marked, online)];
        if let Some(will) = old_will {
            let mut content = will.content.clone();
            content.meta.retain &= self.terms.unretained_will != Some(seen);
            content.publish(mirror.prefix(), now, &mut then);
        }
        let weight = old_will.map_or(0, |will| shared.weight_of(&will.content));
        let old_will = old_will.map(|_| seen);
        let record = self.terms.record(is_stored, End::NotYet);
        let first_stale = match &record {
            None => SessionPart::Record,
            Some(record) => {
                then.push(records::put(id.key(&SessionPart::Record), record));
                if is_stored { SessionPart::Lost } else { SessionPart::Progress }
            }
        };
        if old.is_some() && !is_resumed {
            then.push(records::delete(id.keys_from(&first_stale)));
        }
        if is_stored && !is_resumed {
            let progress = Progress { position: mirror.log.last(), ..Progress::default() };
            then.push(records::put(id.key(&SessionPart::Progress), &progress));
        }

        let txn = Txn {
            compares: vec![records::unchanged(id.key(&SessionPart::Record), seen)],
            ..Txn::of(then)
        };
        let usage = growth(mirror.session(id), record.as_ref(), is_stored, is_resumed);
        if weight > 0 && self.weight_allowed(shared) == 0 {
            return self.link.wait(shared);
        }
        match self.room_for(usage, shared) {
            Room::Available => {}
            Room::Reserved => return self.link.wait(shared),
            Room::Exceeded(why) => {
                self.link.audit(&format!("refused the connection, because {why}"), shared);
                return self.refuse(Reason::QuotaExceeded, shared);
            }
        }
        self.reserve(Reservation { usage, weight }, shared);
        let needs_room = usage.sessions > 0 || usage.bytes > 0;
        self.pending = Some(Pending::Connect { is_resumed, old_will });
        let request = Request::Change { who: self.link.who.clone(), txn, needs_room };
        shared.call(Requester::Connection(self.link.id), request);
    }

    /// Checks whether the user's totals may grow by `growth`.
    pub(super) fn room_for(&self, growth: Usage, shared: &mut BrokerState) -> Room {
        let account = shared.accounts.of(&self.link.account);
        account.settle(shared.mirror.revision());
        let totals = shared.mirror.totals_of(&self.link.session);
        let used = totals.map_or(Usage::default(), |it| it.usage) + growth;
        let UserLimits { connections, sessions, .. } = self.terms.limits;
        let bytes_max = shared.limits.user_bytes_max;
        let exceeded = |total: Usage| {
            let is_over = |more, total, max| more > 0 && total > max;
            let count = |what: &str, more, total, max: Option<u32>| {
                let max = max.filter(|max| is_over(more, total, *max as usize))?;
                Some(format!(
                    "the user has reached its limit of {max} for {what}; see `quorate device list` \
                     and `quorate device limit`"
                ))
            };
            let has_no_bytes =
                self.link.who.is_limited() && is_over(growth.bytes, total.bytes, bytes_max);
            count("connections", growth.connections, total.connections, connections)
                .or_else(|| count("persistent sessions", growth.sessions, total.sessions, sessions))
                .or_else(|| {
                    has_no_bytes.then(|| {
                        format!(
                            "the user's sessions, wills and subscriptions would exceed {bytes_max} \
                             bytes; spread its devices over several users"
                        )
                    })
                })
        };
        match exceeded(used) {
            Some(why) => Room::Exceeded(why),
            None if exceeded(used + account.reserved.usage).is_some() => Room::Reserved,
            None => Room::Available,
        }
    }

    /// Handles the outcome of the CONNECT transaction: its revision, and whether the session record still matched the
    /// mirror.
    pub(super) fn connected(
        &mut self,
        is_resumed: bool,
        old_will: Option<Revision>,
        outcome: &Result<(Revision, bool), Failure>,
        shared: &mut BrokerState,
    ) {
        let has_old_will = old_will.is_some();
        let dropped = match *outcome {
            Ok((revision, true)) => {
                shared.counts.wills += u64::from(has_old_will);
                self.terms.is_resumed = is_resumed;
                self.phase = Phase::Committed;
                self.generation = revision;
                return;
            }
            _ if !self.link.is_open() => return self.phase = Phase::Gone,
            Ok((revision, false)) => return self.phase = Phase::Connecting(revision),
            Err(Failure::OverQuota) => return self.terms.unretained_will = old_will,
            Err(Failure::Denied) if has_old_will => Dropped::Denied,
            Err(Failure::Invalid(_)) if has_old_will => Dropped::Invalid,
            Err(Failure::Full) if has_old_will => Dropped::Full,
            Err(Failure::Full) => return self.refuse(Reason::QuotaExceeded, shared),
            Err(Failure::Denied | Failure::LoginEnded) => {
                return self.refuse(Reason::NotAuthorized, shared);
            }
            Err(_) => return self.refuse(Reason::ServerUnavailable, shared),
        };
        shared.counts.note_dropped(dropped, 1);
        self.terms.refused_will = old_will;
    }

    fn refuse(&mut self, reason: Reason, shared: &mut BrokerState) {
        shared.counts.refused += 1;
        self.link.send(refusal(reason), shared);
        self.link.close(None, shared);
        self.phase = Phase::Gone;
    }

    /// Sends CONNACK once the mirror shows the result of the CONNECT transaction.
    pub(super) fn open(&mut self, shared: &mut BrokerState) {
        if shared.mirror.revision() < self.generation {
            return self.link.wait(shared);
        }
        let session = shared.mirror.session(&self.link.session);
        let Some(session) = session
            .filter(|it| it.online.as_ref().is_some_and(|it| it.revision == self.generation))
        else {
            // Another connection has already taken over the session.
            return self.refuse(Reason::ServerUnavailable, shared);
        };
        let unindexed = self.terms.unindexed.get_or_insert_with(|| {
            if let Some(progress) = &session.progress {
                self.inbound.received = progress.received.iter().copied().collect();
                self.outbound.resume(session, self.generation, shared);
            }
            self.outbound.subscriptions.filters().cloned().collect()
        });
        while let Some(filter) = unindexed.pop() {
            shared.accounts.set_filter(&self.link.account, self.link.id, &filter, true);
            shared.work.spend(2 * ITEM_NS);
            if shared.work.is_turn_over() {
                return self.link.wake(shared);
            }
        }
        unindexed.shrink_to_fit();
        let ack = ConnectAck {
            session_present: self.terms.is_resumed,
            receive_max: RECEIVE_MAX,
            max_packet_size: Some(PACKET_BYTES_MAX as u32),
            assigned_client_id: self
                .terms
                .has_assigned_id
                .then(|| self.link.session.client_id().into()),
            topic_alias_max: ALIASES_MAX,
            shared_subscription_available: false,
            ..ConnectAck::default()
        };
        self.phase = Phase::Open;
        self.heard_at = shared.clock.now;
        shared.counts.connected += 1;
        let releases = self.outbound.window.released().map(release);
        for packet in [Packet::ConnectAck(Box::new(ack))].into_iter().chain(releases) {
            self.link.send(packet, shared);
        }
        // Fetching the permissions also detects a login that has been invalidated in the meantime.
        shared.awaiting_permissions.insert(self.link.id);
        shared.effects.push(Effect::Resume(self.link.id));
    }

    /// Records in the store that the connection has ended. The router then handles the will message and the session's
    /// expiry. The transaction does not use the user's permissions, because the login may no longer be valid.
    pub(super) fn end(&mut self, shared: &mut BrokerState) {
        let id = self.link.session.clone();
        let mut then = vec![records::delete(Range::Key(id.key(&SessionPart::Online)))];
        let is_kept = self.outbound.is_stored() && self.terms.expiry_s > 0;
        // A session with further keys keeps its record, even with an expiry of zero, so that the router removes it.
        match self.terms.record(self.outbound.is_stored(), End::Now) {
            Some(record) => then.push(records::put(id.key(&SessionPart::Record), &record)),
            None => then.push(records::delete(Range::Key(id.key(&SessionPart::Record)))),
        }
        if is_kept && !self.is_in_doubt {
            let received = self.inbound.received.iter().copied().collect();
            self.outbound.store_progress(received, &mut then, &self.link, shared);
        }
        self.pending = Some(Pending::End);
        shared.change(Requester::Connection(self.link.id), self.fenced(then));
    }
}
