//! Ordering: requests become entries, entries become batches, and the result of an entry in our own
//! state becomes the answer.
//!
//! Nothing is evaluated here. Every node checks conditions and detects retries when it applies an entry.

use std::collections::VecDeque;

use bytes::BytesMut;
use quorate_protocol::command::{Barrier, Command, Footprint, Range, Txn};
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::LeaseId;
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvResponse, Refused};
use quorate_protocol::settings::Patterns;
use quorate_protocol::time::Moment;

use super::Step;
use super::effect::Effect;
use super::event::CallId;
use super::recent::{BATCH_BYTES_MAX, Batch};

/// How many changes may wait to be ordered. More are refused as busy.
pub const CHANGES_WAITING_MAX: usize = 1 << 16;
/// How many bytes of keys and values may wait to be ordered. More are refused as busy.
pub const CHANGES_WAITING_BYTES_MAX: usize = 256 << 20;
/// How many entries one batch holds; the rest waits for the next.
pub const BATCH_ENTRIES_MAX: usize = 4_096;
/// How many bytes the keys and values of one transaction may have together.
pub const TXN_BYTES_MAX: usize = 16 << 20;

/// About how many bytes an entry takes in a batch, besides its keys and values.
const FRAME_BYTES_ABOUT: usize = 80;

/// A change that waits to be ordered.
#[derive(Clone, Debug)]
struct Waiting {
    call: CallId,
    change: Change,
    bytes: usize,
    deadline: Moment,
}

/// An entry from its ordering until our own state has applied it.
#[derive(Clone, Debug)]
struct Ordered {
    entry_id: EntryId,
    /// The waiting caller.
    call: Option<CallId>,
    /// The lease that it grants or ends.
    lease: Option<LeaseId>,
}

/// The requests that wait to be ordered, and the ordered ones that wait for their answer.
#[derive(Clone, Debug, Default)]
pub(super) struct Orderer {
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    /// The coordinator's own commands. They are ordered before the waiting changes.
    pub(super) own: VecDeque<Command>,
    /// Not yet applied here, in order. A prefix of it is committed.
    ordered: VecDeque<Ordered>,
}

impl Orderer {
    /// Queues a change.
    pub(super) fn enqueue(
        &mut self,
        call: CallId,
        change: Change,
        deadline: Moment,
        effects: &mut Vec<Effect>,
    ) {
        let bytes = if let Command::Txn(txn) = &change.command { txn.bytes() } else { 0 };
        let all_bytes = self.waiting_bytes + bytes;
        if self.waiting.len() >= CHANGES_WAITING_MAX || all_bytes > CHANGES_WAITING_BYTES_MAX {
            return effects.push(refuse(call, Refused::Busy));
        }
        self.waiting_bytes = all_bytes;
        self.waiting.push_back(Waiting { call, change, bytes, deadline });
    }

    /// Whether anything waits to be ordered.
    pub(super) fn has_work(&self) -> bool {
        !self.waiting.is_empty() || !self.own.is_empty()
    }

    /// Whether at least as many requests wait as are ordered and not committed. True if none are.
    pub(super) fn has_as_many_as_in_flight(&self, committed: EntryId) -> bool {
        let done = self.ordered.partition_point(|ordered| ordered.entry_id <= committed);
        self.waiting.len() + self.own.len() >= self.ordered.len() - done
    }

    /// Orders the barrier that opens an epoch.
    pub(super) fn barrier(&mut self, entry_id: EntryId, barrier: Barrier) -> Batch {
        let mut bytes = BytesMut::new();
        let command = Command::Barrier(Box::new(barrier));
        self.add(&mut bytes, &Entry { id: entry_id, token: None, command }, None);
        Batch { bytes: bytes.freeze(), last: entry_id }
    }

    /// Orders what waits, behind `tail`, as much as one batch holds. Refuses invalid requests, and
    /// writes if the state is `full`.
    pub(super) fn order(
        &mut self,
        step: &mut Step<'_>,
        tail: EntryId,
        patterns: &Patterns,
        full: Option<(u64, u64)>,
    ) -> Batch {
        // Growing the buffer would copy all of it.
        let frames_bytes = self.waiting.len().saturating_mul(FRAME_BYTES_ABOUT);
        let bytes_about = self.waiting_bytes.saturating_add(frames_bytes);
        let mut batch = BytesMut::with_capacity(bytes_about.min(BATCH_BYTES_MAX));
        let mut entry_id = tail;
        let is_full = |batch: &BytesMut, last: EntryId| {
            let entries = last.index.0 - tail.index.0;
            entries >= BATCH_ENTRIES_MAX as u64 || batch.len() >= BATCH_BYTES_MAX
        };
        while !is_full(&batch, entry_id)
            && let Some(command) = self.own.pop_front()
        {
            entry_id.index = entry_id.index.next();
            self.add(&mut batch, &Entry { id: entry_id, token: None, command }, None);
        }
        while !is_full(&batch, entry_id)
            && let Some(waiting) = self.waiting.pop_front()
        {
            self.waiting_bytes -= waiting.bytes;
            let Waiting { call, change: Change { token, command }, bytes, deadline } = waiting;
            let refused = if step.now >= deadline {
                Some(Refused::NotServing)
            } else {
                check(&command, bytes, patterns, full).err()
            };
            if let Some(refused) = refused {
                step.effects.push(refuse(call, refused));
                continue;
            }
            entry_id.index = entry_id.index.next();
            self.add(&mut batch, &Entry { id: entry_id, token: Some(token), command }, Some(call));
        }
        Batch { bytes: batch.freeze(), last: entry_id }
    }

