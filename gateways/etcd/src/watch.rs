//! Watches, many on one stream.
//!
//! Each watch is a task that fetches changes only after it has sent the previous ones. So a slow client causes
//! back-pressure, and no growing buffers. A progress notification for a revision is sent only after all events up to
//! that revision.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use quorate_client::command::{Get, KeyChange, Operation, Range, Txn, WatchPosition};
use quorate_client::{Changes, Error, Refused, Revision};
use quorate_transport::budget::Held;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use crate::caller::Caller;
use crate::convert::{self, signed, unsigned};
use crate::kv::read_options;
use crate::pb::event::EventType;
use crate::pb::watch_create_request::FilterType;
use crate::pb::watch_request::RequestUnion;
use crate::rpc::{ClientGone, Replies, Requests};
use crate::status::Status;
use crate::{errors, pb};

/// The most watches of one stream.
const WATCHES_MAX: usize = 10_000;

/// What a watch counts for its user: this, and so many copies of its range.
const WATCH_BYTES: usize = 4 << 10;
const RANGE_COPIES: usize = 4;

/// The interval of progress notifications for an idle watch, if the client asks for them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The size at which a response is split, if the client accepts fragments.
const FRAGMENT_BYTES: usize = 1 << 20;

/// The id that means all watches of a stream.
const ALL: i64 = -1;

pub(crate) async fn watch(
    caller: Arc<Caller>,
    mut requests: Requests<pb::WatchRequest>,
    replies: Replies<pb::WatchResponse>,
) -> Result<(), Status> {
    let mut watches = Watches { caller, replies, open: BTreeMap::new(), next_id: 0 };
    while let Some(request) = requests.next().await? {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => watches.create(request).await?,
            Some(RequestUnion::CancelRequest(request)) => watches.cancel(request.watch_id).await?,
            Some(RequestUnion::ProgressRequest(_)) => watches.progress().await?,
            None => {}
        }
    }
    // The client may have closed its half of the stream only, and still expects events.
    watches.replies.closed().await;
    Ok(())
}

/// The watches of one stream. Dropping it ends them.
struct Watches {
    caller: Arc<Caller>,
    replies: Replies<pb::WatchResponse>,
    open: BTreeMap<i64, OpenWatch>,
    next_id: i64,
}

struct OpenWatch {
    task: AbortHandle,
    _held: Held,
    /// Asks the task to send all events up to a revision, and to signal when that is done.
    flush: mpsc::Sender<(Revision, oneshot::Sender<()>)>,
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Watches {
    async fn create(&mut self, request: pb::WatchCreateRequest) -> Result<(), Status> {
        self.open.retain(|_, open| !open.task.is_finished());
        let (newest, header) = self.caller.newest().await?;
        let refuse = |why: &str| pb::WatchResponse {
            header: Some(header),
            watch_id: ALL,
            created: true,
            canceled: true,
            cancel_reason: why.to_owned(),
            ..Default::default()
        };
        // An empty key means the first possible key.
        let key = if request.key.is_empty() { &b"\0"[..] } else { &request.key };
        let range = convert::range(key, &request.range_end)?;
        let id = if request.watch_id == 0 { self.allocate_id() } else { request.watch_id };
        let look = Get { limit: Some(0), ..Get::of(range.clone()) };
        let looked =
            self.caller.client.query(Txn::of([Operation::Get(look)]), read_options(true)).await;
        let bytes = WATCH_BYTES + RANGE_COPIES * (key.len() + request.range_end.len());
        let Some(held) = self.caller.budget.try_hold(bytes) else {
            return self.send(refuse("the watches of this user take too much memory")).await;
        };
        let refusal = if matches!(looked, Err(Error::Refused(Refused::Denied(_)))) {
            Some("etcdserver: permission denied")
        } else if self.open.contains_key(&id) {
            Some("mvcc: duplicate watch ID provided on the WatchStream")
        } else if self.open.len() >= WATCHES_MAX {
            Some("too many watches on one stream")
        } else {
            None
        };
        if let Some(why) = refusal {
            return self.send(refuse(why)).await;
        }
        let created = pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            created: true,
            ..Default::default()
        };
        self.send(created).await?;
        let start = unsigned(request.start_revision);
        let after = if start == 0 { newest } else { Revision(start - 1) };
        let (flush, flushes) = mpsc::channel(1);
        let watch = Watch {
            id,
            changes: changes(&self.caller, range, after, request.prev_kv),
            no_puts: request.filters().any(|it| it == FilterType::Noput),
            no_deletes: request.filters().any(|it| it == FilterType::Nodelete),
            header,
            replies: self.replies.clone(),
            caller: self.caller.clone(),
            wants_progress: request.progress_notify,
            accepts_fragments: request.fragment,
        };
        let task = tokio::spawn(watch.run(flushes)).abort_handle();
        self.open.insert(id, OpenWatch { task, _held: held, flush });
        Ok(())
    }

    fn allocate_id(&mut self) -> i64 {
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        id
    }

    async fn cancel(&mut self, id: i64) -> Result<(), Status> {
        if self.open.remove(&id).is_none() {
            return Ok(());
        }
        let (_, header) = self.caller.newest().await?;
        self.send(pb::WatchResponse {
            header: Some(header),
            watch_id: id,
            canceled: true,
            ..Default::default()
        })
        .await
    }

