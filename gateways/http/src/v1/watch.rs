//! Streams changes as server-sent events. The id of each event is the [`StreamPosition`] after it.

use std::fmt::Write as _;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use quorate_client::Revision;
use quorate_client::router::command::{Get, KeyChange, Range};
use quorate_client::router::{Changes, Cut, Listing, ReadOptions, Router};
use quorate_client::shards::core::one_revision;
use quorate_gateway::PAGE_BYTES;
use quorate_transport::admission::limits::GATEWAY_REQUEST_BYTES;
use serde::Deserialize;
use tokio::time::timeout;

use super::json::{self, Change};
use super::position::{Scope, StreamPosition};
use crate::caller::HttpCaller;
use crate::input::{Flag, Query, is_set, number};
use crate::problem::{Code, Problem};

/// The interval at which an idle stream gets a new id. This also keeps proxies from closing the
/// stream.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// A stream ends if no poll is answered for this long, so that its client can try another machine.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The time to delay the response headers, so that an early error can still be reported as a status
/// code.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_millis(50);

/// The id of the last event of a stream that cannot continue. A client that resumes with it gets 410.
const GONE: &str = "gone";

/// Browsers reconnect after half a second.
const RETRY: &str = "retry: 500\n";

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(super) struct WatchParameters {
    /// Watches the keys with this prefix. The default is all keys.
    #[cfg_attr(test, param(value_type = Option<String>))]
    prefix: Option<Bytes>,
    /// Watches only this key.
    #[cfg_attr(test, param(value_type = Option<String>))]
    key: Option<Bytes>,
    /// Starts after the `position` of a list, the id of an event, or a revision. By default, the
    /// watch starts at the current revision.
    after: Option<String>,
    /// Also sends published events.
    events: Option<Flag>,
}

/// Watch keys
///
/// The first event is `ready`. After that, each change is an unnamed event whose data is a
/// `Change`. If the stream cannot continue, its last event is `end`, whose data is a `Problem`. A
/// client that reconnects to any machine with the last event id receives every change exactly once.
#[cfg_attr(test, utoipa::path(get, path = "/v1/watch", tag = "Changes",
    params(
        WatchParameters,
        ("Last-Event-ID" = Option<String>, Header, nullable = false, description = "Overrides \
            `after`. Browsers send this header when they reconnect."),
    ),
    responses(
        (status = 200, description = "A stream of server-sent events.", content_type = "text/event-stream"),
        (status = 410, description = "The requested changes were compacted. List the keys, then \
            watch from the `position` of that list."),
    ),
))]
pub(super) async fn watch(
    caller: HttpCaller,
    headers: HeaderMap,
    Query(mut parameters): Query<WatchParameters>,
) -> Result<Response, Problem> {
    let last_id = headers.get("last-event-id").map(|id| String::from_utf8_lossy(id.as_bytes()));
    let last_id = last_id.filter(|id| !id.is_empty()).map(String::from);
    let is_reconnect = last_id.is_some();
    parameters.after = last_id.or(parameters.after);
    let (watching, first) = match Watching::begin(caller, parameters).await {
        // A browser never reconnects after an error status.
        Err(problem) if is_reconnect && problem.code() == Code::Unavailable => {
            return Ok(respond(stream::iter([format!("{RETRY}{}", last_event(&problem)).into()])));
        }
        begun => begun?,
    };
    let rest = stream::unfold(Some(watching), |watching| async {
        let mut watching = watching?;
        Some(match watching.next().await {
            Ok(events) => (events.into(), Some(watching)),
            Err(problem) => (last_event(&problem).into(), None),
        })
    });
    Ok(respond(stream::iter([first]).chain(rest)))
}

fn respond(events: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    // The second header keeps nginx from buffering the events.
    let headers = [("content-type", "text/event-stream"), ("x-accel-buffering", "no")];
    (headers, Body::from_stream(events.map(Ok::<_, !>))).into_response()
}

fn last_event(problem: &Problem) -> String {
    let id =
        if problem.code() == Code::Compacted { format!("id: {GONE}\n") } else { String::new() };
    format!("event: end\n{id}data: {}\n\n", json::text(problem))
}

struct Watching {
    caller: HttpCaller,
    client: Router,
    changes: Changes,
    position: StreamPosition,
}

