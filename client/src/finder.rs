//! Finds the coordinator, also after a failover.
//!
//! Each client has one task that polls the cluster in *rounds* and publishes the coordinator as the
//! *target*. All requests read that. A request that fails *doubts* its target, which wakes the task.
//! While requests wait, there is one round every [`POLL`], however many they are.
//!
//! A round asks the addresses from the user. If none of them answered in the last round, or the target is
//! doubted, it also asks all known nodes. Answers may be stale. That is harmless: a node that does not
//! coordinate says so, and the request goes elsewhere. The answer with the newest epoch wins. The
//! addresses of nodes are collected from all answers.
//!
//! An observer answers that it is the only node, and the coordinator. So its clients need no route to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::kv::{KvClient, KvRequest};
use quorate_protocol::rpc::registry::{CoordinatorInfo, RegistryClient};
use quorate_transport::stub::{until, unwrap_error};
use quorate_transport::{CallError, Service};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::calls::{Links, explain, is_final, is_other_role};
use crate::error::ConnectError;
use crate::preferences::{PROBE_TIMEOUT, Preferences};

/// The shortest time between two rounds.
pub(crate) const POLL: Duration = Duration::from_millis(25);

/// The timeout of asking one process for the coordinator: on a fast link, and on the slowest.
const ASK_TIMEOUT_MIN: Duration = Duration::from_millis(250);
const ASK_TIMEOUT_MAX: Duration = Duration::from_secs(4);

/// The round trips of a call that needs a new connection: TCP, TLS, the hello, the call, and one to spare.
const ASK_ROUND_TRIPS: u32 = 5;

/// If a request finds the known addresses older than this, a round updates them.
const ADDRESSES_AGE_MAX: Duration = Duration::from_secs(10);

/// The most nodes taken from one answer.
const NODES_MAX: usize = 1_000;

/// The coordinator, as far as is known.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) node: NodeId,
    pub(crate) address: String,
    /// Rises whenever another target is published.
    pub(crate) generation: u64,
    /// The newest epoch known when it was published.
    pub(crate) epoch: Epoch,
}

/// What is known of the cluster.
#[derive(Clone, Debug, Default)]
struct Known {
    target: Option<Target>,
    /// A request has failed at the target, and no round has confirmed the target since.
    doubted: bool,
    generation: u64,
    epoch: Epoch,
    nodes: BTreeMap<NodeId, String>,
    refreshed: Option<Instant>,
    /// How many rounds there were.
    rounds: u64,
    /// Why the last round had no answer; `None` if it had one.
    silence: Option<ConnectError>,
    /// The last round had no answer, and another one would not help.
    failed_for_good: bool,
}

/// Requests get the coordinator from here. The polling task shares it.
#[derive(Debug)]
pub(crate) struct Finder {
    /// The addresses from the user, of servers and nodes. The first call shows which is which.
    pub(crate) given: Vec<String>,
    pub(crate) links: Links,
    pub(crate) preferences: Preferences,
    known: watch::Sender<Known>,
    wake: Notify,
    /// A probe is under way.
    probing: Arc<AtomicBool>,
}

impl Finder {
    /// Starts from these addresses.
    pub(crate) fn new(given: Vec<String>, links: Links) -> Self {
        Self {
            given,
            links,
            preferences: Preferences::default(),
            known: watch::Sender::new(Known::default()),
            wake: Notify::new(),
            probing: Arc::default(),
        }
    }

