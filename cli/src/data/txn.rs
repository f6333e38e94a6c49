//! Runs `txn` and `add` against a cluster, handling locks and shards. [`Statements`] parses the input.

use quorate_cli_io::args::RequestArgs;
use quorate_cli_io::data::statements::{
    Statements, add_output, not_added_output, not_applied_output, txn_output,
};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::CommandOutput;
use quorate_client::router::{Committed, Router};

use super::keys::{LOCK_LOST, fenced, unfenced};
use super::shards;
use crate::args::{self, Holding};

pub(crate) async fn add(client: &Router, args: args::Add) -> Result<CommandOutput, Failure> {
    let args::Add { key, number, ttl, holding, common, .. } = args;
    let statements = Statements::add(key.as_str().into(), number, ttl);
    let committed = commit(client, &statements, common.request, &holding).await?;
    let Some((_, results)) = unfenced(&committed) else {
        return Ok(not_added_output(&key, LOCK_LOST));
    };
    let output = add_output(&key, results, committed.result.revision)?;
    Ok(output.with_origin(origin(&committed)))
}

pub(crate) async fn txn(
    client: &Router,
    args: args::Txn,
    statements: Statements,
) -> Result<CommandOutput, Failure> {
    let committed = commit(client, &statements, args.common.request, &args.holding).await?;
    let output = match unfenced(&committed) {
        Some(outcome) => txn_output(&statements, outcome, committed.result.revision),
        None => not_applied_output(LOCK_LOST),
    };
    Ok(output.with_origin(origin(&committed)))
}

fn origin(committed: &Committed) -> String {
    format!("{} answered: revision {}", committed.by, committed.result.revision)
}

async fn commit(
    client: &Router,
    statements: &Statements,
    request: RequestArgs,
    holding: &Holding,
) -> Result<Committed, Failure> {
    Ok(shards::commit(client, fenced(statements.txn(), holding)?, request.timeout).await?)
}
