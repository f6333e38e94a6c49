//! Ordering: requests become entries, entries become batches, and the result of an entry in our own
//! state becomes the answer.
//!
//! Nothing is evaluated here. Every node checks conditions and detects retries when it applies an entry.

use std::collections::VecDeque;

use bytes::BytesMut;
use quorate_protocol::access::{AccessChange, Author, Name};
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
use super::queue::{Claim, OrderedWork, Queue, QueuedChange};
use super::recent::{BATCH_BYTES_MAX, Batch};

/// The leases of one user may take the size limit of the state, divided by this number.
const LEASE_SHARE: u64 = 32;
/// How many entries one batch holds; the rest waits for the next.
pub const BATCH_ENTRIES_MAX: usize = 4_096;

/// About how many bytes an entry takes in a batch, besides its keys and values.
const FRAME_BYTES_ABOUT: usize = 80;

/// An entry from its ordering until our own state has applied it.
#[derive(Clone, Debug)]
struct Ordered {
    entry_id: EntryId,
    /// What it counts against a user, and the waiting caller. The expiry of a lease has no caller.
    claim: Option<(Claim, Option<CallId>)>,
    /// The leases that it grants, ends or moves.
    leases: Vec<LeaseId>,
}

/// The requests that wait to be ordered, and the ordered ones that wait for their answer.
#[derive(Clone, Debug, Default)]
pub(super) struct Orderer {
    waiting: Queue,
    /// The coordinator's own commands. They are ordered before the waiting changes, in up to half of each batch.
    pub(super) own: VecDeque<Command>,
    /// Not yet applied here, in order. A prefix of it is committed.
    ordered: VecDeque<Ordered>,
}

impl Orderer {
    /// Queues a change.
    pub(super) fn enqueue(
        &mut self,
        call: CallId,
        (author, change): (Author, Change),
        deadline: Moment,
        effects: &mut Vec<Effect>,
    ) {
        let bytes = change.command.bytes();
        if !self.waiting.push(QueuedChange { call, author, change, bytes, deadline }) {
            effects.push(refuse(call, Refused::Busy));
        }
    }

    /// Queues the command that ends a lease. If the lease has an owner, it takes turns with the work of other users.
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

    /// Whether at least as many requests wait as are ordered and not committed. True if none are.
    pub(super) fn has_as_many_as_in_flight(&self, committed: EntryId) -> bool {
        let done = self.ordered.partition_point(|ordered| ordered.entry_id <= committed);
        self.waiting.len() + self.own.len() >= self.ordered.len() - done
    }

    /// Orders these commands of the coordinator behind `tail`, and nothing that waits.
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

