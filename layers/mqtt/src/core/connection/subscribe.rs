//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! A subscription starts at a revision. For a stored session, this is the revision of the SUBSCRIBE transaction. For
//! any other session, it is the revision of a linearizable read. A device therefore never gets a retained message that
//! was replaced before it subscribed, however far its gateway lags.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::command::{Operation, Range};
use quorate_protocol::ids::Revision;
use quorate_transport::admission::limits::FIRST_SUBSCRIPTIONS_BYTES;
use quorate_transport::admission::limits::devices::{
    LEVELS_MAX, SESSION_BYTES_MAX, SHAPES_MAX, STORED_SUBSCRIPTIONS_MAX,
};
use rmqtt_codec::v5::{
    Packet, RetainHandling, SubscribeAck, SubscribeAckReason as Reason, SubscriptionOptions,
    UnsubscribeAck, UnsubscribeAckReason,
};

use super::connect::Room;
use super::inbound::QueuedPacket;
use super::{Attempt, Connection, Pending};
use crate::core::account::Reservation;
use crate::core::filter_index::Shape;
use crate::core::io::{Request, Requester};
use crate::core::records::{self, SessionPart};
use crate::core::shared::BrokerState;
use crate::core::subscriptions::{Subscription, Subscriptions};
use crate::core::topic;
use crate::core::work::{ITEM_NS, TEXT_BYTE_NS};

/// The maximum number of filters of one packet that one transaction handles.
const CHUNK_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Subscribing {
    statuses: Vec<Reason>,
    granted: BTreeMap<Arc<str>, Subscription>,
}

#[derive(Debug)]
pub(super) struct Unsubscribing {
    removed: BTreeSet<Arc<str>>,
}

/// The totals of a session and its user, including the filters of a SUBSCRIBE that have been granted so far.
#[derive(Debug)]
struct Totals {
    /// The session's subscriptions, without and with the retired ones.
    current: usize,
    all: usize,
    memory_bytes: usize,
    shapes: BTreeSet<Shape>,
    reservation: Reservation,
}

/// The reason why a filter is not granted now.
#[derive(Debug)]
enum Obstacle {
    Refused(Reason),
    /// The filter is refused because of the limit that the text names.
    Limit(String),
    /// The answer depends on transactions that the mirror does not show yet.
    Undecided,
}

impl Connection {
    /// Starts processing the next filters of the SUBSCRIBE at the front of the queue.
    pub(super) fn subscribe(&mut self, shared: &mut BrokerState) -> Attempt {
        let Some(QueuedPacket::Subscribe(packet)) = self.inbound.front() else {
            return Attempt::Waiting;
        };
        let id = packet.id;
        let filters = packet.topic_filters.iter().skip(self.inbound.subscribed.len());
        let filters: Vec<_> = filters.take(CHUNK_MAX).cloned().collect();
        let mut totals = self.totals(shared);
        let mut subscribing = Subscribing::default();
        let mut limit = None;
        for (filter, options) in filters {
            shared.work.spend(4 * ITEM_NS + filter.len() as u64 * TEXT_BYTE_NS);
            let subscription = Subscription { id, ..self.subscription_of(&filter, options) };
            let status = match self.admit(&filter, &subscription, &mut totals, shared) {
                Ok(()) => {
                    subscribing.granted.insert(Arc::from(&*filter), subscription);
                    [Reason::GrantedQos0, Reason::GrantedQos1, Reason::GrantedQos2]
                        [usize::from(subscription.qos.value())]
                }
                Err(Obstacle::Refused(reason)) => reason,
                Err(Obstacle::Limit(why)) => {
                    limit = Some(why);
                    Reason::QuotaExceeded
                }
                Err(Obstacle::Undecided) if subscribing.statuses.is_empty() => {
                    self.link.wait(shared);
                    return Attempt::Waiting;
                }
                Err(Obstacle::Undecided) => break,
            };
            subscribing.statuses.push(status);
        }
        if let Some(why) = limit {
            self.link.audit(&format!("refused a subscription, because {why}"), shared);
        }
        if subscribing.granted.is_empty() {
            self.subscribed(subscribing, Some(Revision(0)), shared);
            return Attempt::Begun;
        }
        for filter in subscribing.granted.keys() {
            shared.accounts.set_filter(&self.link.account, self.link.id, filter, true);
        }
        let operations = self.put_subscriptions(&subscribing);
        if operations.is_empty() {
            self.pending = Some(Pending::Subscribe(subscribing));
            shared.call(Requester::Connection(self.link.id), Request::Revision);
        } else {
            let needs_room = totals.reservation.usage.bytes > 0;
            let weight = weight_of(subscribing.granted.keys());
            self.reserve(Reservation { weight, ..totals.reservation }, shared);
            self.change(Pending::Subscribe(subscribing), operations, needs_room, shared);
        }
        Attempt::Begun
    }

