//! The routes to a process: a direct connection, or one that another machine relays.
//!
//! A dial tries the direct route first. It adds a relay as soon as the direct route fails or stays unresponsive for a
//! moment, and then adds further relays one at a time. The first connection to succeed wins. If the direct route is
//! unlikely to work, the first relay starts immediately. While a process is reached through a relay, the direct route
//! is retried periodically.
//!
//! The relays are the addresses that the user gave, and the nodes. A given address may be a load balancer that sends
//! each connection to a different machine, so it is retried while a dial gets no response.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::view::node_beside;
use quorate_transport::dial::Greeted;
use quorate_transport::dial::link::DIAL_TIMEOUT_MS;
use quorate_transport::relay::{Member, RelayedError};
use quorate_transport::sync::Mutex;
use quorate_transport::{ConnectError, Credentials, Dial, Hello, Service};
use tokio::time::{Instant, sleep_until};

use super::core::Address;

/// The bounds of the delay after which an unanswered dial also tries the next route. The minimum applies on a fast
/// network, and the maximum on the slowest.
const STAGGER_MIN: Duration = Duration::from_millis(250);
const STAGGER_MAX: Duration = Duration::from_secs(3);

/// A relayed connection takes about as long as this many direct handshakes with the relay.
const HANDSHAKES_PER_RELAYED_DIAL: u32 = 3;

/// The maximum number of routes that one dial tries concurrently.
const ATTEMPTS_MAX: usize = 12;

/// The number of relayed attempts that must fail to reach the target before a dial through a load balancer gives up.
/// One failure is not enough, because the load balancer might have picked a disconnected machine.
const BALANCED_VERDICTS: usize = 3;

/// The time until the direct route is tried again. It doubles with each failure.
const RETRY_DIRECT_MIN: Duration = Duration::from_secs(1);
const RETRY_DIRECT_MAX: Duration = Duration::from_secs(30);

/// How long a process is not used as a relay after it has refused to relay.
const NO_RELAY_FOR: Duration = Duration::from_secs(10);

/// The maximum number of remembered addresses. Beyond it, all are forgotten and learned again.
const ADDRESSES_MAX: usize = 1_024;

/// The process that a link connects to, and how.
#[derive(Clone, Debug)]
pub(super) struct Destination {
    pub(super) address: Address,
    pub(super) credentials: Credentials,
    /// Whether the process must prove that it belongs to our cluster.
    pub(super) requires_cluster: bool,
    pub(super) may_be_relayed: bool,
}

/// Tracks which routes work between the client and a cluster, for one connection.
#[derive(Debug)]
pub(super) struct Routes {
    /// The addresses that the user gave. They may belong to another shard.
    typed: Vec<Address>,
    /// False for machines and observers. A machine has different permissions through a relay, and a retry must have the
    /// same permissions as the first attempt.
    may_relay: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    cluster: ClusterId,
    /// The advertised addresses of nodes.
    nodes: BTreeMap<Address, NodeId>,
    /// Whether the user gave an address that a node also advertises. If so, the client is probably on the cluster's
    /// network.
    has_advertised_address: bool,
    /// The advertised addresses to which a direct connection has worked.
    direct: BTreeSet<Address>,
    relayed: BTreeMap<Address, RetryDirect>,
    relays: BTreeMap<Address, RelayRecord>,
    /// The duration of the last handshake with a given address.
    handshake: Duration,
}

#[derive(Clone, Copy, Debug)]
struct RetryDirect {
    at: Instant,
    interval: Duration,
}

