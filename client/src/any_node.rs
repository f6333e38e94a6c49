//! Requests that any node can answer: weak and nearby reads, and watches.
//!
//! A client stays with one node for as long as that answers. It moves on if the node is silent, refuses, or has an old
//! state. Each client begins with a random node, so many clients spread their load.
//!
//! A watch may wait for a long time, so its own timeout cannot show that a node hangs. While requests wait at a node,
//! one of them probes it for all.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::store::{ReadReply, Refused, StoreRequest, StoreResponse};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use crate::backoff::Backoff;
use crate::calls::{StoreLink, explain};
use crate::client::random;
use crate::error::Error;
use crate::finder::{Finder, PROBE_TIMEOUT};

/// The pause between two probes of a node at which requests wait.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// For this long, a silent node is asked only if no other one answers at all.
const SILENT_FOR: Duration = Duration::from_secs(3);

/// If the state behind a weak read may be older than this, the other nodes are asked for a newer one.
const AGE_MS_MAX: u64 = 1_000;

/// What a client knows about each node as a place for its reads.
#[derive(Debug, Default)]
pub(crate) struct Preferences(Mutex<BTreeMap<NodeId, Preference>>);

#[derive(Clone, Debug)]
struct Preference {
    /// When it last failed a request. The node that failed longest ago, or never, is asked first.
    failed_at: Option<Instant>,
    /// Whether it gave no answer at all then.
    was_silent: bool,
    /// Orders the nodes that never failed.
    rank: u128,
    probe: Arc<Probe>,
}

/// Shared by the requests that wait at one node.
#[derive(Debug, Default)]
struct Probe {
    /// Locked by the request that probes. Holds the number of dead connections that the others were told about.
    turn: tokio::sync::Mutex<u64>,
    failed: Notify,
}

impl Preferences {
    /// Notes that a node gave no answer.
    pub(crate) fn silent(&self, node: NodeId) {
        self.failed(node, true);
    }

    fn failed(&self, node: NodeId, was_silent: bool) {
        if let Some(known) = self.lock().get_mut(&node) {
            known.failed_at = Some(Instant::now());
            known.was_silent = was_silent;
        }
    }

    /// These nodes with their addresses, the best first.
    fn order(&self, nodes: BTreeMap<NodeId, String>) -> Vec<(NodeId, String, Preference)> {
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
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Preference {
    fn is_silent(&self) -> bool {
        self.was_silent && self.failed_at.is_some_and(|at| at.elapsed() < SILENT_FOR)
    }
}

impl Probe {
    /// Completes when the requests that wait on `link` can no longer expect an answer.
    async fn fails(&self, link: &StoreLink) {
        let failed = self.failed.notified();
        let probing = async {
            sleep(PROBE_INTERVAL).await;
            let mut known_dead = self.turn.lock().await;
            loop {
                // A probe may be late behind long answers. The link decides whether nothing at all came back.
                let probe = link.call(StoreRequest::Coordinator {}, PROBE_TIMEOUT).await;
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

/// Asks one node after the other, each for at most `timeout`, until one answers or the deadline has passed.
pub(crate) async fn ask_any(
    finder: &Finder,
    request: StoreRequest,
    deadline: Instant,
    timeout: Duration,
) -> Result<StoreResponse, Error> {
    let mut backoff = Backoff::new();
    let mut why = None;
    loop {
        let mut freshest: Option<StoreResponse> = None;
        let mut has_answer = false;
        for (node, address, preference) in finder.preferences.order(finder.nodes()) {
            let is_late = why.is_some() && Instant::now() >= deadline;
            if is_late || (has_answer && preference.is_silent()) {
                break;
            }
            let link = finder.links.store(&address);
            let left = deadline.saturating_duration_since(Instant::now()).min(timeout);
            let answer = tokio::select! {
                biased;
                answer = link.call(request.clone(), left) => answer.map_err(|error| explain(&error)),
                () = preference.probe.fails(&link) => Err("it does not answer".to_owned()),
            };
            let is_silent = answer.is_err();
            let reason = match answer {
                Err(reason) => reason,
                Ok(response) => match response.refused() {
                    None if age_ms(&response) <= AGE_MS_MAX => return Ok(response),
                    None => {
                        freshest = freshest.into_iter().chain([response]).min_by_key(age_ms);
                        "its state is old".to_owned()
                    }
                    Some(
                        refused @ (Refused::Invalid { .. }
                        | Refused::Denied { .. }
                        | Refused::NoMajority { .. }),
                    ) => return Err(Error::Refused(refused.clone())),
                    Some(refused) => refused.to_string(),
                },
            };
            finder.preferences.failed(node, is_silent);
            has_answer |= !is_silent;
            why = Some(format!("{node} at {address}: {reason}"));
        }
        finder.refresh();
        if let Some(response) = freshest {
            return Ok(response);
        }
        sleep_until(deadline.min(Instant::now() + backoff.wait())).await;
        if Instant::now() >= deadline {
            return Err(Error::Unavailable {
                why: why.unwrap_or_else(|| finder.why_unavailable()),
            });
        }
    }
}

/// How old the state behind an answer may be. Only weak reads have an age.
fn age_ms(response: &StoreResponse) -> u64 {
    match response {
        StoreResponse::Read(ReadReply::Found { heard_ms_ago, .. }) => heard_ms_ago.unwrap_or(0),
        _ => 0,
    }
}
