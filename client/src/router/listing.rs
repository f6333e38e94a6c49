//! Paginated key listings from one consistent snapshot.

use std::collections::VecDeque;

use quorate_protocol::access::Denial;
use quorate_protocol::command::{Get, GetResult, Item, Range, Txn};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::rpc::kv::{Level, Refused};
use quorate_protocol::shard::is_in_no_map;
use quorate_protocol::time::Timestamp;
use quorate_transport::boxed;
use quorate_transport::dial::stub::within;
use tokio::time::Instant;

use super::changes::Changes;
use super::handle::Router;
use super::options::ReadOptions;
use crate::error::Error;
use crate::results::QueryResult;
use crate::shards::core::{Cut, cut_of_ranges, one_revision};
use crate::time::{deadline_after, time_left};

/// The default size of a page.
const PAGE_BYTES: u32 = 1 << 20;

/// The result of a [`Get`] in pages. Only one page is in memory at a time.
#[derive(Debug)]
pub struct Listing {
    router: Router,
    /// The shard that has the next page.
    source: Router,
    range: Range,
    /// The revision of the first page.
    at: Option<Revision>,
    /// The cross-shard snapshot of the listing, if the cluster is sharded.
    cut: Option<Cut>,
    /// The parts of the cut that come after the current one.
    later: VecDeque<(Range, ShardId, Revision)>,
    /// The request for the next page; `None` after the last one.
    get: Option<Get>,
    options: ReadOptions,
    first: Option<QueryResult>,
    count: Option<u64>,
    more: bool,
    /// Set until a denial has reduced the listing to the keys that the user may read.
    may_reduce: Option<Range>,
    is_partial: bool,
}

impl Listing {
    /// Creates a listing. Nothing is sent until the first call to [`next`](Self::next). The timeout applies to each
    /// page.
    #[must_use]
    pub fn new(router: &Router, get: Get, options: ReadOptions) -> Self {
        Self {
            router: router.clone(),
            source: router.pinned(),
            range: get.range.clone(),
            at: None,
            cut: None,
            later: VecDeque::new(),
            get: Some(get),
            options,
            first: None,
            count: None,
            more: false,
            may_reduce: None,
            is_partial: false,
        }
    }

    /// Reads from the same snapshot as an earlier listing, given that listing's [`cut`](Self::cut). The earlier
    /// listing's range must cover this listing's range.
    #[must_use]
    pub fn as_of(self, cut: &Cut) -> Self {
        Self { cut: Some(cut.within(&self.range)), ..self }
    }

    /// Omits the keys that the user may not read, instead of failing. The listing still fails if the user may read no
    /// part of `whole`, which is this listing's range or a range that it continues.
    #[must_use]
    pub fn readable_part_of(self, whole: Range) -> Self {
        Self { may_reduce: Some(whole), ..self }
    }

    /// Returns whether the listing omits a part of its range, because the user may not read it.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Returns the next page, or `None` after the last page. A page may be empty.
    ///
    /// # Errors
    /// Fails with `Failed` and `CommandError::Compacted` if the listing took so long that its revision was compacted.
    /// See [`Error`] for other failures.
    pub async fn next(&mut self) -> Result<Option<Vec<Item>>, Error> {
        let deadline = deadline_after(self.options.timeout);
        match self.try_next(deadline).await {
            Err(denied @ Error::Refused(Refused::Denied(Denial::NoPermission { .. }))) => {
                self.reduce(denied).await?;
                Ok(Some(self.next_page(deadline).await?.unwrap_or_default()))
            }
            page => page,
        }
    }

