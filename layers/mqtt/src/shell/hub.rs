//! Holds the broker behind a lock, and carries out its effects.
//!
//! All tasks of a gateway run on one thread, so the lock is contended only when another thread reads the metrics. A
//! task gives the broker its input and wakes the timer task. Only the timer task advances the broker, so all inputs
//! from one turn of the runtime are handled in one step.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_client::router::Router;
use quorate_protocol::access::Name;
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::kv::DeviceCounts;
use quorate_protocol::time::{Moment, Timestamp};
use quorate_transport::OwnNode;
use quorate_transport::admission::audit::{self, Origin};
use quorate_transport::admission::budget::PerKey;
use quorate_transport::sync::essential;
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::calls;
use super::outbox::{Outbox, State};
use super::readiness::{Readiness, full_log};
use crate::core::{Broker, Call, Clock, ConnectionId, Counts, Effect, Gauges, Input, Requester};

/// The time that a graceful shutdown waits for the gateway to revoke its lease. The timeout is needed because the
/// revocation cannot succeed without a majority.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time that a measurement waits for the broker to finish its step.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of rounds that the runtime gets between two steps of a busy broker, and their maximum duration.
const ROUNDS_MAX: usize = 8;
const ROUNDS_TIME: Duration = Duration::from_millis(2);

/// Lets other threads measure a gateway, and stop it.
#[derive(Clone, Debug, Default)]
pub struct Monitor {
    hub: Arc<Mutex<Hub>>,
    /// Set when the process is stopping. The gateway holds a receiver for as long as it has a lease.
    is_leaving: watch::Sender<bool>,
    readiness: Readiness,
}

#[derive(Debug, Default)]
pub(super) struct Hub {
    /// The current broker. `None` before the first device connects, and while the cluster is unreachable.
    pub(super) broker: Option<Broker>,
    /// The number of the current broker. A reply is delivered only to the broker that made the call.
    run: u64,
    /// The counts of the previous broker, kept while there is no broker.
    counts: Counts,
    /// The number of connections that the shell refused, and the number that it closed because of a malformed packet.
    pub(super) refused: u64,
    pub(super) malformed: u64,
    pub(super) outboxes: HashMap<ConnectionId, Outbox>,
    pub(super) last_connection: u64,
}

impl Monitor {
    /// Returns the totals, and the broker's gauges if a broker is running. Returns `None` if the gateway is frozen, so
    /// that the caller's thread stays free to answer health checks.
    #[must_use]
    pub fn measure(&self) -> Option<(Counts, Option<Gauges>)> {
        let hub = self.hub.try_lock_for(MEASURE_TIMEOUT)?;
        let mut counts = hub.broker.as_ref().map_or(hub.counts, Broker::counts);
        counts.refused += hub.refused;
        counts.malformed += hub.malformed;
        Some((counts, hub.broker.as_ref().map(Broker::gauges)))
    }

    /// Disconnects all devices, stops accepting new ones, and revokes the gateway's lease. The devices then move to
    /// other machines immediately, and another router takes over. The node must still be running.
    pub async fn leave(&self) {
        self.is_leaving.send_replace(true);
        let _ = timeout(LEAVE_TIMEOUT, self.is_leaving.closed()).await;
    }

    fn lock(&self) -> MutexGuard<'_, Hub> {
        self.hub.lock()
    }
}

#[derive(Debug)]
pub(super) struct Gateway {
    pub(super) client: Router,
    pub(super) node: OwnNode,
    hub: Monitor,
    began: Instant,
    /// Notified when the broker has received an input.
    has_input: Notify,
    /// Notified when the broker has applied all changes from the feed.
    has_applied: Notify,
    /// Notified when a device is waiting for a broker.
    pub(super) wanted: Notify,
    pub(super) is_running: watch::Sender<bool>,
    /// A copy of the broker's figures for the node's status, so that the node never waits for the broker's lock.
    pub(super) reported: watch::Sender<Option<DeviceCounts>>,
    /// The per-user permits for reading from a busy connection.
    pub(super) read_turns: PerKey<Option<Name>, Semaphore>,
}

