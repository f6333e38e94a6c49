//! Which node to ask first, and whether it still answers.
//!
//! A watch may wait for a long time, so its own timeout cannot show that a node hangs. While requests wait at a node,
//! one of them probes it for all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::KvRequest;
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use crate::calls::KvLink;
use crate::random::random;

/// The timeout of a probe. Much longer than a stalled disk can delay the answer.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two probes of a node at which requests wait.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// For this long, a silent node is asked only if no other one answers at all.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// What a client knows about each node as a place for its reads.
#[derive(Debug, Default)]
pub(crate) struct Preferences(Mutex<BTreeMap<NodeId, Preference>>);

#[derive(Clone, Debug)]
pub(crate) struct Preference {
    /// When it last failed a request. The node that failed longest ago, or never, is asked first.
    failed_at: Option<Instant>,
    /// Whether it gave no answer at all then.
    was_silent: bool,
    /// Orders the nodes that never failed.
    rank: u128,
    pub(crate) probe: Arc<Probe>,
}

/// Shared by the requests that wait at one node.
#[derive(Debug, Default)]
pub(crate) struct Probe {
    /// Locked by the request that probes. Holds the number of dead connections that the others were told about.
    turn: tokio::sync::Mutex<u64>,
    failed: Notify,
}

impl Preferences {
    /// Notes that a node gave no answer.
    pub(crate) fn silent(&self, node: NodeId) {
        self.failed(node, true);
    }

    pub(crate) fn failed(&self, node: NodeId, was_silent: bool) {
        if let Some(known) = self.lock().get_mut(&node) {
            known.failed_at = Some(Instant::now());
            known.was_silent = was_silent;
        }
    }

    /// These nodes with their addresses, the best first.
    pub(crate) fn order(
        &self,
        nodes: BTreeMap<NodeId, String>,
    ) -> Vec<(NodeId, String, Preference)> {
        let mut known = self.lock();
        known.retain(|node, _| nodes.contains_key(node));
        let new = || Preference {
            failed_at: None,
            was_silent: false,
            rank: random(),
            probe: Arc::default(),
        };
        let mut ordered = Vec::new();
        for (node, address) in nodes {
            ordered.push((node, address, known.entry(node).or_insert_with(new).clone()));
        }
        ordered.sort_by_key(|(_, _, it)| (it.is_silent(), it.failed_at, it.rank));
        ordered
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Preference>> {
        self.0.lock()
    }
}

impl Preference {
    pub(crate) fn is_silent(&self) -> bool {
        self.was_silent && self.failed_at.is_some_and(|at| at.elapsed() < SILENT_FOR)
    }
}

impl Probe {
    /// Completes when the requests that wait on `link` can no longer expect an answer.
    pub(crate) async fn fails(&self, link: &KvLink) {
        let failed = self.failed.notified();
        let probing = async {
            sleep(PROBE_INTERVAL).await;
            let mut known_dead = self.turn.lock().await;
            loop {
                // A probe may be late behind long answers. The link decides whether nothing at all came back.
                let probe = link.call(KvRequest::Coordinator {}, PROBE_TIMEOUT).await;
                let dead = link.dead_connections();
                let is_dead = std::mem::replace(&mut *known_dead, dead) != dead;
                if is_dead || probe.is_err_and(|error| error.is_undelivered()) {
                    return self.failed.notify_waiters();
                }
                sleep(PROBE_INTERVAL).await;
            }
        };
        tokio::select! {
            () = failed => {}
            () = probing => {}
        }
    }
}
