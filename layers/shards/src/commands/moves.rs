//! `shard move` and `shard cancel`. The source shards carry out a move. This module validates the move, sends the move
//! order, and tracks its progress.

use futures::future::{join_all, try_join_all};
use quorate_admin::Operator;
use quorate_client::router::command::{Range, ShardCommand, ShardError};
use quorate_client::router::{Cursors, ShardId};
use quorate_protocol::units::counted;
use rustix::process::Signal;
use serde::Serialize;
use serde_json::Value as Json;

use super::add::wait_for_all_nodes;
use super::shards::{POLL_INTERVAL, Report, Shard, ShardReports, Shards};
use super::{measure, ranges};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, print_message, progress, progress_bar, size};
use quorate_cli_io::signals::Signals;

/// A move that has passed the checks.
struct Move<'a> {
    /// The range, and the shard that gets it.
    order: (Range, ShardId),
    target: &'a Shard,
    sources: Vec<&'a Shard>,
    /// The parts of the range that the target does not own yet.
    left: Vec<Range>,
    keys: u64,
}

#[derive(Serialize)]
struct MovedJson {
    shard: u32,
    range: Json,
    keys: u64,
}

pub(super) async fn move_command(
    shards: &Shards,
    range: &Range,
    to: ShardId,
) -> Result<CommandOutput, Failure> {
    let keys = carry_out(shards, range, to).await?;
    let json = MovedJson { shard: to.0, range: ranges::json(range), keys };
    Ok(CommandOutput::done(describe(range, to, keys), json))
}

pub(super) fn describe(range: &Range, to: ShardId, keys: u64) -> String {
    format!("{to} owns {}; {} moved", ranges::show(range), counted(keys, "key"))
}

/// Moves a range, and returns the number of keys moved. Ctrl-C cancels the move.
pub(super) async fn carry_out(shards: &Shards, range: &Range, to: ShardId) -> Result<u64, Failure> {
    let mut interrupts = Signals::listen(&[Signal::INT])?;
    let mut planned = tokio::select! {
        planned = Move::check(shards, range, to) => planned?,
        _ = interrupts.next() => return Err(Failure::unavailable("interrupted before the move started")),
    };
    planned.begin().await?;
    let followed = tokio::select! {
        followed = planned.follow() => Some(followed),
        _ = interrupts.next() => None,
    };
    progress("");
    if let Some(followed) = followed {
        let keys = followed?;
        // Ignore a timeout of this wait. The shard map is only a routing hint, so the move is complete even if the map
        // is not updated yet.
        shards.wait_for_map(|map| map.split(range).iter().all(|(_, owner)| *owner == to)).await;
        return Ok(keys);
    }
    print_message("stopping after the current slice of keys");
    tokio::select! {
        stopped = planned.stop() => stopped?,
        _ = interrupts.next() => {
            return Err(Failure::new(Code::Unknown, "the move may still be running; see `quorate shard list`"));
        }
    }
    Err(Failure::unavailable(
        "interrupted; the keys that have moved stay on the new shard, and the same command moves \
         the remaining keys",
    ))
}

/// Checks that every node of every shard knows of the shard `id`, before that shard gets its first keys. If the first
/// shard is lost, any of those nodes may have the only map, and a shard that is not in it would be a second owner.
async fn check_known_everywhere(shards: &Shards, id: ShardId) -> Result<(), Failure> {
    let why = format!("every shard must know of {id} before it gets its first keys");
    shards.survey().await.expect_all().map_err(|it| it.hint(&why))?;
    if !shards.wait_for_map(|map| map.shards.contains_key(&id)).await {
        return Err(Failure::unavailable(why).hint("run `quorate doctor`, and try again"));
    }
    for shard in shards.iter() {
        wait_for_all_nodes(shard, shards.timeout).await?;
    }
    Ok(())
}

impl<'a> Move<'a> {
    async fn check(shards: &'a Shards, range: &Range, to: ShardId) -> Result<Self, Failure> {
        let target = shards.get(to)?;
        // Ask each shard only once at first, because the move can proceed while an uninvolved shard is down.
        let mut survey = shards.survey_once().await;
        if survey.silent.contains_key(&to) || !ranges::without(range, survey.accounted()).is_empty()
        {
            // Ask again, with retries. A failover may be in progress, or a slice may have moved after one shard
            // responded and before the other did.
            survey = shards.survey().await;
        }
        survey.expect(to)?;
        check_owners(&mut survey, range)?;
        if to != ShardId::FIRST && survey.reports[&to].status.owned.is_empty() {
            check_known_everywhere(shards, to).await?;
        }
        let receiver = &survey.reports[&to];
        receiver.expect_ready()?;
        if receiver.status.is_retired {
            return Err(Failure::refused(ShardError::NoShard(to)));
        }
        let order = (range.clone(), to);
        let left = ranges::without(range, &receiver.status.owned);
        let mut planned = Self { order, target, sources: Vec::new(), left, keys: 0 };
        let mut parts = Vec::new();
        for (id, report) in &survey.reports {
            let owned = ranges::within(range, &report.status.owned);
            let delivers = report.status.outgoing.as_ref().is_some_and(|it| it.0.overlaps(range));
            let has_part = !owned.is_empty() && !report.status.is_suspended;
            let is_source = *id != to && (has_part || delivers);
            planned.check_no_other_move(report, is_source)?;
            if is_source {
                if *id == ShardId::FIRST {
                    check_topics_stay(shards, &owned, to).await?;
                }
                planned.sources.push(shards.get(*id)?);
                check_cursors(shards, report, &owned).await?;
                planned.keys += measure::count(&report.reader, &owned).await;
                // Do not check a move that is already in progress. It was checked when it started, and its ranges would
                // change during the check.
                if report.status.order.is_none() {
                    parts.push((report, owned));
                }
            }
        }
        check_cursors(shards, receiver, &planned.left).await?;
        check_room(receiver, &parts).await?;
        Ok(planned)
    }

