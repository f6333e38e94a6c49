//! The logic of the shard recovery task, which runs beside a shard's coordinator and communicates with other shards.
//!
//! The task keeps no durable state, because the shard's state determines the work to do. Every command is safe to
//! repeat, even for the task of a coordinator that was replaced long ago.
//!
//! * `host`: the calls and the clock that the task needs.
//! * `probe`: the regular contact with the other shards.

mod host;
mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;

use futures::StreamExt as _;
use futures::future::{Either, join_all, select};
use futures::stream::FuturesUnordered;
use quorate_client::Error;
use quorate_protocol::command::{
    Answer, Attempt, CommandError, Plan, ShardAnswer, ShardCommand, ShardError,
};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, Revision, ShardId};
use quorate_protocol::rpc::kv::Refused;
use quorate_protocol::rpc::shard_recovery::{
    Decision, NextStep, RecoveryQuery, RecoveryReply, RecoveryWork, ShardStatus,
};
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::{Millis, Moment};

use super::mismatch;
pub use host::Host;
pub use probe::is_rival;

/// The time for which a transaction can stay prepared at this participant before the task asks the deciding shard for
/// its outcome.
const RESOLVE_AFTER: Millis = Millis(1_000);

/// The wait after a job has failed, and between two claims.
const PAUSE: Millis = Millis(200);

/// The initial wait, the maximum wait and the maximum number of attempts for a `Give` that fails because keys are
/// locked. Retries are limited because each attempt adds a log entry, and a lock remains for as long as its deciding
/// shard is down.
const GIVE_AGAIN_AFTER: Millis = Millis(2);
const GIVE_WAIT_MAX: Millis = Millis(50);
const GIVE_TRIES: u32 = 20;

/// Each shard receives the map at least this often, in case it has lost data.
const SYNC_INTERVAL: Millis = Millis(30_000);

/// The interval between two probes. The task probes one shard at a time, in turn.
const PROBE_INTERVAL: Millis = Millis(2_000);

/// Identifies a job. At most one instance of each job runs at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum JobId {
    Finish(AttemptId),
    Resolve(AttemptId),
    Forget,
    Move,
    Claim,
    Sync(ShardId),
    Probe(ShardId),
    Relocate,
    ReportUnreachable,
}

enum Job {
    Finish(Decision),
    /// Resolves a prepared transaction. The flag is set if the transaction's deciding shard is still in the map.
    Resolve(Attempt, bool),
    Forget(Vec<AttemptId>),
    Move(ShardMap),
    Claim(ShardCommand),
    Sync(ShardId, ShardMap, Option<Revision>),
    /// Probes another shard. The status is that of our own shard.
    Probe(ShardId, Box<ShardStatus>),
    /// Updates the first shard's own addresses in its map.
    Relocate(Box<ShardStatus>),
    ReportUnreachable(BTreeSet<ShardId>),
}

/// The result of a job.
enum JobResult {
    Nothing,
    Finished(AttemptId),
    Synced(ShardId, EntryId, Revision),
    /// A shard has answered a probe, and has these versions of the map and of the users.
    Reached(ShardId, EntryId, Revision),
    Unreachable(ShardId),
}

#[derive(Default)]
struct Planner {
    running: BTreeSet<JobId>,
    /// The decisions that all participants have finished.
    finished: BTreeSet<AttemptId>,
    /// The time at which each prepared transaction was first seen.
    prepared: BTreeMap<AttemptId, Moment>,
    /// The versions of the map and of the users that each shard has, and the time at which the shard confirmed them.
    synced: BTreeMap<ShardId, (EntryId, Revision, Moment)>,
    /// The shards whose last probe failed.
    unreachable: BTreeSet<ShardId>,
    next_probe_at: Moment,
    probes: usize,
}

