//! `shard resume`: makes a shard that has lost data the owner of all ranges that no other shard owns.
//!
//! The shard's own state cannot be trusted to show what it owns: the shard may have forgotten that it gave a range
//! away, or received one.

use std::fmt::Write as _;
use std::time::Instant;

use quorate_admin::restore::jump_past;
use quorate_client::router::ShardId;
use quorate_client::router::command::{Range, ShardCommand};
use quorate_protocol::ids::ClusterId;
use quorate_protocol::shard::Site;
use serde::Serialize;
use serde_json::Value as Json;

use super::shards::{POLL_INTERVAL, Report, ShardReports, Shards};
use super::{ranges, remove};
use quorate_cli_common::exit::Failure;
use quorate_cli_common::output::{CommandOutput, Terminal, confirm, print_message};

/// The ranges that a shard would own after resuming.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    owned: Vec<Range>,
    /// The ranges that the shard owns according to its own state.
    had: Vec<Range>,
    is_suspended: bool,
}

#[derive(Serialize)]
struct ResumedJson {
    shard: u32,
    ranges: Json,
}

pub(super) async fn resume(
    shards: &Shards,
    id: ShardId,
    gone: Option<ShardId>,
    yes: bool,
) -> Result<CommandOutput, Failure> {
    let shard = shards.get(id)?;
    if let Some(gone) = gone {
        shards.get(gone)?;
        if gone == id || gone == ShardId::FIRST {
            return Err(Failure::usage(
                "--replaces must specify a different shard, and cannot be the first shard",
            ));
        }
    }
    let plan = make_plan(shards, id, gone).await?;
    let json = ResumedJson { shard: id.0, ranges: ranges::json_all(&plan.owned) };
    let is_needed = plan.is_suspended || plan.owned != plan.had;
    if !is_needed && gone.is_none() {
        return Ok(CommandOutput::done(
            format!("{id} is available; there is nothing to resume"),
            json,
        ));
    }
    if is_needed && !plan.is_suspended && !plan.had.is_empty() {
        return Err(needs_new_shard(id));
    }
    print_message(&plan.describe(id, gone));
    confirm(yes, "Continue?")?;
    // Survey the shards again and compare the plans. This also detects keys that moved during the first survey, after
    // one shard responded and before another did.
    if make_plan(shards, id, gone).await? != plan {
        return Err(Failure::refused(
            "keys have moved in the meantime, so nothing was changed; try again",
        ));
    }
    if is_needed {
        // Raise the shard's revision above every revision recorded in the map, because the previous owner of these keys
        // may have used any of them.
        let claimed = shards.map.owners.iter().map(|(_, owner)| owner.revision).max();
        jump_past(&shard.client, claimed.unwrap_or_default(), shards.timeout, &Terminal).await?;
        shard.send(ShardCommand::Resume { owned: plan.owned.clone() }).await?;
        if shard.report().await?.status.owned != plan.owned {
            return Err(needs_new_shard(id));
        }
    }
    if let Some(gone) = gone {
        remove::take_out(shards, gone).await?;
    }
    let is_ours = |(_, owner): &(Range, ShardId)| *owner == id;
    shards.wait_for_map(|map| plan.owned.iter().all(|it| map.split(it).iter().all(is_ours))).await;
    Ok(CommandOutput::done(format!("{id} now owns {}", ranges::show_all(&plan.owned)), json))
}

/// Repairs the first shard's map after data loss, by adding the shards that are missing from it but known to another
/// shard. Otherwise the first shard would take over their ranges, and reuse their numbers.
pub(super) async fn recall_shards(shards: &Shards) -> Result<(), Failure> {
    shards.expect_sharded()?;
    let first = shards.first();
    let own = first.report().await?.status;
    if !own.is_suspended {
        return Ok(());
    }
    let mut survey = shards.survey().await;
    survey.expect_all().map_err(|it| {
        it.hint("all other shards must be available to report which ranges they own")
    })?;
    let maps = survey.reports.values().map(|it| &it.status.map);
    let fullest = maps.max_by_key(|map| (map.last, map.version)).unwrap_or(&own.map);
    for id in (own.map.last.0..fullest.last.0).map(|before| ShardId(before).next()) {
        let known = fullest.shards.get(&id);
        // If the shard had been removed, add a placeholder and remove it again, so that the shard's number is never
        // reused.
        let nowhere = || Site { cluster: ClusterId(id.0.into()), addresses: Vec::new() };
        let new = known.cloned().unwrap_or_else(nowhere);
        first.send(ShardCommand::Add { own: own.map.shards[&own.id].clone(), new }).await?;
        match known {
            Some(_) => {
                print_message(&format!(
                    "{id} was missing from the shard map of shard 1, and has been added again"
                ));
            }
            None => drop(first.send(ShardCommand::Remove { shard: id }).await?),
        }
    }
    Ok(())
}