    fn check_no_other_move(&self, report: &Report, is_source: bool) -> Result<(), Failure> {
        let (range, to) = &self.order;
        let status = &report.status;
        let order = status.order.as_ref().filter(|other| **other != self.order);
        let order = order.filter(|(other, _)| is_source || other.overlaps(range));
        let slice = status.outgoing.as_ref().filter(|it| it.1 != *to && it.0.overlaps(range));
        match order.or(slice) {
            None => Ok(()),
            Some((other, its_target)) => Err(Failure::refused(format!(
                "{} is moving {} to {its_target}; wait for the move to finish, or run `quorate \
                 shard cancel {}`",
                status.id,
                ranges::show(other),
                status.id.0
            ))),
        }
    }

    /// Sends the move order to each source shard. If a source refuses, cancels the order on the other sources.
    async fn begin(&self) -> Result<(), Failure> {
        let (range, to) = self.order.clone();
        for source in &self.sources {
            if let Err(failure) =
                source.send(ShardCommand::Order { range: range.clone(), to }).await
            {
                if let Err(also) = self.stop().await {
                    print_message(&also.to_string());
                }
                return Err(failure);
            }
        }
        Ok(())
    }

    /// Waits until the sources are done. Returns how many keys have arrived.
    async fn follow(&mut self) -> Result<u64, Failure> {
        let still_running = |failure: Failure| {
            failure.hint(
                "the move continues when the shard is available again; repeat this command to \
                 follow its progress",
            )
        };
        let (range, to) = self.order.clone();
        let mut arrived = 0;
        loop {
            let sources = try_join_all(self.sources.iter().map(|it| it.report())).await;
            let sources = sources.map_err(still_running)?;
            // Query the target after the sources, so that its report includes every slice that the sources have
            // dropped.
            let target = self.target.report().await.map_err(still_running)?;
            let owned = &target.status.owned;
            let new: Vec<_> = self.left.iter().flat_map(|it| ranges::within(it, owned)).collect();
            arrived += measure::count(&target.reader, &new).await;
            self.left = self.left.iter().flat_map(|it| ranges::without(it, owned)).collect();
            progress_bar(arrived, self.keys.max(arrived), &format!("keys to {to}"));
            let is_busy = |it: &Report| {
                let delivers = it.status.outgoing.as_ref().is_some_and(|it| it.0.overlaps(&range));
                delivers || it.status.order.as_ref() == Some(&self.order)
            };
            // A suspended shard keeps its order but does not carry it out.
            sources.iter().try_for_each(Report::expect_ready)?;
            if sources.iter().any(is_busy) {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            if self.left.is_empty() {
                return Ok(arrived);
            }
            let failure = sources.iter().find_map(|it| it.status.failure.as_deref());
            return Err(Failure::refused(format!(
                "the move stopped after {}: {}\nnot moved: {}; repeat the command to continue",
                counted(arrived, "key"),
                failure.unwrap_or("it was cancelled"),
                ranges::show_all(&self.left)
            )));
        }
    }

    async fn stop(&self) -> Result<(), Failure> {
        let stops = self.sources.iter().map(|it| stop(it, |order| *order == self.order));
        join_all(stops).await.into_iter().try_for_each(|stopped| stopped.map(drop))
    }
}

/// Fails unless every key of the range is owned by an available shard.
fn check_owners(survey: &mut ShardReports, range: &Range) -> Result<(), Failure> {
    let missing = ranges::without(range, survey.accounted());
    if missing.is_empty() {
        return Ok(());
    }
    survey.expect_all()?;
    survey.reports.values().try_for_each(Report::expect_ready)?;
    Err(Failure::unavailable(format!(
        "no shard currently owns {}; try again, and see `quorate shard list`",
        ranges::show_all(&missing)
    )))
}

/// Fails if these ranges of the first shard include keys of MQTT topics. The broker runs only on that shard. The rule
/// also applies before the first device connects, because that device would find the broker down.
async fn check_topics_stay(shards: &Shards, leaving: &[Range], to: ShardId) -> Result<(), Failure> {
    let prefix = Operator::new(&shards.first().client).settings(shards.timeout).await?.mqtt_prefix;
    let topics = Range::prefix(&prefix.as_str().into());
    if ranges::within(&topics, leaving).is_empty() {
        return Ok(());
    }
    let refusal = Failure::refused(format!(
        "nothing was moved: the keys with the prefix '{prefix}' must stay on shard 1, because the \
         MQTT broker runs only there (see the setting mqtt_prefix)"
    ));
    let others = leaving.iter().flat_map(|range| ranges::without(range, [&topics]));
    let commands: Vec<_> = others
        .map(|it| format!("`quorate shard move {} {}`", to.0, ranges::options(&it)))
        .collect();
    Err(match commands.is_empty() {
        true => refusal,
        false => refusal.hint(format!("to move the other keys, run {}", commands.join(" and "))),
    })
}

pub(super) async fn check_cursors(
    shards: &Shards,
    at: &Report,
    moved: &[Range],
) -> Result<(), Failure> {
    let cursors = Cursors::new(&at.reader).list(shards.timeout).await?.into_iter();
    let mut cursors = cursors.map(|it| it.cursor);
    match cursors.find(|cursor| moved.iter().any(|range| range.overlaps(&cursor.range))) {
        Some(cursor) => Err(Failure::refused(ShardError::Cursor(cursor.name))),
        None => Ok(()),
    }
}

/// Fails unless the target has enough space for the keys in `parts`, which lists each source shard with its ranges.
async fn check_room(target: &Report, parts: &[(&Report, Vec<Range>)]) -> Result<(), Failure> {
    // Measuring reads every value, so skip it if the sources' entire data would fit.
    if parts.iter().map(|(source, _)| source.node.live_bytes).sum::<u64>() <= target.room() {
        return Ok(());
    }
    let mut bytes = 0;
    for (source, ranges) in parts {
        bytes += measure::bytes(&source.reader, ranges).await?;
    }
    expect_capacity(target, bytes)
}

pub(super) fn expect_capacity(target: &Report, bytes: u64) -> Result<(), Failure> {
    if bytes <= target.room() {
        return Ok(());
    }
    Err(Failure::refused(format!(
        "{} does not have enough space: the keys need {}, and it has {} free; move fewer keys, \
         add a shard, or raise its setting state_bytes_max",
        target.status.id,
        size(bytes),
        size(target.room())
    )))
}

/// Cancels a shard's move order if `wanted` returns `true` for it, and waits until the current slice has moved. Returns
/// the cancelled order.
async fn stop(
    shard: &Shard,
    wanted: impl Fn(&(Range, ShardId)) -> bool,
) -> Result<Option<(Range, ShardId)>, Failure> {
    let Some(order) = shard.report().await?.status.order.filter(wanted) else { return Ok(None) };
    shard.send(ShardCommand::Cancel { number: None, why: None }).await?;
    let report = shard.wait_for(|it| it.moving().is_none()).await?;
    if let Some((range, to)) = report.moving() {
        print_message(&format!(
            "the keys in {} have already left {}, and are unavailable until {to} accepts them",
            ranges::show(range),
            shard.id
        ));
    }
    Ok(Some(order))
}

#[derive(Serialize)]
struct StoppedJson {
    from: u32,
    to: u32,
    range: Json,
}

#[derive(Serialize)]
struct CancelledJson {
    cancelled: Vec<StoppedJson>,
}

pub(super) async fn cancel(
    shards: &Shards,
    only: Option<ShardId>,
) -> Result<CommandOutput, Failure> {
    shards.expect_sharded()?;
    only.map(|id| shards.get(id)).transpose()?;
    let stops = shards.iter().map(|shard| {
        stop(shard, move |(_, to)| only.is_none_or(|only| only == shard.id || only == *to))
    });
    let mut lines = Vec::new();
    let mut cancelled = Vec::new();
    for (shard, stopped) in shards.iter().zip(join_all(stops).await) {
        match stopped {
            Ok(None) => {}
            Ok(Some((range, to))) => {
                lines.push(format!("{} stopped moving {} to {to}", shard.id, ranges::show(&range)));
                let range = ranges::json(&range);
                cancelled.push(StoppedJson { from: shard.id.0, to: to.0, range });
            }
            // Report an unavailable shard and continue, because the usual reason to cancel a move is that its target is
            // down.
            Err(failure) if failure.is(Code::Unavailable) => lines.push(failure.to_string()),
            Err(failure) => return Err(failure),
        }
    }
    if cancelled.is_empty() {
        lines.push("no move was cancelled".to_owned());
    }
    Ok(CommandOutput::done(lines.join("\n"), CancelledJson { cancelled }))
}