    fn totals(&self, shared: &mut BrokerState) -> Totals {
        let subscriptions = &self.outbound.subscriptions;
        let account = shared.accounts.of(&self.link.account);
        account.settle(shared.mirror.revision());
        let stored = shared.mirror.totals_of(&self.link.session);
        let stored_shapes = stored.into_iter().flat_map(|it| it.shapes.items());
        Totals {
            current: subscriptions.len() - subscriptions.retired().count(),
            all: subscriptions.len(),
            memory_bytes: subscriptions.bytes() + self.outbound.retained.bytes(),
            shapes: account.shapes.items().chain(stored_shapes).copied().collect(),
            reservation: Reservation::default(),
        }
    }

    /// Checks the permissions and the limits for one filter, and adds the filter to `totals`.
    fn admit(
        &mut self,
        filter: &str,
        subscription: &Subscription,
        totals: &mut Totals,
        shared: &mut BrokerState,
    ) -> Result<(), Obstacle> {
        self.check_filter(filter, shared).map_err(Obstacle::Refused)?;
        let is_new = self.outbound.subscriptions.get(filter).is_none();
        let retires =
            subscription.continues.is_none() && self.outbound.retirement_of(filter).is_some();
        let current = totals.current + usize::from(is_new);
        let all = totals.all + usize::from(is_new || retires);
        let user_max = self.terms.limits.subscriptions.map(|max| max as usize);
        if let Some(max) =
            user_max.filter(|max| all > totals.all && (current > *max || all > 2 * max))
        {
            return Err(Obstacle::Limit(format!(
                "the session has reached its limit of {max}; see `quorate device limit`"
            )));
        }
        let bytes = Subscriptions::bytes_of(filter);
        // Until the filter's retained messages have been read, the pending read counts as much memory as a
        // subscription.
        let memory_bytes = totals.memory_bytes + bytes * (1 + usize::from(is_new));
        if !self.has_memory_for(all, memory_bytes, shared) {
            return Err(Obstacle::Limit("the session or its user has too many".to_owned()));
        }
        let shape = Shape::of(filter).filter(|_| is_new);
        if shape.is_some() && filter.split('/').count() > LEVELS_MAX {
            return Err(Obstacle::Limit(format!(
                "a filter with + has at most {LEVELS_MAX} levels"
            )));
        }
        let new_shape = shape.filter(|it| !totals.shapes.contains(it));
        if new_shape.is_some() && totals.shapes.len() >= SHAPES_MAX {
            return Err(Obstacle::Limit(format!(
                "the user's filters already place + in {SHAPES_MAX} different ways"
            )));
        }
        let mut reservation = totals.reservation;
        if is_new && self.outbound.is_stored() {
            reservation.usage.bytes += bytes;
            match self.room_for(reservation.usage, shared) {
                Room::Available => {}
                Room::Reserved => return Err(Obstacle::Undecided),
                Room::Exceeded(why) => return Err(Obstacle::Limit(why)),
            }
        }
        totals.current = current;
        totals.all = all;
        totals.memory_bytes = memory_bytes;
        totals.shapes.extend(new_shape);
        totals.reservation = reservation;
        Ok(())
    }

