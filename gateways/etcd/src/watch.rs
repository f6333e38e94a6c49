//! Watch streams, each of which carries many watches.
//!
//! One task serves each stream. The task takes the pending changes for its watches from the
//! [feed](quorate_client::feed), and sends them before it takes more. Responses are therefore sent in the order in
//! which they were produced. A progress notification follows all events up to its revision, and precedes all later
//! events.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use prost::Message as _;
use quorate_client::router::Refused;
use quorate_client::router::command::{CommandError, Get};
use quorate_client::router::command::{KeyChange, Range};
use quorate_client::{Error, Revision};
use quorate_gateway::{Delivery, FeedItem, Subscriber, WatchId};
use quorate_transport::admission::account::Urgency;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::GATEWAY_REQUEST_BYTES;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::caller::{EncodedEvent, EtcdCaller};
use crate::convert::{self, signed, unsigned};
use crate::frame::prefix;
use crate::kv::read_options;
use crate::pb::event::EventType;
use crate::pb::watch_create_request::FilterType;
use crate::pb::watch_request::RequestUnion;
use crate::status::Status;
use crate::streams::{Replies, Requests};
use crate::{errors, pb};

/// The number of bytes that each watch counts against its user's budget, in addition to the size of its range.
const WATCH_BYTES: usize = 1 << 10;

/// The interval between progress notifications for an idle watch, if the client requests them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The time that a new watch waits for a majority to confirm the current revision. After that, the watch starts at this
/// machine's revision.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);

/// The size above which a response is split. The split falls between two revisions, unless the client accepts
/// fragments.
const RESPONSE_BYTES: usize = 1 << 20;

/// The maximum size of a batch of changes whose encoding is cached for other watches.
const SHARED_BYTES_MAX: usize = 8 << 20;

/// Short responses are concatenated up to this size, so that the connection handles them in one step.
const PIECE_BYTES: usize = 32 << 10;

/// The special watch id of a response that applies to the whole stream instead of one watch.
const ALL: WatchId = -1;

pub(crate) async fn watch(
    caller: Arc<EtcdCaller>,
    mut requests: Requests<pb::WatchRequest>,
    replies: Replies<pb::WatchResponse>,
) -> Result<(), Status> {
    caller.ticket.iter().for_each(|it| it.begin_watch(GATEWAY_REQUEST_BYTES));
    let mut stream = WatchStream::new(caller, replies);
    let mut ticks = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The client may close its half of the stream, and still expect events.
    let mut has_requests = true;
    loop {
        tokio::select! {
            () = stream.subscriber.ready() => stream.deliver().await?,
            request = requests.next(), if has_requests => match request? {
                // Box this future, because otherwise every idle stream would reserve memory for it.
                Some(request) => Box::pin(stream.handle(request)).await?,
                None => has_requests = false,
            },
            _ = ticks.tick(), if stream.wants_progress => Box::pin(stream.notify_idle()).await?,
        }
        stream.answer_progress().await?;
        stream.flush().await?;
    }
}

/// The watches of one stream. Dropping the stream cancels them.
struct WatchStream {
    caller: Arc<EtcdCaller>,
    replies: Replies<pb::WatchResponse>,
    subscriber: Subscriber<EncodedEvent>,
    open: BTreeMap<WatchId, Watch>,
    next_id: WatchId,
    /// Whether any watch has requested progress notifications.
    wants_progress: bool,
    /// The number of unanswered progress requests, and this machine's revision when the last one arrived.
    progress_asked: (u64, Revision),
    /// Responses that are not queued yet.
    output: BytesMut,
}

/// The client's options for one watch.
struct Watch {
    no_puts: bool,
    no_deletes: bool,
    wants_previous: bool,
    /// Set if the watch started exactly at the compacted revision. etcd has no previous values for that revision.
    compacted_start: Option<Revision>,
    wants_progress: bool,
    /// Whether the client allows the events of one revision to be split across several responses.
    accepts_fragments: bool,
    /// Whether the watch has had no event since the last progress tick.
    is_idle: bool,
    _held: Held,
}