    /// Sends the newest revision, after all watches have sent their events up to it.
    async fn progress(&mut self) -> Result<(), Status> {
        let (newest, header) = self.caller.newest().await?;
        self.open.retain(|_, open| !open.task.is_finished());
        let mut flushed = Vec::new();
        for open in self.open.values() {
            let (done, receiver) = oneshot::channel();
            if open.flush.send((newest, done)).await.is_ok() {
                flushed.push(receiver);
            }
        }
        for receiver in flushed {
            // This fails if the watch has ended meanwhile.
            let _ = receiver.await;
        }
        self.send(pb::WatchResponse { header: Some(header), watch_id: ALL, ..Default::default() })
            .await
    }

    async fn send(&self, response: pb::WatchResponse) -> Result<(), Status> {
        Ok(self.replies.send(&response).await?)
    }
}

fn changes(caller: &Caller, range: Range, after: Revision, previous: bool) -> Changes {
    let changes = caller.client.changes(range, after);
    if previous { changes.with_previous() } else { changes }
}

/// One watch.
struct Watch {
    id: i64,
    changes: Changes,
    no_puts: bool,
    no_deletes: bool,
    header: pb::ResponseHeader,
    replies: Replies<pb::WatchResponse>,
    caller: Arc<Caller>,
    wants_progress: bool,
    /// Whether the client accepts a revision in several responses.
    accepts_fragments: bool,
}

/// Why a watch ends.
enum End {
    /// The client is gone.
    Gone,
    Failed(Error),
}

impl Watch {
    async fn run(mut self, mut flushes: mpsc::Receiver<(Revision, oneshot::Sender<()>)>) {
        let result = self.forward(&mut flushes).await;
        let (why, oldest) = match result {
            // As in etcd: `compact_revision` is the reason.
            Err(End::Failed(Error::Compacted { oldest })) => (String::new(), signed(oldest.0)),
            Err(End::Failed(error)) => (errors::of(error).message, 0),
            Err(End::Gone) | Ok(()) => return,
        };
        let last = pb::WatchResponse {
            header: Some(self.header),
            watch_id: self.id,
            canceled: true,
            compact_revision: oldest,
            cancel_reason: why,
            ..Default::default()
        };
        // This fails only if the client has disconnected.
        let _ = self.replies.send(&last).await;
    }

    async fn forward(
        &mut self,
        flushes: &mut mpsc::Receiver<(Revision, oneshot::Sender<()>)>,
    ) -> Result<(), End> {
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        ticks.tick().await;
        let mut is_idle = true;
        loop {
            tokio::select! {
                changes = self.changes.next() => {
                    is_idle = false;
                    let changes = changes.map_err(End::Failed)?;
                    // The batch may end within a revision. Finish that with `flush`: `next` would keep waiting if the
                    // remaining changes are all outside the range.
                    let WatchPosition { revision, changes: partial } = self.changes.position();
                    let through = if partial == 0 { revision } else { revision.next() };
                    self.flush(through, changes).await?;
                }
                Some((through, done)) = flushes.recv() => {
                    self.flush(through, Vec::new()).await?;
                    // This fails if the stream has ended.
                    let _ = done.send(());
                }
                _ = ticks.tick(), if self.wants_progress => {
                    if is_idle && let Ok((newest, header)) = self.caller.newest().await {
                        self.flush(newest, Vec::new()).await?;
                        self.header = header;
                        self.send(Vec::new(), newest, false).await?;
                    }
                    is_idle = true;
                }
            }
        }
    }

    /// Sends the `pending` changes, and all further ones up to a revision. Does not split a revision.
    async fn flush(&mut self, through: Revision, mut pending: Vec<KeyChange>) -> Result<(), End> {
        loop {
            // Only the last revision may be incomplete.
            let whole = self.changes.position().revision;
            let incomplete = pending.split_off(pending.partition_point(|it| it.revision <= whole));
            self.send_changes(pending).await?;
            pending = incomplete;
            match self.changes.next_until(through).await.map_err(End::Failed)? {
                Some(changes) => pending.extend(changes),
                None => return self.send_changes(pending).await,
            }
        }
    }

    async fn send_changes(&mut self, changes: Vec<KeyChange>) -> Result<(), End> {
        let Some(last) = changes.last().map(|change| change.revision) else { return Ok(()) };
        let (no_puts, no_deletes) = (self.no_puts, self.no_deletes);
        let wanted = changes.into_iter().filter(|change| match change.item {
            Some(_) => !no_puts,
            None => !no_deletes,
        });
        let mut events = Vec::new();
        let mut bytes = 0;
        for event in wanted.map(event) {
            let length = event.encoded_len();
            let is_full = !events.is_empty() && bytes + length > FRAGMENT_BYTES;
            if self.accepts_fragments && is_full {
                self.send(std::mem::take(&mut events), last, true).await?;
                bytes = 0;
            }
            bytes += length;
            events.push(event);
        }
        if events.is_empty() { Ok(()) } else { self.send(events, last, false).await }
    }

    /// Sends one response. `fragment` tells the client that the next response continues this one.
    async fn send(
        &self,
        events: Vec<pb::Event>,
        revision: Revision,
        fragment: bool,
    ) -> Result<(), End> {
        let header = pb::ResponseHeader { revision: signed(revision.0), ..self.header };
        let response = pb::WatchResponse {
            header: Some(header),
            watch_id: self.id,
            events,
            fragment,
            ..Default::default()
        };
        self.replies.send(&response).await.map_err(|ClientGone| End::Gone)
    }
}

fn event(change: KeyChange) -> pb::Event {
    let kind = if change.item.is_some() { EventType::Put } else { EventType::Delete };
    let kv = match change.item {
        Some(item) => convert::key_value(item),
        None => pb::KeyValue {
            key: change.key.as_bytes().to_vec(),
            mod_revision: signed(change.revision.0),
            ..Default::default()
        },
    };
    let prev_kv = change.previous.map(convert::key_value);
    pb::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
