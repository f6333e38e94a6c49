//! The retained messages that subscriptions have requested. They are read in pages, when the device is ready for them.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_protocol::command::{Get, GetResult, Range};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::budget::Budget;

use crate::core::io::{Caller, ConnectionId, Failure, Reply, Request};
use crate::core::message::{Content, Message, Meta, Place};
use crate::core::shared::Shared;
use crate::core::subscriptions::{Subscription, Subscriptions};
use crate::core::topic;

/// The approximate size of a page.
const PAGE_BYTES: u32 = 32 << 10;

/// The maximum number of pages that a gateway reads at once, and the maximum memory for one user's pages. At either
/// limit, a connection waits.
const READS_MAX: usize = 64;
pub(super) const USER_BYTES_MAX: usize = 16 << 20;
const WAIT: Millis = Millis(5);

/// The job of sending the retained messages for one subscription.
#[derive(Debug)]
struct Job {
    filter: Arc<str>,
    subscription: Subscription,
    /// The retained messages are sent after the live messages of this revision.
    place: Revision,
    /// The revision to read at. This is `place`, or `None` for the newest revision if `place` has been compacted.
    at: Option<Revision>,
    /// The keys that have not been read yet.
    rest: Option<Range>,
}

#[derive(Debug)]
pub(super) struct Retained {
    jobs: VecDeque<Job>,
    bytes: usize,
    /// The messages of the first job that have been read but not sent.
    page: VecDeque<Arc<Message>>,
    is_reading: bool,
    pub(super) retry_at: Option<Moment>,
    budget: Arc<Budget>,
}

impl Retained {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            jobs: VecDeque::new(),
            bytes: 0,
            page: VecDeque::new(),
            is_reading: false,
            retry_at: None,
            budget,
        }
    }

    pub(super) fn push(
        &mut self,
        filter: Arc<str>,
        subscription: Subscription,
        place: Revision,
        prefix: &str,
    ) {
        self.bytes += Subscriptions::bytes_of(&filter);
        let rest = Some(topic::keys(prefix, &filter));
        self.jobs.push_back(Job { filter, subscription, place, at: Some(place), rest });
    }

    /// Returns the approximate memory used by the jobs.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the revision of the oldest SUBSCRIBE that still has retained messages to send. Live messages after that
    /// revision must wait for those retained messages.
    pub(super) fn barrier(&self) -> Option<Revision> {
        self.jobs.front().map(|job| job.place)
    }

    /// Returns the next message that has been read, with its subscription.
    pub(super) fn front(&self) -> Option<(&Arc<Message>, &Subscription)> {
        Some((self.page.front()?, &self.jobs.front()?.subscription))
    }

    pub(super) fn pop(&mut self) {
        self.page.pop_front();
    }

    /// Whether the first job has no message left.
    pub(super) fn is_exhausted(&self) -> bool {
        self.page.is_empty() && self.jobs.front().is_some_and(|job| job.rest.is_none())
    }

    /// Ends the first job.
    pub(super) fn finish(&mut self) {
        let job = self.jobs.pop_front().expect("the caller has looked");
        self.bytes -= Subscriptions::bytes_of(&job.filter);
    }

    /// Asks for the next page of the first job.
    pub(super) fn read(&mut self, connection: ConnectionId, shared: &mut Shared) {
        let Some(Job { rest: Some(rest), at, .. }) = self.jobs.front().filter(|_| !self.is_reading)
        else {
            return;
        };
        if shared.reads >= READS_MAX || self.budget.held() >= USER_BYTES_MAX {
            self.retry_at = Some(shared.clock.now + WAIT);
            return;
        }
        let get = Get { at: *at, bytes_max: Some(PAGE_BYTES), ..Get::of(rest.clone()) };
        self.is_reading = true;
        shared.reads += 1;
        shared.call(Caller::Retained(connection), Request::Read(get));
    }

    /// Handles the result of a page read. After a failure, the page is requested again.
    pub(super) fn take_page(&mut self, outcome: Result<Reply, Failure>, prefix: &str) {
        self.is_reading = false;
        let Some(job) = self.jobs.front_mut() else { return };
        let GetResult { items, next, .. } = match outcome {
            Ok(Reply::Page(page)) => page,
            // Read at the current revision instead. The device later receives the older changes from the feed too, but
            // it still ends up with the current values.
            Err(Failure::Compacted) => return job.at = None,
            // The filter is longer than any valid key, so nothing matches.
            Err(Failure::Invalid(_)) => return job.rest = None,
            Ok(_) | Err(_) => return,
        };
        job.rest = job.rest.take().zip(next).map(|(rest, next)| from(&rest, next));
        for item in items.into_iter().filter(|item| !item.value.is_empty()) {
            let Some(name) =
                topic::of_key(prefix, &item.key).filter(|it| topic::matches(&job.filter, it))
            else {
                continue;
            };
            let meta = Meta::decode(&item.headers).unwrap_or_else(|| Meta::plain(true));
            let content = Content { topic: name.into(), payload: item.value.into(), meta };
            self.page.push_back(Message::new(
                Place::end_of(item.modified),
                item.time,
                content,
                &self.budget,
            ));
        }
    }

    /// Frees the current page. The jobs are kept, so that a stored session does not record the unsent retained messages
    /// as delivered.
    pub(super) fn discard(&mut self) {
        self.page = VecDeque::new();
        self.retry_at = None;
    }
}

/// Returns the part of `range` that starts at `first`.
fn from(range: &Range, first: Key) -> Range {
    match range {
        Range::Key(_) => Range::Key(first),
        Range::Span(_, end) => Range::Span(first, end.clone()),
    }
}
