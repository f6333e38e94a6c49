//! Discovers the cluster and its coordinator, initially and after a failover.
//!
//! Discovery runs in *rounds*, and only when a request needs one. A round queries the given addresses. It also queries
//! all known nodes if none of the given addresses responded last time, or if a request is slow or has failed. The
//! response with the newest epoch determines the *target*, the node that receives requests for the coordinator. A stale
//! response is harmless: a node that is not the coordinator refuses the request, which is then sent elsewhere.
//!
//! A round ends with its last response, which a vanished machine delays until the timeout. A newer epoch therefore counts
//! at once, and while requests wait, those who have responded are asked again.
//!
//! The first round that gets a response fixes the cluster id. From then on, responses from other clusters are ignored,
//! unless a successor answers at a given address, and our own cluster answers at none or was named in that recovery.
//! Otherwise the successor may be a test. A client without a cluster then refuses both.
//!
//! An observer reports itself as the only node and as the coordinator, so its clients need no route to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::ids::{ClusterId, Epoch, NodeId};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::time::{Millis, Moment};
use quorate_protocol::view::node_beside;

use super::message::{Address, Effect, Failure, FindAnswer};
use crate::error::ConnectError;

/// The shortest time between two rounds.
const ROUND_INTERVAL: Millis = Millis(25);

/// The bounds of the timeout for querying one process: the minimum for a fast link, and the maximum for the slowest.
const ASK_TIMEOUT_MIN: Millis = Millis(250);
const ASK_TIMEOUT_MAX: Millis = Millis(4_000);

/// The round trips of a call that needs a new connection: TCP, TLS, the hello, the call, and one to spare.
const ASK_ROUND_TRIPS: u64 = 5;

/// How long to wait for an unresponsive address before accepting the cluster id that a disconnected observer reports.
const SILENT_MACHINE_TIMEOUT: Millis = Millis(2_000);

/// The maximum age of the known addresses. If they are older, the next request triggers a discovery round.
const ADDRESSES_AGE_MAX: Millis = Millis(10_000);

/// The node currently believed to be the coordinator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CoordinatorTarget {
    pub(super) node: NodeId,
    pub(super) address: Address,
    /// Increases whenever the target is replaced.
    pub(super) generation: u64,
    /// The newest epoch in which this node was reported as the coordinator.
    pub(super) epoch: Epoch,
}

#[derive(Debug)]
pub(super) struct Discovery {
    given: Vec<Address>,
    own_node: Option<Address>,
    /// The given addresses that belong to nodes or observers.
    given_nodes: BTreeSet<Address>,
    cluster: Option<ClusterId>,
    target: Option<CoordinatorTarget>,
    /// A request has failed at the target, and no round has confirmed the target since.
    is_doubted: bool,
    generation: u64,
    epoch: Epoch,
    nodes: BTreeMap<NodeId, Address>,
    answered_at: Option<Moment>,
    /// The failures of the last round, if no process answered in it.
    silence: Option<BTreeMap<Address, Failure>>,
    /// Processes answered in the last round, and none of them belongs to a cluster.
    are_all_empty: bool,
    /// The address that the last round waited for, and for how much longer than for the first response.
    pub(super) slowest: Option<(Address, Millis)>,
    round: Option<DiscoveryRound>,
    rounds_begun: u64,
    is_wanted: bool,
    /// The next round asks all known nodes.
    asks_everyone: bool,
    /// The next round skips the target, unless the target's address was given.
    skips_target: bool,
    /// Overrides `skips_target`, because a request relies on the next round to check every node.
    checks_target: bool,
    may_begin_at: Moment,
    /// The timeout for querying one process. It adapts to the fastest response of each round. Until the first response,
    /// it doubles each time it expires.
    ask_timeout: Millis,
}

#[derive(Debug)]
struct DiscoveryRound {
    began: Moment,
    unanswered: BTreeSet<Address>,
    answers: BTreeMap<Address, FindAnswer>,
    failures: BTreeMap<Address, Failure>,
    fastest: Option<Millis>,
    /// When the last queries were sent.
    asked_at: Moment,
}