impl WatchStream {
    fn new(caller: Arc<EtcdCaller>, replies: Replies<pb::WatchResponse>) -> Self {
        let feed = caller.machine.feed.clone();
        Self {
            subscriber: Subscriber::new(feed, caller.client.clone(), &caller.account.changes),
            caller,
            replies,
            open: BTreeMap::new(),
            next_id: 0,
            wants_progress: false,
            progress_asked: Default::default(),
            output: BytesMut::new(),
        }
    }

    async fn handle(&mut self, request: pb::WatchRequest) -> Result<(), Status> {
        let now = self.caller.client.connection().known_revision();
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => match self.create(&request).await {
                Ok(()) => {}
                Err(NotCreated::Failed(status)) => return Err(status),
                Err(NotCreated::Refused(cancel_reason)) => {
                    let refusal = self.response(ALL, now);
                    let created = true;
                    let canceled = true;
                    self.put(&pb::WatchResponse { created, canceled, cancel_reason, ..refusal });
                }
            },
            Some(RequestUnion::CancelRequest(request)) => self.cancel(request.watch_id, now),
            Some(RequestUnion::ProgressRequest(_)) => {
                self.progress_asked = (self.progress_asked.0 + 1, now);
            }
            None => {}
        }
        Ok(())
    }

    async fn create(&mut self, request: &pb::WatchCreateRequest) -> Result<(), NotCreated> {
        let refused = |why: &str| NotCreated::Refused(why.to_owned());
        // An empty key means the first possible key.
        let key = if request.key.is_empty() { &b"\0"[..] } else { &request.key };
        let range = convert::range(key, &request.range_end).map_err(NotCreated::Failed)?;
        if request.start_revision < 0 {
            return Err(refused(&errors::compacted().message));
        }
        if matches!(&range, Range::Span(from, Some(to)) if from >= to) {
            return Err(refused("mvcc: watcher range is empty"));
        }
        let is_in_use = request.watch_id != 0 && self.open.contains_key(&request.watch_id);
        if request.watch_id == ALL || is_in_use {
            return Err(refused("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        let held = self.caller.account.admit(WATCH_BYTES + range.bytes(), Urgency::Ordinary);
        let held = held.ok_or_else(|| refused("this user's watches use too much memory"))?;
        let id = if request.watch_id == 0 { self.free_id() } else { request.watch_id };
        let start =
            (request.start_revision > 0).then(|| Revision(unsigned(request.start_revision)));
        let compacted_start = match start.filter(|_| request.prev_kv) {
            Some(start) if self.is_oldest(&range, start).await => Some(start),
            _ => None,
        };
        let (now, ended) = match self.subscribe(id, range, start).await {
            Ok(now) => (now, None),
            Err(compacted @ Error::Compacted { .. }) => {
                (self.caller.client.connection().known_revision(), Some(compacted))
            }
            // Refuse only this watch, and keep the stream open. This happens, for example, if another shard owns the
            // keys.
            Err(refusal @ (Error::Refused(_) | Error::Failed(_))) => {
                let status = errors::of(refusal);
                self.caller.audit(&status);
                return Err(refused(&status.message));
            }
            Err(error) => return Err(NotCreated::Failed(errors::of(error))),
        };
        self.next_id += i64::from(id == self.next_id);
        self.put(&pb::WatchResponse { created: true, ..self.response(id, now) });
        self.wants_progress |= request.progress_notify;
        let watch = Watch {
            no_puts: request.filters().any(|it| it == FilterType::Noput),
            no_deletes: request.filters().any(|it| it == FilterType::Nodelete),
            wants_previous: request.prev_kv,
            compacted_start,
            wants_progress: request.progress_notify,
            accepts_fragments: request.fragment,
            is_idle: true,
            _held: held,
        };
        self.open.insert(id, watch);
        if let Some(why) = ended {
            self.end(id, why);
        }
        Ok(())
    }

    /// Returns whether the revision before `revision` has been compacted.
    async fn is_oldest(&self, range: &Range, revision: Revision) -> bool {
        let at = Some(Revision(revision.0 - 1)).filter(|at| at.0 > 0);
        let get = Get { at, keys_only: true, ..Get::of(Range::Key(range.first().clone())) };
        let found = self.caller.client.get(get, read_options(true)).await;
        matches!(
            found,
            Err(Error::Failed(CommandError::Compacted { .. }) | Error::Compacted { .. })
        )
    }

    /// Adds a watch to the subscriber. A watch without a start revision must not report a change that another machine
    /// has already acknowledged. Such a watch therefore starts at a revision that a majority has confirmed, if a
    /// majority is available.
    async fn subscribe(
        &mut self,
        id: WatchId,
        range: Range,
        start: Option<Revision>,
    ) -> Result<Revision, Error> {
        if start.is_none() && self.caller.machine.has_leader() {
            let confirmed = read_options(false).timeout(CONFIRM_TIMEOUT);
            match self.subscriber.add(id, range.clone(), None, confirmed).await {
                Err(Error::Unavailable { .. }) => {}
                added => return added,
            }
        }
        self.subscriber.add(id, range, start, read_options(true)).await
    }

    fn cancel(&mut self, id: WatchId, now: Revision) {
        if self.open.remove(&id).is_some() {
            self.subscriber.remove(id);
            self.put(&pb::WatchResponse { canceled: true, ..self.response(id, now) });
        }
    }

    fn free_id(&mut self) -> WatchId {
        while self.open.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id
    }

    /// Sends the pending changes from the feed.
    async fn deliver(&mut self) -> Result<(), Status> {
        let bytes = self.subscriber.pending_bytes();
        let mut room = match self.caller.account.watches.try_reserve(bytes) {
            Some(room) => room,
            None => Box::pin(self.caller.account.watches.reserve(bytes)).await,
        };
        let deliveries = self.subscriber.take().await;
        room.shrink_to(deliveries.iter().map(Delivery::bytes).sum());
        let header = self.caller.header(Revision(0));
        for delivery in deliveries {
            match delivery {
                Delivery::Changes(id, changes) => self.send_changes(id, &changes, header).await?,
                Delivery::Ended(id, why) => self.end(id, why),
            }
        }
        Ok(())
    }

    async fn send_changes(
        &mut self,
        watch_id: WatchId,
        changes: &[Arc<FeedItem<EncodedEvent>>],
        header: pb::ResponseHeader,
    ) -> Result<(), Status> {
        let Some(watch) = self.open.get_mut(&watch_id) else { return Ok(()) };
        let Watch {
            no_puts, no_deletes, wants_previous, compacted_start, accepts_fragments, ..
        } = *watch;
        let is_wanted = |fed: &&Arc<FeedItem<EncodedEvent>>| match fed.change.item {
            Some(_) => !no_puts,
            None => !no_deletes,
        };
        let wanted: Vec<_> = changes.iter().filter(is_wanted).collect();
        watch.is_idle &= wanted.is_empty();
        // Do not cache the encodings of a batch above the size limit. Such a batch always comes from a read of the
        // history, so no other watch shares it.
        let is_shared = wanted.iter().map(|fed| fed.bytes()).sum::<usize>() <= SHARED_BYTES_MAX;
        let has_previous =
            |fed: &FeedItem<_>| wants_previous && compacted_start != Some(fed.change.revision);
        let encode = |fed| encoded(fed, has_previous(fed), is_shared);
        let mut rest = &wanted[..];
        while !rest.is_empty() {
            let revision_at = |at: usize| rest.get(at).map(|fed| fed.change.revision);
            let mut count = 0;
            let mut bytes = 0;
            for fed in rest {
                let length = encode(fed).len();
                let is_boundary =
                    || accepts_fragments || revision_at(count) != revision_at(count - 1);
                let may_split = count > 0 && is_boundary();
                if may_split && bytes + length > RESPONSE_BYTES {
                    break;
                }
                count += 1;
                bytes += length;
            }
            if bytes > self.replies.message_bytes_max() {
                let why = "a revision is too large for one response; enable the watch option \
                           `fragment`"
                    .to_owned();
                self.subscriber.remove(watch_id);
                self.end(watch_id, Error::Refused(Refused::Invalid { why }));
                return Ok(());
            }
            let revision = rest[count - 1].change.revision;
            let fragment = revision_at(count) == Some(revision);
            let header = Some(pb::ResponseHeader { revision: signed(revision.0), ..header });
            self.begin(
                &pb::WatchResponse { header, watch_id, fragment, ..Default::default() },
                bytes,
            );
            for fed in &rest[..count] {
                self.output.extend_from_slice(&encode(fed));
                if self.output.len() >= RESPONSE_BYTES && self.replies.takes_parts() {
                    self.flush().await?;
                }
            }
            if self.output.len() >= PIECE_BYTES {
                self.flush().await?;
            }
            rest = &rest[count..];
        }
        Ok(())
    }

    /// Tells the client why a watch has ended.
    fn end(&mut self, id: WatchId, why: Error) {
        self.open.remove(&id);
        let mut last = self.response(id, self.caller.client.connection().known_revision());
        match why {
            // As in etcd, the compacted revision is the only reason given.
            Error::Compacted { oldest } => last.compact_revision = signed(oldest.0),
            error => {
                let status = errors::of(error);
                self.caller.audit(&status);
                last.cancel_reason = status.message;
            }
        }
        self.put(&pb::WatchResponse { canceled: true, ..last });
    }

    /// Responds to the pending progress requests once all watches have reached the requested revision.
    async fn answer_progress(&mut self) -> Result<(), Status> {
        let (count, at_least) = self.progress_asked;
        if count > 0
            && let Some(revision) = self.subscriber.progress(at_least)
        {
            self.progress_asked.0 = 0;
            for _ in 0..count {
                self.put(&self.response(ALL, revision));
                self.flush().await?;
            }
        }
        Ok(())
    }

    /// Sends progress notifications to the idle watches that requested them.
    async fn notify_idle(&mut self) -> Result<(), Status> {
        self.deliver().await?;
        let mut idle = Vec::new();
        for (id, watch) in &mut self.open {
            if watch.wants_progress && watch.is_idle {
                idle.extend(self.subscriber.progress_of(*id).map(|revision| (*id, revision)));
            }
            watch.is_idle = true;
        }
        for (id, revision) in idle {
            self.put(&self.response(id, revision));
        }
        Ok(())
    }

    fn response(&self, watch_id: WatchId, revision: Revision) -> pb::WatchResponse {
        let header = Some(self.caller.header(revision));
        pb::WatchResponse { header, watch_id, ..Default::default() }
    }

    /// Adds a response without events to the output.
    fn put(&mut self, response: &pb::WatchResponse) {
        self.begin(response, 0);
    }

    /// Adds a response to the output. The caller must then append `event_bytes` bytes of events.
    fn begin(&mut self, response: &pb::WatchResponse, event_bytes: usize) {
        let length = response.encoded_len() + event_bytes;
        let prefix = prefix(length);
        self.output.reserve(prefix.len() + length.min(RESPONSE_BYTES));
        self.output.extend_from_slice(&prefix);
        response.encode(&mut self.output).expect("there is room for it");
    }

    async fn flush(&mut self) -> Result<(), Status> {
        if self.output.is_empty() {
            return Ok(());
        }
        self.replies.send_frames(Bytes::from(std::mem::take(&mut self.output))).await
    }
}

/// The reason why a watch was not created.
enum NotCreated {
    /// The client receives this reason, and the stream continues.
    Refused(String),
    /// The stream ends with this error, and the client can try another machine.
    Failed(Status),
}

/// Encodes a change as a field of a response. If `is_shared` is set, the encoding is cached for all watches.
fn encoded(fed: &FeedItem<EncodedEvent>, with_previous: bool, is_shared: bool) -> Cow<'_, [u8]> {
    let encode = || {
        let events = vec![event(&fed.change, with_previous)];
        pb::WatchResponse { events, ..Default::default() }.encode_to_vec()
    };
    match is_shared {
        true => Cow::Borrowed(fed.encoded[usize::from(with_previous)].get_or_init(encode)),
        false => Cow::Owned(encode()),
    }
}

fn event(change: &KeyChange, with_previous: bool) -> pb::Event {
    let kind = if change.item.is_some() { EventType::Put } else { EventType::Delete };
    let kv = match &change.item {
        Some(item) => convert::key_value(item.clone()),
        None => pb::KeyValue {
            key: change.key.as_bytes().to_vec(),
            mod_revision: signed(change.revision.0),
            ..Default::default()
        },
    };
    let prev_kv = change.previous.clone().filter(|_| with_previous).map(convert::key_value);
    pb::Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
