//! Ordering: turns requests into entries and entries into batches. The response to a request is the result of applying
//! its entry to the local state.
//!
//! Nothing is evaluated here. Every node checks conditions and detects retries when it applies an entry.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use quorate_protocol::access::{Author, Principal};
use quorate_protocol::command::{
    COMMAND_BYTES_MAX, Command, CursorName, Footprint, Range, ShardCommand, Txn,
};
use quorate_protocol::entry::{Entry, FRAME_BODY_BYTES_MAX};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::LeaseId;
use quorate_protocol::rpc::kv::{Change, ChangeReply, KvResponse, Refused};
use quorate_protocol::settings::Patterns;
use quorate_protocol::time::{Moment, Timestamp};
use quorate_store::{Shares, Store};

use super::StepContext;
use super::effect::Effect;
use super::event::{CallId, EntryApplied, OwnReplica};
use super::observer_mark;
use super::queue::{Claim, OrderedWork, Queue, QueuedChange};
use super::recent::{BATCH_BYTES_MAX, Batch};

/// One user's leases may use at most the state's size limit divided by this number.
const LEASE_SHARE: u64 = 32;
/// The maximum number of entries in a batch. Further requests wait for the next batch.
pub const BATCH_ENTRIES_MAX: usize = 4_096;

/// The approximate size of an entry in a batch, excluding its keys and values.
const FRAME_BYTES_ABOUT: usize = 80;
/// The unused capacity that is not worth a copy of a small batch.
const SPARE_BYTES_MAX: usize = 512;

/// An entry that has been ordered but not yet applied to the local state.
#[derive(Clone, Debug)]
struct Ordered {
    entry_id: EntryId,
    /// The cost that the entry counts against its user, and the waiting caller. A lease expiry has no caller.
    claim: Option<(Claim, Option<CallId>)>,
    /// The leases that the entry grants, revokes or moves.
    leases: Vec<LeaseId>,
}

/// The requests that are waiting to be ordered, and the ordered requests that are waiting for their result.
#[derive(Clone, Debug, Default)]
pub(super) struct Orderer {
    waiting: Queue,
    /// The coordinator's own commands. They are ordered before the waiting changes, and fill up to half of each batch.
    pub(super) own: VecDeque<Command>,
    /// The entries that are not yet applied locally, in log order. A prefix of them is committed.
    ordered: VecDeque<Ordered>,
}

impl Orderer {
    /// Queues a change.
    pub(super) fn enqueue(
        &mut self,
        call: CallId,
        (author, mut change): (Author, Change),
        deadline: Moment,
        effects: &mut Vec<Effect>,
    ) {
        observer_mark::set(&author, &mut change.command);
        let bytes = change.command.bytes();
        if !self.waiting.push(QueuedChange { call, author, change, bytes, deadline }) {
            effects.push(refuse(call, Refused::Busy));
        }
    }

    /// Queues the command that revokes an expired lease. If the lease has an owner, the command takes turns with the
    /// work of other users.
    pub(super) fn expire_lease(&mut self, lease: LeaseId, revoke: Command, store: Option<&Store>) {
        let owner = store.and_then(|store| store.lease(lease)?.owner.clone());
        match owner.zip(store) {
            Some((owner, store)) => {
                let estimate = store.estimate(&revoke);
                self.waiting.push_expiry(owner, revoke, estimate);
            }
            None => self.own.push_back(revoke),
        }
    }

    /// Whether anything waits to be ordered.
    pub(super) fn has_work(&self) -> bool {
        self.waiting.len() > 0 || !self.own.is_empty()
    }

    /// Returns whether the number of waiting requests is at least the number of uncommitted entries. Always true if all
    /// entries are committed.
    pub(super) fn has_as_many_as_in_flight(&self, committed: EntryId) -> bool {
        let done = self.ordered.partition_point(|ordered| ordered.entry_id <= committed);
        self.waiting.len() + self.own.len() >= self.ordered.len() - done
    }