    /// The polling task. It runs until it is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut poller = Poller {
            finder: self.clone(),
            nodes: BTreeSet::new(),
            given_silent: false,
            ask_timeout: ASK_TIMEOUT_MIN,
        };
        loop {
            poller.round().await;
            tokio::time::sleep(POLL).await;
            self.wake.notified().await;
        }
    }

    /// The coordinator. If none is known, waits for one until `deadline`.
    pub(crate) async fn target(&self, deadline: Instant) -> Option<Target> {
        let mut known = self.known.subscribe();
        loop {
            if let Some(target) = self.peek(&mut known) {
                return Some(target);
            }
            if Instant::now() >= deadline {
                return None;
            }
            self.wake.notify_one();
            let _ =
                tokio::time::timeout_at(deadline.min(Instant::now() + POLL), known.changed()).await;
        }
    }

    /// The target that is known. Causes a round if the addresses are old.
    fn peek(&self, known: &mut watch::Receiver<Known>) -> Option<Target> {
        let known = known.borrow_and_update();
        if known.refreshed.is_none_or(|at| at.elapsed() > ADDRESSES_AGE_MAX) {
            self.wake.notify_one();
        }
        known.target.clone()
    }

    /// Waits until another target than that of `generation` is published.
    pub(crate) async fn changed(&self, generation: u64) {
        let mut known = self.known.subscribe();
        // The sender lives as long as `self`, so this ends by the condition only.
        let _ = known.wait_for(|known| known.generation != generation).await;
    }

    /// Causes a round.
    pub(crate) fn refresh(&self) {
        self.wake.notify_one();
    }

    /// Checks in the background whether the connection to `address` is alive. If nothing comes back, the link closes
    /// the connection and raises `Link::dead_connections`. There is one probe at a time, however many requests wait.
    pub(crate) fn probe(&self, address: &str) {
        if self.probing.swap(true, Ordering::Relaxed) {
            return;
        }
        let (link, probing) = (self.links.node(address), Arc::clone(&self.probing));
        tokio::spawn(async move {
            // Any answer will do, and the link handles a missing one.
            let _ = link.call(KvRequest::Coordinator {}, PROBE_TIMEOUT).await;
            probing.store(false, Ordering::Relaxed);
        });
    }

    /// Reports that a request failed at the target of `generation`.
    pub(crate) fn doubt(&self, generation: u64) {
        self.known.send_if_modified(|known| {
            known.doubted |= known.generation == generation;
            false
        });
        self.wake.notify_one();
    }

    /// Follows a hint: the target of `generation` does not coordinate, and names another node.
    pub(crate) fn suggest(&self, generation: u64, (node, address): (NodeId, String)) {
        self.known.send_if_modified(|known| {
            let same = known.target.as_ref().is_some_and(|target| target.address == address);
            if known.generation != generation || same {
                return false;
            }
            known.publish(node, address);
            // The hint may be old, so the next round may replace it, whatever the epoch.
            known.doubted = true;
            true
        });
        self.wake.notify_one();
    }

    /// The addresses of all known nodes.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, String> {
        self.peek(&mut self.known.subscribe());
        self.known.borrow().nodes.clone()
    }

    /// Waits for a round that began after this call. Returns why it had no answer, or `None` if it had one.
    pub(crate) async fn next_round(&self) -> Option<ConnectError> {
        let mut known = self.known.subscribe();
        // The round under way may have begun before this call, so wait for the one after it. The very first round
        // counts, because there is no older one.
        let now = known.borrow_and_update().rounds;
        let wanted = if now == 0 { 1 } else { now + 2 };
        loop {
            {
                let known = known.borrow_and_update();
                if known.rounds >= wanted {
                    return known.silence.clone();
                }
            }
            self.wake.notify_one();
            let _ = tokio::time::timeout(POLL, known.changed()).await;
        }
    }

    /// Whether the last round had no answer, and another one would not help.
    pub(crate) fn failed_for_good(&self) -> bool {
        self.known.borrow().failed_for_good
    }

    /// Why the coordinator cannot be reached, in words.
    pub(crate) fn why_unavailable(&self) -> String {
        let known = self.known.borrow();
        match (&known.silence, &known.target) {
            (Some(ConnectError::Unavailable { why }), _) => why.clone(),
            (Some(refused), _) => refused.to_string(),
            (None, Some(target)) => {
                format!("the coordinator, {} at {}, does not answer", target.node, target.address)
            }
            (None, None) => "no coordinator is known at the moment".to_owned(),
        }
    }
}

impl Known {
    fn publish(&mut self, node: NodeId, address: String) {
        self.generation += 1;
        self.target =
            Some(Target { node, address, generation: self.generation, epoch: self.epoch });
    }

    /// Applies the best answer of a round, and the nodes from all answers.
    fn learn(&mut self, found: CoordinatorInfo, nodes: BTreeMap<NodeId, String>) {
        if !nodes.is_empty() {
            self.nodes = nodes;
        }
        self.refreshed = Some(Instant::now());
        // An older epoch is probably a stale answer, so it replaces only a target that is in doubt.
        if found.epoch < self.epoch && !self.doubted && self.target.is_some() {
            return;
        }
        self.epoch = found.epoch;
        match (found.coordinator, &mut self.target) {
            (Some((node, address)), Some(target))
                if target.node == node && target.address == address =>
            {
                // The same coordinator, so requests in flight stay there. If it is dead, the next
                // attempt fails and doubts it again.
                target.epoch = found.epoch;
                self.doubted = false;
            }
            (Some((node, address)), _) => {
                self.publish(node, address);
                self.doubted = false;
            }
            (None, Some(_)) if self.doubted => self.target = None,
            (None, _) => {}
        }
    }
}

/// What the polling task keeps from round to round.
struct Poller {
    finder: Arc<Finder>,
    /// The addresses from the user that belong to nodes.
    nodes: BTreeSet<String>,
    /// No address from the user answered in the last round.
    given_silent: bool,
    /// Follows the fastest answer of a round. Until the first answer, it doubles each time that it runs out.
    ask_timeout: Duration,
}