    fn add(&mut self, batch: &mut BytesMut, entry: &Entry, call: Option<CallId>) {
        let lease = match entry.command {
            Command::Grant { lease, .. } | Command::Revoke { lease, .. } => Some(lease),
            _ => None,
        };
        self.ordered.push_back(Ordered { entry_id: entry.id, call, lease });
        entry.encode(batch);
    }

    /// Our own state has applied everything up to `through`: answers the callers that waited for
    /// it. Returns the leases that may have begun or ended.
    pub(super) fn applied(
        &mut self,
        through: EntryId,
        replies: Vec<(EntryId, ChangeReply)>,
        effects: &mut Vec<Effect>,
    ) -> Vec<LeaseId> {
        let mut replies = replies.into_iter().peekable();
        let mut leases = Vec::new();
        while let Some(ordered) = self.ordered.pop_front_if(|first| first.entry_id <= through) {
            leases.extend(ordered.lease);
            let Some(call) = ordered.call else { continue };
            while replies.next_if(|(entry_id, _)| *entry_id < ordered.entry_id).is_some() {}
            let reply = replies.next_if(|(entry_id, _)| *entry_id == ordered.entry_id);
            // If it is missing, our state was copied from another node, without the results.
            let reply = reply.map_or(ChangeReply::Unknown, |(_, reply)| reply);
            effects.push(Effect::Reply { call, reply: KvResponse::Change(reply) });
        }
        leases
    }

    /// Answers everything that was ordered with `Unknown`: the next coordinator may still commit it.
    pub(super) fn abandon_ordered(&mut self, effects: &mut Vec<Effect>) {
        let calls = self.ordered.drain(..).filter_map(|ordered| ordered.call);
        let unknown = || KvResponse::Change(ChangeReply::Unknown);
        effects.extend(calls.map(|call| Effect::Reply { call, reply: unknown() }));
        self.own.clear();
    }

    /// Refuses everything that waits.
    pub(super) fn refuse_waiting(&mut self, refused: &Refused, effects: &mut Vec<Effect>) {
        self.waiting_bytes = 0;
        effects.extend(self.waiting.drain(..).map(|it| refuse(it.call, refused.clone())));
    }

    /// Refuses what has waited past its deadline.
    pub(super) fn expire(&mut self, step: &mut Step<'_>) {
        self.waiting.retain(|waiting| {
            let keep = step.now < waiting.deadline;
            if !keep {
                self.waiting_bytes -= waiting.bytes;
                step.effects.push(refuse(waiting.call, Refused::NotServing));
            }
            keep
        });
    }

    /// The first entry that was ordered and is not applied yet.
    pub(super) fn first_unapplied(&self) -> Option<EntryId> {
        self.ordered.front().map(|first| first.entry_id)
    }

    /// Whether everything that was ordered is committed.
    pub(super) fn is_all_committed(&self, committed: EntryId) -> bool {
        self.ordered.back().is_none_or(|last| last.entry_id <= committed)
    }
}

/// Checks a client's command before it is ordered.
fn check(
    command: &Command,
    bytes: usize,
    patterns: &Patterns,
    full: Option<(u64, u64)>,
) -> Result<(), Refused> {
    let txn = match command {
        Command::Txn(txn) => txn,
        Command::Barrier(_) => return Err(invalid("only a coordinator opens an epoch")),
        Command::Grant { .. } | Command::Revoke { .. } | Command::Compact { .. } => return Ok(()),
    };
    check_txn(txn, patterns)?;
    if bytes > TXN_BYTES_MAX {
        let max = TXN_BYTES_MAX >> 20;
        return Err(invalid(format!("the transaction writes more than {max} MiB; split it")));
    }
    match full {
        Some((bytes, max)) if txn.grows() => {
            Err(Refused::Full { bytes: bytes >> 20, max: max >> 20 })
        }
        _ => Ok(()),
    }
}

/// Checks the size of a transaction, its keys and its values. Patterns apply only to writes: a key
/// stored under an older pattern can still be read and deleted.
pub(super) fn check_txn(txn: &Txn, patterns: &Patterns) -> Result<(), Refused> {
    if let Some(why) = txn.excess() {
        return Err(invalid(why));
    }
    txn.footprints().try_for_each(|footprint| check_operation(&footprint, patterns))
}

fn check_operation(footprint: &Footprint<'_>, patterns: &Patterns) -> Result<(), Refused> {
    if let Range::Key(key) = &*footprint.range {
        let checked =
            if footprint.grows { patterns.check_key(key) } else { patterns.check_key_size(key) };
        checked.map_err(|why| invalid(format!("invalid key: {why}")))?;
    }
    if let Some(value) = footprint.value {
        patterns.check_value(value).map_err(|why| invalid(format!("invalid value: {why}")))?;
    }
    Ok(())
}

fn invalid(why: impl Into<String>) -> Refused {
    Refused::Invalid { why: why.into() }
}

pub(super) fn refuse(call: CallId, refused: Refused) -> Effect {
    Effect::Reply { call, reply: KvResponse::Change(ChangeReply::Refused(refused)) }
}
