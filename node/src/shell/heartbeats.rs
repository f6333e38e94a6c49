//! Heartbeats, which have their own thread, runtime and connections.
//!
//! The heartbeat thread never waits for the core, the log or the state, so a slow disk or a busy core does not delay
//! heartbeats. The core thread publishes this node's heartbeat after its steps, and collects the heartbeats of other
//! nodes on each tick. The one exception is a traced process, in which each heartbeat waits until its trace line is
//! written. See `docs/guides/tracing.md`.
//!
//! Heartbeats go out at every interval, without waiting for answers, so a late answer counts too.
//!
//! A hung core must not appear alive. If the core has published nothing for `suspect_after`, this thread stops sending
//! heartbeats, so that the other nodes continue without this one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{io, mem, thread};

use bytes::Bytes;
use dashmap::DashMap;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::rpc::heartbeat::{Beat, HeartbeatRequest, HeartbeatResponse};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::Directory;
use quorate_transport::progress::ThreadProgress;
use quorate_transport::sync::essential;
use quorate_transport::sync::{Mutex, MutexGuard};
use quorate_transport::{
    Accepted, CallError, ConnectError, KnownCluster, Link, Responder, Service, serve_channel,
};
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::sleep_until;

use super::inbox::Inbox;
use crate::core::event::{Arrival, Event};
use crate::driver::Input;

/// The timeout of a call, as a multiple of `suspect_after`. A connection that is silent for this long is replaced.
const TIMEOUT_SUSPECTS: u32 = 2;

/// A heartbeat is padded to a full packet unless such a one was answered within [`PADDING_INTERVAL`]. A path that drops large
/// packets then makes the node unreachable, as it is for real work.
static PADDING: [u8; 1_500] = [0; 1_500];
const PADDING_INTERVAL: Duration = Duration::from_secs(1);

/// TCP repeats a lost packet after 200 ms at the earliest.
const LATE_AFTER: Duration = Duration::from_millis(150);
const LATE_SAMPLES: f32 = 32.0;
/// A failed call makes a link doubtful, but not poor, because an outage that has ended says little about it.
const LATE_SHARE_AFTER_FAILURE: f32 = 0.2;
const USUAL_RISE: Duration = Duration::from_millis(5);

/// The delay before reconnecting after a connection broke. If the peer is exiting, it has closed its port by then, so
/// the reconnect is refused.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The state that the core thread and the heartbeat thread share.
pub(crate) struct SharedBeats {
    own: Mutex<OwnBeat>,
    /// The last beat of each other node.
    heard: DashMap<NodeId, HeardBeat>,
    /// Signals that a heartbeat differs from the previous one. This wakes an idle core thread.
    pub(crate) news: Notify,
}

struct HeardBeat {
    beat: Beat,
    /// The arrival time, or `None` once the core thread has taken the heartbeat.
    came_at: Option<Instant>,
    /// The round trip of the newest answer that the core thread has not taken.
    round_trip: Option<RoundTrip>,
}

/// The time of a heartbeat's call, and how it compares with the earlier ones to that node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RoundTrip {
    pub(crate) time: Duration,
    /// The shortest recent time. It rises slowly, in case the path has become longer.
    usual: Option<Duration>,
    /// The share of the recent answers that took so much longer that a packet was probably sent again.
    pub(crate) late_share: f32,
}

impl RoundTrip {
    fn next(self, time: Duration) -> Self {
        let usual = self.usual.map_or(time, |usual| time.min(usual + USUAL_RISE));
        let is_late = f32::from(time > usual + LATE_AFTER);
        let late_share = self.late_share + (is_late - self.late_share) / LATE_SAMPLES;
        Self { time, usual: Some(usual), late_share }
    }
}

/// The newest heartbeat of a node, for the core thread.
pub(crate) struct NewBeat {
    pub(crate) beat: Beat,
    pub(crate) came_at: Instant,
    /// Set if the node has answered a call since the previous heartbeat was taken.
    pub(crate) round_trip: Option<RoundTrip>,
}

impl NewBeat {
    pub(crate) fn into_event(self) -> Event {
        let arrival = if self.round_trip.is_some() { Arrival::Answer } else { Arrival::Call };
        Event::Heard(Box::new(self.beat), arrival)
    }
}

/// If more heartbeats than this are stored, the ones that the core thread has already taken are dropped.
const HEARD_MAX: usize = 64;