impl Gateway {
    pub(super) fn new(client: Router, node: OwnNode, hub: Monitor) -> Arc<Self> {
        let (reported, counts) = watch::channel(None);
        let readiness = hub.readiness.clone();
        node.add_status_hook(move |status| {
            status.devices = *counts.borrow();
            // Without a coordinator, the broker stops too. The node reports the cause.
            let finding = readiness.finding(std::time::Instant::now());
            status.findings.extend(finding.filter(|_| !status.is_behind));
            status.findings.extend(status.devices.and_then(full_log));
        });
        Arc::new(Self {
            client,
            node,
            hub,
            began: Instant::now(),
            has_input: Notify::new(),
            has_applied: Notify::new(),
            wanted: Notify::new(),
            is_running: watch::Sender::new(false),
            reported,
            read_turns: PerKey::default(),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Hub> {
        self.hub.lock()
    }

    /// Returns a receiver that signals a graceful shutdown. The shutdown waits until all receivers are dropped.
    pub(super) fn leaving(&self) -> watch::Receiver<bool> {
        self.hub.is_leaving.subscribe()
    }

    pub(super) fn readiness(&self) -> &Readiness {
        &self.hub.readiness
    }

    pub(super) fn is_leaving(&self) -> bool {
        *self.hub.is_leaving.borrow()
    }

    pub(super) fn clock(&self) -> Clock {
        Clock { now: Moment(self.began.elapsed().as_micros() as u64), time: Timestamp(now_ms()) }
    }

    /// Gives an input to the broker, if a broker is running.
    pub(super) fn give(&self, hub: &mut Hub, clock: Clock, input: Input) {
        if let Some(broker) = &mut hub.broker {
            broker.take(clock, input);
            self.has_input.notify_one();
        }
    }

    pub(super) fn input(&self, input: Input) {
        self.give(&mut self.lock(), self.clock(), input);
    }

    /// Waits until the broker has applied the changes that it was given.
    pub(super) async fn changes_applied(&self) {
        while self.lock().broker.as_ref().is_some_and(Broker::has_changes) {
            self.has_applied.notified().await;
        }
    }

    /// Starts a new broker. `make` receives the counts so far.
    pub(super) fn start(&self, make: impl FnOnce(Counts) -> Broker) {
        let mut hub = self.lock();
        hub.broker = Some(make(hub.counts));
        self.has_input.notify_one();
        self.is_running.send_replace(true);
    }

    /// Stops the current broker, and closes all connections.
    pub(super) fn stop(&self) {
        let mut hub = self.lock();
        if let Some(broker) = hub.broker.take() {
            hub.counts = broker.counts();
        }
        hub.run += 1;
        hub.outboxes.values_mut().for_each(Outbox::give_up);
        self.is_running.send_replace(false);
        self.reported.send_replace(None);
    }

    /// Advances the broker after each input, and when its next timer expires.
    pub(super) async fn run_timers(self: &Arc<Self>) -> ! {
        let timer = sleep_until(self.began);
        tokio::pin!(timer);
        loop {
            let next = self.advance().map(|at| self.began + Duration::from_micros(at.0));
            if next.is_some_and(|at| at <= Instant::now()) {
                let_others_run().await;
                continue;
            }
            if let Some(at) = next.filter(|at| *at < timer.deadline() || timer.is_elapsed()) {
                timer.as_mut().reset(at);
            }
            tokio::select! {
                biased;
                () = self.has_input.notified() => {}
                () = &mut timer, if next.is_some() => {}
            }
        }
    }

    /// Advances the broker and carries out its effects. Returns the broker's next timer.
    fn advance(self: &Arc<Self>) -> Option<Moment> {
        let Hub { broker, outboxes, run, .. } = &mut *self.lock();
        let broker = broker.as_mut()?;
        for effect in broker.advance(self.clock()) {
            let (id, effect) = match effect {
                Effect::Call(call) => {
                    let from = match call.caller {
                        Requester::Connection(id) => origin_of(outboxes, id),
                        _ => Origin::default(),
                    };
                    tokio::spawn(essential(
                        "a call of the broker to the store",
                        self.clone().call(call, from, *run),
                    ));
                    continue;
                }
                Effect::Audit(id, who, text) => {
                    audit::refusal(&origin_of(outboxes, id), &who, text);
                    continue;
                }
                Effect::Send(id, _)
                | Effect::Close(id)
                | Effect::Abort(id)
                | Effect::Resume(id) => (id, effect),
            };
            // The connection's task may have ended.
            let Some(outbox) = outboxes.get_mut(&id) else { continue };
            match effect {
                Effect::Send(_, packet) => outbox.push(packet),
                Effect::Close(_) => outbox.end(State::Closed),
                Effect::Abort(_) => outbox.end(State::Aborted),
                _ if outbox.is_paused => outbox.wake.notify_one(),
                _ => {}
            }
        }
        if !broker.has_changes() {
            self.has_applied.notify_one();
        }
        broker.next_timer()
    }

    async fn call(self: Arc<Self>, call: Call, from: Origin, run: u64) {
        let outcome = calls::call(&self.client, call.request, &from).await;
        let mut hub = self.lock();
        if hub.run == run {
            self.give(&mut hub, self.clock(), Input::Reply(call.caller, outcome));
        }
    }
}

fn origin_of(outboxes: &HashMap<ConnectionId, Outbox>, id: ConnectionId) -> Origin {
    outboxes.get(&id).map(|it| it.origin).unwrap_or_default()
}

/// Lets the sockets, the lease and the feed run between two steps. A call to the store passes through several tasks,
/// and would otherwise wait for a whole step at each of them.
async fn let_others_run() {
    let began = Instant::now();
    for _ in 0..ROUNDS_MAX {
        tokio::task::yield_now().await;
        if began.elapsed() >= ROUNDS_TIME {
            return;
        }
    }
}