/// Runs the shard recovery task for a shard until the future is dropped.
pub async fn run(host: &impl Host) -> ! {
    let mut planner = Planner::default();
    let mut jobs = FuturesUnordered::new();
    let mut seen = 0;
    loop {
        let mut asking = pin!(host.ask(RecoveryQuery::Work { seen }));
        let reply = loop {
            if jobs.is_empty() {
                break asking.await;
            }
            match select(asking.as_mut(), jobs.next()).await {
                Either::Left((reply, _)) => break reply,
                Either::Right((ended, _)) => {
                    planner.ended(ended.expect("a job runs"), host.now());
                }
            }
        };
        let Ok(RecoveryReply::Work(recovery_work)) = reply else {
            host.sleep(PAUSE).await;
            continue;
        };
        seen = recovery_work.version;
        host.note_status(&recovery_work.status);
        let me = recovery_work.status.id;
        for (id, job) in planner.plan(*recovery_work, host.now()) {
            jobs.push(async move { (id, work(host, me, job).await) });
        }
    }
}

impl Planner {
    fn ended(&mut self, (id, done): (JobId, JobResult), now: Moment) {
        self.running.remove(&id);
        match done {
            JobResult::Nothing => {}
            JobResult::Finished(attempt) => drop(self.finished.insert(attempt)),
            JobResult::Synced(shard, map, users_at) => {
                self.synced.insert(shard, (map, users_at, now));
            }
            JobResult::Reached(shard, map, users_at) => {
                self.unreachable.remove(&shard);
                // A shard that has lost data has less than it once confirmed.
                if let Some(known) = self.synced.get_mut(&shard) {
                    *known = (known.0.min(map), known.1.min(users_at), known.2);
                }
            }
            JobResult::Unreachable(shard) => drop(self.unreachable.insert(shard)),
        }
    }

    /// Returns the shards to probe now: those that seem to be unreachable, and the next one in turn. The shard's own id
    /// stands for a check of its addresses.
    fn due_for_probe(
        &mut self,
        status: &ShardStatus,
        prepared: &[Attempt],
        now: Moment,
    ) -> BTreeSet<ShardId> {
        let is_other =
            |shard: &ShardId| *shard != status.id && status.map.shards.contains_key(shard);
        self.unreachable.retain(is_other);
        let mut due = self.unreachable.clone();
        if now < self.next_probe_at {
            return due;
        }
        self.next_probe_at = now + PROBE_INTERVAL;
        self.probes += 1;
        let is_old = |attempt: &&Attempt| {
            self.prepared.get(&attempt.id).is_some_and(|at| now >= *at + RESOLVE_AFTER)
        };
        due.extend(
            prepared.iter().filter(is_old).map(|attempt| attempt.deciding_shard).filter(is_other),
        );
        let others: Vec<_> = status.map.shards.keys().copied().filter(is_other).collect();
        due.extend(others.get(self.probes % others.len().max(1)));
        if self.probes == 1 {
            // The previous coordinator may have been stopping a cluster at the addresses of any of them.
            due.extend(others);
        }
        // Always include the first shard, which keeps our addresses and depends on us if it loses its data.
        due.insert(ShardId::FIRST);
        due
    }

    /// Returns the jobs to start.
    fn plan(&mut self, recovery_work: RecoveryWork, now: Moment) -> Vec<(JobId, Job)> {
        let RecoveryWork { status, must_claim, prepared, decisions, .. } = recovery_work;
        let map = &status.map;
        let probed = self.due_for_probe(&status, &prepared, now);
        let mut jobs = Vec::new();
        let mut begin = |id, job: &mut dyn FnMut() -> Job| {
            if self.running.insert(id) {
                jobs.push((id, job()));
            }
        };
        for shard in probed {
            let own = || Box::new(status.clone());
            match shard == status.id {
                true => begin(JobId::Relocate, &mut || Job::Relocate(own())),
                false => begin(JobId::Probe(shard), &mut || Job::Probe(shard, own())),
            }
        }
        // Compare with what the node has, because a report may take effect although it has timed out.
        if self.unreachable.iter().ne(&status.stalls.unreachable) {
            begin(JobId::ReportUnreachable, &mut || {
                Job::ReportUnreachable(self.unreachable.clone())
            });
        }
        let mut finished = BTreeSet::new();
        for mut decision in decisions {
            if self.finished.contains(&decision.attempt) {
                finished.insert(decision.attempt);
            } else {
                // Skip the participants that have left the map, because a shard can leave only when it has no prepared
                // transactions.
                decision.others.retain(|shard| map.shards.contains_key(shard));
                begin(JobId::Finish(decision.attempt), &mut || Job::Finish(decision.clone()));
            }
        }
        self.finished = finished;
        if !self.finished.is_empty() {
            begin(JobId::Forget, &mut || Job::Forget(self.finished.iter().copied().collect()));
        }
        self.prepared = prepared
            .iter()
            .map(|it| (it.id, self.prepared.get(&it.id).copied().unwrap_or(now)))
            .collect();
        for attempt in
            prepared.into_iter().filter(|it| now >= self.prepared[&it.id] + RESOLVE_AFTER)
        {
            begin(JobId::Resolve(attempt.id), &mut || {
                Job::Resolve(attempt, map.shards.contains_key(&attempt.deciding_shard))
            });
        }
        if status.order.is_some() || status.outgoing.is_some() {
            begin(JobId::Move, &mut || Job::Move(map.clone()));
        }
        if must_claim {
            let shard = status.id;
            let revision = status.revision;
            begin(JobId::Claim, &mut || {
                Job::Claim(ShardCommand::Claim { shard, revision, ranges: status.owned.clone() })
            });
        }
        for shard in
            map.shards.keys().filter(|shard| status.id == ShardId::FIRST && **shard != status.id)
        {
            let known = self.synced.get(shard);
            let users_after = known
                .map(|(_, users_at, _)| *users_at)
                .filter(|at| *at < status.users_at || at.0 == 0);
            let has_map = known.is_some_and(|(version, _, at)| {
                *version >= map.version && now < *at + SYNC_INTERVAL
            });
            if !has_map || users_after.is_some() {
                begin(JobId::Sync(*shard), &mut || Job::Sync(*shard, map.clone(), users_after));
            }
        }
        jobs
    }
}

