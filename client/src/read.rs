//! Reads, from the coordinator or from any node, and lists of keys in pages.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{
    Answer, CommandError, CursorInfo, Get, GetResult, Item, Operation, OperationResult, Range, Txn,
};
use quorate_protocol::ids::{NodeId, Revision, ShardId};
use quorate_protocol::rpc::kv::{
    AGE_UNKNOWN, KvClient, Level, Principals, Read, ReadReply, RightsReply,
};
use quorate_protocol::shard::is_in_no_map;
use quorate_protocol::time::Timestamp;
use quorate_transport::boxed;
use quorate_transport::stub::until;
use tokio::time::Instant;
use tracing::debug_span;

use crate::backoff::Backoff;
use crate::client::{Client, check_limits};
use crate::error::Error;
use crate::error::MISMATCH;
use crate::options::ReadOptions;
use crate::results::QueryResult;
use crate::route::Route;
use crate::shards::Cut;
use crate::shards::core::one_revision;
use crate::watch::Changes;

/// How long a read waits for one node before it tries another.
const NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// The default size of a page.
const PAGE_BYTES: u32 = 1 << 20;

impl Client {
    /// Runs a transaction that only reads. It reads everything at one moment, unless it is a weak read of several shards.
    #[boxed]
    pub async fn query(&self, txn: Txn, options: ReadOptions) -> Result<QueryResult, Error> {
        if !self.is_sharded() {
            match self.query_here(&txn, options).await {
                Err(error) => self.expect_shards(error, options.timeout).await?,
                found => return found,
            }
        }
        check_limits(&txn)?;
        Ok(self.read_in_shards(&txn, options).await?.0)
    }