fn needs_new_shard(id: ShardId) -> Failure {
    Failure::refused(format!(
        "{id} has owned keys before, and only a new shard can take over ranges that have no \
         owner; add a shard with `quorate shard add`, and run `quorate shard resume` for the new \
         shard"
    ))
}

async fn make_plan(shards: &Shards, id: ShardId, gone: Option<ShardId>) -> Result<Plan, Failure> {
    let survey = wait_quiet(shards, id, gone).await?;
    let own = &survey.reports[&id];
    if !own.has_joined() {
        return Err(Failure::unavailable(format!(
            "{id} is empty, and has not rejoined yet; shard 1 retries every 30 s, so repeat this \
             command later"
        )));
    }
    let mut taken = Vec::new();
    for (other, report) in survey.reports.iter().filter(|(other, _)| **other != id) {
        // If the other shard has also lost data, its report cannot be trusted, so use the map.
        let is_sure = report.expect_ready().is_ok();
        let mapped = shards.map.split(&Range::all()).into_iter();
        let mapped = mapped.filter(|(_, owner)| owner == other).map(|(range, _)| range);
        taken.extend(if is_sure { report.status.owned.clone() } else { mapped.collect() });
    }
    Ok(Plan {
        owned: ranges::without(&Range::all(), &taken),
        had: own.status.owned.clone(),
        is_suspended: own.status.is_suspended,
    })
}

/// Waits until no keys are being moved, because `Resume` would drop a slice that arrived after the survey.
async fn wait_quiet(
    shards: &Shards,
    id: ShardId,
    gone: Option<ShardId>,
) -> Result<ShardReports, Failure> {
    let deadline = Instant::now() + shards.timeout;
    loop {
        let mut survey = shards.survey().await;
        if let Some(gone) = gone.filter(|gone| survey.silent.remove(gone).is_none()) {
            return Err(Failure::refused(format!(
                "{gone} is still running; remove it with `quorate shard remove {}`",
                gone.0
            )));
        }
        survey.expect(id)?;
        survey.expect_all().map_err(|it| {
            it.hint("all other shards must be available to report which ranges they own")
        })?;
        let is_moving = |report: &&Report| {
            // A suspended shard does not carry out its order, but still delivers its outgoing slice.
            let order = report.status.order.as_ref().filter(|_| !report.status.is_suspended);
            let mut moves = order.into_iter().chain(&report.status.outgoing);
            moves.any(|(range, to)| !range.is_empty() && Some(*to) != gone)
        };
        let Some(source) = survey.reports.values().find(is_moving).map(|it| it.status.id) else {
            return Ok(survey);
        };
        if Instant::now() >= deadline {
            return Err(Failure::refused(format!(
                "{source} is moving keys; wait for the move to finish, or run `quorate shard \
                 cancel`"
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

impl Plan {
    /// Describes what the plan does, and what is at risk.
    fn describe(&self, id: ShardId, gone: Option<ShardId>) -> String {
        let minus = |all: &[Range], others: &[Range]| -> Vec<Range> {
            all.iter().flat_map(|range| ranges::without(range, others)).collect()
        };
        let empty = minus(&self.owned, &self.had);
        let dropped = minus(&self.had, &self.owned);
        let mut text = format!("{id} will own {}.\n", ranges::show_all(&self.owned));
        if !empty.is_empty() {
            let empty = ranges::show_all(&empty);
            let _ = writeln!(
                text,
                "It has no data for {empty}: these keys are LOST, unless a backup contains them."
            );
        }
        if !dropped.is_empty() {
            let dropped = ranges::show_all(&dropped);
            let _ = writeln!(
                text,
                "It will delete its old copy of {dropped}, which other shards now own."
            );
        }
        if let Some(gone) = gone {
            let _ = writeln!(
                text,
                "{gone} will be removed from the shard map, and keys that were being moved to it \
                 are LOST. Its machines must never run again, because they would serve the same \
                 keys."
            );
        }
        text + "A cross-shard transaction may be only partly applied, if its prepared writes or \
            its commit decision were lost. Watches of these ranges will end, and locks in them \
            may have a second holder."
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_names_what_is_lost_and_what_is_dropped() {
        let prefixes = |all: &[&str]| all.iter().map(|it| Range::prefix(&(*it).into())).collect();
        let plan = Plan {
            owned: prefixes(&["a/", "b/"]),
            had: prefixes(&["b/", "c/"]),
            is_suspended: true,
        };
        let text = plan.describe(ShardId(2), None);
        assert!(text.contains("no data for a/*: these keys are LOST"), "{text}");
        assert!(text.contains("old copy of c/*, which"), "{text}");
    }
}
