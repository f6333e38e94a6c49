//! `shard resume`: makes a shard that has lost data available again. [`recovery::resume`](crate::recovery::resume)
//! decides which ranges it gets.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_admin::import::jump_past;
use quorate_client::router::ShardId;
use quorate_client::router::command::{Range, ShardCommand};
use serde::Serialize;
use serde_json::Value as Json;

use super::add::copy_revocations;
use super::shards::{POLL_INTERVAL, Shards};
use super::succeed::admit_successors;
use super::{ranges, remove, save};
use crate::recovery::resume::{self, Obstacle, Plan, Statuses, Step, highest_revision};
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, Terminal, confirm, print_message};

/// The minimum time to wait for the shards to exchange the map and the users, which they do every few seconds.
const SETTLE_TIME: Duration = Duration::from_secs(10);

pub(super) struct Resume<'a> {
    pub(super) target: &'a ClusterTarget,
    pub(super) timeout: Duration,
    pub(super) id: ShardId,
    /// The shards that are permanently lost.
    pub(super) gone: Vec<ShardId>,
    pub(super) drops_outdated: bool,
}

#[derive(Serialize)]
struct ResumedJson {
    shard: u32,
    ranges: Json,
    lost: Json,
    /// The file with the keys that the shard has deleted.
    saved: Option<PathBuf>,
}