    /// Orders the given coordinator commands after `tail`, without any waiting requests.
    pub(super) fn of_own(
        &mut self,
        tail: EntryId,
        time: Timestamp,
        commands: Vec<Command>,
    ) -> Batch {
        let mut bytes = BytesMut::new();
        let mut id = tail;
        for command in commands {
            id.index = id.index.next();
            self.add(&mut bytes, &Entry { time, ..Entry::of(id, command) }, None);
        }
        Batch { bytes: bytes.freeze(), last: id }
    }

    /// Orders up to one batch of waiting requests after `tail`. Refuses requests that fail [`check`].
    pub(super) fn order(
        &mut self,
        step: &mut StepContext<'_>,
        tail: EntryId,
        patterns: &Patterns,
        shares: &mut Shares,
    ) -> Batch {
        let now = step.now;
        let replica = step.replica;
        let time = step.replica.time;
        let mut batch = BytesMut::new();
        let mut id = tail;
        let count = |last: EntryId| (last.index.0 - tail.index.0) as usize;
        while count(id) < BATCH_ENTRIES_MAX / 2
            && let Some(command) = self.own.pop_front()
        {
            id.index = id.index.next();
            self.add(&mut batch, &Entry { time, ..Entry::of(id, command) }, None);
        }
        let mut admit = |waiting: &QueuedChange| {
            let checked = check(waiting, now, replica, patterns);
            checked.map_err(|refused| step.effects.push(refuse(waiting.call, refused))).ok()
        };
        while count(id) < BATCH_ENTRIES_MAX
            && batch.len() < BATCH_BYTES_MAX
            && let Some((work, claim)) = self.waiting.pop(shares, now, &mut admit)
        {
            id.index = id.index.next();
            let waiting = match work {
                OrderedWork::Change(waiting) => waiting,
                OrderedWork::Expiry(revoke) => {
                    let entry = Entry { time, ..Entry::of(id, revoke) };
                    self.add(&mut batch, &entry, Some((claim, None)));
                    continue;
                }
            };
            let QueuedChange { call, author, change: Change { token, command, .. }, bytes, .. } =
                waiting;
            if batch.capacity() == 0 {
                // Reserve the space at once, because growing the buffer would copy it.
                let all =
                    bytes + self.waiting.bytes() + (1 + self.waiting.len()) * FRAME_BYTES_ABOUT;
                batch.reserve(all.min(BATCH_BYTES_MAX));
            }
            let entry = Entry { id, time, author, token: Some(token), command };
            self.add(&mut batch, &entry, Some((claim, Some(call))));
        }
        // The estimate is far too high for many small operations, and the cache of recent batches counts only their length.
        let is_oversized = batch.capacity() > 2 * batch.len() + SPARE_BYTES_MAX;
        let bytes = if is_oversized { Bytes::copy_from_slice(&batch) } else { batch.freeze() };
        Batch { bytes, last: id }
    }

    fn add(&mut self, batch: &mut BytesMut, entry: &Entry, claim: Option<(Claim, Option<CallId>)>) {
        let leases = match &entry.command {
            Command::Grant { lease, .. } | Command::Revoke { lease, .. } => vec![*lease],
            Command::Shard(command) => match &**command {
                ShardCommand::Give(plan) => plan.leases.clone(),
                ShardCommand::Take(slice) => slice.leases.iter().map(|lease| lease.id).collect(),
                _ => Vec::new(),
            },
            _ => Vec::new(),
        };
        let is_next =
            self.ordered.back().is_none_or(|last| entry.id.index.follows(last.entry_id.index));
        assert!(is_next, "the entries that wait for their results have no gap");
        self.ordered.push_back(Ordered { entry_id: entry.id, claim, leases });
        entry.encode(batch);
    }

