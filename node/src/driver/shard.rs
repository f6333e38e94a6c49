//! The work of a shard's coordinator outside the log: it screens changes, answers the shard recovery task, and pauses
//! writes for readers of several shards.
//!
//! The rest of the driver calls this module only as [`hooks`](super::hooks) describes.

use quorate_protocol::access::{Author, Permissions, Principal, Via};
use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::finding::{Finding, kinds};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::{Change, KvResponse, Refused};
use quorate_protocol::rpc::shard_recovery::{Claim, RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{Action, LOCK_HOLDERS_OF_RANGE_MAX, Store};

use super::lock_turns::LockTurns;
use super::{CallId, Driver, Output, QueuedEvent, Response};
use crate::reader::other_shard;

/// The maximum time that the shard recovery task's call waits for a change. The task notices old prepared transactions
/// only when the call returns.
const RECOVERY_POLL_WAIT: Millis = Millis(250);

/// The approximate size of a slice, as a multiple of [`part_bytes`](super::InitialState::part_bytes).
const PARTS_OF_SLICE: u64 = 4;

/// The longest pause that a client can ask for.
const PAUSE_MAX: Millis = Millis(200);

/// The longest pause that a machine can ask for. A machine derives it from the round-trip time between the shards.
const MACHINE_PAUSE_MAX: Millis = Millis(2_000);

/// The time for which a cluster refuses requests after it was told that it has displaced a shard. Only the time in which
/// it is available counts, because only then can the caller recognize it.
const DISPLACED_FOR: Millis = Millis(10_000);

/// After a pause, writes run for this multiple of the pause's duration before the next pause can start.
const RUN_FACTOR: u64 = 9;

#[derive(Debug, Default)]
pub(super) struct ShardWaits {
    /// The shard recovery task's waiting call, the version that the task has seen, and the call's arrival time.
    recovery_call: Option<(CallId, u64, Moment)>,
    /// The start and end of the current pause.
    pause: Option<(Moment, Moment)>,
    next_pause_at: Moment,
    /// The shards that the recovery task cannot reach.
    unreachable: Vec<ShardId>,
    pub(super) lock_turns: LockTurns,
    displacement: Option<Displacement>,
}

#[derive(Debug)]
struct Displacement {
    claim: Claim,
    until: Moment,
    /// Whether the other cluster has called since this node started, or last lost contact with its coordinator.
    is_confirmed: bool,
}

impl Driver {
    /// Checks whether a change may be ordered now. These checks are not part of the state machine, because they depend
    /// on the registry, the network and the time.
    pub(super) fn admit_in_shard(
        &mut self,
        author: &Author,
        change: &Change,
    ) -> Result<(), Refused> {
        let command = if let Command::Shard(it) = &change.command { Some(&**it) } else { None };
        let Some((store, coordinator)) = self.store.as_ref().zip(self.coordinator.as_ref()) else {
            return Ok(());
        };
        let makes_shard = matches!(command, Some(ShardCommand::Sync { .. }));
        if let Some(refused) = other_shard(Some(store), change.shard.filter(|_| !makes_shard)) {
            return Err(refused);
        }
        if let Some(refused) = self.displaced().filter(|_| !makes_shard) {
            return Err(refused);
        }
        let Some(id) = store.shard_id() else { return Ok(()) };
        let user = author.who.account();
        let waits = &mut self.shard;
        let must_take_turn =
            user.as_ref().is_some_and(|it| waits.lock_turns.must_wait(self.now, it));
        match command {
            // No range may change hands before the registry knows that this cluster is a shard. If the state were then
            // lost, the cluster would restart as the owner of all keys.
            Some(
                ShardCommand::Reserve(_) | ShardCommand::Give(_) | ShardCommand::Resume { .. },
            ) if store.shard_identity().is_some() && coordinator.settings().shard.is_none() => {
                return Err(Refused::NotServing);
            }
            // The transaction's locks could not be released until the link is back.
            Some(ShardCommand::Prepare { attempt, .. })
                if waits.unreachable.contains(&attempt.deciding_shard) =>
            {
                return Err(Refused::NoLink { from: id, to: attempt.deciding_shard });
            }
            // Refuse instead of waiting. The transaction may already hold locks in other shards, and a reader that has
            // paused those shards too is waiting for them.
            Some(ShardCommand::Prepare { .. }) if waits.pause.is_some() || must_take_turn => {
                return Err(Refused::PrepareLater);
            }
            _ => {}
        }
        let Some(txn) = change.command.txn().filter(|txn| !txn.is_read()) else { return Ok(()) };
        let holders = store.lock_holders(txn).take(LOCK_HOLDERS_OF_RANGE_MAX);
        let owners =
            holders.filter_map(|attempt| Some((attempt, store.owner_of_attempt(attempt)?)));
        let others: Vec<_> = owners.filter(|(_, owner)| Some(*owner) != user.as_ref()).collect();
        if !others.is_empty() && store.authorize_command(author, &change.command).is_ok() {
            for (attempt, owner) in others {
                let age = self.waiting.prepared.age(self.now, attempt);
                waits.lock_turns.note_blocked(self.now, owner, age);
            }
        }
        Ok(())
    }

    /// Returns the finding of a cluster that serves no keys, because another one owns them.
    #[must_use]
    pub fn displacement(&self) -> Option<Finding> {
        let Claim { shard, from, is_on_shards } = &self.shard.displacement.as_ref()?.claim;
        if !is_on_shards && self.store.as_ref().and_then(Store::shard_id).is_some() {
            return None;
        }
        Some(kinds::SHARD_DISPLACED.found(format!(
            "this cluster serves no keys, because another sharded cluster, at {from:.255}, claims some of its addresses as \
             the addresses of {shard}"
        )))
    }

    /// Returns the refusal for all requests during a [`displacement`](Self::displacement).
    pub(super) fn displaced(&self) -> Option<Refused> {
        let why = format!("{}; see docs/runbooks/shard-lost.md", self.displacement()?.what);
        // The rest of the cluster may be serving again, so the client should try there.
        let is_confirmed = self.shard.displacement.as_ref()?.is_confirmed;
        Some(if is_confirmed { Refused::Invalid { why } } else { Refused::NotServing })
    }

    /// Continues the displacement that an [`Output::Displaced`] has saved before a restart.
    pub fn resume_displacement(&mut self, claim: Option<Claim>) {
        let until = self.now + DISPLACED_FOR;
        self.shard.displacement =
            claim.map(|claim| Displacement { claim, until, is_confirmed: false });
    }

    fn displace(&mut self, claim: Claim) {
        match self.shard.displacement.as_ref().map(|it| it.claim.is_on_shards) {
            // A shard that is starting looks like no shard.
            Some(true) if !claim.is_on_shards => return,
            Some(known) if known == claim.is_on_shards => {}
            _ => self.out.push(Output::Displaced(Some(claim.clone()))),
        }
        let until = self.now + DISPLACED_FOR;
        self.shard.displacement = Some(Displacement { claim, until, is_confirmed: true });
    }

    /// Ends the displacement if the calls have stopped.
    pub(super) fn end_displacement(&mut self) {
        let is_behind = self.is_behind();
        let Some(displacement) = &mut self.shard.displacement else { return };
        if is_behind {
            displacement.until = self.now + DISPLACED_FOR;
            displacement.is_confirmed = false;
        } else if self.now >= displacement.until {
            self.shard.displacement = None;
            self.out.push(Output::Displaced(None));
        }
    }

    /// Returns the status of the shard. The coordinator adds what only it knows.
    pub(super) fn shard_status(
        &mut self,
        who: &Principal,
    ) -> Result<Option<Box<ShardStatus>>, Refused> {
        let mut status = self.reader().shard(who)?;
        if let Some((status, (_, store))) = status.as_mut().zip(self.serving(who).ok()) {
            status.stalls.unreachable.clone_from(&self.shard.unreachable);
            if store.authorize(who, Action::Administer).is_ok() {
                status.stalls.blocking_users = self.shard.lock_turns.blocking_users();
            }
        }
        Ok(status)
    }

    /// Returns the number of waiting calls from the shard recovery task.
    pub(super) fn waiting_recovery_calls(&self) -> usize {
        usize::from(self.shard.recovery_call.is_some())
    }

    pub(super) fn on_recovery_query(
        &mut self,
        call: CallId,
        who: &Principal,
        query: RecoveryQuery,
    ) {
        if let RecoveryQuery::Displaced(claim) = query {
            if *who == Principal::Machine {
                self.displace(claim);
            }
            return self.answer_recovery_task(call, Ok(RecoveryReply::Done));
        }
        let is_from_operator = |store: &Store| {
            let saves_keys = matches!(query, RecoveryQuery::Held(_) | RecoveryQuery::Plan);
            saves_keys && store.permissions(who) == Ok(Permissions::All)
        };
        let store = match self.serving(who) {
            Ok((_, store)) if *who == Principal::Machine || is_from_operator(store) => store,
            Ok(_) => {
                return self.answer_recovery_task(
                    call,
                    Err(Refused::Invalid { why: "only machines may send this request".to_owned() }),
                );
            }
            Err(refused) => return self.answer_recovery_task(call, Err(refused)),
        };
        let reply = match query {
            RecoveryQuery::Plan => {
                RecoveryReply::Next(store.next_step(self.part_bytes as u64 * PARTS_OF_SLICE))
            }
            RecoveryQuery::Users { after } => RecoveryReply::Users(store.copy_users(after)),
            RecoveryQuery::Held(range) => match store.held_keys(range) {
                Ok(page) => RecoveryReply::Held(page),
                Err(error) => {
                    let why = error.to_string();
                    return self.answer_recovery_task(call, Err(Refused::Invalid { why }));
                }
            },
            RecoveryQuery::Displaced(_) => unreachable!("it was answered above"),
            RecoveryQuery::Unreachable(shards) => {
                self.shard.unreachable = shards;
                return self.answer_recovery_task(call, Ok(RecoveryReply::Done));
            }
            RecoveryQuery::Work { seen } => {
                if let Some((earlier, ..)) =
                    self.shard.recovery_call.replace((call, seen, self.now))
                {
                    self.answer_recovery_task(earlier, Err(Refused::Busy));
                }
                return self.wake_recovery_task();
            }
        };
        let reply = if store.is_damaged() { Err(Refused::Damaged) } else { Ok(reply) };
        self.answer_recovery_task(call, reply);
    }

    fn answer_recovery_task(&mut self, call: CallId, reply: Result<RecoveryReply, Refused>) {
        self.answer(call, Response::Kv(KvResponse::ShardRecovery(reply)));
    }

    pub(super) fn wake_recovery_task(&mut self) {
        let version = self.store.as_ref().map(Store::recovery_work_version);
        let is_due = |(_, seen, at): &mut (_, u64, Moment)| {
            version != Some(*seen) || self.now >= *at + RECOVERY_POLL_WAIT
        };
        if let Some((call, ..)) = self.shard.recovery_call.take_if(is_due) {
            let work =
                self.store.as_ref().and_then(Store::recovery_work).ok_or(Refused::NotServing);
            let reply = work.map(|mut work| {
                work.status.stalls.unreachable.clone_from(&self.shard.unreachable);
                RecoveryReply::Work(Box::new(work))
            });
            self.answer_recovery_task(call, reply);
        }
    }

    pub(super) fn pause_writes(&mut self, author: &Author, time: Millis) -> Result<bool, Refused> {
        let is_shard = self.serving(&author.who)?.1.shard_id().is_some();
        let is_machine = author.who == Principal::Machine || author.via == Via::Gateway;
        let time = time.min(if is_machine { MACHINE_PAUSE_MAX } else { PAUSE_MAX });
        match &mut self.shard.pause {
            Some((_, until)) if time.0 == 0 => *until = self.now,
            None if is_shard && time.0 > 0 && self.now >= self.shard.next_pause_at => {
                self.shard.pause = Some((self.now, self.now + time));
                self.write_gate.close(waits_during_pause);
            }
            _ => {}
        }
        self.end_pause();
        Ok(self.shard.pause.is_some())
    }

    /// Ends the pause if its time is up.
    pub(super) fn end_pause(&mut self) {
        if let Some((began, _)) = self.shard.pause.take_if(|(_, until)| self.now >= *until) {
            self.shard.next_pause_at = self.now + self.now.since(began).times(RUN_FACTOR);
            self.work.extend(self.write_gate.open().into_iter().map(QueuedEvent::Coordinator));
        }
    }
}

/// Returns whether a command is held back during a write pause. Commands that finish a cross-shard transaction are
/// never held back, because the readers are waiting for that transaction to release its locks.
fn waits_during_pause(command: &Command) -> bool {
    match command {
        Command::Shard(command) => matches!(**command, ShardCommand::Give(_)),
        command => command.txn().is_some(),
    }
}