impl Discovery {
    pub(super) fn new(
        given: Vec<Address>,
        cluster: Option<ClusterId>,
        own_node: Option<Address>,
    ) -> Self {
        assert!(!given.is_empty(), "a round asks at least one process");
        Self {
            given,
            own_node,
            given_nodes: BTreeSet::new(),
            cluster,
            target: None,
            is_doubted: false,
            generation: 0,
            epoch: Epoch::default(),
            nodes: BTreeMap::new(),
            answered_at: None,
            silence: None,
            are_all_empty: false,
            slowest: None,
            round: None,
            rounds_begun: 0,
            is_wanted: true,
            asks_everyone: false,
            skips_target: false,
            checks_target: false,
            may_begin_at: Moment(0),
            ask_timeout: ASK_TIMEOUT_MIN,
        }
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn nodes(&self) -> &BTreeMap<NodeId, Address> {
        &self.nodes
    }

    pub(super) fn has_only_nodes(&self) -> bool {
        self.given.iter().all(|address| self.given_nodes.contains(address))
    }

    pub(super) fn target(&self) -> Option<&CoordinatorTarget> {
        self.target.as_ref()
    }

    /// Returns whether a request may be sent to this address now. Until the cluster id is known, only the node in this
    /// process qualifies.
    pub(super) fn may_call(&self, address: &Address) -> bool {
        self.cluster.is_some() || self.own_node.as_ref() == Some(address)
    }

    pub(super) fn rounds_begun(&self) -> u64 {
        self.rounds_begun
    }

    pub(super) fn is_in_first_round(&self) -> bool {
        self.rounds_begun == u64::from(self.round.is_some())
    }

    /// The failures of the last round, if no process answered in it.
    pub(super) fn silence(&self) -> Option<&BTreeMap<Address, Failure>> {
        self.silence.as_ref()
    }

    /// Requests a round.
    pub(super) fn refresh(&mut self) {
        self.is_wanted = true;
    }

    pub(super) fn refresh_if_old(&mut self, now: Moment) {
        self.is_wanted |= self.answered_at.is_none_or(|at| now > at + ADDRESSES_AGE_MAX);
    }

    /// Requests a round that queries all known nodes. Behind a load balancer, the single given address may lead to a
    /// machine that is cut off from the others.
    pub(super) fn ask_everyone(&mut self) {
        self.is_wanted = true;
        self.asks_everyone = true;
        self.checks_target = true;
    }

    /// Requests a round that skips the target, after a call to the target was slow. Querying a dead target would
    /// delay the end of the round.
    pub(super) fn ask_all_but_target(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        self.ask_again(now, effects);
        self.is_wanted = true;
        self.asks_everyone = true;
        self.skips_target = true;
    }

    /// Records that a request failed at this target, and requests a round.
    pub(super) fn doubt(&mut self, target: &CoordinatorTarget) {
        self.is_doubted |= self.generation == target.generation;
        self.is_wanted = true;
    }

    /// Switches to the node that `target` suggested when it reported that it is not the coordinator.
    pub(super) fn follow_hint(&mut self, target: &CoordinatorTarget, node: NodeId, address: &str) {
        self.doubt(target);
        // The new target stays in doubt. The hint may be stale, so the next round may replace the target regardless of
        // the epoch.
        if self.generation == target.generation && *target.address != *address {
            self.replace_target(node, address.into());
        }
    }

    /// Explains why no coordinator can be reached. Used when no attempt has produced a better reason.
    pub(super) fn why_unavailable(&self) -> String {
        match (self.silence.as_ref().map(explain_silence), &self.target) {
            (Some(ConnectError::Unavailable { why }), _) => why,
            (Some(refused), _) => refused.to_string(),
            (None, _) if self.are_all_empty => {
                "the machines that answer are empty; they wait for `quorate init` if they are a new cluster, for `quorate \
                 recover` if they have lost their disks, or for `quorate machine add`"
                    .to_owned()
            }
            (None, Some(CoordinatorTarget { node, address, .. })) => {
                format!("the coordinator, {node} at {address}, is not responding")
            }
            (None, None) if self.is_in_first_round() => {
                format!("no response from {} before the timeout", self.given.join(", "))
            }
            (None, None) => "no coordinator is known at the moment".to_owned(),
        }
    }

    fn replace_target(&mut self, node: NodeId, address: Address) {
        self.generation += 1;
        self.target = Some(CoordinatorTarget {
            node,
            address,
            generation: self.generation,
            epoch: self.epoch,
        });
    }
}

// Rounds.
impl Discovery {
    pub(super) fn next_round(&self) -> Option<Moment> {
        (self.is_wanted && self.round.is_none()).then_some(self.may_begin_at)
    }

