//! SUBSCRIBE and UNSUBSCRIBE.
//!
//! A subscription starts at a revision. For a stored session, this is the revision of the SUBSCRIBE transaction. For
//! any other session, it is the revision of a linearizable read. A device therefore never gets a retained message that
//! was replaced before it subscribed, however far its gateway lags.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::command::Range;
use quorate_protocol::ids::Revision;
use quorate_transport::budget::Budget;
use rmqtt_codec::types::QoS;
use rmqtt_codec::v5::{
    Packet, RetainHandling, SubscribeAck, SubscribeAckReason as Reason, SubscriptionOptions,
    UnsubscribeAck, UnsubscribeAckReason,
};

use super::inbound::QueuedPacket;
use super::{Connection, Pending};
use crate::core::io::{Caller, Request};
use crate::core::records::{self, SessionPart};
use crate::core::shared::Shared;
use crate::core::subscriptions::{Shape, Subscription, Subscriptions, shape_of};
use crate::core::topic;

/// The maximum number of subscriptions of a stored session. The limit lets one transaction remove them all.
const STORED_MAX: usize = 4_000;

/// The maximum memory for one session's subscriptions, including their pending reads of retained messages. The limit
/// allows about 18,000 short subscriptions. `USER_BYTES_MAX` is the limit for all of one user's sessions on a gateway,
/// unless the user is exempt from limits.
const SESSION_BYTES_MAX: usize = 16 << 20;
const USER_BYTES_MAX: usize = 64 << 20;

/// The maximum number of distinct [shapes](Shape) among the filters of a session.
const SHAPES_MAX: usize = 32;

#[derive(Debug)]
pub(super) struct Subscribing {
    ack: SubscribeAck,
    granted: BTreeMap<Arc<str>, Subscription>,
}

#[derive(Debug)]
pub(super) struct Unsubscribing {
    ack: UnsubscribeAck,
    removed: BTreeSet<Arc<str>>,
}

impl Connection {
    /// Starts processing the SUBSCRIBE at the front of the queue.
    pub(super) fn subscribe(&mut self, shared: &mut Shared) {
        let Some(QueuedPacket::Subscribe(subscribe)) = self.inbound.front() else { return };
        let subscribe = subscribe.clone();
        let ack = SubscribeAck {
            packet_id: subscribe.packet_id,
            properties: Vec::new(),
            reason_string: None,
            status: Vec::new(),
        };
        let mut subscribing = Subscribing { ack, granted: BTreeMap::new() };
        let mut count = self.outbound.subscriptions.len();
        let mut bytes = self.subscription_bytes();
        let mut shapes: BTreeSet<Shape> = self.outbound.subscriptions.shapes().cloned().collect();
        for (filter, options) in &subscribe.topic_filters {
            let new_shape =
                Some(shape_of(filter)).filter(|it| !it.is_empty() && !shapes.contains(it));
            let has_shape_too_many = new_shape.is_some() && shapes.len() >= SHAPES_MAX;
            let is_new = self.outbound.subscriptions.get(filter).is_none();
            // Until the filter's retained messages have been read, the pending read counts as much memory as a
            // subscription.
            let more_bytes = Subscriptions::bytes_of(filter) * (1 + usize::from(is_new));
            let keys = topic::keys(shared.mirror.prefix(), filter);
            let status = if filter.starts_with("$share/") {
                Reason::SharedSubscriptionNotSupported
            } else if !self
                .link
                .is_allowed(|it| it.any(|grant| grant.read && grant.keys.overlaps(&keys)))
            {
                Reason::NotAuthorized
            } else if has_shape_too_many
                || !self.has_room_for(count + usize::from(is_new), bytes + more_bytes, shared)
            {
                Reason::QuotaExceeded
            } else {
                shapes.extend(new_shape);
                count += usize::from(is_new);
                bytes += more_bytes;
                let subscription =
                    Subscription { id: subscribe.id, ..self.subscription_of(filter, *options) };
                subscribing.granted.insert(Arc::from(&**filter), subscription);
                [Reason::GrantedQos0, Reason::GrantedQos1, Reason::GrantedQos2]
                    [usize::from(options.qos.value())]
            };
            subscribing.ack.status.push(status);
        }
        if subscribing.granted.is_empty() {
            return self.finish(1, [Packet::SubscribeAck(subscribing.ack)], shared);
        }
        for filter in subscribing.granted.keys() {
            shared.subscribers.insert(filter, self.link.id);
        }
        if !self.outbound.is_stored() {
            self.pending = Some(Pending::Subscribe(subscribing));
            return shared.call(Caller::Connection(self.link.id), Request::Revision);
        }
        let put = |(filter, it): (&Arc<str>, _)| {
            records::put(self.link.session.key(&SessionPart::Subscription(filter)), it)
        };
        let operations = subscribing.granted.iter().map(put).collect();
        let needs_room = count > self.outbound.subscriptions.len();
        self.change(Pending::Subscribe(subscribing), operations, needs_room, shared);
    }

