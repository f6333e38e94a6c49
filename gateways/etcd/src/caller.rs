//! Somebody whom the store has let in, and on whose behalf the methods call it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_client::router::Router;
use quorate_gateway::Feed;
use quorate_protocol::access::{Name, Principal};
use quorate_protocol::ids::{NodeId, Revision};
use quorate_transport::KnownCluster;
use quorate_transport::OwnNode;
use quorate_transport::budget::{Budget, PerKey};
use quorate_transport::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::status::Status;
use crate::{convert, errors, pb};

/// How long a stream that requires a leader goes on without one. Its client would have to list all keys again.
const NO_LEADER_GRACE: Duration = Duration::from_secs(2);

/// How much the calls of one user may hold here: requests that are being read, and responses that the client has not
/// read. Beyond that, calls fail.
const USER_BYTES_MAX: usize = 64 << 20;

/// What the methods know of this machine.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) cluster: KnownCluster,
    pub(crate) node: OwnNode,
    pub(crate) feed: Arc<Feed<EncodedEvent>>,
    /// The ports of this API on the other machines, as they last said.
    pub(crate) ports: Mutex<BTreeMap<NodeId, u16>>,
    /// The port of this API.
    pub(crate) port: u16,
    pub(crate) has_tls: bool,
    /// One permit for each long list that is being sorted.
    pub(crate) long_lists: Semaphore,
    /// A user has only one of them, until it is sent.
    pub(crate) long_list_of: PerKey<Option<Name>, Semaphore>,
    pub(crate) budgets: PerKey<Option<Name>, Budget>,
}

/// A change as a field of a watch's response: without the previous value, and with it.
pub(crate) type EncodedEvent = [OnceLock<Vec<u8>>; 2];

impl Machine {
    /// Whether this machine has a leader, in etcd's words.
    pub(crate) fn has_leader(&self) -> bool {
        self.node.with_standing(|it| it.is_current)
    }

    /// Ends when this machine has had no leader for [`NO_LEADER_GRACE`].
    pub(crate) async fn leader_lost(&self) {
        let mut standing = self.node.standing();
        loop {
            // The sender lives as long as `self`.
            drop(standing.wait_for(|it| !it.is_current).await);
            if timeout(NO_LEADER_GRACE, standing.wait_for(|it| it.is_current)).await.is_err() {
                return;
            }
        }
    }

    /// Fails unless the node's state has been complete since its start. That of a checkpoint may be older than what this
    /// machine has shown before. Waits for it at most this long.
    pub(crate) async fn check_caught_up(&self, wait: Duration) -> Result<(), Status> {
        if self.node.with_standing(|it| it.has_caught_up) {
            return Ok(());
        }
        let mut standing = self.node.standing();
        let caught_up = Box::pin(timeout(wait, standing.wait_for(|it| it.has_caught_up)));
        caught_up.await.map(drop).map_err(|_| errors::no_majority())
    }
}

#[derive(Debug)]
pub(crate) struct Caller {
    pub(crate) who: Principal,
    /// It has the rights of `who`, which the store checks at each request. Nothing here decides a right.
    pub(crate) client: Router,
    pub(crate) budget: Arc<Budget>,
    pub(crate) machine: Arc<Machine>,
}

impl Caller {
    /// `client` is that of the machine.
    pub(crate) fn new(who: Principal, client: &Router, machine: Arc<Machine>) -> Arc<Self> {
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

    /// The header of a response that shows this revision. The epoch is etcd's term.
    pub(crate) fn header(&self, revision: Revision) -> pb::ResponseHeader {
        let (node, epoch) = self
            .machine
            .node
            .with_standing(|it| (it.node, it.view.as_ref().map(|view| view.epoch)));
        pb::ResponseHeader {
            cluster_id: self.cluster_id(),
            member_id: node.map_or(0, |node| u64::from(node.0)),
            revision: convert::signed(revision.0),
            raft_term: epoch.map_or(0, |epoch| epoch.0),
        }
    }

    /// The header of a response that shows no keys.
    pub(crate) fn plain_header(&self) -> Option<pb::ResponseHeader> {
        Some(self.header(self.client.connection().known_revision()))
    }
}