impl Watching {
    /// Starts a watch, and returns it with its first events.
    async fn begin(
        caller: HttpCaller,
        parameters: WatchParameters,
    ) -> Result<(Self, Bytes), Problem> {
        let WatchParameters { prefix, key, after, events } = parameters;
        let range = match (prefix, key) {
            (prefix, None) => Range::prefix(&prefix.unwrap_or_default().into()),
            (None, Some(key)) => Range::Key(key.into()),
            _ => {
                return Err(Problem::new(
                    Code::Invalid,
                    "specify either `prefix` or `key`, not both",
                ));
            }
        };
        caller.ticket.begin_watch(2 * GATEWAY_REQUEST_BYTES);
        let client = caller.waiter();
        let scope = Scope::new(&caller, range, is_set(events)).await?;
        let position = match after.as_deref() {
            None => start(&client, scope, None).await?,
            Some(GONE) => {
                let why = "the requested changes were compacted; list the keys, then watch from \
                    the position of that list";
                return Err(Problem::new(Code::Compacted, why));
            }
            Some(text) => match number(text) {
                Some(revision) => start(&client, scope, Some(Revision(revision))).await?,
                None => StreamPosition::decode(text, scope)?,
            },
        };
        let mut events = format!("{RETRY}event: ready\nid: {}\ndata: {{}}\n\n", position.encode());
        let mut watching = Self { caller, changes: position.changes(&client)?, client, position };
        if after.is_some()
            && let Ok(first) = timeout(FIRST_POLL_TIMEOUT, watching.poll()).await
        {
            // The client must learn of an error from the status code. It gets long events later, in the stream.
            match first? {
                changes if watching.size_of(&changes) <= GATEWAY_REQUEST_BYTES => {
                    events += &watching.events_of(changes).await;
                }
                _ => watching.rewind()?,
            }
        }
        Ok((watching, events.into()))
    }

    async fn next(&mut self) -> Result<String, Problem> {
        let account = self.caller.account.clone();
        let mut changes = self.poll().await?;
        let bytes = self.size_of(&changes);
        let _room = match account.watches.try_reserve(bytes) {
            Some(room) => room,
            None => {
                // Nothing pays for the changes during the wait, so fetch them again afterwards.
                drop(changes);
                self.rewind()?;
                let room = account.watches.reserve(bytes.max(PAGE_BYTES)).await;
                changes = self.poll().await?;
                room
            }
        };
        Ok(self.events_of(changes).await)
    }

    /// Forgets the last poll.
    fn rewind(&mut self) -> Result<(), Problem> {
        self.changes = self.position.changes(&self.client)?;
        Ok(())
    }

    fn size_of(&self, changes: &[KeyChange]) -> usize {
        changes.iter().map(|change| json::size(change) + self.position.size()).sum()
    }

    /// Waits for the next changes. This method is cancel safe.
    async fn poll(&mut self) -> Result<Vec<KeyChange>, Problem> {
        let time_left = self.caller.login_time_left();
        let polled = timeout(STALL_TIMEOUT.min(time_left), self.changes.poll(POLL_TIMEOUT)).await;
        if self.caller.login_time_left().is_zero() {
            return Err(Problem::new(
                Code::Unauthenticated,
                "the token has expired; get a new token, and resume the watch",
            ));
        }
        let stalled = |_| {
            Problem::new(
                Code::Unavailable,
                "this machine cannot keep up with the cluster, or has lost contact with it; \
                 resume the watch on another machine",
            )
        };
        Ok(polled.map_err(stalled)??)
    }

    /// Formats the changes of the last poll as events.
    async fn events_of(&mut self, changes: Vec<KeyChange>) -> String {
        let mut position = self.position.clone();
        let cut = self.changes.cut();
        let converted = self.caller.convert(self.size_of(&changes), move || {
            let mut events = String::new();
            for change in &changes {
                if let Some(change) = position.take(change) {
                    let id = position.encode();
                    let data = json::text(&Change::from(change));
                    let _ = write!(events, "id: {id}\ndata: {data}\n\n");
                }
            }
            position.advance(cut);
            if events.is_empty() {
                // Send a newer id even without changes. Otherwise compaction could pass the
                // client's last id, and a reconnect would fail although nothing was missed.
                events = format!("id: {}\n\n", position.encode());
            }
            (events, position)
        });
        let (events, position) = converted.await;
        self.position = position;
        events
    }
}

/// Returns the position at a revision, or the current position.
async fn start(
    client: &Router,
    scope: Scope,
    after: Option<Revision>,
) -> Result<StreamPosition, Problem> {
    let get = Get { limit: Some(0), ..Get::of(scope.range.clone()) };
    let mut listing = Listing::new(client, get, ReadOptions::default());
    listing.next().await?;
    let newest = listing.first().expect("a page was read").result.revision;
    let now = StreamPosition::new(scope.clone(), listing.cut(), newest);
    let Some(after) = after else { return Ok(now) };
    let [(range, shard, newest)] = &now.cut().0[..] else {
        return Err(one_revision(&scope.range).into());
    };
    if after > *newest {
        let why = format!(
            "the newest revision is {}; revision {} may belong to another cluster",
            newest.0, after.0
        );
        return Err(Problem::new(Code::Invalid, why));
    }
    // Revision 1 is the empty state.
    let cut = Cut(vec![(range.clone(), *shard, after.max(Revision(1)))]);
    Ok(StreamPosition::new(scope, Some(&cut), after))
}
