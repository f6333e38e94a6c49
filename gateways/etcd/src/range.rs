//! Range reads of any size.
//!
//! A short range is read and sent in one piece. A long range is read in pages at a single revision, and each page is
//! sent before the next one is read. gRPC needs the length of a message in advance, so `Range` reads a long range
//! twice; `RangeStream` sends one message per page. Only a range that must be sorted is held in memory in full, and its
//! values are not copied.

use std::sync::Arc;
use std::vec;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, try_unfold};
use prost::Message as _;
use quorate_client::Error;
use quorate_client::Revision;
use quorate_client::router::Listing;
use quorate_client::router::command::{CommandError, Get, GetResult, Item, Txn};
use quorate_gateway::PAGE_BYTES;
use quorate_transport::admission::budget::Held;
use quorate_transport::admission::limits::limits;

use crate::caller::EtcdCaller;
use crate::convert::{self, signed};
use crate::frame::{Framed, MESSAGE_BYTES_MAX, frame, prefix};
use crate::status::Status;
use crate::streams::{Replies, Requests};
use crate::{errors, pb};

/// The maximum size of a range that is sent in one piece.
const SHORT_BYTES_MAX: usize = 4 << 20;

/// The maximum number of keys in a sorted or filtered range, not counting the keys that the filter drops.
const SORTED_KEYS_MAX: usize = 1 << 20;

const KUBERNETES_HEALTH_KEY: &str = "/registry/health";

/// The keys of a range, in the order of the response.
struct Pages {
    caller: Arc<EtcdCaller>,
    source: RangeSource,
    /// The revision for the response header.
    revision: Revision,
    /// The number of keys read from the store so far.
    read: u64,
}

enum RangeSource {
    Store(Box<Listing>),
    Sorted { items: vec::IntoIter<Item>, more: bool },
}

impl Pages {
    fn new(caller: Arc<EtcdCaller>, get: Get, serializable: bool) -> Self {
        let options = caller.key_options(serializable, get.at);
        let source = RangeSource::Store(Box::new(Listing::new(&caller.client, get, options)));
        Self { caller, source, revision: Revision(0), read: 0 }
    }

    /// Starts to read a range. Returns the first page too, and the room for a response that is sent in one piece.
    async fn of(
        caller: Arc<EtcdCaller>,
        request: &pb::RangeRequest,
    ) -> Result<(Self, Vec<Item>, Held), Status> {
        let sorts = convert::needs_postprocessing(request) && !request.count_only;
        let mut reserved = None;
        loop {
            let mut pages = Self::new(caller.clone(), convert::get(request)?, request.serializable);
            // Most ranges are short, so read before reserving. A page shares its values with the node's state.
            let first = pages.next().await?.unwrap_or_default();
            let bytes = match &pages.source {
                RangeSource::Store(listing) if listing.is_complete() => length(&first),
                _ if sorts => limits().user_bytes,
                _ => SHORT_BYTES_MAX,
            };
            let Some(room) = reserved.take().or_else(|| caller.account.try_reserve_response(bytes))
            else {
                // Nothing pays for the page during the wait, so read it again afterwards.
                drop((pages, first));
                reserved = Some(caller.reserve_response(bytes).await?);
                continue;
            };
            if !sorts {
                return Ok((pages, first, room));
            }
            Box::pin(pages.sort(first, request)).await?;
            return Ok((pages, Vec::new(), room));
        }
    }

    /// Reads the remaining pages, then filters and sorts the keys.
    async fn sort(&mut self, first: Vec<Item>, request: &pb::RangeRequest) -> Result<(), Status> {
        let mut got = GetResult::default();
        let mut page = Some(first);
        while let Some(items) = page {
            got.items.extend(items.into_iter().filter(|item| convert::passes(request, item)));
            if got.items.len() > SORTED_KEYS_MAX {
                return Err(errors::sort_too_large());
            }
            page = self.next().await?;
        }
        convert::arrange(request, &mut got);
        // The keys stay in memory until they are sent, so they count as a part of the request.
        let ticket = self.caller.ticket.as_ref();
        if ticket.is_some_and(|it| !it.hold_body(got.items.len() * size_of::<Item>())) {
            return Err(errors::too_many_requests());
        }
        self.source = RangeSource::Sorted { items: got.items.into_iter(), more: got.more };
        Ok(())
    }

    /// Returns the next page, which may be empty, or `None` after the last page.
    async fn next(&mut self) -> Result<Option<Vec<Item>>, Status> {
        match &mut self.source {
            RangeSource::Store(listing) => {
                let page = listing.next().await.map_err(errors::of)?;
                self.revision = listing.first().map(|it| it.result.revision).unwrap_or_default();
                self.read += page.as_ref().map_or(0, Vec::len) as u64;
                Ok(page)
            }
            RangeSource::Sorted { items, .. } => {
                let mut page = Vec::new();
                let mut bytes = 0;
                while bytes < PAGE_BYTES
                    && let Some(item) = items.next()
                {
                    bytes += item.bytes();
                    page.push(item);
                }
                Ok((!page.is_empty()).then_some(page))
            }
        }
    }