    fn subscription_bytes(&self) -> usize {
        self.outbound.subscriptions.bytes() + self.outbound.retained.bytes()
    }

    /// Returns whether the limits allow the session to have `count` subscriptions that use `bytes` in total. If so,
    /// reserves that memory in the user's budget.
    fn has_room_for(&mut self, count: usize, bytes: usize, shared: &Shared) -> bool {
        let has_too_many = self.outbound.is_stored() && count > STORED_MAX;
        if bytes > SESSION_BYTES_MAX || has_too_many {
            return false;
        }
        let who = &self.link.who;
        let budget = || {
            shared.subscription_budgets.get(who.account(), || Budget::new(USER_BYTES_MAX)).hold(0)
        };
        !who.is_limited() || self.terms.share.get_or_insert_with(budget).grow_to(bytes)
    }

    fn subscription_of(&self, filter: &str, options: SubscriptionOptions) -> Subscription {
        let SubscriptionOptions { qos, no_local, retain_as_published, retain_handling } = options;
        let old = self.outbound.subscriptions.get(filter);
        // A stored session gets QoS 0 messages from the feed, and other messages from the log. If the new QoS changes
        // the source, the subscription starts at the current revision instead of continuing the old subscription.
        let has_same_source = |old: &&Subscription| {
            !self.outbound.is_stored() || (old.qos == QoS::AtMostOnce) == (qos == QoS::AtMostOnce)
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
            continues: old.filter(has_same_source).map(Subscription::since),
            made_at: Revision(0),
        }
    }

    /// Completes a SUBSCRIBE. The subscriptions start at revision `at`, which is `None` if the store is full.
    pub(super) fn subscribed(
        &mut self,
        mut subscribing: Subscribing,
        at: Option<Revision>,
        shared: &mut Shared,
    ) {
        if let Some(made_at) = at {
            for (filter, subscription) in subscribing.granted {
                self.outbound.subscribe(
                    filter,
                    Subscription { made_at, ..subscription },
                    shared.mirror.prefix(),
                );
            }
        } else {
            self.forget_filters(&subscribing, shared);
            subscribing.ack.status.fill(Reason::QuotaExceeded);
        }
        self.finish(1, [Packet::SubscribeAck(subscribing.ack)], shared);
    }

    /// Takes the new filters of a failed SUBSCRIBE out of the index.
    pub(super) fn forget_filters(&self, subscribing: &Subscribing, shared: &mut Shared) {
        for filter in
            subscribing.granted.keys().filter(|it| self.outbound.subscriptions.get(it).is_none())
        {
            shared.subscribers.remove(filter, &self.link.id);
        }
    }

    /// Starts processing the UNSUBSCRIBE at the front of the queue.
    pub(super) fn unsubscribe(&mut self, shared: &mut Shared) {
        let Some(QueuedPacket::Unsubscribe(unsubscribe)) = self.inbound.front() else { return };
        let mut removed = BTreeSet::new();
        let status = unsubscribe.topic_filters.iter().map(|filter| {
            match self.outbound.subscriptions.get(filter).is_some()
                && removed.insert(Arc::from(&**filter))
            {
                true => UnsubscribeAckReason::Success,
                false => UnsubscribeAckReason::NoSubscriptionExisted,
            }
        });
        let status = status.collect();
        let ack = UnsubscribeAck {
            packet_id: unsubscribe.packet_id,
            properties: Vec::new(),
            reason_string: None,
            status,
        };
        let unsubscribing = Unsubscribing { ack, removed };
        if !self.outbound.is_stored() || unsubscribing.removed.is_empty() {
            return self.unsubscribed(unsubscribing, shared);
        }
        let key = |filter: &Arc<str>| {
            Range::Key(self.link.session.key(&SessionPart::Subscription(filter)))
        };
        let operations = unsubscribing.removed.iter().map(key).map(records::delete).collect();
        self.change(Pending::Unsubscribe(unsubscribing), operations, false, shared);
    }

    pub(super) fn unsubscribed(&mut self, unsubscribing: Unsubscribing, shared: &mut Shared) {
        for filter in &unsubscribing.removed {
            self.outbound.subscriptions.remove(filter);
            shared.subscribers.remove(filter, &self.link.id);
        }
        self.finish(1, [Packet::UnsubscribeAck(unsubscribing.ack)], shared);
    }
}
