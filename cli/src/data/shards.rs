//! What commands do differently if the cluster has shards.
//!
//! The commands nest their transactions: the locks of `--holding` outside, the user's conditions inside. So the answer says
//! which condition failed. A transaction across shards cannot nest, so it is sent flat, and reads tell the rest.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::command::{CommandError, Operation, OperationResult, ShardError, Txn};
use quorate_client::router::{ChangeOptions, Committed, ReadOptions, Router};

/// Whether the library has not sent a transaction, because it cannot span shards as it is.
pub(super) fn spans_shards(error: &Error) -> bool {
    matches!(error, Error::Failed(CommandError::Shard(why)) if matches!(**why, ShardError::Invalid(_)))
}

/// Commits a transaction whose outer levels each have only conditions and the next level.
pub(super) async fn commit(
    client: &Router,
    txn: Txn,
    timeout: Duration,
) -> Result<Committed, Error> {
    let options = ChangeOptions::default().timeout(timeout);
    match client.txn_with(txn.clone(), options).await {
        Err(error) if spans_shards(&error) => commit_flat(client, txn, timeout).await,
        outcome => outcome,
    }
}

/// Sends all levels as one. The result looks as if they were nested.
pub(super) async fn commit_flat(
    client: &Router,
    txn: Txn,
    timeout: Duration,
) -> Result<Committed, Error> {
    let mut outer = Vec::new();
    let mut flat = txn;
    while let [Operation::Txn(inner)] = &mut flat.then[..] {
        let inner = std::mem::take(&mut **inner);
        outer.push(std::mem::replace(&mut flat, inner).compares);
    }
    flat.compares.extend(outer.iter().flatten().cloned());
    let mut committed = client.txn_with(flat, ChangeOptions::default().timeout(timeout)).await?;
    // An outer condition is on a revision, and those only rise. So if it holds now, it held at the commit.
    let mut depth = 0;
    for compares in outer {
        if !committed.result.succeeded && !compares.is_empty() {
            let check = Txn { compares, ..Txn::default() };
            if !client.query(check, ReadOptions::default().timeout(timeout)).await?.result.succeeded
            {
                break;
            }
        }
        depth += 1;
    }
    let result = &mut committed.result;
    for _ in 0..depth {
        let succeeded = result.succeeded;
        let results = std::mem::take(&mut result.results);
        result.succeeded = true;
        result.results = vec![OperationResult::Txn { succeeded, results }];
    }
    Ok(committed)
}