#[derive(Clone, Copy, Debug)]
struct RelayRecord {
    /// The relay that failed longest ago, or never, is tried first.
    failed_at: Instant,
    does_not_relay: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum RouteChoice {
    Direct,
    Relay(Address, Member),
}

/// The routes of one dial, after the direct one.
#[derive(Debug)]
struct Plan {
    /// The routes that are tried once each, when an earlier route fails or does not respond.
    untried: VecDeque<RouteChoice>,
    /// The routes that are tried in rotation after `untried`, for as long as the dial gets no response.
    repeated: VecDeque<RouteChoice>,
    starts_with_relay: bool,
    was_relayed: bool,
    is_outside: bool,
    stagger: Duration,
}

/// The failures of a dial's routes so far.
#[derive(Debug, Default)]
struct Failures {
    direct: Option<ConnectError>,
    relayed: Option<(Address, RelayedError)>,
    /// The number of times that a relay could not reach the target.
    verdicts: usize,
}

impl Routes {
    pub(super) fn new(typed: Vec<Address>, credentials: &Credentials) -> Self {
        let owner = credentials.tls.as_ref().map(|tls| tls.owner());
        let is_process = matches!(owner, Some(Principal::Machine | Principal::Observer));
        let state = State { has_advertised_address: credentials.is_machine, ..State::default() };
        Self { typed, may_relay: !credentials.is_machine && !is_process, state: Mutex::new(state) }
    }

    pub(super) fn for_shard(&self, cluster: ClusterId) -> Self {
        let own = self.state.lock();
        let state = State {
            cluster,
            has_advertised_address: !own.is_outside(),
            handshake: own.handshake,
            ..State::default()
        };
        Self { typed: self.typed.clone(), may_relay: self.may_relay, state: Mutex::new(state) }
    }

    pub(super) fn is_typed(&self, address: &Address) -> bool {
        self.typed.contains(address)
    }

    pub(super) fn is_relayed(&self, address: &str) -> bool {
        self.state.lock().relayed.contains_key(address)
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.state.lock().cluster
    }

    pub(super) fn setup_time(&self) -> Duration {
        // A process may be dialed twice: as a server, and then as a node.
        self.state.lock().relayed_dial() * 2
    }

    pub(super) fn set_cluster(&self, cluster: ClusterId) {
        self.state.lock().cluster = cluster;
    }