    /// Reads at the cluster of our addresses, and again if it meets a lock.
    pub(crate) async fn query_here(
        &self,
        txn: &Txn,
        options: ReadOptions,
    ) -> Result<QueryResult, Error> {
        let (deadline, mut backoff) = (Instant::now() + options.timeout, Backoff::new());
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.query_once(txn.clone(), options.timeout(left)).await {
                Err(Error::Failed(locked @ CommandError::Locked)) => match backoff.wait() {
                    wait if Instant::now() + wait < deadline => tokio::time::sleep(wait).await,
                    _ => return Err(Error::Unavailable { why: locked.to_string() }),
                },
                outcome => return outcome,
            }
        }
    }

    pub(crate) async fn query_once(
        &self,
        txn: Txn,
        options: ReadOptions,
    ) -> Result<QueryResult, Error> {
        check_limits(&txn)?;
        let ReadOptions { mut level, at_least, max_age, timeout } = options;
        let deadline = Instant::now() + timeout;
        let key = txn.first_key().unwrap_or_default();
        let _span = debug_span!(parent: None, "client request", call = "read", %key);
        let _slot = match (self.own_node(), level) {
            // It takes no slot: without a majority, requests that wait for one may have them all.
            (Some(_), Level::Weak) => None,
            (Some(_), _) => {
                level = Level::Nearby;
                Some(self.acquire_slot(deadline).await?)
            }
            (None, _) => Some(self.acquire_slot(deadline).await?),
        };
        // It is as linearizable, and needs no coordinator at that address.
        if self.only_node().is_some() && level == Level::Majority {
            level = Level::Nearby;
        }
        let route = self.route(level, max_age);
        match route
            .client()
            .read(until(deadline), Read { txn, level, at_least }, self.acts_for())
            .await?
        {
            ReadReply::Served { answer, applied, by, heard_ms_ago, agreement } => {
                self.note_answer(applied, &answer);
                if let Some((age_ms, max_age)) = heard_ms_ago.zip(max_age) {
                    check_age(by, age_ms, max_age)?;
                }
                match answer {
                    Answer::Txn(result) => {
                        Ok(QueryResult { result, applied, by, heard_ms_ago, agreement })
                    }
                    Answer::Failed(failure) => Err(Error::Failed(failure)),
                    Answer::Done | Answer::Shard(_) => {
                        Err(Error::Unavailable { why: MISMATCH.to_owned() })
                    }
                }
            }
            ReadReply::Refused(why) => Err(Error::Refused(why)),
        }
    }

    /// The revision that the store had at a time, for [`Get::at`]. Times are those of the coordinators' clocks. With
    /// shards, ask the one that has the keys: see [`parts`](Self::parts).
    pub async fn revision_at(
        &self,
        time: Timestamp,
        options: ReadOptions,
    ) -> Result<Revision, Error> {
        let context = until(Instant::now() + options.timeout);
        let found = self.route(options.level, None).client().revision_at(context, time).await?;
        found.map_err(Error::Refused)?.map_err(Error::Failed)
    }

    /// The cursors that this client may change, as one node has them. They may be a moment old. Each shard has its own.
    pub async fn cursors(&self, timeout: Duration) -> Result<Vec<CursorInfo>, Error> {
        let node = self.route(Level::Weak, None).client();
        let found = node.cursors(until(Instant::now() + timeout), self.acts_for()).await?;
        Ok(found.map_err(Error::Refused)?.0)
    }

    /// For a gateway: what some users may do, by the state of its node.
    pub async fn rights(
        &self,
        of: Vec<Principal>,
        timeout: Duration,
    ) -> Result<RightsReply, Error> {
        let node = self.route(Level::Weak, None).client();
        node.rights(until(Instant::now() + timeout), Principals(of)).await?.map_err(Error::Refused)
    }

    pub(crate) fn any_node(&self) -> KvClient<Route<'_>> {
        self.route(Level::Weak, None).client()
    }

    fn route(&self, level: Level, max_age: Option<Duration>) -> Route<'_> {
        let finder = self.finder();
        match (self.only_node(), level) {
            (Some(address), _) => Route::Via(finder, address),
            (None, Level::Majority) => Route::Coordinator(finder),
            (None, Level::Nearby | Level::Weak) => {
                Route::AnyNode { finder, timeout: NODE_TIMEOUT, max_age }
            }
        }
    }

    /// Runs one [`Get`]. Returns its result, and the [`QueryResult`] without it.
    pub(crate) async fn get(
        &self,
        get: Get,
        options: ReadOptions,
    ) -> Result<(GetResult, QueryResult), Error> {
        let mut found = self.query(Txn::of([Operation::Get(get)]), options).await?;
        match found.result.results.pop() {
            Some(OperationResult::Get(got)) => Ok((got, found)),
            _ => Err(Error::Unavailable { why: MISMATCH.to_owned() }),
        }
    }

    /// Lists the result of a [`Get`] in pages, all as of one moment. Only one page is in memory at a
    /// time.
    #[must_use]
    pub fn list(&self, get: Get, options: ReadOptions) -> Listing {
        Listing {
            client: self.clone(),
            source: self.pinned(),
            range: get.range.clone(),
            at: None,
            cut: None,
            later: VecDeque::new(),
            get: Some(get),
            options,
            first: None,
            count: None,
            more: false,
        }
    }
}

/// A list under way: see [`Client::list`].
#[derive(Debug)]
pub struct Listing {
    client: Client,
    /// The shard that has the next page.
    source: Client,
    range: Range,
    /// The revision of the first page.
    at: Option<Revision>,
    /// The moment of the list, if it is of a sharded cluster.
    cut: Option<Cut>,
    /// The parts of the cut that come after the current one.
    later: VecDeque<(Range, ShardId, Revision)>,
    /// The request for the next page; `None` after the last one.
    get: Option<Get>,
    options: ReadOptions,
    first: Option<QueryResult>,
    count: Option<u64>,
    more: bool,
}

impl Listing {
    /// Lists as of the [`cut`](Self::cut) of an earlier list, whose range covers this one.
    #[must_use]
    pub fn as_of(self, cut: &Cut) -> Self {
        Self { cut: Some(cut.within(&self.range)), ..self }
    }

    /// The next page; `None` after the last one. A page may be empty.
    ///
    /// # Errors
    /// See [`Error`]. `Failed` with `CommandError::Compacted` if listing took so long that the history no
    /// longer has its revision.
    pub async fn next(&mut self) -> Result<Option<Vec<Item>>, Error> {
        if self.first.is_none() && !self.client.is_sharded() {
            match self.next_page().await {
                Err(error) => {
                    self.client.expect_shards(error, self.options.timeout).await?;
                }
                page => return page,
            }
        }
        if self.first.is_none() {
            self.take_cut().await?;
        }
        self.next_page().await
    }

