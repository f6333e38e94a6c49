//! `shard remove`: empties a shard, retires it, and takes it out of the map.

use std::time::{Duration, Instant};

use quorate_client::Error;
use quorate_client::router::ShardId;
use quorate_client::router::command::{CommandError, ShardCommand, ShardError};
use serde::Serialize;

use super::moves;
use super::shards::{POLL_INTERVAL, Shard, ShardReports, Shards};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, print_message};

#[derive(Serialize)]
struct RemovedJson {
    shard: u32,
    keys: u64,
}

pub(super) async fn remove(
    shards: &Shards,
    id: ShardId,
    into: Option<ShardId>,
) -> Result<CommandOutput, Failure> {
    let shard = shards.get(id)?;
    if id == ShardId::FIRST {
        return Err(Failure::refused(ShardError::FirstStays));
    }
    if into == Some(id) {
        return Err(Failure::usage("--into must specify a different shard"));
    }
    let mut survey = shards.survey().await;
    survey.expect(ShardId::FIRST)?;
    survey.expect(id).map_err(|failure| {
        let hint = format!(
            "if the shard is permanently lost, see `quorate shard resume --replaces {}`",
            id.0
        );
        failure.hint_if(Code::Unavailable, hint)
    })?;
    for (source, report) in &survey.reports {
        if report.moving().is_some_and(|(_, to)| *to == id) {
            return Err(Failure::refused(format!(
                "{source} is moving keys to {id}; wait for the move to finish, or run `quorate \
                 shard cancel {}`",
                id.0
            )));
        }
    }
    let mut keys = 0;
    let is_mapped = shards.map.owners.iter().any(|(_, owner)| owner.shard == id);
    // A shard that has never joined owns no keys, and would not understand `Retire`.
    if survey.reports[&id].has_joined() || is_mapped {
        survey.reports[&id].expect_ready()?;
        let owned = survey.reports[&id].status.owned.clone();
        if !owned.is_empty() {
            let recipient = choose_recipient(shards, &mut survey, id, into)?;
            // Check all ranges before the first one moves.
            for end in [id, recipient] {
                moves::check_cursors(shards, &survey.reports[&end], &owned).await?;
            }
            for range in &owned {
                let moved = moves::carry_out(shards, range, recipient).await?;
                print_message(&moves::describe(range, recipient, moved));
                keys += moved;
            }
        }
        send_when_unused(shard, ShardCommand::Retire, shards.timeout).await?;
    }
    take_out(shards, id).await?;
    let note = format!(
        "removed {id}; point the clients that use {} to another shard, then stop its machines, \
         move any retired data to a safe place, empty their directories, and revoke their certificates",
        shard.addresses.join(",")
    );
    Ok(CommandOutput::done(note, RemovedJson { shard: id.0, keys }))
}

/// Chooses the shard that receives the keys. Fails unless all of them fit.
fn choose_recipient(
    shards: &Shards,
    survey: &mut ShardReports,
    leaving: ShardId,
    into: Option<ShardId>,
) -> Result<ShardId, Failure> {
    let others = survey.reports.values().filter(|it| it.status.id != leaving);
    let others = others.filter(|it| it.expect_ready().is_ok() && !it.status.is_retired);
    let most_free = others.max_by_key(|it| it.room()).map_or(ShardId::FIRST, |it| it.status.id);
    let recipient = shards.get(into.unwrap_or(most_free))?.id;
    survey.expect(recipient)?;
    moves::expect_capacity(&survey.reports[&recipient], survey.reports[&leaving].node.memory.keys)?;
    Ok(recipient)
}

/// Removes a shard from the map, once the map assigns it no keys.
pub(super) async fn take_out(shards: &Shards, id: ShardId) -> Result<(), Failure> {
    send_when_unused(shards.first(), ShardCommand::Remove { shard: id }, shards.timeout).await
}

/// Sends a command, and retries while it is refused because the shard is still in use. The shard stays in use briefly,
/// until its transactions, its last slice and the new owners' claims have finished.
async fn send_when_unused(
    to: &Shard,
    command: ShardCommand,
    timeout: Duration,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    loop {
        match to.try_send(command.clone()).await {
            Err(Error::Failed(CommandError::Shard(why)))
                if matches!(*why, ShardError::InUse(_)) && Instant::now() < deadline => {}
            sent => return sent.map(drop).map_err(|error| to.explain(error)),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