    pub(super) fn begin_round_if_due(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        if self.next_round().is_none_or(|at| at > now) {
            return;
        }
        let mut asked: BTreeSet<_> = self.given.iter().chain(&self.own_node).cloned().collect();
        // Also query all known nodes if no server was given. A node that is cut off from the others still responds,
        // with stale data, whereas a server detects that it is cut off.
        if self.asks_everyone || self.is_doubted || self.has_only_nodes() {
            let skips_target = self.skips_target && !self.checks_target;
            let skipped = self.target.as_ref().filter(|_| skips_target).map(|it| &it.address);
            asked.extend(self.nodes.values().filter(|address| Some(*address) != skipped).cloned());
        }
        for address in &asked {
            let is_node = !self.given.contains(address) || self.given_nodes.contains(address);
            let deadline = now + self.ask_timeout;
            effects.push(Effect::Find { to: address.clone(), is_node, deadline });
        }
        self.is_wanted = false;
        self.asks_everyone = false;
        self.skips_target = false;
        self.checks_target = false;
        self.rounds_begun += 1;
        self.round = Some(DiscoveryRound {
            began: now,
            unanswered: asked,
            answers: BTreeMap::new(),
            failures: BTreeMap::new(),
            fastest: None,
            asked_at: now,
        });
    }

    /// Repeats the answered queries of an unfinished round. This at most doubles the time of the round.
    fn ask_again(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let Some(round) = &mut self.round else { return };
        if now < round.asked_at + ROUND_INTERVAL || now >= round.began + self.ask_timeout {
            return;
        }
        round.asked_at = now;
        for (address, found) in &round.answers {
            if round.unanswered.insert(address.clone()) {
                let deadline = now + self.ask_timeout;
                effects.push(Effect::Find {
                    to: address.clone(),
                    is_node: found.is_node,
                    deadline,
                });
            }
        }
    }

    pub(super) fn record(
        &mut self,
        now: Moment,
        address: Address,
        found: Result<FindAnswer, Failure>,
    ) {
        let round = self.round.as_mut().expect("each answer is of the current round");
        assert!(round.unanswered.remove(&address), "each process answers once");
        self.slowest = round.fastest.map(|it| (address.clone(), now.since(round.began + it)));
        match found {
            Ok(mut found) => {
                if found.is_node && self.given.contains(&address) {
                    self.given_nodes.insert(address.clone());
                }
                // An observer lists only itself, and does not know the address at which this client reaches it.
                let named = found.info.coordinator.iter_mut().chain(&mut found.info.nodes);
                for (_, at) in named.filter(|(node, _)| node.is_observer()) {
                    *at = address.to_string();
                }
                round.fastest.get_or_insert(now.since(round.began));
                let is_newer = Some(found.cluster) == self.cluster && found.info.epoch > self.epoch;
                let news = (is_newer && !is_observer(&found)).then(|| found.info.clone());
                round.answers.insert(address, found);
                if let Some(info) = news.filter(|it| self.target.is_some() && !it.nodes.is_empty())
                {
                    self.nodes
                        .extend(info.nodes.iter().map(|(node, at)| (*node, at.as_str().into())));
                    self.learn_coordinator(info);
                }
            }
            // The first answer still counts if a repeated query fails.
            Err(_) if round.answers.contains_key(&address) => {}
            Err(failure) => {
                if matches!(failure, Failure::NotNode(_)) {
                    self.given_nodes.remove(&address);
                }
                round.failures.insert(address, failure);
            }
        }
    }

    pub(super) fn is_round_complete(&self) -> bool {
        self.round.as_ref().is_some_and(|round| round.unanswered.is_empty())
    }