    pub(super) fn learn<'a>(&self, nodes: impl IntoIterator<Item = (NodeId, &'a str)>) {
        let mut state = self.state.lock();
        if state.nodes.len() >= ADDRESSES_MAX {
            let State { cluster, has_advertised_address, .. } = *state;
            *state = State { cluster, has_advertised_address, ..State::default() };
        }
        for (node, address) in nodes.into_iter().filter(|(node, _)| !node.is_observer()) {
            if state.nodes.insert(address.into(), node).is_none() {
                let is_at = |typed: &Address| **typed == *address || is_beside(typed, address);
                state.has_advertised_address |= self.typed.iter().any(is_at);
            }
        }
    }

    /// Connects by the first route that works. The caller logs in, so that a password is tried only once.
    pub(super) async fn dial<'a>(
        &self,
        to: &'a Destination,
        service: Service,
    ) -> Result<Greeted<'a>, ConnectError> {
        let cluster = self.cluster();
        let began = Instant::now();
        if to.requires_cluster && cluster == ClusterId::default() {
            let why = format!(
                "none of the given addresses has responded, so {} was not tried",
                to.address
            );
            return Err(ConnectError::Failed(why));
        }
        let mut plan = self.plan(to);
        let deadline = began + Duration::from_millis(DIAL_TIMEOUT_MS).max(plan.stagger * 4);
        let attempt = |way: RouteChoice| async move {
            let dial = Dial {
                address: &to.address,
                hello: Hello::new(service, cluster),
                credentials: &to.credentials,
                requires_cluster: to.requires_cluster,
                timeout: deadline.saturating_duration_since(Instant::now()),
            };
            let began = Instant::now();
            let outcome = try_way(dial, &way).await;
            (way, began.elapsed(), outcome)
        };
        let mut attempts = FuturesUnordered::new();
        let mut pending = Vec::new();
        let mut failures = Failures::default();
        let mut next = vec![RouteChoice::Direct];
        let mut next_at = began;
        if !plan.starts_with_relay {
            next_at += plan.stagger;
        }
        loop {
            for way in next.drain(..).take(ATTEMPTS_MAX - attempts.len()) {
                pending.push(way.clone());
                attempts.push(Box::pin(attempt(way)));
            }
            let ended = tokio::select! {
                biased;
                ended = attempts.next() => ended,
                () = sleep_until(next_at), if next_at + plan.stagger < deadline => {
                    next = plan.next_ways();
                    next_at = Instant::now() + plan.stagger;
                    continue;
                }
            };
            let Some((way, took, outcome)) = ended else { break };
            let place = pending.iter().position(|it| *it == way).expect("it was begun");
            pending.remove(place);
            let error = match outcome {
                Ok(connection) => {
                    self.note_success(&to.address, &way, took, &pending[..place]);
                    return Ok(connection);
                }
                Err(error) => error,
            };
            let is_verdict = error.is_about_target();
            if let Some(error) = self.note_failure(to, way, error, &mut failures) {
                return Err(error);
            }
            if failures.is_conclusive(&plan, &pending) {
                break;
            }
            if pending.iter().all(|way| *way == RouteChoice::Direct) {
                next = match is_verdict {
                    true => plan.next_ways(),
                    false => plan.untried.pop_front().into_iter().collect(),
                };
                next_at = Instant::now() + plan.stagger;
            }
        }
        Err(failures.explain(&to.address, plan.is_outside, self.may_relay))
    }

    fn plan(&self, to: &Destination) -> Plan {
        let state = self.state.lock();
        let address = &to.address;
        let is_outside = state.is_outside();
        let was_relayed = state.relayed.contains_key(address);
        let mut plan = Plan {
            untried: VecDeque::new(),
            repeated: VecDeque::new(),
            starts_with_relay: false,
            was_relayed,
            is_outside: false,
            stagger: state.relayed_dial().max(STAGGER_MIN),
        };
        if self.is_typed(address) && is_outside {
            plan.repeated.push_back(RouteChoice::Direct);
            return plan;
        }
        if !to.may_be_relayed || state.cluster == ClusterId::default() {
            return plan;
        }
        plan.is_outside = is_outside;
        if !self.may_relay {
            return plan;
        }
        let node = state.nodes.get(address).copied();
        let beside = self.typed.iter().find(|typed| is_beside(typed, address));
        let member = match (node, beside) {
            (Some(node), _) => Member::Node(node),
            (None, Some(server)) if to.requires_cluster && is_outside => {
                plan.untried.push_back(RouteChoice::Relay(server.clone(), Member::Beside));
                return plan;
            }
            (None, _) => Member::Listed(address.to_string()),
        };
        let nodes = state.nodes.keys().filter(|it| !is_outside && !self.is_typed(it));
        let mut relays: Vec<_> = self.typed.iter().chain(nodes).collect();
        relays.retain(|relay| *relay != address && state.may_relay(relay));
        relays.sort_by_key(|relay| state.relays.get(*relay).map(|it| it.failed_at));
        for relay in relays.into_iter().take(ATTEMPTS_MAX) {
            let way = RouteChoice::Relay(relay.clone(), member.clone());
            if self.is_typed(relay) && !state.has_advertised_address {
                plan.repeated.push_back(way.clone());
            }
            plan.untried.push_back(way);
        }
        plan.starts_with_relay = is_outside || was_relayed;
        plan
    }

    /// Records a successful dial. `slower` lists the routes that started earlier and have not responded yet.
    fn note_success(
        &self,
        address: &Address,
        way: &RouteChoice,
        took: Duration,
        slower: &[RouteChoice],
    ) {
        let mut state = self.state.lock();
        let now = Instant::now();
        for silent in slower {
            if let RouteChoice::Relay(relay, _) = silent {
                state.note_failed_relay(relay, false);
            }
        }
        if let RouteChoice::Relay(..) = way {
            state.direct.remove(address);
            let retry = RetryDirect { at: now + RETRY_DIRECT_MIN, interval: RETRY_DIRECT_MIN };
            state.relayed.entry(address.clone()).or_insert(retry);
            return;
        }
        if self.is_typed(address) {
            // Limit the effect of one slow handshake, because a load balancer might have been waiting for a machine to
            // start.
            let limit = if state.handshake.is_zero() { took } else { state.handshake * 2 };
            state.handshake = took.min(limit);
        }
        state.note_direct(address);
    }

    /// Records a failed route. Returns the error if all other routes would fail with the same error.
    fn note_failure(
        &self,
        to: &Destination,
        way: RouteChoice,
        error: RelayedError,
        failures: &mut Failures,
    ) -> Option<ConnectError> {
        match (way, error) {
            (RouteChoice::Relay(..), RelayedError::EndToEnd(error)) if error.is_rejection() => {
                Some(error)
            }
            (RouteChoice::Relay(relay, _), error) => {
                let does_not_relay = matches!(error, RelayedError::NoRelay(_));
                self.state.lock().note_failed_relay(&relay, does_not_relay);
                failures.verdicts += usize::from(error.is_about_target());
                let is_informative = |error: &RelayedError| {
                    !matches!(error, RelayedError::Relay(_) | RelayedError::NoRelay(_))
                };
                if is_informative(&error) || failures.relayed.is_none() {
                    failures.relayed = Some((relay, error));
                }
                None
            }
            (RouteChoice::Direct, RelayedError::EndToEnd(error)) => {
                // Most other rejections are not final, because they might come from an unrelated process at that
                // address.
                let is_final = match error {
                    ConnectError::Revoked => true,
                    ConnectError::NotServed { .. } => !to.requires_cluster,
                    _ => false,
                };
                failures.direct = Some(error.clone());
                is_final.then_some(error)
            }
            (RouteChoice::Direct, _) => unreachable!("a direct dial has no relay"),
        }
    }

    /// Returns a future that tries the direct route, if the process is reached through a relay and a retry is due.
    pub(super) fn retry_directly(
        self: &Arc<Self>,
        address: &str,
        credentials: &Credentials,
    ) -> Option<impl Future<Output = bool> + use<>> {
        let mut state = self.state.lock();
        let retry = state.relayed.get_mut(address).filter(|retry| retry.at <= Instant::now())?;
        retry.interval = (retry.interval * 2).min(RETRY_DIRECT_MAX);
        retry.at = Instant::now() + retry.interval;
        let is_node = state.nodes.contains_key(address);
        let service = if is_node { Service::Kv } else { Service::Registry };
        let hello = Hello::new(service, state.cluster);
        let credentials = Credentials { login: None, ..credentials.clone() };
        let routes = Arc::clone(self);
        let address = Address::from(address);
        Some(async move {
            let dial = Dial {
                address: &address,
                hello,
                credentials: &credentials,
                requires_cluster: true,
                timeout: Duration::from_millis(DIAL_TIMEOUT_MS),
            };
            let works = dial.greet().await.is_ok();
            if works {
                routes.state.lock().note_direct(&address);
            }
            works
        })
    }
}