    /// Orders what waits, behind `tail`, as much as one batch holds. Refuses what fails its [`check`].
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
            let QueuedChange { call, author, change: Change { token, command }, bytes, .. } =
                waiting;
            if batch.capacity() == 0 {
                // Growing the buffer would copy all of it.
                let all =
                    bytes + self.waiting.bytes() + (1 + self.waiting.len()) * FRAME_BYTES_ABOUT;
                batch.reserve(all.min(BATCH_BYTES_MAX));
            }
            let entry = Entry { id, time, author, token: Some(token), command };
            self.add(&mut batch, &entry, Some((claim, Some(call))));
        }
        Batch { bytes: batch.freeze(), last: id }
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
        self.ordered.push_back(Ordered { entry_id: entry.id, claim, leases });
        entry.encode(batch);
    }

    /// Our own state has applied everything up to `through`: answers the callers that waited for
    /// it. Returns the leases that may have begun or ended.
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
            // If it is missing, our state was copied from another node, without the results.
            let applied = replies.next_if(|it| it.entry_id == ordered.entry_id);
            let (reply, cost) = applied.map_or((ChangeReply::Unknown, 0), |it| (it.reply, it.cost));
            self.waiting.settle(&claim, cost, shares, step.now);
            let reply = KvResponse::Change(reply);
            step.effects.extend(call.map(|call| Effect::Reply { call, reply }));
        }
        leases
    }

    /// Answers everything that was ordered with `Unknown`: the next coordinator may still commit it.
    pub(super) fn abandon_ordered(&mut self, effects: &mut Vec<Effect>) {
        let calls = self.ordered.drain(..).filter_map(|ordered| ordered.claim?.1);
        let unknown = || KvResponse::Change(ChangeReply::Unknown);
        effects.extend(calls.map(|call| Effect::Reply { call, reply: unknown() }));
        self.waiting.forget_claims();
        // Leases get their full time again, so an expiry from before must not end one.
        self.waiting.forget_expiries();
        self.own.clear();
    }

    /// Refuses everything that waits.
    pub(super) fn refuse_waiting(&mut self, refused: &Refused, effects: &mut Vec<Effect>) {
        let calls = self.waiting.remove(|_| true);
        effects.extend(calls.into_iter().map(|call| refuse(call, refused.clone())));
    }

    /// Refuses what has waited past its deadline.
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
/// The rights are checked here only to keep strangers out of the log. What counts is the check when it is applied.
fn check(
    waiting: &QueuedChange,
    now: Moment,
    replica: &OwnReplica<'_>,
    patterns: &Patterns,
) -> Result<u64, Refused> {
    let command = &waiting.change.command;
    let store = replica.store.filter(|_| now < waiting.deadline).ok_or(Refused::NotServing)?;
    store.authorize_command(&waiting.author, command)?;
    check_version(&waiting.author, command, store)?;
    match command {
        Command::Txn(txn) => check_txn(txn, patterns)?,
        Command::Layer { txn, .. } => check_layer_txn(txn, patterns)?,
        Command::Shard(command) => command.txn().map_or(Ok(()), |txn| check_txn(txn, patterns))?,
        // The lease of a cursor names the start of its range, which may be the empty key.
        Command::Grant { key: Some(key), .. } | Command::Revoke { key: Some(key), .. }
            if !key.is_empty() =>
        {
            patterns.check_key_size(key).map_err(|why| invalid(format!("invalid key: {why}")))?;
        }
        Command::Barrier(_) => return Err(invalid("only a coordinator can open an epoch")),
        Command::RaiseRules { to } if *to > replica.rules_known => {
            let known = replica.rules_known;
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
    // A slice holds the largest value, and must not be refused.
    let is_slice = matches!(command, Command::Shard(it) if matches!(**it, ShardCommand::Take(_)));
    if waiting.bytes
        > if is_slice { FRAME_BODY_BYTES_MAX - FRAME_BYTES_ABOUT * 8 } else { COMMAND_BYTES_MAX }
    {
        let max = COMMAND_BYTES_MAX >> 20;
        return Err(invalid(format!("the transaction writes more than {max} MiB; split it")));
    }
    match replica.is_full() {
        Some((bytes, max)) if command.grows() || creates_cursor(command, store) => {
            Err(Refused::Full { bytes: bytes >> 20, max: max >> 20 })
        }
        _ => Ok(store.estimate(command)),
    }
}

/// Keeps a user from filling the state with leases, which belong to no prefix and so to no quota.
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

/// Keeps entries out of the log that a node of an older release could not decode.
fn check_version(author: &Author, command: &Command, store: &Store) -> Result<(), Refused> {
    let changes = if let Command::Access(changes) = command { &changes[..] } else { &[] };
    let of_author = author.who.name().map(Name::since_version);
    let needed =
        changes.iter().map(AccessChange::since_version).chain(of_author).max().unwrap_or(1);
    if needed > 1 && store.state_machine_version() < needed {
        return Err(invalid(
            "quotas and names with _ need state machine version 2; once every machine runs the new \
             release, run `quorate upgrade finish`",
        ));
    }
    Ok(())
}

/// Checks the size of a transaction, its keys and its values. Patterns apply only to writes: a key
/// stored under an older pattern can still be read and deleted.
pub(super) fn check_txn(txn: &Txn, patterns: &Patterns) -> Result<(), Refused> {
    if let Some(why) = txn.validation_error() {
        return Err(invalid(why));
    }
    for footprint in txn.footprints() {
        // Only setting a cursor reads. An operator may remove one of these.
        if footprint.reads && footprint.cursor.is_some_and(CursorName::is_reserved) {
            return Err(invalid(
                "cursor names that start with 'quorate.' are reserved; choose another name",
            ));
        }
        check_operation(&footprint, patterns)?;
    }
    Ok(())
}

/// The same for the transaction of a layer. Limits and patterns do not apply to its own keys.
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
    if let Some(value) = footprint.value {
        patterns.check_value(value).map_err(|why| Refused::InvalidValue {
            // Processes of release 1.0 recognise this wording.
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
