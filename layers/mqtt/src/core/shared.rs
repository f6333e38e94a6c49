//! The state that a broker's connections and its router share.

use std::collections::BTreeSet;

use quorate_protocol::access::Principal;
use quorate_protocol::command::Txn;
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_protocol::time::Millis;
use rmqtt_codec::types::QoS;

use super::account::{Account, AccountId, Accounts, Offer, OfferKind, Task};
use super::counts::Counts;
use super::filter_index::Tally;
use super::io::{Call, Clock, ConnectionId, Effect, Limits, Request, Requester};
use super::message::Content;
use super::mirror::Mirror;
use super::readers::Readers;
use super::work::{LOOKUP_NS, TEXT_BYTE_NS, Work};

/// Publishers wait for an inbox only while its oldest message is younger than this. An account that is further behind
/// is on its own: it catches up, or it loses messages.
const INBOX_WAIT_MAX: Millis = Millis(1_000);

/// The time for matching a message that counts as much as one byte of its size.
const NS_PER_WEIGHT: u64 = 25;

#[derive(Debug)]
pub(crate) struct BrokerState {
    /// The machine of this gateway.
    pub(crate) node: NodeId,
    pub(crate) lease: LeaseId,
    pub(crate) clock: Clock,
    pub(crate) limits: Limits,
    pub(crate) work: Work,
    pub(crate) mirror: Mirror,
    pub(crate) readers: Readers,
    pub(crate) accounts: Accounts,
    /// The accounts whose inbox is not empty, each with the revision of its oldest offer.
    pub(crate) inboxes: BTreeSet<(Revision, AccountId)>,
    /// The connections whose permissions must be fetched.
    pub(crate) awaiting_permissions: BTreeSet<ConnectionId>,
    /// The pages of retained messages being read, by account.
    pub(crate) reads: Tally<AccountId>,
    pub(crate) counts: Counts,
    pub(crate) effects: Vec<Effect>,
}

impl BrokerState {
    pub(crate) fn call(&mut self, caller: Requester, request: Request) {
        self.effects.push(Effect::Call(Call { caller, request }));
    }

    /// Sends a transaction with the gateway's own permissions. Even a full store accepts it.
    pub(crate) fn change(&mut self, caller: Requester, txn: Txn) {
        self.call(caller, Request::Change { who: Principal::Machine, txn, needs_room: false });
    }

    /// Returns the size of a message, increased in proportion to the work that the feed and the router have with it.
    pub(crate) fn weight_of(&self, content: &Content) -> usize {
        let Self { mirror, work, .. } = self;
        let began_ns = work.spent_ns();
        work.spend(content.topic.len() as u64 * TEXT_BYTE_NS);
        if content.meta.qos != QoS::AtMostOnce {
            mirror.subscribers.matching(&content.topic, work);
        }
        let matching = (work.spent_ns() - began_ns) / NS_PER_WEIGHT;
        content.bytes() + matching as usize
    }

    /// Removes a connection from its account.
    pub(crate) fn leave_account(&mut self, id: &AccountId, connection: ConnectionId) {
        let account = self.accounts.of(id);
        account.connections.remove(&connection);
        if account.connections.is_empty() {
            self.change_inbox(id, |account, _| while account.pop_offer().is_some() {});
            self.accounts.closed.push(id);
        }
        self.accounts.end_waiting_of(id);
    }

    /// Removes the accounts without connections. One stays until its messages are delivered, so that reconnecting does
    /// not lift the limit on their weight.
    pub(crate) fn remove_closed_accounts(&mut self) {
        while let Some(id) = self.accounts.closed.pop() {
            let delivered = self.delivered_through();
            let account = self.accounts.of(&id);
            account.settle_messages(delivered);
            match account.connections.is_empty() {
                true if account.reserved.weight > 0 => return self.accounts.closed.push(&id),
                true => drop(self.accounts.all.remove(&id)),
                false => {}
            }
        }
    }

    /// Appends to an account's inbox. `revision` is that of the change from the feed.
    pub(crate) fn push_offer(&mut self, id: &AccountId, revision: Revision, kind: OfferKind) {
        self.work.spend(3 * LOOKUP_NS);
        let account = self.accounts.of(id);
        let was_empty = account.oldest_offer().is_none();
        account.push_offer(Offer { revision, arrived_at: self.clock.now, kind });
        if was_empty {
            self.inboxes.insert((revision, id.clone()));
            self.accounts.add_task(id, Task::Dispatch);
        }
    }

    /// Lets `change` remove offers from an account's inbox.
    pub(crate) fn change_inbox(
        &mut self,
        id: &AccountId,
        change: impl FnOnce(&mut Account, &Work),
    ) {
        let account = self.accounts.of(id);
        let Some(oldest) = account.oldest_offer() else { return };
        self.inboxes.remove(&(oldest.revision, id.clone()));
        change(self.accounts.all.get_mut(id).expect("it was just found"), &self.work);
        if let Some(oldest) = self.accounts.of(id).oldest_offer() {
            self.inboxes.insert((oldest.revision, id.clone()));
            self.accounts.add_task(id, Task::Dispatch);
        }
        self.accounts.end_waiting();
    }

    /// Returns the revision up to which the feed's messages have been offered to the connections of an account.
    pub(crate) fn offered_through(&self, account: &AccountId) -> Revision {
        let oldest = self.accounts.all[account].oldest_offer();
        oldest.map_or(self.mirror.revision(), |offer| before(offer.revision))
    }

    /// Returns the revision up to which published messages no longer burden the broker: they have passed the feed,
    /// the router and the inboxes. While the log is far above its limit, that is true of no message.
    pub(crate) fn delivered_through(&self) -> Revision {
        if self.mirror.log_size().1 > self.limits.log_bytes_max / 4 * 5 {
            return Revision(0);
        }
        let is_recent = |(_, id): &&(Revision, AccountId)| {
            let oldest = self.accounts.all[id].oldest_offer();
            oldest.is_some_and(|offer| self.clock.now < offer.arrived_at + INBOX_WAIT_MAX)
        };
        let in_inbox = self.inboxes.iter().find(is_recent).map(|(revision, _)| *revision);
        let unrouted = self.mirror.unrouted().front().map(|message| message.place.revision);
        in_inbox.into_iter().chain(unrouted).map(before).fold(self.mirror.revision(), Ord::min)
    }
}

/// Returns the last revision that is complete when a change of this revision is still pending.
pub(crate) fn before(revision: Revision) -> Revision {
    Revision(revision.0.saturating_sub(1))
}