    /// Continues with only those parts of the range that the user may read. Fails with `denied` if that is not wanted.
    #[boxed]
    async fn reduce(&mut self, denied: Error) -> Result<(), Error> {
        let (Some(whole), Some(get)) = (self.may_reduce.take(), self.get.clone()) else {
            return Err(denied);
        };
        let permissions = self.router.whoami(self.options).await?.permissions;
        let readable = |range: &Range| permissions.parts_of(range, |grant| grant.read);
        if readable(&whole).is_empty() {
            return Err(denied);
        }
        let rest = match (get.reverse, get.range.end()) {
            (false, _) => self.range.remaining(get.range.first().clone(), false),
            (true, end) => Range::Span(self.range.first().clone(), end),
        };
        let parts = readable(&rest);
        self.router.shard_status(self.options.timeout).await?;
        if self.cut.is_none() && self.router.is_sharded() && !parts.is_empty() {
            self.cut_across(parts.clone(), get.at, deadline_after(self.options.timeout)).await?;
        }
        self.later = match &self.cut {
            Some(cut) => parts.iter().flat_map(|part| cut.within(part).0).collect(),
            None => {
                let found = self.router.query(Txn::default(), self.options).await?;
                let at = get.at.unwrap_or(found.result.revision);
                self.first.get_or_insert(found);
                parts.into_iter().map(|part| (part, ShardId::FIRST, at)).collect()
            }
        };
        self.is_partial = true;
        self.get = self.next_part(&get)?;
        Ok(())
    }

    async fn try_next(&mut self, deadline: Instant) -> Result<Option<Vec<Item>>, Error> {
        if self.first.is_none() && !self.router.is_sharded() {
            match self.next_page(deadline).await {
                Err(error) => self.router.expect_shards(error, deadline).await?,
                page => return page,
            }
        }
        if self.first.is_none() {
            self.take_cut(deadline).await?;
        }
        self.next_page(deadline).await
    }

    /// Takes a consistent cut across all shards that own part of the range.
    #[boxed]
    async fn take_cut(&mut self, deadline: Instant) -> Result<(), Error> {
        let Some(get) = self.get.clone() else { return Ok(()) };
        if let Some(cut) = &self.cut {
            self.later = cut.0.iter().cloned().collect();
            self.get = self.next_part(&get)?;
            return Ok(());
        }
        if is_in_no_map(&get.range) {
            if get.system {
                self.source = self.router.shard(ShardId::FIRST)?;
            }
            return Ok(());
        }
        self.cut_across(vec![get.range.clone()], get.at, deadline).await?;
        self.later = self.cut.iter().flat_map(|cut| cut.0.clone()).collect();
        self.get = self.next_part(&get)?;
        Ok(())
    }

    async fn cut_across(
        &mut self,
        ranges: Vec<Range>,
        at: Option<Revision>,
        deadline: Instant,
    ) -> Result<(), Error> {
        let (mut found, mut cut) =
            self.router.read_in_shards(&cut_of_ranges(ranges), self.options, deadline).await?;
        if let Some(at) = at {
            if cut.0.iter().any(|(_, shard, _)| *shard != cut.0[0].1) {
                return Err(one_revision(&self.range));
            }
            cut.0.iter_mut().for_each(|(.., revision)| *revision = at);
            found.result.revision = at;
        }
        self.first = Some(found);
        self.cut = Some(cut);
        Ok(())
    }

    /// Continues with the next part of the cut, if there is one.
    fn next_part(&mut self, get: &Get) -> Result<Option<Get>, Error> {
        let part = if get.reverse { self.later.pop_back() } else { self.later.pop_front() };
        let Some((range, shard, at)) = part.filter(|_| !self.more || get.count) else {
            return Ok(None);
        };
        if self.cut.is_some() {
            self.source = self.router.shard(shard)?;
        }
        self.options.at_least = at;
        Ok(Some(Get { range, at: Some(at), ..get.clone() }))
    }

