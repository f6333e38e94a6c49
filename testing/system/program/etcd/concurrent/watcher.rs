//! A client with several watches on one stream.
//!
//! If the stream breaks, the client resumes the watches on a new stream, as etcd's Go client does. Each watch resumes
//! after its last event or its last progress notification, whichever came later. The client reassembles fragmented
//! responses, and drops the fragments of an incomplete response.

use std::cell::RefMut;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use quorate_etcd::pb;
use quorate_etcd::pb::watch_create_request::FilterType;
use quorate_etcd::pb::watch_request::RequestUnion;
use quorate_protocol::seeded::SeededRng;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use super::cluster::MACHINES;
use super::history::{Event, KEYS, Revision, Seen, State, Watch, bounds};
use super::run::{Before, RETRY_PAUSE, Run, client, one_in, pause, random_keys};

/// The interval between two requests of a watcher.
const TICK: Duration = Duration::from_millis(25);

/// If events may be lost, the time that a watcher waits for the last events before it requests them again.
const SILENCE_MAX: Duration = Duration::from_secs(3);

const WATCHES_MAX: usize = 6;

/// The watch id of a progress notification for all watches of a stream.
const ALL: i64 = -1;

struct Watcher {
    run: Rc<Run>,
    rng: SeededRng,
    /// Whether the watcher sometimes stops reading, so that the machine must buffer events.
    is_slow: bool,
    /// The active watches, by their index in the history, each with the revision at which it would resume.
    next: BTreeMap<usize, Revision>,
}

struct Stream {
    opened: Before,
    requests: UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
    /// The watches that were requested but not yet created. The responses arrive in this order.
    creating: VecDeque<(usize, Before)>,
    /// The created watches, by their id on this stream.
    open: BTreeMap<i64, usize>,
    fragments: BTreeMap<i64, Vec<Event>>,
    /// The revision of the last progress notification for all watches.
    progress: Revision,
}

/// Runs a watcher until all its watches have seen the last writes, and a progress notification has confirmed that.
pub(super) async fn watch(run: Rc<Run>, mut machine: usize, is_slow: bool, rng: SeededRng) {
    let mut watcher = Watcher { run, rng, is_slow, next: BTreeMap::new() };
    while watcher.follow(machine).await.is_err() {
        sleep(RETRY_PAUSE).await;
        machine = watcher.rng.below(MACHINES as u64) as usize;
    }
}

impl Watcher {
    async fn follow(&mut self, machine: usize) -> Result<(), Status> {
        let mut stream = self.open(machine).await?;
        for (index, next) in self.next.clone() {
            if next > 0 {
                self.watch(index).seen.push(Seen::Resumed(next));
            }
            self.create(&mut stream, index);
        }
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut heard_at = Instant::now();
        loop {
            tokio::select! {
                response = stream.responses.message() => {
                    let response = response?.ok_or_else(|| Status::unavailable("it has ended"))?;
                    self.receive(&mut stream, &response);
                    heard_at = Instant::now();
                }
                _ = ticks.tick() => match self.run.last_put.get() {
                    None if self.run.is_ending.get() => {}
                    None => self.act(&mut stream).await?,
                    // Send no requests while waiting for the last events, because the server must deliver them without
                    // being prompted.
                    Some(last) if self.next.values().any(|next| *next <= last) => {
                        if self.run.may_lose_events && heard_at.elapsed() > SILENCE_MAX {
                            eprintln!("no last event after revision {last}: {:?}", self.next);
                            return Err(Status::data_loss("the last events did not come"));
                        }
                    }
                    Some(last) if stream.progress > last => return Ok(()),
                    Some(_) => self.ask_for_last_notice(&stream),
                },
            }
        }
    }

    /// Opens a stream on its own connection, so that a slow watcher holds up no other client.
    async fn open(&mut self, machine: usize) -> Result<Stream, Status> {
        let opened = self.run.before(machine);
        let window = self.is_slow.then_some(64 << 10);
        let channel = self.run.endpoint(machine).initial_stream_window_size(window).connect_lazy();
        let (requests, receiver) = unbounded();
        // Send a request immediately, because etcd sends the response headers only with its first response.
        requests.unbounded_send(progress_request()).unwrap();
        let mut request = Request::new(receiver);
        if one_in(&mut self.rng, 2) {
            request.metadata_mut().insert("hasleader", "true".parse().unwrap());
        }
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let response = client(channel).await?.streaming(request, path, ProstCodec::default()).await;
        Ok(Stream {
            opened,
            requests,
            responses: response?.into_inner(),
            creating: VecDeque::new(),
            open: BTreeMap::new(),
            fragments: BTreeMap::new(),
            progress: 0,
        })
    }

