//! What a shard keeps besides its keys. A store that was never sharded has none of it, and pays one test for each command.
//!
//! It is not in system keys: a prepared part must take no revision, and leave nothing in the history. So it has a hash
//! and parts of a snapshot of its own.
//!
//! * `locks`: what prepared parts hold.
//! * `ownership`: which requests a shard may answer.
//! * `commit`: transactions across shards.
//! * `moves`: slices, at the source and at the target.
//! * `map`: the map, the users, and what operators do.
//! * `reports`: what clients and the steward are told.

mod locks;
mod ownership;
mod commit;
mod moves;
mod map;
mod reports;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_protocol::command::{Answer, CommandError, Range, ShardCommand, ShardError, Slice};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, Epoch, LeaseId, Revision, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::rpc::shard_recovery::Decision;
use quorate_protocol::shard::{ShardMap, Tenure};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::Store;
use crate::execution::{Execution, Request};
use crate::part::Prepared;
use locks::Locks;

/// What changes rarely.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    id: ShardId,
    map: ShardMap,
    /// We have the first shard's users as of this revision of it.
    users_at: Revision,
    tenures: RangeMap<Tenure>,
    /// An attempt that was born before this entry cannot commit here.
    horizon: EntryId,
    is_suspended: bool,
    is_retired: bool,
    order: Option<(Range, ShardId)>,
    failure: Option<String>,
    /// The number of our last slice.
    number: u64,
    /// The number of the last slice that we took from each source.
    taken: BTreeMap<ShardId, u64>,
    reserved: BTreeMap<ShardId, Reservation>,
    /// A `Give`, and the coordinator's `Revoke`s, that met a lock. No part is prepared there, so that they get their turn.
    wanted: Option<Range>,
    wanted_leases: BTreeSet<LeaseId>,
}

/// What we keep free for the next slice of a source.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Reservation {
    number: u64,
    bytes: u64,
    leases: BTreeSet<LeaseId>,
}

/// A piece of a shard's state, as it is hashed and saved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Piece {
    Head(Arc<Head>),
    Outgoing(Arc<Slice>),
    Part(Arc<Prepared>),
    Decision(Decision),
}

/// The sum of the hashes of some pieces, and of their sizes.
#[derive(Clone, Copy, Debug, Default)]
struct Digest {
    hash: u128,
    bytes: usize,
}

/// About how much memory a piece takes besides its encoding.
const PIECE_BYTES: usize = 300;

impl Digest {
    fn of(piece: &impl Serialize) -> Self {
        let encoded = postcard::to_stdvec(piece).expect("encoding into memory cannot fail");
        Self { hash: xxh3_128(&encoded), bytes: encoded.len() + PIECE_BYTES }
    }

    fn add(&mut self, other: Self) {
        self.hash = self.hash.wrapping_add(other.hash);
        self.bytes = self.bytes + other.bytes;
    }

    fn remove(&mut self, other: Self) {
        self.hash = self.hash.wrapping_sub(other.hash);
        self.bytes = self.bytes - other.bytes;
    }
}

/// The state of a shard. `digest` covers `head`, `outgoing`, `parts` and `decisions`; `locks` follows from `parts`.
#[derive(Debug, Default)]
pub(crate) struct Shard {
    head: Arc<Head>,
    head_digest: Digest,
    outgoing: Option<(Arc<Slice>, Digest)>,
    parts: BTreeMap<AttemptId, (Arc<Prepared>, Digest)>,
    decisions: BTreeMap<AttemptId, (Decision, Digest)>,
    digest: Digest,
    locks: Locks,
    /// Rises when the steward has something new to do. It differs from node to node.
    version: u64,
}

impl Shard {
    fn edit<T>(&mut self, edit: impl FnOnce(&mut Head) -> T) -> T {
        let result = edit(Arc::make_mut(&mut self.head));
        let digest = Digest::of(&self.head);
        if digest.hash != self.head_digest.hash {
            self.digest.remove(std::mem::replace(&mut self.head_digest, digest));
            self.digest.add(digest);
            self.version += 1;
        }
        result
    }

    fn set_outgoing(&mut self, slice: Option<Arc<Slice>>) {
        let new =
            slice.map(|slice| (Digest::of(&slice), slice)).map(|(digest, slice)| (slice, digest));
        if let Some((_, digest)) = &new {
            self.digest.add(*digest);
        }
        if let Some((_, digest)) = std::mem::replace(&mut self.outgoing, new) {
            self.digest.remove(digest);
        }
        self.version += 1;
    }

    /// What it adds to the fingerprint of the state.
    pub(crate) fn hash(&self) -> u128 {
        self.digest.hash
    }