impl Poller {
    async fn round(&mut self) {
        let given = &self.finder.given;
        let mut asked: BTreeSet<_> = given.iter().cloned().collect();
        // It knows the coordinator even if no server answers.
        asked.extend(self.finder.links.own.iter().map(|own| own.node().address().to_owned()));
        let Known { doubted, nodes, refreshed, .. } = self.finder.known.borrow().clone();
        // A node that is cut off from the others still answers, with old data. A server notices that it is cut off. So
        // if the user gave only nodes, ask all nodes.
        let only_nodes = given.iter().all(|address| self.nodes.contains(address));
        if self.given_silent || doubted || only_nodes {
            asked.extend(nodes.into_values());
        }
        let start = Instant::now();
        let timed = |address| self.ask(address).map(move |answer| (answer, start.elapsed()));
        let answered = join_all(asked.iter().map(String::as_str).map(timed)).await;
        let times =
            answered.iter().filter(|((_, answer), _)| answer.is_ok()).map(|(_, took)| *took);
        let has_run_out = start.elapsed() + POLL >= self.ask_timeout;
        let timeout = match times.min() {
            Some(fastest) => fastest * ASK_ROUND_TRIPS,
            None if refreshed.is_none() && has_run_out => self.ask_timeout * 2,
            None => self.ask_timeout,
        };
        self.ask_timeout = timeout.clamp(ASK_TIMEOUT_MIN, ASK_TIMEOUT_MAX);
        let (mut answers, mut silent) = (Vec::new(), BTreeMap::new());
        for (address, ((is_node, answer), _)) in asked.into_iter().zip(answered) {
            if is_node {
                self.nodes.insert(address.clone());
            } else {
                self.nodes.remove(&address);
            }
            match answer {
                Ok(found) => answers.push(found),
                Err(error) => drop(silent.insert(address, error)),
            }
        }
        self.given_silent = given.iter().all(|address| silent.contains_key(address));
        self.publish(answers, &silent);
    }

    /// Asks a process for the coordinator. Also returns whether it is a node: the first call shows that.
    async fn ask(&self, address: &str) -> (bool, Result<CoordinatorInfo, CallError>) {
        let (links, deadline) = (&self.finder.links, Instant::now() + self.ask_timeout);
        let is_given = self.finder.given.iter().any(|given| given == address);
        if is_given && !self.nodes.contains(address) {
            let server = RegistryClient::from(links.registry(address));
            let answer = server.coordinator(until(deadline)).await.map_err(unwrap_error);
            if !answer.as_ref().is_err_and(is_other_role) {
                if answer.is_ok() {
                    links.learn_cluster(address, Service::Registry).await;
                }
                return (false, answer);
            }
        }
        let node = KvClient::from(links.status(address));
        let mut answer = node.coordinator(until(deadline)).await.map_err(unwrap_error);
        if let Ok(found) = &mut answer {
            // An observer names only itself, and does not know how we reach it.
            let named = found.coordinator.iter_mut().chain(&mut found.nodes);
            for (_, at) in named.filter(|(node, _)| node.is_observer()) {
                address.clone_into(at);
            }
            links.learn_cluster(address, Service::Kv).await;
        }
        (!answer.as_ref().is_err_and(is_other_role), answer)
    }

    fn publish(&self, mut answers: Vec<CoordinatorInfo>, silent: &BTreeMap<String, CallError>) {
        // The best answer comes last. One without nodes is the worst, whatever its epoch: it comes from a node that has
        // not registered.
        answers.sort_by_key(|found| {
            // Through an observer, a request takes one more hop.
            let is_direct = found.coordinator.as_ref().map(|(node, _)| !node.is_observer());
            (!found.nodes.is_empty(), found.epoch, !found.electing, is_direct)
        });
        let nodes = answers.iter().flat_map(|found| found.nodes.iter().take(NODES_MAX).cloned());
        let nodes: BTreeMap<_, _> = nodes.collect();
        let best = answers.pop();
        self.finder.known.send_modify(|known| {
            known.rounds += 1;
            known.failed_for_good = best.is_none() && silent.values().all(is_final);
            known.silence = best.is_none().then(|| explain_all(silent));
            if let Some(found) = best {
                known.learn(found, nodes);
            }
        });
    }
}

/// Why none of these processes answered. Addresses with the same reason share it.
pub(crate) fn explain_all(silent: &BTreeMap<String, CallError>) -> ConnectError {
    let mut sharing: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (address, error) in silent {
        if matches!(error, CallError::Rejected(quorate_transport::ConnectError::Revoked)) {
            return ConnectError::CertificateRevoked;
        }
        let why = explain(error).replace(address.as_str(), "<address>");
        sharing.entry(why).or_default().push(address);
    }
    let reasons = sharing.into_iter().map(|(why, addresses)| {
        let addresses = addresses.join(", ");
        // Most reasons name the address themselves.
        match why.contains("<address>") {
            true => why.replace("<address>", &addresses),
            false => format!("{addresses}: {why}"),
        }
    });
    ConnectError::Unavailable { why: reasons.collect::<Vec<_>>().join("; ") }
}
