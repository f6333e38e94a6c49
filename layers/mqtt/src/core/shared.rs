//! What the connections and the router of a broker work with.

use std::collections::BTreeSet;

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::Txn;
use quorate_protocol::ids::{LeaseId, NodeId, Revision};
use quorate_transport::budget::{Budget, PerKey};

use super::counts::Counts;
use super::filter_index::FilterIndex;
use super::io::{Call, Caller, Clock, ConnectionId, Effect, Request};
use super::mirror::Mirror;

#[derive(Debug)]
pub(crate) struct Shared {
    /// The machine of this gateway.
    pub(crate) node: NodeId,
    pub(crate) lease: LeaseId,
    pub(crate) clock: Clock,
    pub(crate) mirror: Mirror,
    /// No user or role has changed between this revision and that of the mirror.
    pub(crate) access_changed: Revision,
    /// The filters of this gateway's connections, and those of a SUBSCRIBE under way.
    pub(crate) subscribers: FilterIndex<ConnectionId>,
    /// The connections that wait for the mirror to move.
    pub(crate) awaiting_feed: BTreeSet<ConnectionId>,
    /// The connections whose rights must be fetched.
    pub(crate) awaiting_permissions: BTreeSet<ConnectionId>,
    /// How many pages of retained messages are being read.
    pub(crate) reads: usize,
    /// What the subscriptions of each user take at this gateway, and the retained messages that wait for them.
    pub(crate) subscription_budgets: PerKey<Option<Name>, Budget>,
    pub(crate) retained_budgets: PerKey<Option<Name>, Budget>,
    pub(crate) counts: Counts,
    pub(crate) effects: Vec<Effect>,
}

impl Shared {
    pub(crate) fn call(&mut self, caller: Caller, request: Request) {
        self.effects.push(Effect::Call(Call { caller, request }));
    }

    /// Sends a transaction with the rights of the gateway itself. A full store takes it.
    pub(crate) fn change(&mut self, caller: Caller, txn: Txn) {
        self.call(caller, Request::Change { who: Principal::Machine, txn, needs_room: false });
    }
}