    /// Checks that the filter is not a shared subscription, and that the user may read some of its topics.
    fn check_filter(&self, filter: &str, shared: &BrokerState) -> Result<(), Reason> {
        if topic::is_shared(filter) {
            return Err(Reason::SharedSubscriptionNotSupported);
        }
        let keys = topic::keys(shared.mirror.prefix(), filter);
        let is_allowed = self.link.is_allowed(|it| it.any(|to| to.read && to.keys.overlaps(&keys)));
        if is_allowed { Ok(()) } else { Err(Reason::NotAuthorized) }
    }

    /// Returns whether the session may have `count` subscriptions that use `bytes` in total. If so, reserves that
    /// memory in the user's budget, except for the part that the connection pays.
    fn has_memory_for(&mut self, count: usize, bytes: usize, shared: &mut BrokerState) -> bool {
        let has_too_many = self.outbound.is_stored() && count > STORED_SUBSCRIPTIONS_MAX;
        if bytes > SESSION_BYTES_MAX || has_too_many {
            return false;
        }
        let budget = || shared.accounts.of(&self.link.account).subscription_memory.hold(0);
        let bytes = bytes.saturating_sub(FIRST_SUBSCRIPTIONS_BYTES);
        !self.link.who.is_limited() || self.terms.share.get_or_insert_with(budget).grow_to(bytes)
    }

    /// Returns the operations that store the granted subscriptions, if the session outlives its connection.
    fn put_subscriptions(&self, subscribing: &Subscribing) -> Vec<Operation> {
        let mut operations = Vec::new();
        for (filter, subscription) in
            subscribing.granted.iter().filter(|_| self.outbound.is_stored())
        {
            if subscription.continues.is_none() {
                operations.extend(self.put_retired(filter));
            }
            let key = self.link.session.key(&SessionPart::Subscription(filter));
            operations.push(records::put(key, subscription));
        }
        operations
    }

    /// Returns the operation that retires a subscription, if the log may hold messages for it. The operation must
    /// precede the change of the subscription: a feed can stop between the two, and the messages would look unneeded.
    fn put_retired(&self, filter: &str) -> Option<Operation> {
        let retired = self.outbound.retirement_of(filter)?;
        let key = self.link.session.key(&SessionPart::Retired(retired.since(), filter));
        Some(records::put(key, &retired))
    }

    fn subscription_of(&self, filter: &str, options: SubscriptionOptions) -> Subscription {
        let SubscriptionOptions { qos, no_local, retain_as_published, retain_handling } = options;
        let old = self.outbound.subscriptions.get(filter);
        // The messages that wait for a stored session keep their QoS, and their place in the log. A new QoS or No Local
        // option therefore starts a new subscription, and the old one is retired.
        let is_continued = |old: &&Subscription| {
            let selects_the_same = old.qos == qos && (old.no_local == no_local || !old.uses_log());
            !self.outbound.is_stored() || selects_the_same
        };
        Subscription {
            qos,
            no_local,
            retain_as_published,
            id: None,
            sends_retained: match retain_handling {
                RetainHandling::AtSubscribe => true,
                RetainHandling::AtSubscribeNew => old.is_none(),
                RetainHandling::NoAtSubscribe => false,
            },
            continues: old.filter(is_continued).map(Subscription::since),
            made_at: Revision(0),
        }
    }

    /// Completes a part of a SUBSCRIBE. The subscriptions start at revision `at`, which is `None` if the store is full.
    pub(super) fn subscribed(
        &mut self,
        mut subscribing: Subscribing,
        at: Option<Revision>,
        shared: &mut BrokerState,
    ) {
        if let Some(made_at) = at {
            for (filter, subscription) in subscribing.granted {
                if subscription.continues.is_none() {
                    self.outbound.unsubscribe(&filter, made_at, shared);
                }
                let subscription = Subscription { made_at, ..subscription };
                self.outbound.subscribe(filter, subscription, shared.mirror.prefix());
            }
        } else {
            self.forget_filters(&subscribing, shared);
            subscribing.statuses.fill(Reason::QuotaExceeded);
        }
        self.inbound.subscribed.append(&mut subscribing.statuses);
        if let Some(QueuedPacket::Subscribe(packet)) = self.inbound.front()
            && packet.topic_filters.len() == self.inbound.subscribed.len()
        {
            let ack = SubscribeAck {
                packet_id: packet.packet_id,
                properties: Vec::new(),
                reason_string: None,
                status: std::mem::take(&mut self.inbound.subscribed),
            };
            self.finish(1, [Packet::SubscribeAck(ack)], shared);
        }
    }