/// This node's beat.
struct OwnBeat {
    /// `None` before the node has registered.
    beat: Option<Beat>,
    published_at: Instant,
    /// The core counts as alive for this long after `published_at`.
    valid_for: Duration,
    /// Whether the core was alive when the beat was last read.
    was_alive: bool,
    interval: Duration,
}

impl SharedBeats {
    pub(crate) fn new() -> Arc<Self> {
        let Settings { heartbeat_ms, suspect_after_ms, .. } = Settings::default();
        Arc::new(Self {
            own: Mutex::new(OwnBeat {
                beat: None,
                published_at: Instant::now(),
                valid_for: suspect_after_ms.into(),
                was_alive: true,
                interval: heartbeat_ms.into(),
            }),
            heard: DashMap::new(),
            news: Notify::new(),
        })
    }

    fn own(&self) -> MutexGuard<'_, OwnBeat> {
        // A panic while the lock is held leaves the data consistent, because values are only copied.
        self.own.lock()
    }

    /// Sets this node's beat. Each call also shows that the core is alive.
    pub(crate) fn publish(&self, beat: Option<Beat>) {
        let mut own = self.own();
        if own.beat != beat {
            own.beat = beat;
        }
        own.published_at = Instant::now();
    }

    /// Sets the heartbeat interval, and how long the core counts as alive without publishing.
    pub(crate) fn set_pace(&self, interval: Duration, valid_for: Duration) {
        let mut own = self.own();
        own.interval = interval;
        own.valid_for = valid_for;
    }

    /// Returns the heartbeat to send now, or `None` if there is none yet or the core is hung.
    fn beat(&self) -> Option<Beat> {
        let mut own = self.own();
        let silent_for = own.published_at.elapsed();
        let is_alive = silent_for <= own.valid_for;
        let changed = mem::replace(&mut own.was_alive, is_alive) != is_alive;
        let beat = own.beat.clone().filter(|_| is_alive);
        drop(own);
        match (changed, is_alive) {
            (true, false) => {
                tracing::warn!(?silent_for, "the node's main loop is stalled; pausing heartbeats");
            }
            (true, true) => {
                tracing::warn!("the node's main loop is running again; resuming heartbeats");
            }
            (false, _) => {}
        }
        beat
    }

    /// Records a heartbeat. `round_trip` is set for an answer.
    fn hear(&self, beat: Beat, round_trip: Option<RoundTrip>) {
        let last = self.heard.get(&beat.node).map(|last| (last.beat != beat, last.round_trip));
        let (is_news, earlier) = last.unwrap_or((true, None));
        let round_trip = round_trip.or(earlier);
        self.heard.insert(beat.node, HeardBeat { beat, came_at: Some(Instant::now()), round_trip });
        if is_news {
            self.news.notify_one();
        }
    }

    /// Returns the heartbeats that arrived since the last call, oldest first.
    pub(crate) fn take_heard(&self) -> Vec<NewBeat> {
        let heard = self.heard.iter_mut();
        let new = heard.filter_map(|mut it| {
            Some(NewBeat {
                came_at: it.came_at.take()?,
                round_trip: it.round_trip.take(),
                beat: it.beat.clone(),
            })
        });
        let mut new: Vec<_> = new.collect();
        new.sort_by_key(|it| it.came_at);
        if self.heard.len() > HEARD_MAX {
            self.heard.retain(|_, it| it.came_at.is_some());
        }
        new
    }
}

/// A node's address, and the disk id that must respond there.
type PeerAddress = (String, DiskId);

/// The core's end of the heartbeat thread. The thread ends when this is dropped.
pub(crate) struct HeartbeatThread {
    pub(crate) beats: Arc<SharedBeats>,
    inbox: Inbox,
    cluster: KnownCluster,
    pub(crate) runtime: Handle,
    /// The task that calls each node.
    callers: BTreeMap<NodeId, (PeerAddress, JoinHandle<()>)>,
    _running: oneshot::Sender<()>,
}