    /// Returns the fields of the response other than its keys. Call this after all pages have been read.
    fn end(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let (count, more) = match &self.source {
            RangeSource::Store(listing) => (listing.count(), listing.more() && !request.count_only),
            RangeSource::Sorted { more, .. } => (None, *more),
        };
        let header = Some(self.caller.header(self.revision));
        pb::RangeResponse {
            header,
            kvs: Vec::new(),
            more,
            count: signed(count.unwrap_or(self.read)),
        }
    }
}

fn length(page: &[Item]) -> usize {
    page.iter().map(Item::bytes).sum()
}

/// Returns the encoded size of these items in a response.
fn encoded_length<'a>(items: impl IntoIterator<Item = &'a Item>) -> usize {
    let field = |item: &Item| convert::page(vec![item.clone()]).encoded_len();
    items.into_iter().map(field).sum()
}

pub(crate) async fn range(
    caller: Arc<EtcdCaller>,
    request: pb::RangeRequest,
) -> Result<Framed, Status> {
    if is_health_check_elsewhere(&caller, &request).await {
        let (_, header) = caller.newest().await?;
        let response = pb::RangeResponse { header: Some(header), ..Default::default() };
        return Ok(Framed::Whole(frame(&response)));
    }
    let (mut pages, mut items, _room) = Pages::of(caller, &request).await?;
    let mut bytes = length(&items);
    while let Some(page) = pages.next().await? {
        bytes += length(&page);
        items.extend(page);
        if bytes > SHORT_BYTES_MAX {
            return Box::pin(long_range(pages, items, request)).await;
        }
    }
    let kvs = convert::page(items).kvs;
    Ok(Framed::Whole(frame(&pb::RangeResponse { kvs, ..pages.end(&request) })))
}

/// Returns whether this is the health check of a Kubernetes API server, at a shard that does not own its key. The API
/// server never writes that key, and reads it from each of its etcd clusters.
async fn is_health_check_elsewhere(caller: &EtcdCaller, request: &pb::RangeRequest) -> bool {
    if request.key != KUBERNETES_HEALTH_KEY.as_bytes() || !request.range_end.is_empty() {
        return false;
    }
    let read = caller.client.query(Txn::get(KUBERNETES_HEALTH_KEY), caller.key_options(true, None));
    matches!(Box::pin(read).await, Err(Error::Failed(CommandError::Moved(_))))
}

/// Builds one response message in pieces. This works because concatenating encoded protobuf messages concatenates their
/// repeated fields. `first` holds the items that were already read.
async fn long_range(
    mut pages: Pages,
    first: Vec<Item>,
    request: pb::RangeRequest,
) -> Result<Framed, Status> {
    let mut bytes = encoded_length(&first);
    let end;
    if let RangeSource::Sorted { items, .. } = &mut pages.source {
        bytes += encoded_length(items.as_slice());
        *items = first.into_iter().chain(std::mem::take(items)).collect::<Vec<_>>().into_iter();
        end = pages.end(&request);
    } else {
        drop(first);
        while let Some(page) = pages.next().await? {
            bytes += encoded_length(&page);
            if bytes > MESSAGE_BYTES_MAX {
                break;
            }
        }
        end = pages.end(&request);
        let get = convert::get(&request)?;
        let again = Get { at: get.at.or(Some(pages.revision)), count: false, ..get };
        // A serializable read is enough for the second pass, because the node already has the revision of the first
        // pass.
        pages = Pages::new(pages.caller, again, true);
    }
    bytes += end.encoded_len();
    if bytes > MESSAGE_BYTES_MAX {
        return Err(errors::range_too_large());
    }
    let head = Bytes::from([&prefix(bytes)[..], &end.encode_to_vec()].concat());
    let rest = try_unfold(pages, async |mut pages| {
        let page = pages.next().await?;
        Ok(page.map(|page| (Bytes::from(convert::page(page).encode_to_vec()), pages)))
    });
    Ok(Framed::Pieces { bytes, pieces: Box::pin(stream::iter([Ok(head)]).chain(rest)) })
}

/// Sends one message per page. Only the last message contains the header and the count.
pub(crate) async fn range_stream(
    caller: Arc<EtcdCaller>,
    mut requests: Requests<pb::RangeRequest>,
    replies: Replies<pb::RangeStreamResponse>,
) -> Result<(), Status> {
    let request = requests.next().await?.unwrap_or_default();
    let (mut pages, mut last, mut room) = Pages::of(caller, &request).await?;
    // The stream has at most two pages that are not queued yet.
    room.shrink_to(2 * PAGE_BYTES);
    let message = |response| pb::RangeStreamResponse { range_response: Some(response) };
    while let Some(page) = pages.next().await? {
        if !page.is_empty() && !last.is_empty() {
            replies.send(&message(convert::page(std::mem::take(&mut last)))).await?;
        }
        last.extend(page);
    }
    let kvs = convert::page(last).kvs;
    replies.send(&message(pb::RangeResponse { kvs, ..pages.end(&request) })).await
}