    /// Takes the new filters of a failed SUBSCRIBE out of the index.
    pub(super) fn forget_filters(&self, subscribing: &Subscribing, shared: &mut BrokerState) {
        self.unindex(subscribing.granted.keys(), shared);
    }

    /// Takes filters out of the index, unless a subscription uses them.
    fn unindex<'a>(&self, filters: impl Iterator<Item = &'a Arc<str>>, shared: &mut BrokerState) {
        for filter in filters.filter(|it| !self.outbound.subscriptions.has_filter(it)) {
            shared.accounts.set_filter(&self.link.account, self.link.id, filter, false);
        }
    }

    /// Starts processing the next filters of the UNSUBSCRIBE at the front of the queue.
    pub(super) fn unsubscribe(&mut self, shared: &mut BrokerState) {
        let Some(QueuedPacket::Unsubscribe(packet)) = self.inbound.front() else { return };
        let mut removed = BTreeSet::<Arc<str>>::new();
        let mut statuses = Vec::new();
        for filter in
            packet.topic_filters.iter().skip(self.inbound.unsubscribed.len()).take(CHUNK_MAX)
        {
            shared.work.spend(4 * ITEM_NS + filter.len() as u64 * TEXT_BYTE_NS);
            let exists = self.outbound.subscriptions.get(filter).is_some();
            statuses.push(match exists && removed.insert(Arc::from(&**filter)) {
                true => UnsubscribeAckReason::Success,
                false => UnsubscribeAckReason::NoSubscriptionExisted,
            });
        }
        self.inbound.unsubscribed.append(&mut statuses);
        let mut operations = Vec::new();
        for filter in removed.iter().filter(|_| self.outbound.is_stored()) {
            operations.extend(self.put_retired(filter));
            let key = self.link.session.key(&SessionPart::Subscription(filter));
            operations.push(records::delete(Range::Key(key)));
        }
        let unsubscribing = Unsubscribing { removed };
        if operations.is_empty() {
            return self.unsubscribed(&unsubscribing, Revision(0), shared);
        }
        let weight = weight_of(unsubscribing.removed.iter());
        self.reserve(Reservation { weight, ..Reservation::default() }, shared);
        self.change(Pending::Unsubscribe(unsubscribing), operations, false, shared);
    }

    /// Completes a part of an UNSUBSCRIBE, which the store has applied at revision `at`.
    pub(super) fn unsubscribed(
        &mut self,
        done: &Unsubscribing,
        at: Revision,
        shared: &mut BrokerState,
    ) {
        for filter in &done.removed {
            self.outbound.unsubscribe(filter, at, shared);
        }
        self.unindex(done.removed.iter(), shared);
        if let Some(QueuedPacket::Unsubscribe(packet)) = self.inbound.front()
            && packet.topic_filters.len() == self.inbound.unsubscribed.len()
        {
            let ack = UnsubscribeAck {
                packet_id: packet.packet_id,
                properties: Vec::new(),
                reason_string: None,
                status: std::mem::take(&mut self.inbound.unsubscribed),
            };
            self.finish(1, [Packet::UnsubscribeAck(ack)], shared);
        }
    }
}

/// Returns the weight of a transaction that changes these filters. Each filter can change two keys, and every gateway
/// must apply them.
fn weight_of<'a>(filters: impl Iterator<Item = &'a Arc<str>>) -> usize {
    filters.map(|filter| 2 * Subscriptions::bytes_of(filter)).sum()
}