    pub(super) fn end_round(&mut self, now: Moment, effects: &mut Vec<Effect>) {
        let DiscoveryRound { began, mut answers, mut failures, fastest, .. } =
            self.round.take().expect("a round is complete");
        self.may_begin_at = now + ROUND_INTERVAL;
        if self.may_miss_a_machine(&answers, &failures) {
            self.ask_timeout = SILENT_MACHINE_TIMEOUT;
            self.is_wanted = true;
            self.silence = Some(failures);
            return;
        }
        let has_run_out = now + ROUND_INTERVAL >= began + self.ask_timeout;
        let timeout = match fastest {
            Some(fastest) => fastest.times(ASK_ROUND_TRIPS),
            None if self.answered_at.is_none() && has_run_out => self.ask_timeout.times(2),
            None => self.ask_timeout,
        };
        self.ask_timeout = timeout.clamp(ASK_TIMEOUT_MIN, ASK_TIMEOUT_MAX);

        if self.cluster.is_none() {
            reject_predecessors(&mut answers, &mut failures);
            self.cluster = self.choose_cluster(&answers);
            effects.extend(self.cluster.map(Effect::Identify));
        }
        if let Some(successor) = self.successor(&answers, &failures) {
            effects.push(Effect::Identify(successor));
            self.follow(successor);
            return;
        }
        if let Some(ours) = self.cluster {
            let is_foreign =
                |found: &FindAnswer| ![ours, ClusterId::default()].contains(&found.cluster);
            for (address, found) in answers.extract_if(.., |_, found| is_foreign(found)) {
                let why = format!(
                    "{address} belongs to cluster {}, not to cluster {ours}",
                    found.cluster
                );
                failures.insert(address, Failure::Rejected(why));
            }
        }
        self.asks_everyone |= self.given.iter().all(|address| failures.contains_key(address));
        let is_empty = |found: &FindAnswer| found.cluster == ClusterId::default();
        self.are_all_empty = !answers.is_empty() && answers.values().all(is_empty);
        self.silence = answers.is_empty().then_some(failures);
        // Ignore the addresses reported by a process that has no cluster id, because those addresses could belong to
        // any cluster.
        let trusted = answers.into_values().filter(|found| Some(found.cluster) == self.cluster);
        self.learn(now, trusted.map(|found| found.info).collect());
    }

    fn successor(
        &self,
        answers: &BTreeMap<Address, FindAnswer>,
        failures: &BTreeMap<Address, Failure>,
    ) -> Option<ClusterId> {
        let ours = answers.iter().filter(|(_, found)| Some(found.cluster) == self.cluster);
        let answers_here = ours.clone().any(|(address, _)| self.given.contains(address));
        failures.values().find_map(|failure| match failure {
            Failure::Succeeded(successor, named) => {
                (!answers_here || ours.clone().any(|it| is_named(it, named))).then_some(*successor)
            }
            _ => None,
        })
    }

    /// Forgets everything about the old cluster. The successor executes no change that began there.
    fn follow(&mut self, successor: ClusterId) {
        self.cluster = Some(successor);
        self.target = None;
        self.generation += 1;
        self.epoch = Epoch::default();
        self.nodes.clear();
        self.is_wanted = true;
    }

    /// Returns whether only disconnected observers have responded so far, while a slower machine of the cluster might
    /// still respond.
    fn may_miss_a_machine(
        &self,
        answers: &BTreeMap<Address, FindAnswer>,
        failures: &BTreeMap<Address, Failure>,
    ) -> bool {
        let is_slow = |it: &Failure| matches!(it, Failure::Silent(_) | Failure::TimedOut(_));
        self.cluster.is_none()
            && self.ask_timeout < SILENT_MACHINE_TIMEOUT
            && !answers.is_empty()
            && answers.values().all(|found| is_observer(found) && found.info.electing)
            && failures.values().any(is_slow)
    }

    /// Chooses the cluster from the responses. The given addresses may belong to several shards, or to an observer that
    /// still has the cluster from before a restore. Machines take precedence over observers, and in a tie the first
    /// address wins.
    fn choose_cluster(&self, answers: &BTreeMap<Address, FindAnswer>) -> Option<ClusterId> {
        let in_order = self.own_node.iter().chain(&self.given).filter_map(|it| answers.get(it));
        let rank =
            |found: &&FindAnswer| (is_observer(found), is_observer(found) && found.info.electing);
        let with_cluster = in_order.filter(|found| found.cluster != ClusterId::default());
        with_cluster.min_by_key(rank).map(|found| found.cluster)
    }

