//! The subscriptions of one session.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::num::NonZeroU32;
use std::sync::Arc;

use quorate_protocol::ids::Revision;
use rmqtt_codec::types::QoS;
use serde::{Deserialize, Serialize};

use super::filter_index::matching;
use super::message::Message;

/// The approximate memory used by a subscription, excluding its filter.
const SUBSCRIPTION_BYTES: usize = 400;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subscription {
    pub qos: QoS,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub id: Option<NonZeroU32>,
    /// Whether the SUBSCRIBE requested the retained messages.
    pub sends_retained: bool,
    /// If this subscription replaces an earlier one, the revision at which the earlier subscription started. Keeping
    /// that revision means that subscribing again loses no waiting messages.
    pub continues: Option<Revision>,
    /// The revision of the SUBSCRIBE.
    #[serde(skip)]
    pub made_at: Revision,
}

impl Subscription {
    /// Returns the revision after which messages are delivered to this subscription.
    #[must_use]
    pub fn since(&self) -> Revision {
        self.continues.unwrap_or(self.made_at)
    }
}

/// The options with which a message is delivered to a session. The session gets one copy, however many of its
/// subscriptions match.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DeliveryTerms {
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    pub(crate) ids: Vec<NonZeroU32>,
}

/// The shape of a topic filter: the levels at which the filter has a `+` wildcard. Among the filters with one shape,
/// only a few can match a given topic. Limiting the number of shapes therefore bounds the time spent matching a
/// message.
pub(crate) type Shape = Vec<usize>;

pub(crate) fn shape_of(filter: &str) -> Shape {
    let levels = filter.split('/').enumerate();
    levels.filter_map(|(at, level)| (level == "+").then_some(at)).collect()
}

/// Subscriptions by filter.
#[derive(Clone, Debug, Default)]
pub struct Subscriptions {
    all: BTreeMap<Arc<str>, Subscription>,
    /// The number of filters with each non-empty shape.
    shapes: BTreeMap<Shape, usize>,
    bytes: usize,
}

impl Subscriptions {
    #[must_use]
    pub fn get(&self, filter: &str) -> Option<&Subscription> {
        self.all.get(filter)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Subscription)> {
        self.all.iter()
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn shapes(&self) -> impl Iterator<Item = &Shape> {
        self.shapes.keys()
    }

    /// Returns the approximate memory used by the subscriptions.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the approximate memory used by one subscription with this filter.
    pub(crate) fn bytes_of(filter: &str) -> usize {
        SUBSCRIPTION_BYTES + filter.len()
    }

    pub(crate) fn insert(&mut self, filter: Arc<str>, subscription: Subscription) {
        let bytes = Self::bytes_of(&filter);
        let shape = shape_of(&filter);
        if self.all.insert(filter, subscription).is_some() {
            return;
        }
        self.bytes += bytes;
        if !shape.is_empty() {
            *self.shapes.entry(shape).or_default() += 1;
        }
    }

    pub(crate) fn remove(&mut self, filter: &str) {
        if self.all.remove(filter).is_none() {
            return;
        }
        self.bytes -= Self::bytes_of(filter);
        if let Entry::Occupied(mut count) = self.shapes.entry(shape_of(filter)) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns the delivery options for a message, or `None` if the message is not for this session. `own` is the
    /// session's publisher hash.
    pub(crate) fn terms(&self, message: &Message, own: u64) -> Option<DeliveryTerms> {
        let name = &*message.content.topic;
        let meta = &message.content.meta;
        let mut found: Option<DeliveryTerms> = None;
        for subscription in matching(&self.all, name) {
            let is_own = subscription.no_local && meta.publisher == own;
            if is_own || message.place.revision <= subscription.since() {
                continue;
            }
            let terms = found.get_or_insert(DeliveryTerms {
                qos: QoS::AtMostOnce,
                retain: false,
                ids: Vec::new(),
            });
            terms.qos = terms.qos.max(subscription.qos.min(meta.qos));
            terms.retain |= subscription.retain_as_published && meta.retain;
            terms.ids.extend(subscription.id);
        }
        found
    }

    /// Whether a stored session with these subscriptions gets the message through the log.
    pub(crate) fn need_logged(&self, message: &Message, own: u64) -> bool {
        self.terms(message, own).is_some_and(|terms| terms.qos != QoS::AtMostOnce)
    }
}
