//! The work of a shard's coordinator outside the log: it answers the shard recovery task, and pauses writes for readers
//! of several shards.
//!
//! The rest of the driver calls this module only as [`hooks`](super::hooks) describes.

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, ShardCommand};
use quorate_protocol::rpc::kv::{KvResponse, Refused};
use quorate_protocol::rpc::shard_recovery::{StewardQuery, StewardReply};
use quorate_protocol::time::{Millis, Moment};
use quorate_store::Store;

use super::{CallId, Driver, QueuedEvent, Response};

/// The maximum time that the shard recovery task's call waits for a change. The task notices old prepared transactions
/// only when the call returns.
const RECOVERY_POLL_WAIT: Millis = Millis(250);

/// The approximate size of a slice, as a multiple of [`part_bytes`](super::InitialState::part_bytes).
const PARTS_OF_SLICE: u64 = 4;

const PAUSE_MAX: Millis = Millis(200);

/// After a pause, writes run for this multiple of the pause's duration before the next pause can start.
const RUN_FACTOR: u64 = 9;

#[derive(Debug, Default)]
pub(super) struct ShardWaits {
    /// The shard recovery task's waiting call, the version that the task has seen, and the call's arrival time.
    recovery_call: Option<(CallId, u64, Moment)>,
    /// The start and end of the current pause.
    pause: Option<(Moment, Moment)>,
    next_pause_at: Moment,
}

impl Driver {
    /// Returns the number of waiting calls from the shard recovery task.
    pub(super) fn waiting_recovery_calls(&self) -> usize {
        usize::from(self.shard.recovery_call.is_some())
    }

    pub(super) fn on_recovery_query(&mut self, call: CallId, who: &Principal, query: StewardQuery) {
        let store = match self.serving(who) {
            Ok((_, store)) if *who == Principal::Machine => store,
            Ok(_) => {
                return self.answer_recovery_task(
                    call,
                    Err(Refused::Invalid { why: "only machines may send this request".to_owned() }),
                );
            }
            Err(refused) => return self.answer_recovery_task(call, Err(refused)),
        };
        let reply = match query {
            StewardQuery::Plan => {
                StewardReply::Next(store.next_step(self.part_bytes as u64 * PARTS_OF_SLICE))
            }
            StewardQuery::Users { after } => StewardReply::Users(store.copy_users(after)),
            StewardQuery::Chores { seen } => {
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

    fn answer_recovery_task(&mut self, call: CallId, reply: Result<StewardReply, Refused>) {
        self.answer(call, Response::Kv(KvResponse::Steward(reply)));
    }

    pub(super) fn wake_recovery_task(&mut self) {
        let version = self.store.as_ref().map(Store::recovery_work_version);
        let is_due = |(_, seen, at): &mut (_, u64, Moment)| {
            version != Some(*seen) || self.now >= *at + RECOVERY_POLL_WAIT
        };
        if let Some((call, ..)) = self.shard.recovery_call.take_if(is_due) {
            let work =
                self.store.as_ref().and_then(Store::recovery_work).ok_or(Refused::NotServing);
            self.answer_recovery_task(call, work.map(|work| StewardReply::Chores(Box::new(work))));
        }
    }

    pub(super) fn pause_writes(&mut self, who: &Principal, time: Millis) -> Result<bool, Refused> {
        let is_shard = self.serving(who)?.1.shard_id().is_some();
        match &mut self.shard.pause {
            Some((_, until)) if time.0 == 0 => *until = self.now,
            None if is_shard && time.0 > 0 && self.now >= self.shard.next_pause_at => {
                self.shard.pause = Some((self.now, self.now + time.min(PAUSE_MAX)));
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
        Command::Shard(command) => {
            matches!(**command, ShardCommand::Prepare { .. } | ShardCommand::Give(_))
        }
        command => command.txn().is_some(),
    }
}
