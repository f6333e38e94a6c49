//! Runs `txn` and `add` against a cluster, handling leases, locks and shards. [`Statements`] parses the input.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_cli_common::args::RequestArgs;
use quorate_cli_common::data::statements::{
    CONTENDED, Leases, Numbers, Statements, add_output, not_added_output, not_applied_output,
    txn_output,
};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::CommandOutput;
use quorate_client::Key;
use quorate_client::router::command::OperationResult;
use quorate_client::router::{Committed, ReadOptions, Router};

use super::keys::{LOCK_LOST, fenced, lease_for, unfenced};
use super::shards;
use crate::args::{self, Holding};

pub(crate) async fn add(client: &Router, args: args::Add) -> Result<CommandOutput, Failure> {
    let args::Add { key, number, ttl, holding, common, .. } = args;
    let statements = Statements::add(key.as_str().into(), number, ttl);
    let (committed, numbers) = commit(client, &statements, common.request, &holding).await?;
    if let Err(why) = result(&committed) {
        return Ok(not_added_output(&key, why, why == LOCK_LOST));
    }
    let output = add_output(&key, number, &numbers, committed.result.revision)?;
    Ok(output.with_origin(origin(&committed)))
}

pub(crate) async fn txn(
    client: &Router,
    args: args::Txn,
    statements: Statements,
) -> Result<CommandOutput, Failure> {
    let (committed, _) = commit(client, &statements, args.common.request, &args.holding).await?;
    let output = match result(&committed) {
        Ok(outcome) => txn_output(&statements, outcome, committed.result.revision),
        Err(why) => not_applied_output(why, why == LOCK_LOST),
    };
    Ok(output.with_origin(origin(&committed)))
}

fn origin(committed: &Committed) -> String {
    format!("{} answered: revision {}", committed.by, committed.result.revision)
}

/// Commits the transaction, and retries if a number has changed meanwhile. Also returns the numbers that it read.
async fn commit(
    client: &Router,
    statements: &Statements,
    request: RequestArgs,
    holding: &Holding,
) -> Result<(Committed, Numbers), Failure> {
    let deadline = Instant::now() + request.timeout;
    let mut leases = Leases::new();
    loop {
        let options = ReadOptions::default().timeout(request.timeout);
        let query = |gets| async move { Ok(client.query(gets, options).await?.result) };
        let numbers = statements.read_numbers(query).await?;
        let wanted = [statements.ttls(true, &numbers), statements.ttls(false, &numbers)].concat();
        grant_missing(client, request, wanted, &mut leases).await?;
        let txn = fenced(statements.txn(&numbers, &leases)?, holding)?;
        let committed = shards::commit(client, txn, request.timeout).await?;
        let numbers_changed = unfenced(&committed).is_some_and(|(unchanged, _)| !unchanged);
        if numbers_changed && Instant::now() < deadline {
            continue;
        }
        let mut used = Vec::new();
        if let Ok((succeeded, _)) = result(&committed) {
            statements.check_taken(succeeded, &numbers)?;
            used = statements.ttls(succeeded, &numbers);
        }
        let mut settled: BTreeSet<_> = used.iter().map(|it| leases[it].id()).collect();
        for lease in leases.into_values() {
            if !settled.insert(lease.id()) {
                continue;
            }
            // No key uses the lease. If revoking fails, the lease simply expires.
            let _ = lease.revoke().await;
        }
        return Ok((committed, numbers));
    }
}

/// Grants the leases that are still missing. Keys with the same TTL share a lease, except in a sharded cluster, where
/// each key gets its own lease in its shard.
async fn grant_missing(
    client: &Router,
    request: RequestArgs,
    wanted: Vec<(Key, Duration)>,
    leases: &mut Leases,
) -> Result<(), Failure> {
    let may_share = wanted.len() > 1 && client.shard_status(request.timeout).await?.is_none();
    for (key, ttl) in wanted {
        let fits = |(other, same): &(Key, Duration)| {
            let covers_key = may_share || *other == key;
            *same == ttl && covers_key
        };
        let lease = match leases.iter().find(|(granted, _)| fits(granted)) {
            Some((_, lease)) => lease.clone(),
            None => lease_for(client, request, &key, ttl).await?,
        };
        leases.insert((key, ttl), lease);
    }
    Ok(())
}

/// Returns whether the conditions held, with the results. The error explains why nothing was applied.
fn result(committed: &Committed) -> Result<(bool, &[OperationResult]), &'static str> {
    match unfenced(committed) {
        Some((_, [OperationResult::Txn { succeeded, results }])) => Ok((*succeeded, results)),
        Some(_) => Err(CONTENDED),
        None => Err(LOCK_LOST),
    }
}
