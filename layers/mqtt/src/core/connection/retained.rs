//! The retained messages that subscriptions have requested. They are read in pages, when the device is ready for them.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_protocol::access::Permissions;
use quorate_protocol::command::{Get, GetResult, Range};
use quorate_protocol::ids::Revision;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::admission::budget::Budget;
use quorate_transport::admission::limits::devices::{
    RETAINED_READS_MAX, USER_RETAINED_BYTES_MAX, USER_RETAINED_READS_MAX,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::delivery::SendOutcome;
use super::link::Link;
use crate::core::io::{Failure, Reply, Request, Requester};
use crate::core::message::{Content, Message, Meta, Place};
use crate::core::shared::BrokerState;
use crate::core::subscriptions::{Subscription, Subscriptions};
use crate::core::topic;
use crate::core::work::ITEM_NS;

/// The approximate size of a page.
const PAGE_BYTES: u32 = 32 << 10;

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
    /// The end of a retired subscription. Values that were written later are not sent.
    until: Option<Revision>,
    /// The keys that have not been read yet.
    rest: Option<Range>,
}

#[derive(Debug)]
pub(super) struct Retained {
    jobs: VecDeque<Job>,
    bytes: usize,
    /// The messages of the first job that have been read but not sent.
    page: VecDeque<Arc<Message>>,
    /// The keys of the read in flight.
    reading: Option<Range>,
    pub(super) retry_at: Option<Moment>,
    budget: Arc<Budget>,
}

impl Retained {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            jobs: VecDeque::new(),
            bytes: 0,
            page: VecDeque::new(),
            reading: None,
            retry_at: None,
            budget,
        }
    }

    pub(super) fn push(
        &mut self,
        filter: Arc<str>,
        subscription: Subscription,
        (place, until): (Revision, Option<Revision>),
        prefix: &str,
    ) {
        self.bytes += Subscriptions::bytes_of(&filter);
        let rest = Some(topic::keys(prefix, &filter));
        self.jobs.push_back(Job { filter, subscription, place, at: Some(place), until, rest });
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

    /// Asks for the next page of the first job. Only keys that the user may read are requested, so that a filter such
    /// as `+/state` does not scan the topics of all other users.
    pub(super) fn read(&mut self, link: &Link, shared: &mut BrokerState) -> SendOutcome {
        let job = self.jobs.front_mut().filter(|_| self.reading.is_none());
        let Some((job, permissions)) = job.zip(link.known_permissions()) else {
            return SendOutcome::Blocked;
        };
        let Some(keys) = job.rest.as_ref().and_then(|rest| first_readable(rest, permissions))
        else {
            job.rest = None;
            return SendOutcome::Done;
        };
        let has_too_many_reads = shared.reads.get(&link.account) >= USER_RETAINED_READS_MAX
            || shared.reads.total() >= RETAINED_READS_MAX;
        if has_too_many_reads || self.budget.held() >= USER_RETAINED_BYTES_MAX {
            self.retry_at = Some(shared.clock.now + WAIT);
            return SendOutcome::Blocked;
        }
        let get = Get { at: job.at, bytes_max: Some(PAGE_BYTES), ..Get::of(keys.clone()) };
        self.reading = Some(keys);
        shared.work.spend(10 * ITEM_NS);
        shared.reads.count(link.account.clone(), true);
        shared.call(Requester::Retained(link.account.clone(), link.id), Request::Read(get));
        SendOutcome::Blocked
    }

    /// Handles the result of a page read. After a failure, the page is requested again.
    pub(super) fn take_page(&mut self, outcome: Result<Reply, Failure>, prefix: &str) {
        let Some((keys, job)) = self.reading.take().zip(self.jobs.front_mut()) else { return };
        let GetResult { items, next, .. } = match outcome {
            Ok(Reply::Page(page)) => page,
            // Read at the current revision instead. The device later receives the older changes from the feed too, but
            // it still ends up with the current values.
            Err(Failure::Compacted) => return job.at = None,
            // The filter is longer than any valid key, so nothing matches.
            Err(Failure::Invalid(_)) => return job.rest = None,
            Ok(_) | Err(_) => return,
        };
        let rest = job.rest.take().zip(next.or_else(|| keys.end()));
        let rest = rest.filter(|(rest, next)| rest.contains(next));
        job.rest = rest.map(|(rest, next)| rest.remaining(next, false));
        let is_covered = |modified| job.until.is_none_or(|until| modified <= until);
        for item in items.into_iter().filter(|it| !it.value.is_empty() && is_covered(it.modified)) {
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

/// Returns the first part of `range` that one grant allows reading.
fn first_readable(range: &Range, permissions: &Permissions) -> Option<Range> {
    let Permissions::Granted(grants) = permissions else { return Some(range.clone()) };
    let readable = grants.iter().filter(|it| it.read && it.keys.overlaps(range));
    let keys = &readable.min_by_key(|it| it.keys.first())?.keys;
    if keys.covers(range) {
        return Some(range.clone());
    }
    let end = keys.end().into_iter().chain(range.end()).min();
    Some(Range::Span(keys.first().max(range.first()).clone(), end))
}

/// Returns a hash that distinguishes a retained message from all others, and from other values of its topic.
pub(super) fn fingerprint(message: &Message) -> u64 {
    xxh3_64_with_seed(message.content.topic.as_bytes(), message.place.revision.0)
}
