//! Somebody whom the store has let in, and on whose behalf the methods call it.

use std::sync::Arc;

use quorate_client::{Client, EntryId};
use quorate_protocol::access::{Name, Principal};
use quorate_protocol::ids::{NodeId, Revision};
use quorate_transport::KnownCluster;
use quorate_transport::budget::{Budget, PerKey};
use tokio::sync::Semaphore;

use crate::{convert, pb};

/// How much the calls of one user may hold here: requests that are being read, and responses that the client has not
/// read. Beyond that, calls fail.
const USER_BYTES_MAX: usize = 64 << 20;

/// What the methods know of this machine.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) cluster: KnownCluster,
    /// The address of its node.
    pub(crate) node: String,
    /// The port of this API.
    pub(crate) port: u16,
    pub(crate) has_tls: bool,
    /// One permit for each long list that is being built.
    pub(crate) long_lists: Semaphore,
    /// A user has only one of them.
    pub(crate) long_list_of: PerKey<Option<Name>, Semaphore>,
    pub(crate) budgets: PerKey<Option<Name>, Budget>,
}

#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) who: Principal,
    /// It has the rights of `who`, which the store checks at each request. Nothing here decides a right.
    pub(crate) client: Client,
    pub(crate) budget: Arc<Budget>,
    pub(crate) machine: Arc<Machine>,
}

impl Caller {
    /// `client` is that of the machine.
    pub(crate) fn new(who: Principal, client: &Client, machine: Arc<Machine>) -> Arc<Self> {
        let budget = match who.is_limited() {
            true => machine.budgets.get(who.account(), || Budget::new(USER_BYTES_MAX)),
            false => Arc::new(Budget::new(usize::MAX)),
        };
        Arc::new(Self { client: client.on_behalf_of(who.clone()), who, budget, machine })
    }

    /// The cluster id, cut to the 64 bits of etcd.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.machine.cluster.id().0 as u64
    }

    /// The header of a response. `entry_id` is the newest entry that it depends on: its epoch is etcd's term.
    pub(crate) fn header(
        &self,
        revision: Revision,
        entry_id: EntryId,
        by: NodeId,
    ) -> pb::ResponseHeader {
        pb::ResponseHeader {
            cluster_id: self.cluster_id(),
            member_id: u64::from(by.0),
            revision: convert::signed(revision.0),
            raft_term: entry_id.epoch.0,
        }
    }
}