    /// About how much memory it takes, or has promised.
    pub(crate) fn bytes(&self) -> usize {
        let reserved: u64 = self.head.reserved.values().map(|it| it.bytes).sum();
        self.digest.bytes + reserved as usize
    }

    /// All of it, for a snapshot.
    pub(crate) fn pieces(&self) -> Vec<Piece> {
        let head = Piece::Head(Arc::clone(&self.head));
        let outgoing = self.outgoing.iter().map(|(slice, _)| Piece::Outgoing(Arc::clone(slice)));
        let parts = self.parts.values().map(|(part, _)| Piece::Part(Arc::clone(part)));
        let decisions = self.decisions.values().map(|(it, _)| Piece::Decision(it.clone()));
        [head].into_iter().chain(outgoing).chain(parts).chain(decisions).collect()
    }

    /// Takes a piece of a snapshot.
    pub(crate) fn load(&mut self, piece: Piece) {
        match piece {
            Piece::Head(head) => self.edit(|ours| *ours = Arc::unwrap_or_clone(head)),
            Piece::Outgoing(slice) => self.set_outgoing(Some(slice)),
            Piece::Part(part) => self.keep_part(part),
            Piece::Decision(decision) => self.decide(decision),
        }
    }

    /// Another epoch begins. A new history may lack ranges, parts and decisions that other shards count on.
    pub(crate) fn open_epoch(&mut self, barrier: EntryId, is_new_history: bool) {
        self.edit(|head| {
            // The next coordinator gives every lease its full time.
            head.wanted_leases.clear();
            if is_new_history {
                head.is_suspended = true;
                head.horizon = barrier;
                head.number = head.number.max(numbers_after(barrier.epoch));
            }
        });
    }
}

/// Above the numbers of all slices that an older history may have had.
fn numbers_after(epoch: Epoch) -> u64 {
    epoch.0.min(u64::from(u32::MAX - 1)) << 32
}

/// What a command of a shard leads to.
pub(crate) enum Outcome {
    Answer(Request, Answer),
    Run(Box<Execution>),
}

impl Store {
    pub(crate) fn apply_shard(&mut self, request: Request, command: ShardCommand) -> Outcome {
        let at = request.entry_id;
        let origin = &request.origin;
        let answer = match command {
            ShardCommand::Prepare { attempt, txn } => return self.prepare(request, attempt, txn),
            ShardCommand::Commit { attempt, txn, others } => {
                return self.commit(request, attempt, txn, others);
            }
            ShardCommand::Finish { attempt, commit } => {
                return self.finish(request, attempt, commit);
            }
            ShardCommand::Resolve { attempt } => {
                self.shard_mut().and_then(|it| it.resolve(at, attempt))
            }
            ShardCommand::Forget { attempts } => self.shard_mut().map(|it| it.forget(&attempts)),
            ShardCommand::Order { range, to } => self.order(&range, to),
            ShardCommand::Cancel { number, why } => {
                self.shard_mut().map(|it| it.cancel(number, why))
            }
            ShardCommand::Reserve(plan) => self.reserve(plan),
            ShardCommand::Give(plan) => self.give(&plan, origin),
            ShardCommand::Take(slice) => self.take(Arc::unwrap_or_clone(slice), at, origin),
            ShardCommand::Drop { number } => self.shard_mut().map(|it| it.drop_slice(number)),
            ShardCommand::Add { own, new } => self.add_shard(own, new, at),
            ShardCommand::Retire => self.shard_mut().and_then(Shard::retire),
            ShardCommand::Remove { shard } => self.shard_mut().and_then(|it| it.remove(shard, at)),
            ShardCommand::Claim { shard, revision, ranges } => {
                self.shard_mut().and_then(|it| it.claim(shard, revision, &ranges, at))
            }
            ShardCommand::Sync { you, map, users } => self.sync(you, map, users, at, origin),
            ShardCommand::Resume { owned } => self.resume(&owned, at, origin),
        };
        Outcome::Answer(request, answer.unwrap_or_else(Answer::Failed))
    }

    fn shard(&self) -> Result<&Shard, CommandError> {
        self.shard.as_deref().ok_or(ShardError::NotSharded.into())
    }

    fn shard_mut(&mut self) -> Result<&mut Shard, CommandError> {
        self.shard.as_deref_mut().ok_or(ShardError::NotSharded.into())
    }

    /// Which shard this is; `None` if the cluster was never sharded.
    #[must_use]
    pub fn shard_id(&self) -> Option<ShardId> {
        self.shard.as_ref().map(|shard| shard.head.id)
    }
}