async fn work(host: &impl Host, me: ShardId, job: Job) -> JobResult {
    let (name, outcome) = match job {
        Job::Finish(decision) => ("finish a transaction", finish(host, decision).await),
        Job::Resolve(attempt, has_deciding_shard) => {
            ("resolve a transaction", resolve(host, me, attempt, has_deciding_shard).await)
        }
        Job::Forget(attempts) => {
            let sent = host.send(me, ShardCommand::Forget { attempts }).await;
            ("clean up finished transactions", sent.map(|_| JobResult::Nothing))
        }
        Job::Move(map) => ("move a range", move_range(host, me, &map).await),
        Job::Claim(claim) => {
            let sent = host.send(ShardId::FIRST, claim).await;
            host.sleep(PAUSE).await;
            ("change the shard map", sent.map(|_| JobResult::Nothing))
        }
        Job::Sync(shard, map, users_after) => {
            ("copy the shard map", sync(host, shard, map, users_after).await)
        }
        Job::Probe(shard, own) => return probe(host, shard, &own).await,
        Job::Relocate(own) => {
            let sent = probe::report_site(host, me, &own).await;
            ("change the shard map", sent.map(|()| JobResult::Nothing))
        }
        Job::ReportUnreachable(shards) => {
            let sent = host.ask(RecoveryQuery::Unreachable(Vec::from_iter(shards))).await;
            ("report unreachable shards", sent.map(|_| JobResult::Nothing))
        }
    };
    match outcome {
        Ok(done) => done,
        Err(error) => {
            host.note_failure(name, &error);
            host.sleep(PAUSE).await;
            JobResult::Nothing
        }
    }
}

async fn probe(host: &impl Host, shard: ShardId, own: &ShardStatus) -> JobResult {
    let theirs = match host.probe(shard).await {
        Ok(theirs) => theirs,
        Err(error) => {
            host.note_failure("reach another shard", &error);
            return JobResult::Unreachable(shard);
        }
    };
    if let Err(error) = probe::reconcile(host, own, shard, theirs.as_ref()).await {
        host.note_failure("update the first shard", &error);
    }
    let theirs = theirs.unwrap_or_default();
    JobResult::Reached(shard, theirs.map.version, theirs.users_at)
}

