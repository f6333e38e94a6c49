//! Writes and transactions.

use std::sync::Arc;

use quorate_client::router::command::{
    Answer, Command, Description, Get, Operation, OperationResult, Range, Txn, TxnResult,
};
use quorate_client::router::{ChangeOptions, Level, ReadOptions};
use quorate_client::{Error, Revision};
use quorate_gateway::{answer_bytes, result_bytes};
use quorate_protocol::range_index::RangeIndex;
use quorate_protocol::shard::COMPACTION_KEY;

use crate::caller::EtcdCaller;
use crate::convert::{self, unsigned};
use crate::pb::request_op::Request;
use crate::status::Status;
use crate::{TIMEOUT, errors, pb};

impl EtcdCaller {
    /// Runs a transaction, as a read if it changes nothing. Returns its outcome and the response header.
    pub(crate) async fn run(
        &self,
        txn: Txn,
        serializable: bool,
    ) -> Result<(TxnResult, pb::ResponseHeader), Status> {
        if !txn.is_read() {
            let _room = self.reserve_response(answer_bytes(&txn)).await?;
            return self.change(Command::Txn(txn)).await;
        }
        // Box the future of the read, so that it does not enlarge the future of a write.
        let read = || self.client.query(txn.clone(), self.key_options(serializable, None));
        let found = Box::pin(
            self.account.read((answer_bytes(&txn), TIMEOUT), read, |it| result_bytes(&it.result)),
        );
        let (found, _room) =
            found.await.map_err(errors::of)?.ok_or_else(errors::too_many_requests)?;
        let header = self.header(found.result.revision);
        Ok((found.result, header))
    }

    /// Returns the options for reading keys at revision `at`, or at the newest revision if `at` is `None`. The read
    /// sees everything that this machine has already returned or acknowledged.
    pub(crate) fn key_options(&self, serializable: bool, at: Option<Revision>) -> ReadOptions {
        let known = self.client.connection().known_revision();
        let options = read_options(serializable).at_least(at.map_or(known, |at| at.min(known)));
        // Time out early: a node without a leader is unlikely to receive the missing revisions, so the client should
        // try another node.
        if self.machine.node.with_standing(|it| it.is_cut_off || (serializable && !it.is_current)) {
            options.timeout(TIMEOUT / 10)
        } else {
            options
        }
    }

    /// Runs a command that returns a transaction result.
    pub(crate) async fn change(
        &self,
        command: Command,
    ) -> Result<(TxnResult, pb::ResponseHeader), Status> {
        let Answer::Txn(result) = self.command(command).await? else {
            return Err(errors::timed_out());
        };
        let header = self.header(result.revision);
        Ok((result, header))
    }

    pub(crate) async fn command(&self, command: Command) -> Result<Answer, Status> {
        // etcd's Go client repeats a change at another machine after this code, and after no other.
        if self.ticket.is_some() && self.machine.node.with_standing(|it| it.is_cut_off) {
            return Err(errors::cut_off());
        }
        let options = ChangeOptions::default().timeout(TIMEOUT);
        let (_, answer, _) = self.client.command(command, options).await.map_err(errors::of)?;
        Ok(answer)
    }

    /// Returns the newest revision, confirmed by a majority.
    pub(crate) async fn newest(&self) -> Result<(Revision, pb::ResponseHeader), Status> {
        let (result, header) = self.run(Txn::default(), false).await?;
        Ok((result.revision, header))
    }

    /// Asks the store whether the caller is an administrator.
    pub(crate) async fn require_administrator(&self) -> Result<(), Status> {
        self.check_administrator(read_options(false)).await.map_err(errors::of)
    }
}

pub(crate) fn read_options(serializable: bool) -> ReadOptions {
    let level = if serializable { Level::Stale } else { Level::Linearizable };
    ReadOptions::default().level(level).timeout(TIMEOUT)
}

/// Returns a transaction that reads no keys, and only tests whether revision `at` is readable. Every shard has the
/// key that it names.
fn revision_only(at: Revision) -> Txn {
    Txn::of([Operation::Get(Get {
        at: Some(at),
        limit: Some(0),
        ..Get::of(Range::Key(COMPACTION_KEY.into()))
    })])
}

fn single_result(result: TxnResult) -> Result<OperationResult, Status> {
    result.results.into_iter().next().ok_or_else(errors::timed_out)
}

pub(crate) async fn put(
    caller: Arc<EtcdCaller>,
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
    caller: Arc<EtcdCaller>,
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
    caller: Arc<EtcdCaller>,
    request: pb::TxnRequest,
) -> Result<pb::TxnResponse, Status> {
    let txn = convert::txn(request.clone())?;
    check_changes_once(&txn)?;
    let (result, header) = caller.run(txn, is_serializable(&request)).await?;
    Ok(convert::result(&request, result.succeeded, result.results, &header))
}

/// Returns whether the transaction consists of one or more serializable range reads and nothing else.
fn is_serializable(txn: &pb::TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).peekable();
    operations.peek().is_some()
        && operations
            .all(|it| matches!(&it.request, Some(Request::RequestRange(it)) if it.serializable))
}

/// Fails if a branch contains a put of a key and a second operation that can put or delete the same key. As in etcd,
/// the check applies even if the branch would not run or the key does not exist.
fn check_changes_once(txn: &Txn) -> Result<(), Status> {
    for branch in [&txn.then, &txn.otherwise] {
        // Each write, with the index of its operation in this branch.
        let mut changes = Vec::new();
        for (at, operation) in branch.iter().enumerate() {
            match operation.describe() {
                Description::Keys(_) if branch.len() == 1 => {}
                Description::Keys(footprint) => changes.push((at, footprint)),
                Description::Nested(nested) => {
                    check_changes_once(nested)?;
                    changes.extend(nested.footprints().map(|footprint| (at, footprint)));
                }
            }
        }
        let mut changed = RangeIndex::default();
        for (nth, (at, it)) in changes.iter().enumerate().filter(|(_, (_, it))| it.writes) {
            changed.insert(it.range.clone().into_owned(), (*at, nth));
        }
        for (at, put) in changes.iter().filter(|(_, it)| it.grows) {
            let mut is_duplicate = false;
            changed.find(put.range.first(), |(other, _)| is_duplicate |= other != *at);
            if is_duplicate {
                return Err(errors::duplicate_key());
            }
        }
    }
    Ok(())
}

pub(crate) async fn compact(
    caller: Arc<EtcdCaller>,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Status> {
    let revision = Revision(unsigned(request.revision));
    let command = Command::Compact { revision };
    caller.require_administrator().await?;
    let (newest, header) = caller.newest().await?;
    if revision > newest {
        return Err(errors::future());
    }
    // If the previous revision is unreadable, the history is already compacted up to the requested revision.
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
