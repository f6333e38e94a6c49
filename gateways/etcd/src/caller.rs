//! An authenticated caller, on whose behalf the etcd methods call the store.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_client::router::Router;
use quorate_gateway::Feed;
use quorate_protocol::access::{Name, Principal};
use quorate_protocol::ids::{NodeId, Revision};
use quorate_transport::KnownCluster;
use quorate_transport::OwnNode;
use quorate_transport::admission::budget::{Budget, PerKey};
use quorate_transport::sync::Mutex;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::status::Status;
use crate::{convert, errors, pb};

/// The grace period after the leader is lost, before streams that require a leader are closed. Closing a stream is
/// expensive, because its client must then list all keys again.
const NO_LEADER_GRACE: Duration = Duration::from_secs(2);

/// The maximum memory that one user's calls can hold on this machine. This covers incoming requests, and responses that
/// the client has not read yet. Calls that exceed the limit fail.
const USER_BYTES_MAX: usize = 64 << 20;

/// The state of this machine that the etcd methods share.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) cluster: KnownCluster,
    pub(crate) node: OwnNode,
    pub(crate) feed: Arc<Feed<EncodedEvent>>,
    /// The etcd API ports that the other machines last reported.
    pub(crate) ports: Mutex<BTreeMap<NodeId, u16>>,
    /// The port on which this machine serves the etcd API.
    pub(crate) port: u16,
    pub(crate) has_tls: bool,
    /// One permit for each long list that is being sorted.
    pub(crate) long_lists: Semaphore,
    /// Limits each user to one long list at a time. The permit is held until the list has been sent.
    pub(crate) long_list_of: PerKey<Option<Name>, Semaphore>,
    pub(crate) budgets: PerKey<Option<Name>, Budget>,
}

/// The two cached encodings of a change as a watch response field: without the previous value, and with it.
pub(crate) type EncodedEvent = [OnceLock<Vec<u8>>; 2];

impl Machine {
    /// Returns whether this machine has a leader, in etcd's sense of the word.
    pub(crate) fn has_leader(&self) -> bool {
        self.node.with_standing(|it| it.is_current)
    }

    /// Completes when this machine has had no leader for [`NO_LEADER_GRACE`].
    pub(crate) async fn leader_lost(&self) {
        let mut standing = self.node.standing();
        loop {
            // The wait cannot fail, because the channel's sender lives as long as `self`.
            drop(standing.wait_for(|it| !it.is_current).await);
            if timeout(NO_LEADER_GRACE, standing.wait_for(|it| it.is_current)).await.is_err() {
                return;
            }
        }
    }

    /// Waits until the node has caught up for the first time since it started. Fails if that takes longer than `wait`.
    /// Before the node catches up, its state comes from a checkpoint, and can be older than data that this machine has
    /// already returned to clients.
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
    /// A client with the permissions of `who`. The store checks them on each request; the gateway makes no permission
    /// decisions.
    pub(crate) client: Router,
    pub(crate) budget: Arc<Budget>,
    pub(crate) machine: Arc<Machine>,
}

impl Caller {
    /// Creates a caller for `who`. `client` is the machine's own client.
    pub(crate) fn new(who: Principal, client: &Router, machine: Arc<Machine>) -> Arc<Self> {
        let budget = match who.is_limited() {
            true => machine.budgets.get(who.account(), || Budget::new(USER_BYTES_MAX)),
            false => Arc::new(Budget::new(usize::MAX)),
        };
        Arc::new(Self { client: client.on_behalf_of(who.clone()), who, budget, machine })
    }

    /// Returns the cluster id, truncated to etcd's 64 bits.
    pub(crate) fn cluster_id(&self) -> u64 {
        self.machine.cluster.id().0 as u64
    }

    /// Returns a response header for `revision`. The epoch is reported as etcd's term.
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

    /// Returns the header for a response that contains no keys.
    pub(crate) fn plain_header(&self) -> Option<pb::ResponseHeader> {
        Some(self.header(self.client.connection().known_revision()))
    }
}