    /// Responds to the callers of all entries up to `through`, which the local state has applied. Returns the leases
    /// that may have been granted or revoked.
    pub(super) fn applied(
        &mut self,
        step: &mut StepContext<'_>,
        through: EntryId,
        replies: Vec<EntryApplied>,
        shares: &mut Shares,
    ) -> Vec<LeaseId> {
        let mut replies = replies.into_iter().peekable();
        let mut leases = Vec::new();
        while let Some(ordered) = self.ordered.pop_front_if(|first| first.entry_id <= through) {
            leases.extend(ordered.leases);
            let Some((claim, call)) = ordered.claim else { continue };
            while replies.next_if(|it| it.entry_id < ordered.entry_id).is_some() {}
            // The result is missing if the local state came from a snapshot transfer, which carries no results.
            let applied = replies.next_if(|it| it.entry_id == ordered.entry_id);
            let (reply, cost) = applied.map_or((ChangeReply::Unknown, 0), |it| (it.reply, it.cost));
            self.waiting.settle(&claim, cost, shares, step.now);
            let reply = KvResponse::Change(reply);
            step.effects.extend(call.map(|call| Effect::Reply { call, reply }));
        }
        leases
    }

    /// Responds to all ordered requests with `Unknown`, because the next coordinator may still commit them.
    pub(super) fn abandon_ordered(&mut self, effects: &mut Vec<Effect>) {
        let calls = self.ordered.drain(..).filter_map(|ordered| ordered.claim?.1);
        let unknown = || KvResponse::Change(ChangeReply::Unknown);
        effects.extend(calls.map(|call| Effect::Reply { call, reply: unknown() }));
        self.waiting.forget_claims();
        // Drop the queued lease expiries. They are obsolete, because all leases are reset to their full TTL.
        self.waiting.forget_expiries();
        self.own.clear();
    }

    /// Refuses all waiting requests.
    pub(super) fn refuse_waiting(&mut self, refused: &Refused, effects: &mut Vec<Effect>) {
        let calls = self.waiting.remove(|_| true);
        effects.extend(calls.into_iter().map(|call| refuse(call, refused.clone())));
    }

