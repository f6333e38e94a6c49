//! The commands that finish with a single transaction, and can therefore produce a receipt.

use quorate_admin::json::item_json;
use quorate_cli_io::data::statements::{Statements, add_output, txn_output};
use quorate_cli_io::data::value::take_value;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::CommandOutput;
use quorate_client::Revision;
use quorate_client::router::command::{
    Compare, Delete, Get, Operation, Put, Range, Relation, Target, Txn, TxnResult,
};
use serde::Serialize;

use super::session::CommandSession;
use crate::args::Conditions;

/// The JSON output for a key that does not exist. `()` serializes as `null`.
#[derive(Serialize)]
struct NoValueJson<'a> {
    key: &'a str,
    value: (),
    revision: (),
}

pub(super) async fn read(
    session: &mut CommandSession,
    key: &str,
    at: Option<u64>,
) -> Result<CommandOutput, Failure> {
    let get = Get { at: at.map(Revision), ..Get::of(Range::Key(key.into())) };
    let txn = Txn::of([Operation::Get(get)]);
    // To get a receipt, submit the read like a write, because only a request that is included in a block has a receipt.
    let result = match session.receipt_file {
        Some(_) => session.commit(txn).await?,
        None => session.query(txn).await?,
    };
    Ok(match result.item() {
        Some(item) => {
            CommandOutput::text(item.value.as_bytes(), item_json(item, Some(&item.value)))
        }
        None => CommandOutput::missing(key, NoValueJson { key, value: (), revision: () }),
    })
}

#[derive(Serialize)]
struct ChangedJson<'a> {
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    deleted: Option<bool>,
    revision: u64,
}

pub(super) async fn write(
    session: &mut CommandSession,
    key: &str,
    value: &str,
    if_absent: bool,
    conditions: &Conditions,
) -> Result<CommandOutput, Failure> {
    let put = Put::of(key.into(), take_value(value, true)?.into());
    let mut targets = targets(conditions, value != "-")?;
    targets.extend(if_absent.then_some(Target::Created(Revision(0))));
    let result = session.commit(conditional(key, targets, Operation::Put(put))).await?;
    if !result.succeeded {
        return Ok(unmet(key, &result));
    }
    Ok(CommandOutput::done(
        "written",
        ChangedJson { key, deleted: None, revision: result.revision.0 },
    ))
}

pub(super) async fn delete(
    session: &mut CommandSession,
    key: &str,
    conditions: &Conditions,
) -> Result<CommandOutput, Failure> {
    let delete = Operation::Delete(Delete::of(Range::Key(key.into())));
    let result = session.commit(conditional(key, targets(conditions, true)?, delete)).await?;
    if !result.succeeded {
        return Ok(unmet(key, &result));
    }
    let was_found = result.deleted() > 0;
    let json = ChangedJson { key, deleted: Some(was_found), revision: result.revision.0 };
    Ok(if was_found {
        CommandOutput::done("deleted", json)
    } else {
        CommandOutput::missing(key, json)
    })
}

#[derive(Serialize)]
struct DeletedPrefixJson<'a> {
    prefix: &'a str,
    deleted: u64,
    revision: u64,
}

pub(super) async fn delete_prefix(
    session: &mut CommandSession,
    prefix: &str,
) -> Result<CommandOutput, Failure> {
    let delete = Operation::Delete(Delete::of(Range::prefix(&prefix.into())));
    let result = session.commit(Txn::of([delete])).await?;
    let json = DeletedPrefixJson { prefix, deleted: result.deleted(), revision: result.revision.0 };
    Ok(CommandOutput::text(json.deleted.to_string(), json))
}

/// The values that the key's revision and value must equal.
fn targets(conditions: &Conditions, stdin_is_free: bool) -> Result<Vec<Target>, Failure> {
    let mut targets = Vec::from_iter(conditions.if_revision.map(Revision).map(Target::Modified));
    if let Some(value) = &conditions.if_value {
        targets.push(Target::Value(take_value(value, stdin_is_free)?.into()));
    }
    Ok(targets)
}

/// Applies an operation if the key equals all targets, and otherwise reads the key's revision.
fn conditional(key: &str, targets: Vec<Target>, then: Operation) -> Txn {
    let range = Range::Key(key.into());
    let compare = |target| Compare { range: range.clone(), relation: Relation::Equal, target };
    let compares: Vec<_> = targets.into_iter().map(compare).collect();
    let look = Operation::Get(Get { keys_only: true, ..Get::of(range) });
    let otherwise = if compares.is_empty() { Vec::new() } else { vec![look] };
    Txn { compares, then: vec![then], otherwise }
}

#[derive(Serialize)]
struct UnmetJson<'a> {
    key: &'a str,
    done: bool,
    revision: Option<u64>,
}

fn unmet(key: &str, result: &TxnResult) -> CommandOutput {
    let revision = result.item().map(|item| item.modified.0);
    let why = match revision {
        Some(revision) => format!("not done: {key} is at revision {revision}"),
        None => format!("not done: {key} does not exist"),
    };
    CommandOutput::unmet(why, UnmetJson { key, done: false, revision })
}

pub(super) async fn txn(
    session: &mut CommandSession,
    statements: &Statements,
) -> Result<CommandOutput, Failure> {
    if statements.has_ttl() {
        return Err(Failure::refused(
            "a ledger does not support expiring keys, because it trusts no machine's clock",
        ));
    }
    let result = commit(session, statements).await?;
    Ok(txn_output(statements, (result.succeeded, &result.results), result.revision))
}

pub(super) async fn add(
    session: &mut CommandSession,
    key: &str,
    more: i64,
) -> Result<CommandOutput, Failure> {
    let result = commit(session, &Statements::add(key.into(), more, None)).await?;
    add_output(key, &result.results, result.revision)
}

async fn commit(
    session: &mut CommandSession,
    statements: &Statements,
) -> Result<TxnResult, Failure> {
    let committed = session.attempt(statements.txn()).await?;
    session.save(&committed.receipt).await?;
    Ok(committed.result)
}