    /// Finds one moment of all shards that have a part of the range.
    #[boxed]
    async fn take_cut(&mut self) -> Result<(), Error> {
        let Some(get) = self.get.clone() else { return Ok(()) };
        if let Some(cut) = &self.cut {
            self.later = cut.0.iter().cloned().collect();
            self.get = self.next_part(&get)?;
            return Ok(());
        }
        if is_in_no_map(&get.range) {
            if get.system {
                self.source = self.client.shard(ShardId::FIRST)?;
            }
            return Ok(());
        }
        let (mut found, mut cut) = self.client.cut(&get.range, self.options).await?;
        match (get.at, &mut cut.0[..]) {
            (None, _) => {}
            (Some(at), [(_, _, revision)]) => (*revision, found.result.revision) = (at, at),
            (Some(_), _) => return Err(one_revision(&get.range)),
        }
        self.later = cut.0.iter().cloned().collect();
        self.get = self.next_part(&get)?;
        (self.first, self.cut) = (Some(found), Some(cut));
        Ok(())
    }

    /// Goes on with the next part of the cut, if there is one.
    fn next_part(&mut self, get: &Get) -> Result<Option<Get>, Error> {
        let part = if get.reverse { self.later.pop_back() } else { self.later.pop_front() };
        let Some((range, shard, at)) = part.filter(|_| !self.more || get.count) else {
            return Ok(None);
        };
        self.source = self.client.shard(shard)?;
        self.options.at_least = at;
        Ok(Some(Get { range, at: Some(at), ..get.clone() }))
    }

    #[boxed]
    async fn next_page(&mut self) -> Result<Option<Vec<Item>>, Error> {
        let Some(get) = self.get.clone() else { return Ok(None) };
        let asked = Get { bytes_max: Some(get.bytes_max.unwrap_or(PAGE_BYTES)), ..get.clone() };
        let (GetResult { items, more, count, next }, found) =
            self.source.get(asked, self.options).await?;
        let at = get.at.unwrap_or(found.result.revision);
        let is_of_observer = found.by.is_observer();
        self.first.get_or_insert(found);
        self.count = count.map(|count| count + self.count.unwrap_or(0));
        self.more |= more;
        // The next page may come from a node that lags.
        self.options.at_least = self.options.at_least.max(at);
        // All pages are of one revision, so they are as old as the first.
        self.options.max_age = None;
        if self.client.own_node().is_some() || is_of_observer {
            // The same state has the same revision, so there is nothing left to confirm.
            self.options.level = Level::Weak;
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

    /// All pages at once, for lists that fit into memory.
    pub async fn all(mut self) -> Result<Vec<Item>, Error> {
        let mut all = Vec::new();
        while let Some(items) = self.next().await? {
            all.extend(items);
        }
        Ok(all)
    }

    /// The number of all keys, if the [`Get`] asks for it, once the last page is here.
    #[must_use]
    pub fn count(&self) -> Option<u64> {
        self.count
    }

    /// The first answer, without its keys: for its revision, and the node that gave it.
    #[must_use]
    pub fn first(&self) -> Option<&QueryResult> {
        self.first.as_ref()
    }

    /// The revision of each shard, once the first page is here. `None` if the cluster is not sharded.
    #[must_use]
    pub fn cut(&self) -> Option<&Cut> {
        self.cut.as_ref()
    }

    /// Watches what happens in the range after the moment of this list. `None` before the first page.
    #[must_use]
    pub fn changes(&self) -> Option<Changes> {
        let changes = self.client.changes(self.range.clone(), self.at?);
        Some(match &self.cut {
            Some(cut) => changes.after_cut(cut),
            None => changes.of_own_cluster(),
        })
    }

    /// Whether the last page is here.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.get.is_none()
    }

    /// Whether the range has more keys than the limit, once the last page is here.
    #[must_use]
    pub fn more(&self) -> bool {
        self.more
    }
}

/// Fails if the answer to a weak read may be too old.
fn check_age(by: NodeId, age_ms: u64, max_age: Duration) -> Result<(), Error> {
    let age = Duration::from_millis(age_ms);
    let found = if age_ms == AGE_UNKNOWN.0 {
        format!("{by} has not caught up since it started, so the age of its data is unknown")
    } else if age > max_age {
        format!("the data of {by} may be {age:?} old")
    } else {
        return Ok(());
    };
    Err(Error::Unavailable { why: format!("{found}; the read allows at most {max_age:?}") })
}