    #[boxed]
    async fn next_page(&mut self, deadline: Instant) -> Result<Option<Vec<Item>>, Error> {
        let Some(get) = self.get.clone() else { return Ok(None) };
        let asked = Get { bytes_max: Some(get.bytes_max.unwrap_or(PAGE_BYTES)), ..get.clone() };
        let (GetResult { items, more, count, next }, found) =
            self.source.get(asked, self.options.timeout(time_left(deadline))).await?;
        let at = get.at.unwrap_or(found.result.revision);
        let is_of_observer = found.by.is_observer();
        self.first.get_or_insert(found);
        self.count = count.map(|count| count + self.count.unwrap_or(0));
        self.more |= more;
        // The next page may come from a node that lags.
        self.options.at_least = self.options.at_least.max(at);
        // All pages have the same revision, so only the first needs the age check.
        self.options.max_age = None;
        if self.router.connection().links().own_node().is_some() || is_of_observer {
            // Later pages read the same state at the same revision, so they need no confirmation by a majority.
            self.options.level = Level::Stale;
        }
        let limit = get.limit.map(|limit| limit.saturating_sub(items.len() as u32));
        let get = Get { at: Some(at), limit, ..get };
        self.get = match next {
            Some(next) => Some(Get { range: get.range.remaining(next, get.reverse), ..get }),
            None => self.next_part(&get)?,
        };
        self.at.get_or_insert(at);
        Ok(Some(items))
    }

    /// Fetches all pages. Use this only for lists that fit in memory.
    pub async fn all(mut self) -> Result<Vec<Item>, Error> {
        let mut all = Vec::new();
        while let Some(items) = self.next().await? {
            all.extend(items);
        }
        Ok(all)
    }

    /// Returns the total number of keys, if the [`Get`] requests a count. Valid once the last page has been read.
    #[must_use]
    pub fn count(&self) -> Option<u64> {
        self.count
    }

    /// Returns the first response without its keys, which gives the revision and the node that answered.
    #[must_use]
    pub fn first(&self) -> Option<&QueryResult> {
        self.first.as_ref()
    }

    /// Returns the revision of each shard, once the first page has been read. Returns `None` if the cluster is not
    /// sharded.
    #[must_use]
    pub fn cut(&self) -> Option<&Cut> {
        self.cut.as_ref()
    }

    /// Returns a watch on the range that starts right after this listing's snapshot. Returns `None` before the first
    /// page.
    #[must_use]
    pub fn changes(&self) -> Option<Changes> {
        let changes = Changes::new(&self.router, self.range.clone(), self.at?);
        Some(match &self.cut {
            Some(cut) => changes.after_cut(cut),
            None => changes.of_own_cluster(),
        })
    }

    /// Returns whether the last page has been read.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.get.is_none()
    }

    /// Returns whether the range has more keys than the limit. Valid once the last page has been read.
    #[must_use]
    pub fn more(&self) -> bool {
        self.more
    }
}

/// The part of a range that one shard owns.
#[derive(Clone, Debug)]
pub struct ShardListing {
    pub range: Range,
    /// The owner. An unsharded cluster counts as the first shard.
    pub shard: ShardId,
    /// A router for that shard only.
    pub client: Router,
    /// That shard's revision.
    pub revision: Revision,
}

impl ShardListing {
    /// Splits a range by owning shard, at one consistent snapshot. An unsharded cluster yields one part. Requires
    /// permission to read the range.
    #[boxed]
    pub async fn all(
        router: &Router,
        range: Range,
        options: ReadOptions,
    ) -> Result<Vec<Self>, Error> {
        let mut listing =
            Listing::new(router, Get { limit: Some(0), ..Get::of(range.clone()) }, options);
        listing.next().await?;
        let Some(cut) = listing.cut() else {
            let revision = listing.first().expect("a page was read").result.revision;
            return Ok(vec![Self {
                range,
                shard: ShardId::FIRST,
                client: router.pinned(),
                revision,
            }]);
        };
        let part = |(range, shard, revision)| {
            Ok(Self { range, shard, client: router.shard(shard)?, revision })
        };
        cut.0.iter().cloned().map(part).collect()
    }

    /// Returns the revision that this shard had at `time`, for [`Get::at`]. Times refer to the coordinators' clocks.
    pub async fn revision_at(
        &self,
        time: Timestamp,
        options: ReadOptions,
    ) -> Result<Revision, Error> {
        let node = self.client.calls(options.level);
        let found = node.revision_at(within(options.timeout), time).await?;
        found.map_err(Error::Refused)?.map_err(Error::Failed)
    }
}