impl HeartbeatThread {
    /// Starts the thread.
    pub(crate) fn start(
        inbox: Inbox,
        cluster: KnownCluster,
        progress: ThreadProgress,
    ) -> io::Result<Self> {
        let local = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let runtime = local.handle().clone();
        let callers = BTreeMap::new();
        let (running, ended) = oneshot::channel();
        let sentinel = inbox.sentinel("the heartbeat thread");
        thread::Builder::new().name("heartbeats".to_owned()).spawn(move || {
            let _sentinel = sentinel;
            let _ = local.block_on(progress.track("heartbeats", ended));
        })?;
        let beats = SharedBeats::new();
        Ok(Self { beats, inbox, cluster, runtime, callers, _running: running })
    }

    /// Sends heartbeats to these nodes from now on, and to no others.
    pub(crate) fn set_peers(&mut self, me: Option<NodeId>, nodes: &Directory) {
        let others = nodes.iter().filter(|(node, _)| Some(**node) != me);
        let peers: BTreeMap<NodeId, PeerAddress> =
            others.map(|(node, known)| (*node, (known.address.clone(), known.disk_id))).collect();
        self.callers.retain(|node, (place, caller)| {
            let keep = peers.get(node) == Some(place);
            if !keep {
                caller.abort();
            }
            keep
        });
        for (node, place) in peers {
            self.callers.entry(node).or_insert_with(|| {
                let (address, disk_id) = place.clone();
                let link =
                    Link::to_disk(disk_id, address, Service::Heartbeat, self.cluster.clone());
                let calls = call(node, link, Arc::clone(&self.beats), self.inbox.clone());
                (place, self.runtime.spawn(essential("a task that sends heartbeats", calls)))
            });
        }
    }
}

/// Answers the heartbeats of one connection. Runs on the heartbeat thread.
pub(crate) async fn serve(beats: Arc<SharedBeats>, mut accepted: Accepted) {
    if accepted.move_here().is_err() {
        return;
    }
    let connection = accepted.into_connection::<HeartbeatRequest, HeartbeatResponse>();
    let inbox = |request, responder: Responder<_>| {
        let HeartbeatRequest::Beat { beat, .. } = request;
        beats.hear(beat, None);
        // If there is no heartbeat to respond with, drop the call.
        if let Some(beat) = beats.beat() {
            responder.send(HeartbeatResponse::Beat(beat));
        }
    };
    if let Err(error) = serve_channel(connection, inbox).await {
        tracing::debug!(%error, "a heartbeat connection ended");
    }
}

/// Sends heartbeats to one node indefinitely.
async fn call(
    node: NodeId,
    link: Link<HeartbeatRequest, HeartbeatResponse>,
    beats: Arc<SharedBeats>,
    inbox: Inbox,
) {
    let mut calls = FuturesUnordered::new();
    let mut next_at = Instant::now();
    let mut pads_from = next_at;
    let mut is_hurried = false;
    let mut may_hurry = false;
    let mut round_trip = RoundTrip::default();
    loop {
        tokio::select! {
            () = sleep_until(next_at.into()) => {
                let now = Instant::now();
                let Some(beat) = beats.beat() else {
                    // This node has not registered yet, or its core is hung. Check again soon, so that other nodes hear from
                    // it as soon as it has registered.
                    next_at = now + RETRY_INTERVAL;
                    continue;
                };
                let OwnBeat { interval, valid_for, .. } = *beats.own();
                let is_padded = now >= pads_from;
                let padding = Bytes::from_static(if is_padded { &PADDING } else { &[] });
                let answer = link.transfer(HeartbeatRequest::Beat { beat, padding }, valid_for * TIMEOUT_SUSPECTS);
                let span = tracing::trace_span!(parent: None, "heartbeat", to = %node);
                calls.push(async move { (answer.await, now, is_padded, span) });
                let time_of_day = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
                next_at = now + until_next_beat(time_of_day, interval);
                // Never hurry twice in a row. A node that disconnects after every response would cause a busy loop.
                may_hurry = !mem::take(&mut is_hurried);
            }
            Some((outcome, sent_at, is_padded, _)) = calls.next() => match outcome {
                Ok(HeartbeatResponse::Beat(theirs)) => {
                    if is_padded {
                        pads_from = Instant::now() + PADDING_INTERVAL;
                    }
                    round_trip = round_trip.next(sent_at.elapsed());
                    beats.hear(theirs, Some(round_trip));
                }
                Err(CallError::NotSent(ConnectError::NoListener { .. })) => {
                    inbox.drive(Input::Heard(Event::RefusedBy(node)));
                }
                Err(_) => round_trip.late_share = round_trip.late_share.max(LATE_SHARE_AFTER_FAILURE),
            },
            // Call again promptly, to see whether the address refuses a new connection.
            () = link.broken(), if may_hurry && !is_hurried => {
                is_hurried = true;
                next_at = Instant::now() + RETRY_INTERVAL;
            }
        }
    }
}

