//! Keys and values.

use std::sync::Arc;

use quorate_client::command::{
    Answer, Command, Get, GetResult, Item, Operation, OperationResult, Range, Txn, TxnResult,
};
use quorate_client::{ChangeOptions, EntryId, Error, Level, ReadOptions, Revision};
use quorate_protocol::ids::NodeId;
use tokio::sync::Semaphore;

use crate::caller::Caller;
use crate::convert::{self, unsigned};
use crate::status::Status;
use crate::{TIMEOUT, errors, pb};

/// The most bytes of one range.
const RANGE_BYTES_MAX: usize = 128 << 20;

impl Caller {
    /// Runs a transaction, as a read if it changes nothing. Returns its outcome and the response header.
    pub(crate) async fn run(
        &self,
        txn: Txn,
        serializable: bool,
    ) -> Result<(TxnResult, pb::ResponseHeader), Status> {
        if txn.is_read() {
            let options = read_options(serializable);
            let found = self.client.query(txn, options).await.map_err(errors::of)?;
            let header = self.header(found.result.revision, found.applied, found.by);
            return Ok((found.result, header));
        }
        let (version, answer, by) = self.command(Command::Txn(txn)).await?;
        let Answer::Txn(result) = answer else { return Err(errors::timed_out()) };
        let header = self.header(result.revision, version, by);
        Ok((result, header))
    }

    pub(crate) async fn command(
        &self,
        command: Command,
    ) -> Result<(EntryId, Answer, NodeId), Status> {
        let options = ChangeOptions::default().timeout(TIMEOUT);
        self.client.command(command, options).await.map_err(errors::of)
    }

    /// The newest revision, confirmed by a majority.
    pub(crate) async fn newest(&self) -> Result<(Revision, pb::ResponseHeader), Status> {
        let (result, header) = self.run(Txn::default(), false).await?;
        Ok((result.revision, header))
    }

    /// Asks the store whether the caller is an administrator.
    pub(crate) async fn check_administrator(&self) -> Result<(), Status> {
        self.client.check_administrator(read_options(false)).await.map_err(errors::of)
    }

    /// The header of a response that does not depend on keys.
    pub(crate) async fn newest_header(&self) -> Result<Option<pb::ResponseHeader>, Status> {
        Ok(Some(self.newest().await?.1))
    }
}

pub(crate) fn read_options(serializable: bool) -> ReadOptions {
    let level = if serializable { Level::Weak } else { Level::Majority };
    ReadOptions::default().level(level).timeout(TIMEOUT)
}

/// Reads no key: it only matters whether `at` can be read.
fn revision_only(at: Revision) -> Txn {
    Txn::of([Operation::Get(Get {
        at: Some(at),
        limit: Some(0),
        ..Get::of(Range::Key("\0".into()))
    })])
}

fn single_result(result: TxnResult) -> Result<OperationResult, Status> {
    result.results.into_iter().next().ok_or_else(errors::timed_out)
}

pub(crate) async fn range(
    caller: Arc<Caller>,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Status> {
    let get = convert::get(&request)?;
    let limit = get.limit.map_or(usize::MAX, |limit| limit as usize);
    let options = read_options(request.serializable);
    // In pages, because etcd's clients expect longer lists than one transaction can return.
    let mut listing = caller.client.list(get, options);
    let mut items = listing.next().await.map_err(errors::of)?.unwrap_or_default();
    let size = |page: &[Item]| page.iter().map(|it| it.key.len() + it.value.len()).sum::<usize>();
    let own;
    let mut permits = Vec::new();
    if !listing.is_complete() && items.len() < limit {
        let _waits = caller.budget.try_hold(size(&items)).ok_or_else(errors::too_many_requests)?;
        if caller.who.is_limited() {
            own = caller.machine.long_list_of.get(caller.who.account(), || Semaphore::new(1));
            permits.push(own.acquire().await);
        }
        permits.push(caller.machine.long_lists.acquire().await);
    }
    let mut bytes = 0;
    while let Some(page) = listing.next().await.map_err(errors::of)? {
        bytes += size(&page);
        if bytes > RANGE_BYTES_MAX {
            return Err(errors::range_too_large());
        }
        items.extend(page);
    }
    let first = listing.first().ok_or_else(errors::timed_out)?;
    let header = Some(caller.header(first.result.revision, first.applied, first.by));
    let got = GetResult { items, more: listing.more(), count: listing.count(), next: None };
    Ok(pb::RangeResponse { header, ..convert::got(&request, got) })
}

pub(crate) async fn put(
    caller: Arc<Caller>,
    request: pb::PutRequest,
) -> Result<pb::PutResponse, Status> {
    let txn = Txn::of([Operation::Put(convert::put(request)?)]);
    let (result, header) = caller.run(txn, false).await?;
    let OperationResult::Put { previous } = single_result(result)? else {
        return Err(errors::timed_out());
    };
    let prev_kv = previous.map(|item| convert::key_value(*item));
    Ok(pb::PutResponse { header: Some(header), prev_kv })
}

pub(crate) async fn delete_range(
    caller: Arc<Caller>,
    request: pb::DeleteRangeRequest,
) -> Result<pb::DeleteRangeResponse, Status> {
    let txn = Txn::of([Operation::Delete(convert::delete(&request)?)]);
    let (result, header) = caller.run(txn, false).await?;
    let OperationResult::Delete { count, previous } = single_result(result)? else {
        return Err(errors::timed_out());
    };
    Ok(convert::deleted(count, previous, Some(header)))
}

pub(crate) async fn txn(
    caller: Arc<Caller>,
    request: pb::TxnRequest,
) -> Result<pb::TxnResponse, Status> {
    let txn = convert::txn(request.clone())?;
    let (result, header) = caller.run(txn, false).await?;
    Ok(convert::result(&request, result.succeeded, result.results, &header))
}

pub(crate) async fn compact(
    caller: Arc<Caller>,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let revision = Revision(unsigned(request.revision));
    let command = Command::Compact { revision };
    caller.check_administrator().await?;
    let (newest, header) = caller.newest().await?;
    if revision > newest {
        return Err(errors::future());
    }
    // If the revision before it cannot be read, this one was compacted already.
    let before = Revision(revision.0.saturating_sub(1));
    match caller.client.query(revision_only(before), ReadOptions::default()).await {
        Ok(_) => {}
        // There is no revision before the first one.
        Err(Error::Failed(_)) if revision.0 <= 1 => {}
        Err(Error::Failed(_)) => return Err(errors::compacted()),
        Err(error) => return Err(errors::of(error)),
    }
    caller.command(command).await?;
    Ok(pb::CompactionResponse { header: Some(header) })
}
