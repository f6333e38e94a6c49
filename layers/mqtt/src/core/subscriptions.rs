//! The subscriptions of one session.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use quorate_protocol::ids::Revision;
use rmqtt_codec::types::QoS;
use serde::{Deserialize, Serialize};

use super::filter_index::matching;
use super::message::Message;
use super::work::Work;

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

    /// Returns whether a persistent session gets this subscription's messages through the log.
    pub(crate) fn uses_log(&self) -> bool {
        self.qos != QoS::AtMostOnce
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

/// Subscriptions by filter.
#[derive(Clone, Debug, Default)]
pub struct Subscriptions {
    current: BTreeMap<Arc<str>, Subscription>,
    /// The subscriptions that were removed, or replaced by ones with another QoS or No Local option, while the log might
    /// still hold messages for them. Each one covers the revisions from its `since` to its `made_at`.
    retired: BTreeMap<Arc<str>, Vec<Subscription>>,
    len: usize,
    bytes: usize,
}

impl Subscriptions {
    #[must_use]
    pub fn get(&self, filter: &str) -> Option<&Subscription> {
        self.current.get(filter)
    }

    /// Returns the current subscriptions.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Subscription)> {
        self.current.iter()
    }

    /// Returns the number of subscriptions, including the retired ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn retired(&self) -> impl Iterator<Item = (&Arc<str>, &Subscription)> {
        self.retired.iter().flat_map(|(filter, all)| all.iter().map(move |it| (filter, it)))
    }

    /// Returns the filters that select messages: those of the current and the retired subscriptions.
    pub(crate) fn filters(&self) -> impl Iterator<Item = &Arc<str>> {
        self.current.keys().chain(self.retired.keys())
    }

    /// Returns whether [`filters`](Self::filters) contains this filter.
    pub(crate) fn has_filter(&self, filter: &str) -> bool {
        self.current.contains_key(filter) || self.retired.contains_key(filter)
    }

    /// Returns the revision after which this filter selects messages from the log, or `None` if it selects none.
    pub(crate) fn logged_since(&self, filter: &str) -> Option<Revision> {
        let current = self.current.get(filter).filter(|it| it.uses_log());
        let oldest_retired = self.retired.get(filter).and_then(|all| all.first());
        oldest_retired.or(current).map(Subscription::since)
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
        self.remove(&filter);
        self.len += 1;
        self.bytes += Self::bytes_of(&filter);
        self.current.insert(filter, subscription);
    }

    pub(crate) fn remove(&mut self, filter: &str) {
        if self.current.remove(filter).is_some() {
            self.len -= 1;
            self.bytes -= Self::bytes_of(filter);
        }
    }

    pub(crate) fn insert_retired(&mut self, filter: Arc<str>, subscription: Subscription) {
        self.remove_retired(&filter, subscription.since());
        self.len += 1;
        self.bytes += Self::bytes_of(&filter);
        let all = self.retired.entry(filter).or_default();
        all.insert(all.partition_point(|it| it.since() < subscription.since()), subscription);
    }

    pub(crate) fn remove_retired(&mut self, filter: &str, since: Revision) {
        let Some(all) = self.retired.get_mut(filter) else { return };
        let Ok(at) = all.binary_search_by_key(&since, Subscription::since) else { return };
        all.remove(at);
        if all.is_empty() {
            self.retired.remove(filter);
        }
        self.len -= 1;
        self.bytes -= Self::bytes_of(filter);
    }

    /// Removes the subscriptions with one of the [`filters`](Self::filters), and returns that filter.
    pub(crate) fn pop_filter(&mut self) -> Option<Arc<str>> {
        let filter = self.filters().next()?.clone();
        self.remove(&filter);
        let retired = self.retired.remove(&filter).map_or(0, |all| all.len());
        self.len -= retired;
        self.bytes -= retired * Self::bytes_of(&filter);
        Some(filter)
    }

    /// Returns the delivery options for a message, or `None` if the message is not for this session. `own` is the
    /// session's publisher hash.
    pub(crate) fn terms(&self, message: &Message, own: u64, work: &Work) -> Option<DeliveryTerms> {
        let name = &*message.content.topic;
        let meta = &message.content.meta;
        let revision = message.place.revision;
        let current = matching(&self.current, name, work).into_iter().map(|(_, it)| it);
        let retired = matching(&self.retired, name, work).into_iter();
        let retired =
            retired.filter_map(|(_, all)| all.get(all.partition_point(|it| it.made_at < revision)));
        let mut found: Option<DeliveryTerms> = None;
        for subscription in current.chain(retired) {
            let is_own = subscription.no_local && meta.publisher == own;
            if is_own || revision <= subscription.since() {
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

    /// Returns whether a persistent session with these subscriptions gets the message through the log.
    pub(crate) fn need_logged(&self, message: &Message, own: u64, work: &Work) -> bool {
        self.terms(message, own, work).is_some_and(|terms| terms.qos != QoS::AtMostOnce)
    }

    /// Returns whether logged messages with this topic might be for the session.
    pub(crate) fn log_topic(&self, name: &str, work: &Work) -> bool {
        matching(&self.current, name, work).iter().any(|(_, it)| it.uses_log())
            || !matching(&self.retired, name, work).is_empty()
    }
}
