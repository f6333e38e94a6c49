//! The state that the clients of a run share. They all run on one thread.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use quorate_harness::TIMEOUT;
use quorate_protocol::seeded::SeededRng;
use tokio::time::{sleep, timeout};
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};
use tonic_prost::ProstCodec;
use tonic_prost::prost::Message;

use super::cluster::MACHINES;
use super::history::{Fault, History, KEYS, KEYS_OF_PREFIX, Read, Revision, State, Value};

/// The timeout of a call. A machine can be paused for longer than this, and still execute the call afterwards.
const CALL_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The pause before a client tries again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Run {
    pub(super) history: RefCell<History>,
    /// Whether progress notifications are trusted. If so, watches resume from them, and later reads must be at least as
    /// new as the revisions that a watch has reported.
    pub(super) trusts_notices: bool,
    /// Whether the store is allowed to skip watch events. If so, a watcher must not wait forever for the last events.
    pub(super) may_lose_events: bool,
    /// While set, the slow watchers do not read.
    pub(super) is_flooded: Cell<bool>,
    /// When set, the writers, the readers and the compactor stop.
    pub(super) is_ending: Cell<bool>,
    /// The revision at which all keys were put for the last time, before their final deletion.
    pub(super) last_put: Cell<Option<Revision>>,
    /// The revision up to which the history is complete: each revision has either an acknowledged write or a recorded
    /// state.
    pub(super) explained: Cell<Revision>,
    /// The highest revision that a compaction has asked for.
    pub(super) compaction: Cell<Revision>,
    ports: [u16; MACHINES],
    channels: [Channel; MACHINES],
    /// For each machine, the newest revision that each of its successive processes has returned or acknowledged.
    shown: RefCell<[Vec<Revision>; MACHINES]>,
    last_tag: Cell<u64>,
}

/// The revisions that a machine had returned when a call to it started.
#[derive(Clone, Copy)]
pub(super) struct Before {
    pub(super) machine: usize,
    /// The number of the machine's current process. The response comes from this process or a later one.
    process: usize,
    shown: Revision,
    shown_since_start: Revision,
}

impl Run {
    pub(super) fn new(ports: [u16; MACHINES], tolerated: &[Fault]) -> Self {
        Self {
            history: RefCell::default(),
            trusts_notices: !tolerated.contains(&Fault::NoticeAhead),
            may_lose_events: tolerated.contains(&Fault::CompactedEvent),
            is_flooded: Cell::new(false),
            is_ending: Cell::new(false),
            last_put: Cell::new(None),
            explained: Cell::new(1),
            compaction: Cell::new(0),
            ports,
            channels: ports.map(|port| endpoint(port).connect_lazy()),
            shown: RefCell::new(std::array::from_fn(|_| vec![1])),
            last_tag: Cell::new(0),
        }
    }

    pub(super) fn endpoint(&self, machine: usize) -> Endpoint {
        endpoint(self.ports[machine])
    }

    pub(super) async fn call<Req: Message + 'static, Resp: Message + Default + 'static>(
        &self,
        machine: usize,
        method: &'static str,
        request: Req,
    ) -> Result<Resp, Status> {
        let call = async {
            let mut client = client(self.channels[machine].clone()).await?;
            let path = PathAndQuery::from_static(method);
            client.unary(Request::new(request), path, ProstCodec::default()).await
        };
        let answer = timeout(CALL_TIMEOUT, call).await;
        Ok(answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner())
    }

    pub(super) fn new_value(&self, bytes: usize) -> Value {
        self.last_tag.set(self.last_tag.get() + 1);
        Value { tag: self.last_tag.get(), bytes }
    }

    /// The newest revision that any machine has shown or acknowledged.
    pub(super) fn newest(&self) -> Revision {
        self.shown.borrow().iter().flatten().copied().max().unwrap()
    }

    pub(super) fn note_kill(&self, machine: usize) {
        self.shown.borrow_mut()[machine].push(1);
    }

    pub(super) fn before(&self, machine: usize) -> Before {
        let all = &self.shown.borrow()[machine];
        let process = all.len() - 1;
        let shown = all.iter().copied().max().unwrap();
        Before { machine, process, shown, shown_since_start: all[process] }
    }

    pub(super) fn note_shown(&self, before: Before, revision: Revision) {
        let shown = &mut self.shown.borrow_mut()[before.machine][before.process];
        *shown = revision.max(*shown);
    }

    pub(super) fn note_read(
        &self,
        before: Before,
        keys: Range<u8>,
        revision: Revision,
        found: State,
    ) {
        let is_same_process = self.before(before.machine).process == before.process;
        let shown_since_start = if is_same_process { before.shown_since_start } else { 0 };
        let read = Read { keys, revision, found, shown: before.shown, shown_since_start };
        self.history.borrow_mut().reads.push(read);
        self.note_shown(before, revision);
    }

    /// Waits until `count` more writes are acknowledged.
    pub(super) async fn more_writes(&self, count: usize) {
        let acknowledged = || self.history.borrow().acknowledged.len();
        let wanted = acknowledged() + count;
        while acknowledged() < wanted {
            sleep(RETRY_PAUSE).await;
        }
    }
}

fn endpoint(port: u16) -> Endpoint {
    Channel::from_shared(format!("http://127.0.0.1:{port}")).unwrap()
}

/// Returns a gRPC client that is ready for a call and accepts responses of any length.
pub(super) async fn client(channel: Channel) -> Result<Grpc<Channel>, Status> {
    let mut client = Grpc::new(channel).max_decoding_message_size(usize::MAX);
    client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(client)
}

pub(super) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("not in time: {what}"))
}

/// Sleeps for a random time, to pace a client or a fault. No check depends on the duration.
pub(super) async fn pause(rng: &mut SeededRng, millis: Range<u64>) {
    sleep(Duration::from_millis(millis.start + rng.below(millis.end - millis.start))).await;
}

pub(super) fn one_in(rng: &mut SeededRng, n: u64) -> bool {
    rng.below(n) == 0
}

/// One key, a prefix, a span, or all keys.
pub(super) fn random_keys(rng: &mut SeededRng) -> Range<u8> {
    let key = rng.below(KEYS.into()) as u8;
    let prefix = key - key % KEYS_OF_PREFIX;
    match rng.below(6) {
        0 | 1 => key..key + 1,
        2 | 3 => prefix..prefix + KEYS_OF_PREFIX,
        4 => key..KEYS.min(key + 2 + rng.below(5) as u8),
        _ => 0..KEYS,
    }
}