/// Returns the time until the next heartbeat. Heartbeats are sent when the wall-clock time is a multiple of the
/// interval. The heartbeats of all nodes then arrive together, so threads wake less often. Even if the wall clock
/// jumps, the result is at most one interval.
fn until_next_beat(time_of_day: Duration, interval: Duration) -> Duration {
    let past_us = time_of_day.as_micros() % interval.as_micros().max(1);
    interval - Duration::from_micros(past_us as u64)
}

#[cfg(test)]
mod tests {
    use quorate_protocol::ids::ClusterId;
    use quorate_transport::Listener;
    use tokio::time::timeout;

    use super::*;
    use crate::shell::inbox;

    const PEER: DiskId = DiskId(7);

    fn beat() -> Beat {
        Beat { node: NodeId(1), disk_id: PEER, ..Beat::default() }
    }

    #[test]
    fn a_core_that_hangs_sends_no_heartbeats() {
        let beats = SharedBeats::new();
        assert_eq!(beats.beat(), None, "it has not registered");
        let pace = |valid_for| beats.set_pace(Duration::from_secs(1), valid_for);
        beats.publish(Some(beat()));
        pace(Duration::from_secs(60));
        assert_eq!(beats.beat(), Some(beat()));
        while beats.own().published_at.elapsed().is_zero() {}
        pace(Duration::ZERO);
        assert_eq!(beats.beat(), None);
        pace(Duration::from_secs(60));
        beats.publish(Some(beat()));
        assert_eq!(beats.beat(), Some(beat()), "the heartbeats continue");
    }

    #[test]
    fn only_a_beat_that_differs_wakes_the_core() {
        let beats = SharedBeats::new();
        let wakes = |beat| {
            beats.hear(beat, None);
            assert_eq!(beats.take_heard().len(), 1);
            assert!(beats.take_heard().is_empty());
            std::pin::pin!(beats.news.notified()).enable()
        };
        let leaving = Beat { leaving: true, ..beat() };
        assert_eq!([beat(), beat(), leaving].map(wakes), [true, false, true]);
    }

    #[test]
    fn the_next_beat_is_at_most_an_interval_away() {
        let ms = Duration::from_millis;
        let pauses = [700, 701, 799].map(|time| until_next_beat(ms(time), ms(100)));
        assert_eq!(pauses, [100, 99, 1].map(ms));
    }

    /// The next beat is a minute away, but the broken connection is noticed at once.
    #[tokio::test]
    async fn a_peer_that_is_gone_is_noticed_between_two_beats() {
        let cluster = KnownCluster::new(ClusterId(1));
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut listener = Listener::from_tcp(port, Service::OF_NODE, cluster.clone(), PEER);
        let address = listener.local_address().unwrap().to_string();
        let ours = SharedBeats::new();
        ours.publish(Some(beat()));
        ours.set_pace(Duration::from_secs(60), Duration::from_secs(60));
        let (inbox, mut inputs) = Inbox::new();
        let link = Link::to_disk(PEER, address, Service::Heartbeat, cluster);
        let calling = tokio::spawn(call(NodeId(2), link, Arc::clone(&ours), inbox));

        let accepted = listener.accept().await.unwrap();
        let connection = accepted.into_connection::<HeartbeatRequest, HeartbeatResponse>();
        let serving = tokio::spawn(serve_channel(connection, |request, responder| {
            let HeartbeatRequest::Beat { beat, .. } = request;
            responder.send(HeartbeatResponse::Beat(beat));
        }));
        let call_timeout = Duration::from_secs(20);
        timeout(call_timeout, async {
            while ours.take_heard().is_empty() {
                tokio::task::yield_now().await;
            }
        })
        .await
        .expect("it answers the first beat");

        drop(listener);
        serving.abort();
        let input = timeout(call_timeout, inputs.recv()).await.expect("it is asked at once");
        assert!(matches!(
            input,
            Some(inbox::Input::Driver(Input::Heard(Event::RefusedBy(NodeId(2)))))
        ));
        calling.abort();
    }
}
