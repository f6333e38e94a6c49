//! The state that a shard keeps besides its keys. A store that was never sharded has no such state, and only pays for
//! one check per command.
//!
//! This state is not stored in system keys, because preparing a transaction must not consume a revision or leave
//! anything in the history. The state therefore has its own hash and its own snapshot parts.
//!
//! * `locks`: the locks of prepared transactions.
//! * `ownership`: decides which requests a shard may answer.
//! * `commit`: cross-shard transactions.
//! * `moves`: range moves in slices, at the source and at the target.
//! * `recovery`: suspends a shard that has lost data, and resumes it.
//! * `map`: the shard map, the users, and the addition and removal of shards.
//! * `reports`: status reports for clients and the shard recovery task.

mod locks;
mod ownership;
mod commit;
mod moves;
mod recovery;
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
use crate::prepared::Prepared;
pub use locks::LOCK_HOLDERS_OF_RANGE_MAX;
use locks::Locks;

/// The part of a shard's state that rarely changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    id: ShardId,
    map: ShardMap,
    /// The revision of the first shard at which this shard's copy of the users was made.
    users_at: Revision,
    tenures: RangeMap<Tenure>,
    /// An attempt that started before this entry cannot commit at this shard.
    horizon: EntryId,
    is_suspended: bool,
    is_retired: bool,
    order: Option<(Range, ShardId)>,
    failure: Option<String>,
    /// The number of the last slice that this shard sent.
    number: u64,
    /// The number of the last slice that this shard received from each source.
    taken: BTreeMap<ShardId, u64>,
    reserved: BTreeMap<ShardId, Reservation>,
    /// The range whose `Give` a lock has blocked, and the leases whose `Revoke` by the coordinator a lock has blocked.
    /// No new transaction is prepared on this range or these leases, so that the blocked commands do not starve.
    wanted: Option<Range>,
    wanted_leases: BTreeSet<LeaseId>,
}

/// The space and lease ids that are reserved for the next slice from a source.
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
    Prepared(Arc<Prepared>),
    Decision(Decision),
    SiteEpochs(SiteEpochs),
}

/// For each shard, the epoch in which it last reported its addresses.
type SiteEpochs = BTreeMap<ShardId, Epoch>;

/// The sum of the hashes and the total size of a set of pieces.
#[derive(Clone, Copy, Debug, Default)]
struct Digest {
    hash: u128,
    bytes: usize,
}

/// The approximate memory use of a piece, in addition to its encoded size.
const PIECE_BYTES: usize = 300;

impl Digest {
    fn of(piece: &impl Serialize) -> Self {
        let encoded = postcard::to_vec(piece).expect("encoding into memory cannot fail");
        Self { hash: xxh3_128(&encoded), bytes: encoded.len() + PIECE_BYTES }
    }

    fn add(&mut self, other: Self) {
        self.hash = self.hash.wrapping_add(other.hash);
        self.bytes += other.bytes;
    }

    fn remove(&mut self, other: Self) {
        self.hash = self.hash.wrapping_sub(other.hash);
        self.bytes -= other.bytes;
    }
}

/// The state of a shard. `digest` covers all fields above it. `locks` is derived from `prepared`.
#[derive(Debug, Default)]
pub(crate) struct Shard {
    head: Arc<Head>,
    head_digest: Digest,
    outgoing: Option<(Arc<Slice>, Digest)>,
    prepared: BTreeMap<AttemptId, (Arc<Prepared>, Digest)>,
    decisions: BTreeMap<AttemptId, (Decision, Digest)>,
    site_epochs: SiteEpochs,
    digest: Digest,
    locks: Locks,
    /// Increases when the shard recovery task has new work. The value differs from node to node.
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

    /// An empty table is not part of the digest, because a snapshot omits it.
    fn set_site_epochs(&mut self, epochs: SiteEpochs) {
        let digest =
            |it: &SiteEpochs| if it.is_empty() { Digest::default() } else { Digest::of(it) };
        self.digest.add(digest(&epochs));
        self.digest.remove(digest(&self.site_epochs));
        self.site_epochs = epochs;
    }

