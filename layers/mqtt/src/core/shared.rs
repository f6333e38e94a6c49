//! The state that a broker's connections and its router share.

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
    /// The filters of this gateway's connections, including those of SUBSCRIBEs in flight.
    pub(crate) subscribers: FilterIndex<ConnectionId>,
    /// The connections that wait for the mirror to advance.
    pub(crate) awaiting_feed: BTreeSet<ConnectionId>,
    /// The connections whose permissions must be fetched.
    pub(crate) awaiting_permissions: BTreeSet<ConnectionId>,
    /// The number of pages of retained messages being read.
    pub(crate) reads: usize,
    /// The per-user memory budgets on this gateway, for subscriptions and for pending retained messages.
    pub(crate) subscription_budgets: PerKey<Option<Name>, Budget>,
    pub(crate) retained_budgets: PerKey<Option<Name>, Budget>,
    pub(crate) counts: Counts,
    pub(crate) effects: Vec<Effect>,
}

impl Shared {
    pub(crate) fn call(&mut self, caller: Caller, request: Request) {
        self.effects.push(Effect::Call(Call { caller, request }));
    }

    /// Sends a transaction with the gateway's own permissions. Even a full store accepts it.
    pub(crate) fn change(&mut self, caller: Caller, txn: Txn) {
        self.call(caller, Request::Change { who: Principal::Machine, txn, needs_room: false });
    }
}