    fn watch(&self, index: usize) -> RefMut<'_, Watch> {
        RefMut::map(self.run.history.borrow_mut(), |history| &mut history.watches[index])
    }

    async fn act(&mut self, stream: &mut Stream) -> Result<(), Status> {
        if self.is_slow && self.run.is_flooded.get() {
            let watch = Watch { keys: 0..KEYS, start: 0, no_puts: false, ..self.random_watch() };
            self.add(stream, watch);
            while self.run.is_flooded.get() {
                sleep(TICK).await;
            }
        }
        match self.rng.below(100) {
            0 => return Err(Status::cancelled("it moves to another machine")),
            1..4 if self.is_slow => pause(&mut self.rng, 200..2_500).await,
            4..24 if self.next.len() < WATCHES_MAX => {
                let watch = self.random_watch();
                self.add(stream, watch);
            }
            24..32 => {
                let ids: Vec<_> = stream.open.keys().copied().collect();
                if let Some(id) = self.rng.pick(&ids) {
                    self.cancel(stream, *id);
                }
            }
            32..80 => stream.send(progress_request()),
            _ => {}
        }
        Ok(())
    }

    fn random_watch(&mut self) -> Watch {
        let rng = &mut self.rng;
        let newest = self.run.newest();
        let compacted = self.run.compaction.get();
        let start = match rng.below(8) {
            0..3 => 0,
            3 | 4 => (newest - rng.below(100) as Revision).max(1),
            5 | 6 => (compacted - 1 + rng.below(3) as Revision).max(1),
            _ => newest + 1 + rng.below(30) as Revision,
        };
        let filter = rng.below(6);
        Watch {
            keys: random_keys(rng),
            start,
            no_puts: filter == 0,
            no_deletes: filter == 1,
            wants_previous: one_in(rng, 2),
            wants_progress: one_in(rng, 2),
            accepts_fragments: one_in(rng, 2),
            seen: Vec::new(),
        }
    }

    fn add(&mut self, stream: &mut Stream, watch: Watch) {
        let index = self.run.history.borrow().watches.len();
        self.next.insert(index, watch.start);
        self.run.history.borrow_mut().watches.push(watch);
        self.create(stream, index);
    }

    fn create(&self, stream: &mut Stream, index: usize) {
        let watch = self.watch(index);
        let (key, range_end) = bounds(&watch.keys);
        let filters =
            [(watch.no_puts, FilterType::Noput), (watch.no_deletes, FilterType::Nodelete)];
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: self.next[&index],
            progress_notify: watch.wants_progress,
            filters: filters.iter().filter(|(is_on, _)| *is_on).map(|(_, it)| *it as i32).collect(),
            prev_kv: watch.wants_previous,
            watch_id: 0,
            fragment: watch.accepts_fragments,
        };
        stream.creating.push_back((index, self.run.before(stream.opened.machine)));
        stream.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    }

    /// Cancels a watch. As in Go's client, any further responses for it are dropped.
    fn cancel(&mut self, stream: &Stream, watch_id: i64) {
        if self.next.remove(&stream.open[&watch_id]).is_some() {
            let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
            stream.send(pb::WatchRequest { request_union: Some(cancel) });
        }
    }

    fn ask_for_last_notice(&mut self, stream: &Stream) {
        // Cancel the watches that start at a future revision, because they block all progress notifications.
        for (id, index) in &stream.open {
            if self.watch(*index).start > self.run.newest() {
                self.cancel(stream, *id);
            }
        }
        stream.send(progress_request());
    }

    fn receive(&mut self, stream: &mut Stream, response: &pb::WatchResponse) {
        let id = response.watch_id;
        let revision = response.header.unwrap().revision;
        if response.created {
            assert!(!response.canceled, "a watch is refused: {response:?}");
            let (index, before) = stream.creating.pop_front().expect("a watch was asked for");
            assert_eq!(stream.open.insert(id, index), None, "the id {id} is in use");
            if self.watch(index).start == 0 {
                self.watch(index).start = revision + 1;
                self.next.insert(index, revision + 1);
                self.run.note_read(before, 0..0, revision, State::new());
            }
            return;
        }
        if id == ALL {
            stream.progress = revision;
            for index in stream.open.values() {
                self.see(stream, *index, Seen::Notice(revision));
            }
            return;
        }
        let Some(&index) = stream.open.get(&id) else {
            // A compaction and our own request may both have cancelled the watch.
            return assert!(response.canceled, "there is no watch {id}");
        };
        if response.canceled {
            let is_wanted = self.next.contains_key(&index);
            match response.compact_revision {
                0 => assert!(!is_wanted, "a watch is cancelled: {response:?}"),
                oldest => self.see(stream, index, Seen::Compacted(oldest)),
            }
            self.next.remove(&index);
            stream.open.remove(&id);
        } else if response.events.is_empty() {
            self.see(stream, index, Seen::Notice(revision));
        } else {
            let mut events = stream.fragments.remove(&id).unwrap_or_default();
            events.extend(response.events.iter().map(Event::of));
            if response.fragment && self.watch(index).accepts_fragments {
                stream.fragments.insert(id, events);
            } else {
                self.see(stream, index, Seen::Events(events));
            }
        }
    }

    fn see(&mut self, stream: &Stream, index: usize, seen: Seen) {
        let Some(next) = self.next.get_mut(&index) else { return };
        let reached = match &seen {
            Seen::Events(events) => events.last().map(|event| event.revision),
            Seen::Notice(revision) if self.run.trusts_notices => Some(*revision),
            _ => None,
        };
        if let Some(reached) = reached {
            *next = reached + 1;
            if self.run.trusts_notices {
                self.run.note_shown(stream.opened, reached);
            }
        }
        let all = &mut self.watch(index).seen;
        let compaction = self.run.compaction.get();
        if !all.iter().rev().any(|it| matches!(it, Seen::Compaction(at) if *at == compaction)) {
            all.push(Seen::Compaction(compaction));
        }
        all.push(seen);
    }
}

impl Stream {
    /// Sends a request. Errors are ignored, because a broken stream also shows in its responses.
    fn send(&self, request: pb::WatchRequest) {
        let _ = self.requests.unbounded_send(request);
    }
}

fn progress_request() -> pb::WatchRequest {
    let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    pb::WatchRequest { request_union: Some(progress) }
}