    /// Refuses the waiting requests whose deadline has passed.
    pub(super) fn expire(&mut self, step: &mut StepContext<'_>) {
        let calls = self.waiting.remove(|waiting| step.now >= waiting.deadline);
        step.effects.extend(calls.into_iter().map(|call| refuse(call, Refused::NotServing)));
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

/// Checks a client's command before it is ordered, and estimates its cost.
///
/// Permissions are checked here only to keep requests from unauthenticated clients out of the log. The authoritative
/// check happens when the entry is applied. Only the observer mark is checked here alone.
fn check(
    waiting: &QueuedChange,
    now: Moment,
    replica: &OwnReplica<'_>,
    patterns: &Patterns,
) -> Result<u64, Refused> {
    let command = &waiting.change.command;
    let store = replica.store.filter(|_| now < waiting.deadline).ok_or(Refused::NotServing)?;
    store.authorize_command(&waiting.author, command)?;
    observer_mark::check(&waiting.author, command, store)?;
    match command {
        Command::Txn(txn) => check_txn(txn, patterns)?,
        Command::Layer { txn, .. } => check_layer_txn(txn, patterns)?,
        Command::Shard(command) => command.txn().map_or(Ok(()), |txn| check_txn(txn, patterns))?,
        // The empty key is not checked. The lease of a cursor uses the start of the cursor's range as its key, and that
        // can be empty.
        Command::Grant { key: Some(key), .. } | Command::Revoke { key: Some(key), .. }
            if !key.is_empty() =>
        {
            patterns.check_key_size(key).map_err(|why| invalid(format!("invalid key: {why}")))?;
        }
        Command::Barrier => return Err(invalid("only a coordinator can open an epoch")),
        Command::RaiseVersion { to } if *to > replica.supported_version => {
            let known = replica.supported_version;
            return Err(invalid(format!(
                "the coordinator supports state machine versions only up to {known}; upgrade it \
                 first"
            )));
        }
        _ => {}
    }
    if matches!(command, Command::Grant { .. }) {
        check_lease_share(&waiting.author, store, replica.state_bytes_max)?;
    }
    // A slice of a range that moves between shards gets a higher size limit. It can contain a value of the maximum
    // size, and must not be refused.
    let is_slice = matches!(command, Command::Shard(it) if matches!(**it, ShardCommand::Take(_)));
    if waiting.bytes
        > if is_slice { FRAME_BODY_BYTES_MAX - FRAME_BYTES_ABOUT * 8 } else { COMMAND_BYTES_MAX }
    {
        let max = COMMAND_BYTES_MAX >> 20;
        return Err(invalid(format!("the transaction writes more than {max} MiB; split it")));
    }
    // The gateways of a machine need a lease to start, and their clients must be able to read from a full store.
    let is_own_lease = matches!(command, Command::Grant { key: None, .. })
        && matches!(waiting.author.who, Principal::Machine | Principal::Observer);
    match replica.is_full().filter(|_| !is_own_lease) {
        Some((bytes, max)) if command.grows() || creates_cursor(command, store) => {
            Err(Refused::Full { bytes: bytes >> 20, max: max >> 20 })
        }
        _ => Ok(store.estimate(command)),
    }
}

/// Prevents a user from filling the state with leases, which belong to no prefix and therefore to no quota.
fn check_lease_share(author: &Author, store: &Store, state_bytes_max: u64) -> Result<(), Refused> {
    let held = store.limited_lease_bytes(&author.who);
    if held.is_some_and(|bytes| bytes > state_bytes_max / LEASE_SHARE) {
        return Err(invalid(format!(
            "this user's leases have reached their memory limit of 1/{LEASE_SHARE} of \
             state_bytes_max; revoke some, or attach many keys to one lease"
        )));
    }
    Ok(())
}

/// Checks the size of a transaction, its keys and its values. Patterns apply only to writes: a key
/// stored under an older pattern can still be read and deleted.
fn check_txn(txn: &Txn, patterns: &Patterns) -> Result<(), Refused> {
    if let Some(why) = txn.validation_error() {
        return Err(invalid(why));
    }
    for footprint in txn.footprints() {
        // Refuse only setting a reserved cursor, so that an operator can still remove such a cursor. Setting is the
        // only cursor operation with `reads`.
        if footprint.reads && footprint.cursor.is_some_and(CursorName::is_reserved) {
            return Err(invalid(
                "cursor names that start with 'quorate.' are reserved; choose another name",
            ));
        }
        check_operation(&footprint, patterns)?;
    }
    Ok(())
}

/// Checks a layer's transaction like `check_txn`. Limits and patterns do not apply to the layer's own keys.
fn check_layer_txn(txn: &Txn, patterns: &Patterns) -> Result<(), Refused> {
    if let Some(why) = txn.validation_error_in_layer() {
        return Err(invalid(why));
    }
    let mut of_users = txn.footprints().filter(|footprint| !footprint.range.is_layer());
    of_users.try_for_each(|footprint| check_operation(&footprint, patterns))
}

/// Whether a client's transaction may create a cursor.
fn creates_cursor(command: &Command, store: &Store) -> bool {
    let Command::Txn(txn) = command else { return false };
    let is_new = |name| store.cursor(name).is_none();
    txn.footprints().any(|footprint| footprint.reads && footprint.cursor.is_some_and(is_new))
}

fn check_operation(footprint: &Footprint<'_>, patterns: &Patterns) -> Result<(), Refused> {
    if let Range::Key(key) = &*footprint.range {
        let checked =
            if footprint.grows { patterns.check_key(key) } else { patterns.check_key_size(key) };
        checked.map_err(|why| invalid(format!("invalid key: {why}")))?;
    }
    if footprint.counts {
        // The sum is not known yet. If it broke the rules, a backup of it could not be restored.
        for sum in [i64::MIN, -1, 0, i64::MAX] {
            patterns.check_value(&sum.to_string().into()).map_err(|why| {
                invalid(format!("a counter can become {sum}, which is not a valid value: {why}"))
            })?;
        }
    }
    if let Some(value) = footprint.value {
        patterns.check_value(value).map_err(|why| Refused::InvalidValue {
            why: format!("invalid value: {why}"),
            is_too_large: patterns.is_too_large(value),
        })?;
    }
    Ok(())
}

fn invalid(why: impl Into<String>) -> Refused {
    Refused::Invalid { why: why.into() }
}

pub(super) fn refuse(call: CallId, refused: Refused) -> Effect {
    Effect::Reply { call, reply: KvResponse::Change(ChangeReply::Refused(refused)) }
}

#[cfg(test)]
mod tests;
