//! Routes changes to shards. A change that spans shards uses an optimistic two-phase commit, whose outcome is recorded
//! by the *deciding shard*.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_protocol::command::{Answer, Attempt, Command, ShardCommand, Txn, TxnResult};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::Level;

use super::retry::Retries;
use super::split::{Owners, Split, join};
use super::{Applied, Shards};
use crate::error::Error;
use crate::token::SentCommit;

/// Sends a command to the shards that own its keys. If the keys have moved, retries at their new owners.
///
/// # Errors
/// See [`Error`]. After `Unknown`, it is safe to repeat the request only at the shard that its token belongs to.
pub async fn change(shards: &impl Shards, command: &Command) -> Result<Applied, Error> {
    let mut retries = Retries::default();
    loop {
        let map = shards.map();
        let owners = Owners { map: &map, local: shards.local() };
        let tried = match command {
            Command::Txn(txn) => match owners.only_shard(txn) {
                Some(shard) => shards.change(shard, command.clone()).await,
                None => attempt(shards, txn, &owners.split(txn)?).await,
            },
            Command::Grant { key: Some(key), .. } | Command::Revoke { key: Some(key), .. } => {
                shards.change(map.shard_of(key), command.clone()).await
            }
            Command::Access(_) => shards.change(ShardId::FIRST, command.clone()).await,
            _ => return shards.change(owners.local, command.clone()).await,
        };
        match tried {
            Ok(applied) => return Ok(applied),
            Err(error) => retries.after(shards, error).await?,
        }
    }
}

/// Makes one attempt at a two-phase commit. See [`complete`] for the revision of the result.
async fn attempt(shards: &impl Shards, txn: &Txn, split: &Split) -> Result<Applied, Error> {
    let first =
        |parts: &mut dyn Iterator<Item = (&ShardId, &Txn)>| parts.next().map(|(shard, _)| *shard);
    let writing = first(&mut split.parts.iter().filter(|(_, part)| !part.is_read()));
    let deciding_shard = writing.or(first(&mut split.parts.iter())).expect("it spans shards");
    // Lock nothing before the deciding shard has answered. If it is down, the locks would remain until it is back.
    let start_index =
        shards.read(deciding_shard, Txn::default(), Level::Linearizable).await?.applied;
    let attempt = Attempt { id: shards.new_attempt(), deciding_shard, start_index };
    let others: Vec<_> =
        split.parts.keys().copied().filter(|shard| *shard != deciding_shard).collect();
    let prepare = |shard: &ShardId| {
        let command = ShardCommand::Prepare { attempt, txn: split.parts[shard].clone() };
        shards.change(*shard, command.into())
    };
    let answers = join_all(others.iter().map(prepare)).await;
    let mut results = BTreeMap::new();
    let mut ended = None;
    for (shard, answer) in others.iter().zip(answers) {
        match answer {
            Ok((_, Answer::Txn(result), _)) if result.succeeded => {
                drop(results.insert(*shard, result));
            }
            // One failed condition determines the result, regardless of the other participants.
            Ok(failed) => ended = Some(Ok(failed)),
            Err(error) => drop(ended.get_or_insert(Err(never_committed(error)))),
        }
    }
    let command =
        ShardCommand::Commit { attempt, txn: split.parts[&deciding_shard].clone(), others };
    let commit = SentCommit { command, deciding_shard, places: split.places.clone(), results };
    let outcome = match ended {
        Some(ended) => ended,
        None => shards.change(deciding_shard, commit.command.clone().into()).await,
    };
    match outcome {
        Ok(applied) if has_succeeded(&applied) => Ok(complete(txn, &commit, applied)),
        // The transaction may have committed. The participants learn the outcome from the deciding shard.
        Err(Error::Unknown { token, why }) => {
            Err(Error::Unknown { token: token.with_commit(commit), why })
        }
        Err(error @ Error::Expired { .. }) => Err(error),
        outcome => {
            join_all(commit.results.keys().map(|shard| shards.abort(*shard, attempt.id))).await;
            outcome
        }
    }
}

fn has_succeeded((_, answer, _): &Applied) -> bool {
    matches!(answer, Answer::Txn(result) if result.succeeded)
}

/// Adds the results of the participants to the answer of the deciding shard.
///
/// If the other shards have only conditions, the result has the revision of the deciding shard, and so that of the
/// written keys. Otherwise it has the lowest revision of all these shards. A watch that starts after that revision can
/// therefore repeat changes, but it misses none, whichever of the shards it watches.
pub(crate) fn complete(txn: &Txn, commit: &SentCommit, applied: Applied) -> Applied {
    match applied {
        (entry_id, Answer::Txn(result), by) if result.succeeded => {
            let are_conditions = commit.results.values().all(|part| part.results.is_empty());
            let others = commit.results.values().filter(|_| !are_conditions);
            let revision = others.fold(result.revision, |it, part| it.min(part.revision));
            let mut parts = commit.results.clone();
            parts.insert(commit.deciding_shard, result);
            let results = join(txn, &commit.places, parts).unwrap_or_default();
            (entry_id, Answer::Txn(TxnResult { revision, succeeded: true, results }), by)
        }
        applied => applied,
    }
}

/// Converts an unknown outcome at a participant to a definite failure. Without a `Commit`, the transaction is never
/// applied.
fn never_committed(error: Error) -> Error {
    match error {
        Error::Unknown { why, .. } => Error::Unavailable { why },
        Error::Expired { .. } => Error::Unavailable {
            why: "a shard no longer remembers the result of its part of the transaction".to_owned(),
        },
        error => error,
    }
}
