//! Adapts the commands to a sharded cluster.
//!
//! The commands nest their transactions, with the `--holding` locks outside and the user's conditions inside, so that
//! the result shows which condition failed. A cross-shard transaction cannot be nested. It is sent flattened, and
//! additional reads determine which condition failed.

use std::time::Duration;

use quorate_client::Error;
use quorate_client::router::command::{CommandError, Operation, OperationResult, ShardError, Txn};
use quorate_client::router::{ChangeOptions, Committed, ReadOptions, Router};

/// Returns whether the client library refused to send a transaction because its form is not allowed across shards.
pub(super) fn spans_shards(error: &Error) -> bool {
    matches!(error, Error::Failed(CommandError::Shard(why)) if matches!(**why, ShardError::Invalid(_)))
}

/// Commits a nested transaction. Each outer level must contain only conditions and the next level.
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

/// Commits all levels as one flat transaction, and returns a result shaped as if they were nested.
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
    // An outer condition compares a revision, and revisions only increase. If the condition holds now, it also held at
    // the commit.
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