impl Resume<'_> {
    pub(super) async fn run(
        &self,
        save: Option<PathBuf>,
        yes: bool,
    ) -> Result<CommandOutput, Failure> {
        let id = self.id;
        if self.gone.contains(&id) {
            return Err(Failure::usage(
                "--replaces must specify other shards than the resumed one",
            ));
        }
        if self.gone.contains(&ShardId::FIRST) {
            return Err(Failure::usage(
                "the first shard is replaced with `quorate shard add ADDRESSES --replaces 1`",
            ));
        }
        let (shards, statuses, shown) = self.wait_for_plan().await?;
        let own = &statuses[&id];
        let json = |saved| ResumedJson {
            shard: id.0,
            ranges: ranges::json_all(&shown.owned),
            lost: ranges::json_all(&shown.lost),
            saved,
        };
        let is_needed = own.is_suspended || shown.owned != own.owned;
        if !is_needed && self.gone.is_empty() {
            let note = format!("{id} is available; there is nothing to resume");
            return Ok(CommandOutput::done(note, json(None)));
        }
        self.check(&statuses, is_needed)?;
        print_message(&describe(&shown, id, &self.gone, self.drops_outdated));
        confirm(yes, "Continue?")?;
        let plan = self.fence(&shards).await?;
        let effect = |it: &Plan| (it.owned.clone(), it.dropped.clone(), it.outdated.clone());
        if effect(&plan) != effect(&shown) {
            return Err(keys_have_moved());
        }
        let shard = shards.get(id)?;
        let unwanted = if self.drops_outdated { &plan.outdated[..] } else { &[] };
        let kept: Vec<_> = plan.owned.iter().flat_map(|it| ranges::without(it, unwanted)).collect();
        let saved = save::dropped((shard, own), &kept, save, self.timeout).await.map_err(|it| {
            it.hint("the shard is unchanged; to save its keys elsewhere, use --save FILE")
        })?;
        let in_transit = self.save_in_transit(&shards).await?;
        // One survey can miss keys that move between the answers of two shards. Two equal surveys cannot.
        if self.fence(&shards).await? != plan {
            return Err(keys_have_moved());
        }
        if is_needed {
            // The shard may have lost revocations together with its writes.
            for other in statuses.keys().filter(|other| **other != id) {
                copy_revocations(shards.get(*other)?, &shard.client, self.timeout).await?;
            }
            for range in unwanted {
                shard.send(ShardCommand::Discard { range: range.clone() }).await?;
            }
            jump_past(&shard.client, highest_revision(&statuses), self.timeout, &Terminal).await?;
            shard.send(ShardCommand::Resume { owned: plan.owned.clone() }).await?;
            if shard.report().await?.status.owned != plan.owned {
                return Err(needs_new_shard(id));
            }
        }
        for gone in &self.gone {
            remove::take_out(&shards, *gone).await?;
        }
        let mut note = format!("{id} now owns {}", ranges::show_all(&plan.owned));
        for file in &in_transit {
            let _ = write!(
                note,
                "\nbefore you import a backup, run `quorate import {} --missing-only`",
                file.display()
            );
        }
        let waiting = statuses.values().filter(|it| it.is_suspended && it.id != id);
        let waiting: Vec<_> = waiting.map(|it| it.id).collect();
        for other in &waiting {
            let _ = write!(
                note,
                "\n{other} is still suspended; run `quorate shard resume {}`",
                other.0
            );
        }
        // A suspended first shard does not update the map.
        if !waiting.contains(&ShardId::FIRST) {
            let shards = Shards::open(self.target, self.timeout).await.unwrap_or(shards);
            let is_ours = |(_, owner): &(Range, ShardId)| *owner == id;
            shards
                .wait_for_map(|map| plan.owned.iter().all(|it| map.split(it).iter().all(is_ours)))
                .await;
        }
        Ok(CommandOutput::done(note, json(saved)))
    }

    fn check(&self, statuses: &Statuses, is_needed: bool) -> Result<(), Failure> {
        let own = &statuses[&self.id];
        if is_needed && !own.is_suspended && !own.owned.is_empty() {
            return Err(needs_new_shard(self.id));
        }
        // The ranges of lost shards go to the lowest suspended shard, unless a new shard takes them.
        let lowest = statuses.values().find(|it| it.is_suspended).map(|it| it.id);
        let comes_first =
            |it: &ShardId| *it != self.id && (own.is_suspended || *it == ShardId::FIRST);
        match lowest.filter(comes_first) {
            Some(lowest) if !self.gone.is_empty() => Err(Failure::refused(format!(
                "{lowest} is suspended too; first run `quorate shard resume {}` with this --replaces",
                lowest.0
            ))),
            _ => Ok(()),
        }
    }

    /// Returns the status of each shard that is not gone.
    async fn survey(&self, shards: &Shards) -> Result<Statuses, Failure> {
        shards.get(self.id)?;
        let mut survey = shards.survey_without(&self.gone).await;
        for gone in &self.gone {
            shards.get(*gone)?;
            if survey.silent.remove(gone).is_none() {
                return Err(Failure::refused(format!(
                    "{gone} is still running; resume it, or remove it with `quorate shard remove {}`",
                    gone.0
                )));
            }
        }
        survey.expect(self.id)?;
        survey.expect_all().map_err(|it| {
            it.hint(
                "all other shards must report which ranges they own; if one was recovered at new \
                 addresses, add them to --server; if one is permanently lost, see docs/runbooks/shard-lost.md",
            )
        })?;
        let mut statuses = Statuses::new();
        for (id, mut report) in survey.reports {
            report.confirm(self.timeout).await?;
            statuses.insert(id, report.status);
        }
        Ok(statuses)
    }

    /// Waits until nothing stands in the way of a plan. Changes nothing.
    async fn wait_for_plan(&self) -> Result<(Shards, Statuses, Plan), Failure> {
        let mut deadline = None;
        loop {
            // Read the map each time, because a first shard that has lost data learns of more shards.
            let failure = match self.open_with_successors().await {
                Ok(shards) => match self.survey(&shards).await {
                    Ok(statuses) => match resume::preview(self.id, &self.gone, &statuses) {
                        Ok(plan) => return Ok((shards, statuses, plan)),
                        Err(obstacle) => explain(obstacle),
                    },
                    // The survey has used up the time, but the silent shard may have reported new addresses meanwhile.
                    Err(failure)
                        if failure.is(Code::Unavailable) && self.has_new_map(&shards).await =>
                    {
                        continue;
                    }
                    Err(failure) => return Err(failure),
                },
                Err(failure) if failure.is(Code::Unavailable) => failure,
                Err(failure) => return Err(failure),
            };
            // The first round admits the successors, which can take seconds. Only then does the map start to spread.
            let now = Instant::now();
            if now >= *deadline.get_or_insert(now + self.timeout.max(SETTLE_TIME)) {
                return Err(failure);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn open_with_successors(&self) -> Result<Shards, Failure> {
        let shards = Shards::open(self.target, self.timeout).await?;
        shards.check_no_displacer(self.target, None).await?;
        admit_successors(self.target, &shards, self.timeout).await?;
        Shards::open(self.target, self.timeout).await
    }

    /// A suspended first shard may have taken a newer map that still has a predecessor, so it is told again.
    async fn has_new_map(&self, old: &Shards) -> bool {
        let new = self.open_with_successors().await;
        new.is_ok_and(|new| new.map.shards != old.map.shards)
    }

    /// Saves the slices that are on their way to lost shards. Returns the files.
    async fn save_in_transit(&self, shards: &Shards) -> Result<Vec<PathBuf>, Failure> {
        let mut files = Vec::new();
        if self.gone.is_empty() {
            return Ok(files);
        }
        for (id, status) in self.survey(shards).await? {
            if status.outgoing.is_some_and(|(range, _)| !range.is_empty()) {
                files.extend(save::in_transit(shards.get(id)?, self.timeout).await?);
            }
        }
        Ok(files)
    }

    /// Fences off the slices that may still be in the network, and returns the plan after that.
    async fn fence(&self, shards: &Shards) -> Result<Plan, Failure> {
        let mut statuses = self.survey(shards).await?;
        loop {
            match resume::next_step(self.id, &self.gone, &statuses) {
                Step::Ready(plan) => return Ok(plan),
                Step::Wait(obstacle) => return Err(explain(obstacle)),
                Step::Send(to, command) => {
                    let shard = shards.get(to)?;
                    shard.send(command).await?;
                    statuses.insert(to, shard.report().await?.status);
                }
            }
        }
    }
}

fn explain(obstacle: Obstacle) -> Failure {
    const REPOINT: &str =
        "`quorate shard add ADDRESSES --replaces 1`, with the addresses of shard 1";
    match obstacle {
        Obstacle::NoMap(shard) => Failure::unavailable(format!(
            "{shard} has not received the current shard map and the users; check that the machines of \
             the other shards can reach its machines, and try again"
        )),
        Obstacle::AheadOfFirst(shard) => Failure::unavailable(format!(
            "shard 1 has not caught up with the shard map and the users of {shard}; check that \
             {shard} can reach shard 1. If shard 1 has new addresses, run {REPOINT}"
        )),
        Obstacle::OtherFirst(shard) => Failure::refused(format!(
            "{shard} has another cluster as its first shard; run {REPOINT}"
        )),
        Obstacle::Moving(shard) => Failure::refused(format!(
            "{shard} is moving keys; wait for the move to finish, or run `quorate shard cancel`"
        )),
    }
}

fn keys_have_moved() -> Failure {
    Failure::refused("keys have moved in the meantime, so the shard was not resumed; try again")
}

fn needs_new_shard(id: ShardId) -> Failure {
    Failure::refused(format!(
        "{id} has owned keys before, and only a new shard can take over ranges that have no \
         owner; add a shard with `quorate shard add`, and run `quorate shard resume` for the new \
         shard"
    ))
}

/// Describes what a plan does, and what is at risk.
fn describe(plan: &Plan, id: ShardId, gone: &[ShardId], drops_outdated: bool) -> String {
    let mut text = format!("{id} will own {}.\n", ranges::show_all(&plan.owned));
    if !plan.lost.is_empty() {
        let _ = writeln!(
            text,
            "No shard has a usable copy of {}: these keys are LOST, unless a backup, an archive or retired data has them. Load \
             them afterwards with `quorate import FILE --shard {} --missing-only`.",
            ranges::show_all(&plan.lost),
            id.0
        );
    }
    if !plan.outdated.is_empty() {
        let advice = match drops_outdated {
            true => "The copy will be saved to a file, and deleted.",
            false => {
                "If you have a backup from after that move, answer no, and add --drop-outdated."
            }
        };
        let _ = writeln!(
            text,
            "Its copy of {} is OUTDATED: these keys had moved to another shard, which has lost them. \
             {advice}",
            ranges::show_all(&plan.outdated)
        );
    }
    for (range, keeper) in &plan.dropped {
        let _ = writeln!(
            text,
            "{keeper} keeps {}, which it acquired later. {id} will save its own copy to a file, and \
             delete it.",
            ranges::show(range)
        );
    }
    for gone in gone {
        let _ = writeln!(
            text,
            "{gone} will be removed from the shard map, and keys that were being moved to it are \
             saved to a file. Its machines must never run again, because they would serve the same keys."
        );
    }
    text + "A cross-shard transaction may be only partly applied, if its prepared writes or its \
        commit decision were lost. Watches of these ranges will end, and locks in them may have a \
        second holder."
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_names_what_is_lost_outdated_and_deleted() {
        let prefix = |text: &str| Range::prefix(&text.into());
        let mut plan = Plan::default();
        plan.lost = vec![prefix("a/")];
        plan.outdated = vec![prefix("b/")];
        plan.dropped = vec![(prefix("c/"), ShardId(1))];
        let text = describe(&plan, ShardId(2), &[ShardId(3)], false);
        for part in [
            "usable copy of a/*: these keys are LOST",
            "copy of b/* is OUTDATED",
            "shard 1 keeps c/*",
            "shard 3 will be removed",
        ] {
            assert!(text.contains(part), "{text}");
        }
    }
}
