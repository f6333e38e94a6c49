//! An authenticated caller, on whose behalf the etcd methods call the store.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_gateway::{Caller, Feed, Logins, Ticket};
use quorate_protocol::access::Name;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::GATEWAY_REQUEST_BYTES;
use quorate_transport::admission::turns::Turns;
use quorate_transport::sync::Mutex;
use quorate_transport::{KnownCluster, OwnNode};
use tokio::time::timeout;

use crate::status::Status;
use crate::{TIMEOUT, convert, errors, pb};

/// The grace period after the leader is lost, before streams that require a leader are closed. Closing a stream is
/// expensive, because its client must then list all keys again.
const NO_LEADER_GRACE: Duration = Duration::from_secs(2);

/// The state of this machine that the etcd methods share.
#[derive(Debug)]
pub(crate) struct OwnMachine {
    pub(crate) cluster: KnownCluster,
    pub(crate) node: OwnNode,
    pub(crate) feed: Arc<Feed<EncodedEvent>>,
    /// The etcd API ports that the other machines last reported.
    pub(crate) ports: Mutex<BTreeMap<NodeId, u16>>,
    /// The port on which this machine serves the etcd API.
    pub(crate) port: u16,
    pub(crate) has_tls: bool,
    /// The version of etcd to report.
    pub(crate) version: String,
    pub(crate) logins: Logins,
    /// The users' turns for converting long responses to JSON.
    pub(crate) conversions: Turns<Option<Name>>,
    /// The gateway itself, with a machine's permissions.
    pub(crate) gateway: Arc<Caller>,
}

/// The two cached encodings of a change as a watch response field: without the previous value, and with it.
pub(crate) type EncodedEvent = [OnceLock<Vec<u8>>; 2];

impl OwnMachine {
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

/// The caller of one call.
#[derive(Debug)]
pub(crate) struct EtcdCaller {
    caller: Arc<Caller>,
    pub(crate) machine: Arc<OwnMachine>,
    /// `None` for the gateway's own work.
    pub(crate) ticket: Option<Arc<Ticket>>,
}

impl Deref for EtcdCaller {
    type Target = Caller;

    fn deref(&self) -> &Caller {
        &self.caller
    }
}

impl EtcdCaller {
    /// Waits until a response of this size may be converted to JSON. Otherwise the gateway's thread would convert all long
    /// responses that are ready before it served any other request.
    pub(crate) async fn wait_to_convert(&self, bytes: usize) {
        if bytes > GATEWAY_REQUEST_BYTES {
            let _held = self.account.responses.hold(bytes);
            let _turn = self.machine.conversions.take(self.who.account()).await;
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn new(
        caller: Arc<Caller>,
        machine: Arc<OwnMachine>,
        ticket: Option<Arc<Ticket>>,
    ) -> Arc<Self> {
        Arc::new(Self { caller, machine, ticket })
    }

    pub(crate) fn origin(&self) -> Origin {
        self.ticket.as_ref().map(|ticket| ticket.visitor.origin).unwrap_or_default()
    }

    /// Writes a call's error to the audit log, if the store has denied the call.
    pub(crate) fn audit(&self, status: &Status) {
        if let Some(denial) = &status.denial {
            audit::refusal(&self.origin(), &self.who, format_args!("denied: {}", denial.brief()));
        }
    }

    /// Waits until the caller's account has room for a response of up to this size.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<Held, Status> {
        if let Some(room) = self.account.try_reserve_response(bytes) {
            return Ok(room);
        }
        let reserving = Box::pin(timeout(TIMEOUT, self.account.reserve_response(bytes)));
        reserving.await.map_err(|_| errors::too_many_requests())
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