async fn finish(
    host: &impl Host,
    Decision { attempt, others }: Decision,
) -> Result<JobResult, Error> {
    let sends = others
        .iter()
        .map(|shard| host.send(*shard, ShardCommand::Finish { attempt, commit: true }));
    for sent in join_all(sends).await {
        match sent {
            // A failure result also counts as finished, because the command was applied and left nothing prepared.
            Ok(_) | Err(Error::Failed(_)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(JobResult::Finished(attempt))
}

async fn resolve(
    host: &impl Host,
    me: ShardId,
    attempt: Attempt,
    has_deciding_shard: bool,
) -> Result<JobResult, Error> {
    // If the deciding shard has left the map, the transaction never committed, because a shard can leave only when it
    // has no commit records.
    let commit = has_deciding_shard
        && match host.send(attempt.deciding_shard, ShardCommand::Resolve { attempt }).await? {
            Answer::Shard(ShardAnswer::Resolved { commit }) => commit,
            _ => return Err(mismatch()),
        };
    host.send(me, ShardCommand::Finish { attempt: attempt.id, commit }).await?;
    Ok(JobResult::Nothing)
}

async fn sync(
    host: &impl Host,
    you: ShardId,
    map: ShardMap,
    users_after: Option<Revision>,
) -> Result<JobResult, Error> {
    let users = match users_after {
        None => None,
        Some(after) => {
            match host
                .ask(RecoveryQuery::Users { after: Some(after).filter(|it| it.0 > 0) })
                .await?
            {
                RecoveryReply::Users(users) => Some(users),
                _ => return Err(mismatch()),
            }
        }
    };
    match host.send(you, ShardCommand::Sync { you, map, users }).await? {
        Answer::Shard(ShardAnswer::Synced { map, users_at }) => {
            Ok(JobResult::Synced(you, map, users_at))
        }
        _ => Err(mismatch()),
    }
}

/// Moves one slice after another, until nothing is left or a step fails.
async fn move_range(host: &impl Host, me: ShardId, map: &ShardMap) -> Result<JobResult, Error> {
    loop {
        let RecoveryReply::Next(next) = host.ask(RecoveryQuery::Plan).await? else {
            return Err(mismatch());
        };
        let cancel =
            |number, why: String| ShardCommand::Cancel { number: Some(number), why: Some(why) };
        let own = match next {
            NextStep::Nothing => return Ok(JobResult::Nothing),
            NextStep::Impossible(number, why) => cancel(number, why.to_string()),
            NextStep::Give(plan) if map.has_removed(plan.to) => {
                cancel(plan.number, ShardError::NoShard(plan.to).to_string())
            }
            NextStep::Give(plan) => {
                match host.send(plan.to, ShardCommand::Reserve(plan.clone())).await {
                    Ok(_) => {
                        give(host, plan).await?;
                        continue;
                    }
                    Err(error) if is_permanent(&error) => {
                        cancel(plan.number, format!("{} refused the keys: {error}", plan.to))
                    }
                    Err(error) => return Err(error),
                }
            }
            NextStep::Deliver(slice) => {
                let to = slice.to;
                let number = slice.number;
                let is_empty = slice.range.is_empty();
                if !map.has_removed(to) {
                    match host.send(to, ShardCommand::Take(slice)).await {
                        Err(Error::Failed(_)) if is_empty => {}
                        sent => drop(sent?),
                    }
                }
                ShardCommand::Drop { number }
            }
        };
        host.send(me, own).await?;
    }
}

/// Returns whether a target's refusal of a slice is permanent, and needs an operator.
fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Refused(Refused::Full { .. } | Refused::Denied(_)) => true,
        Error::Refused(refused) => refused.is_permanent(),
        Error::Failed(CommandError::Limit(_)) => true,
        Error::Failed(CommandError::Shard(why)) => {
            !matches!(**why, ShardError::Outdated | ShardError::NotSharded)
        }
        _ => false,
    }
}

/// Sends `Give`, and retries while keys in the range are locked. During the retries, the shard prepares no new
/// transactions in that range.
async fn give(host: &impl Host, plan: Plan) -> Result<(), Error> {
    for round in 0..GIVE_TRIES {
        match host.send(plan.from, ShardCommand::Give(plan.clone())).await {
            Err(Error::Failed(CommandError::Locked)) => {
                host.sleep(GIVE_AGAIN_AFTER.times(1 << round).min(GIVE_WAIT_MAX)).await;
            }
            // Return and let the caller plan the move again. The new plan either succeeds, or reports why the move is
            // impossible.
            Err(Error::Failed(_)) => {
                host.sleep(GIVE_AGAIN_AFTER).await;
                return Ok(());
            }
            sent => return sent.map(drop),
        }
    }
    Err(Error::Failed(CommandError::Locked))
}