    fn learn(&mut self, now: Moment, mut answers: Vec<CoordinatorInfo>) {
        // Sort the best response last. A response without nodes ranks lowest regardless of its epoch, because it comes
        // from a node that has not registered.
        answers.sort_by_key(|found| {
            // Through an observer, a request takes one more hop.
            let is_direct = found.coordinator.as_ref().map(|(node, _)| !node.is_observer());
            (!found.nodes.is_empty(), found.epoch, !found.electing, is_direct)
        });
        let nodes = answers.iter().flat_map(|found| &found.nodes);
        let nodes: BTreeMap<_, _> = nodes.map(|(node, at)| (*node, at.as_str().into())).collect();
        let Some(best) = answers.pop() else { return };
        if !nodes.is_empty() {
            self.nodes = nodes;
        }
        self.answered_at = Some(now);
        self.learn_coordinator(best);
    }

    fn learn_coordinator(&mut self, best: CoordinatorInfo) {
        // An older epoch is probably a stale answer, so it replaces only a target that is in doubt.
        if best.epoch < self.epoch && !self.is_doubted && self.target.is_some() {
            return;
        }
        self.epoch = best.epoch;
        match (best.coordinator, &mut self.target) {
            (Some((node, address)), Some(target))
                if target.node == node && *target.address == *address =>
            {
                // The coordinator is unchanged, so requests in flight are not resent. If it is dead, the next failed
                // attempt marks it as doubted again.
                target.epoch = best.epoch;
                self.is_doubted = false;
            }
            (Some((node, address)), _) => {
                self.replace_target(node, address.into());
                self.is_doubted = false;
            }
            (None, Some(_)) if self.is_doubted => self.target = None,
            (None, _) => {}
        }
    }
}

/// Returns whether a recovery has named the machine at this address, or another machine of its cluster.
fn is_named((address, found): (&Address, &FindAnswer), named: &[String]) -> bool {
    let is_node = |at: &String| found.info.nodes.iter().any(|(_, node)| node == at);
    named.iter().any(|at| {
        **at == **address || is_node(at) || node_beside(at).is_some_and(|it| is_node(&it))
    })
}

/// Turns the answers of each cluster whose successor has answered too into failures. If the successor may be a test,
/// does the same with all other answers.
fn reject_predecessors(
    answers: &mut BTreeMap<Address, FindAnswer>,
    failures: &mut BTreeMap<Address, Failure>,
) {
    let lineages: BTreeMap<_, _> = answers.values().flat_map(|it| it.lineages.clone()).collect();
    for (successor, lineage) in lineages {
        // An observer shows that its cluster runs only while it follows that cluster.
        let is_running = |it: &FindAnswer| !is_observer(it) || !it.info.electing;
        let is_old = |it: &FindAnswer| is_running(it) && lineage.succeeds(it.cluster);
        let Some(old) = answers.values().find(|it| is_old(it)).map(|it| it.cluster) else {
            continue;
        };
        let was_named =
            answers.iter().any(|it| it.1.cluster == old && is_named(it, &lineage.machines));
        for (address, found) in answers.extract_if(.., |_, it| !was_named || is_old(it)) {
            let why = format!(
                "{address} belongs to cluster {}, and cluster {successor} was recovered from cluster {old}; give only \
                 the addresses of the one that you mean",
                found.cluster
            );
            failures.insert(address, Failure::Rejected(why));
        }
    }
}

fn is_observer(found: &FindAnswer) -> bool {
    found.info.nodes.iter().any(|(node, _)| node.is_observer())
}

/// Combines the failures of these addresses into one error. Addresses that failed for the same reason are grouped.
pub fn explain_silence(failures: &BTreeMap<Address, Failure>) -> ConnectError {
    const PLACEHOLDER: &str = "\0";
    let mut sharing: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for (address, failure) in failures {
        // Discovery sends no password, so a refusal must be about the certificate.
        if matches!(failure, Failure::Refused(_)) {
            return ConnectError::CertificateRevoked;
        }
        let why = failure.explain().replace(&**address, PLACEHOLDER);
        sharing.entry(why).or_default().push(address);
    }
    let reasons = sharing.into_iter().map(|(why, addresses)| {
        let addresses = addresses.join(", ");
        // Most reasons already contain the address.
        match why.contains(PLACEHOLDER) {
            true => why.replace(PLACEHOLDER, &addresses),
            false => format!("{addresses}: {why}"),
        }
    });
    ConnectError::Unavailable { why: reasons.collect::<Vec<_>>().join("; ") }
}