    /// Returns the shard state's contribution to the fingerprint.
    pub(crate) fn hash(&self) -> u128 {
        self.digest.hash
    }

    /// Returns the approximate memory use of the shard state, including the space reserved for incoming slices.
    pub(crate) fn bytes(&self) -> usize {
        let reserved: u64 = self.head.reserved.values().map(|it| it.bytes).sum();
        self.digest.bytes + reserved as usize
    }

    /// Returns the whole shard state as pieces, for a snapshot.
    pub(crate) fn pieces(&self) -> Vec<Piece> {
        let head = Piece::Head(Arc::clone(&self.head));
        let outgoing = self.outgoing.iter().map(|(slice, _)| Piece::Outgoing(Arc::clone(slice)));
        let prepared =
            self.prepared.values().map(|(prepared, _)| Piece::Prepared(Arc::clone(prepared)));
        let decisions = self.decisions.values().map(|(it, _)| Piece::Decision(it.clone()));
        let epochs = Some(self.site_epochs.clone()).filter(|it| !it.is_empty());
        let epochs = epochs.map(Piece::SiteEpochs);
        [head].into_iter().chain(outgoing).chain(prepared).chain(decisions).chain(epochs).collect()
    }

    /// Restores one piece from a snapshot.
    pub(crate) fn load(&mut self, piece: Piece) {
        match piece {
            Piece::Head(head) => self.edit(|ours| *ours = Arc::unwrap_or_clone(head)),
            Piece::Outgoing(slice) => self.set_outgoing(Some(slice)),
            Piece::Prepared(prepared) => self.keep_prepared(prepared),
            Piece::Decision(decision) => self.decide(decision),
            Piece::SiteEpochs(epochs) => self.set_site_epochs(epochs),
        }
    }

    /// Handles the start of an epoch. No lease is about to expire any more, because the next coordinator resets every
    /// lease to its full time to live.
    pub(crate) fn open_epoch(&mut self) {
        self.edit(|head| head.wanted_leases.clear());
    }
}

/// The outcome of a shard command: an immediate result, or a transaction to run.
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
            ShardCommand::Add { own, id, new } => self.add_shard(own, (id, new), at),
            ShardCommand::Succeed { shard, old, site } => {
                self.shard_mut().and_then(|it| it.succeed(shard, old, site, at))
            }
            ShardCommand::Retire => self.shard_mut().and_then(Shard::retire),
            ShardCommand::Remove { shard } => {
                self.shard_to_edit_map().and_then(|it| it.remove(shard, at))
            }
            ShardCommand::Claim { shard, revision, ranges } => {
                self.shard_to_edit_map().and_then(|it| it.claim(shard, revision, &ranges, at))
            }
            ShardCommand::Sync { you, map, users } => self.sync(you, map, users, at, origin),
            ShardCommand::Resume { owned } => self.resume(&owned, at, origin),
            ShardCommand::Discard { range } => self.discard(&range, origin),
            ShardCommand::Suspend { id } => self.suspend_as(id, at, origin),
            ShardCommand::Fence { from, number } => {
                self.shard_mut().map(|it| it.fence(from, number))
            }
            ShardCommand::Relocate { shard, site, epoch } => {
                self.shard_mut().and_then(|it| it.relocate(shard, site, epoch, at))
            }
        };
        Outcome::Answer(request, answer.unwrap_or_else(Answer::Failed))
    }

    fn shard(&self) -> Result<&Shard, CommandError> {
        self.shard.as_deref().ok_or(ShardError::NotSharded.into())
    }

    fn shard_mut(&mut self) -> Result<&mut Shard, CommandError> {
        self.shard.as_deref_mut().ok_or(ShardError::NotSharded.into())
    }

    /// Returns the id of this shard, or `None` if the cluster was never sharded.
    #[must_use]
    pub fn shard_id(&self) -> Option<ShardId> {
        self.shard.as_ref().map(|shard| shard.head.id)
    }
}