async fn try_way<'a>(dial: Dial<'a>, way: &RouteChoice) -> Result<Greeted<'a>, RelayedError> {
    match way {
        RouteChoice::Direct => dial.greet().await.map_err(RelayedError::EndToEnd),
        RouteChoice::Relay(relay, member) => dial.greet_through(relay, member).await,
    }
}

fn is_beside(server: &str, node: &str) -> bool {
    node_beside(server).is_some_and(|beside| beside == node)
}

impl State {
    /// Returns true if there is no evidence that this client can reach the advertised addresses.
    fn is_outside(&self) -> bool {
        !self.has_advertised_address && self.direct.is_empty()
    }

    /// Estimates the duration of a dial through a relay.
    fn relayed_dial(&self) -> Duration {
        (self.handshake * HANDSHAKES_PER_RELAYED_DIAL).min(STAGGER_MAX)
    }

    fn may_relay(&self, relay: &Address) -> bool {
        let is_excluded =
            |it: &RelayRecord| it.does_not_relay && it.failed_at.elapsed() < NO_RELAY_FOR;
        !self.relayed.contains_key(relay) && !self.relays.get(relay).is_some_and(is_excluded)
    }

    fn note_direct(&mut self, address: &Address) {
        self.relayed.remove(address);
        if self.nodes.contains_key(address) {
            self.direct.insert(address.clone());
        }
    }

    fn note_failed_relay(&mut self, relay: &Address, does_not_relay: bool) {
        self.relays
            .insert(relay.clone(), RelayRecord { failed_at: Instant::now(), does_not_relay });
    }
}

impl Plan {
    fn verdicts_needed(&self) -> usize {
        if self.repeated.is_empty() { 1 } else { BALANCED_VERDICTS }
    }

    fn next_ways(&mut self) -> Vec<RouteChoice> {
        if let Some(way) = self.untried.pop_front() {
            return vec![way];
        }
        let Some(way) = self.repeated.pop_front() else { return Vec::new() };
        self.repeated.push_back(way.clone());
        // Try the route twice, because a load balancer rarely sends two consecutive connections to the same machine.
        vec![way.clone(), way]
    }
}

impl Failures {
    /// Returns whether to abandon the dial: a relay cannot reach the process, and the direct route is not worth waiting
    /// for. The next dial starts with a different relay.
    fn is_conclusive(&self, plan: &Plan, pending: &[RouteChoice]) -> bool {
        let has_verdict = self.verdicts >= plan.verdicts_needed();
        // Do not wait for earlier attempts. A load balancer might have sent them to the dead machine that this dial is
        // trying to reach.
        let expects_no_more = plan.untried.is_empty() && (plan.was_relayed || plan.is_outside);
        has_verdict && (pending.is_empty() || expects_no_more)
    }

    /// Builds the error for a failed dial. A relay's failure proves nothing about the process, so the error is never a
    /// rejection if a relay might work later.
    fn explain(self, address: &str, is_outside: bool, may_relay: bool) -> ConnectError {
        let directly = self.direct.as_ref().map_or("no response".to_owned(), ToString::to_string);
        let Some((relay, error)) = self.relayed else {
            let direct = self.direct.expect("the direct route has ended");
            return match (is_outside, may_relay) {
                (true, false) => ConnectError::Failed(format!(
                    "{directly}; a machine certificate works only on direct connections, so use \
                     the certificate of root or another user through a tunnel"
                )),
                (true, true) => ConnectError::Failed(format!(
                    "cannot reach {address} directly ({directly}), and none of the given \
                     addresses relays connections"
                )),
                (false, _) => direct,
            };
        };
        let is_relay_full = matches!(error, RelayedError::Busy(_));
        let is_busy = match is_outside {
            true => error.is_busy(),
            false => matches!(self.direct, Some(ConnectError::Busy(_))),
        };
        let why =
            format!("cannot reach {address} through {relay} ({error}) or directly ({directly})");
        // The caller needs to know that the address is a server's.
        let is_telling =
            |it: &ConnectError| !it.is_rejection() || matches!(it, ConnectError::NotServed { .. });
        // Both routes have reached the process, and it cannot be talked to.
        let is_rejected = matches!(error, RelayedError::TargetRejected(_));
        match self.direct {
            Some(direct @ ConnectError::Rejected(_)) if is_rejected => direct,
            Some(direct) if !is_outside && !is_relay_full && is_telling(&direct) => direct,
            _ if is_busy => ConnectError::Busy(why),
            _ => ConnectError::Failed(why),
        }
    }
}
