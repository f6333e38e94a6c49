//! The client's logic for sharded clusters. It consists of `async` functions over a trait, with no clock, sockets or
//! randomness of their own, so the simulator can run the production code.
//!
//! * `retry`: handles `Moved` and `Locked`.
//! * `split`: splits a transaction by shard, and joins the results.
//! * `commit`: changes, with two-phase commit if they span shards.
//! * `read`: reads, in two rounds if they span shards.
//! * `watch`: tracks a position for each part of a watched range.

mod retry;
mod split;
mod commit;
mod read;
mod watch;

use std::sync::Arc;

use quorate_protocol::command::{Command, CommandError, Range, ShardError, Txn};
use quorate_protocol::ids::{AttemptId, Revision, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::rpc::kv::Level;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;

use crate::error::Error;
use crate::results::QueryResult;

pub use crate::results::Applied;
pub use commit::change;
pub(crate) use commit::complete;
pub use read::{cut, cut_of_ranges, read};
pub use retry::Retries;
pub use watch::{Interrupted, Poll, Watcher};

/// The operations on shards that one client request needs. Each method retries until the request's deadline.
#[expect(
    async_fn_in_trait,
    reason = "callers know the concrete type, and so whether its futures are Send"
)]
pub trait Shards {
    /// The client's copy of the map.
    fn map(&self) -> Arc<ShardMap>;
    fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T;
    /// The shard of the address that the client was given.
    fn local(&self) -> ShardId;
    /// Merges a shard's map into the client's copy, if the shard responds quickly.
    async fn refresh_map(&self, from: ShardId);
    /// Sends a command with one new token. A failure result is returned as [`Error::Failed`].
    async fn change(&self, shard: ShardId, command: Command) -> Result<Applied, Error>;
    async fn read(&self, shard: ShardId, txn: Txn, level: Level) -> Result<QueryResult, Error>;
    /// Aborts a participant if that can be done quickly, even after the request's deadline.
    async fn abort(&self, shard: ShardId, attempt: AttemptId);
    /// Asks a shard to pause writes. Returns whether the shard did so.
    async fn pause(&self, shard: ShardId, time: Millis) -> bool;
    /// Measures the duration of a majority read at a shard.
    async fn round_trip(&self, _shard: ShardId) -> Millis {
        Millis(0)
    }
    /// Asks a shard's coordinator to run a read of several shards. Returns `None` if it did not.
    async fn delegate(&self, _shard: ShardId, _txn: &Txn) -> Option<(QueryResult, Cut)> {
        None
    }
    /// Waits for a random time that grows with `round`. Fails with the reason `why` if the request's deadline has
    /// passed.
    async fn back_off(&self, round: u32, why: &str) -> Result<(), Error>;
    fn new_attempt(&self) -> AttemptId;
}

/// A consistent snapshot across shards. For each part of some ranges, it records the owning shard and that shard's
/// revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut(pub Vec<(Range, ShardId, Revision)>);

impl Cut {
    /// Restricts the cut to `range`.
    #[must_use]
    pub fn within(&self, range: &Range) -> Self {
        // The parts may overlap, if several ranges were read. All parts of one shard have the same revision.
        let mut owners = RangeMap::of(None);
        for (part, shard, at) in self.0.iter().filter(|(part, ..)| part.overlaps(range)) {
            owners.set(part, &Some((*shard, *at)));
        }
        let pieces = owners.runs(range, |owner| *owner).into_iter();
        Self(
            pieces
                .filter_map(|(piece, owner)| owner.map(|(shard, at)| (piece, shard, at)))
                .collect(),
        )
    }

    /// Returns whether the cut has a revision for every key in the range.
    pub(crate) fn covers(&self, range: &Range) -> bool {
        let mut covered = RangeMap::of(false);
        for (part, ..) in self.0.iter().filter(|(part, ..)| part.overlaps(range)) {
            covered.set(part, &true);
        }
        !range.is_empty() && covered.cut(range).all(|(_, is_covered)| *is_covered)
    }
}

/// Returns the intersection of two ranges, if it is not empty.
#[must_use]
pub fn common_keys(one: &Range, other: &Range) -> Option<Range> {
    let end = one.end().into_iter().chain(other.end()).min();
    one.overlaps(other).then(|| Range::Span(one.first().max(other.first()).clone(), end))
}

/// Returns the error for using a single revision with keys from several shards.
#[must_use]
pub fn one_revision(range: &Range) -> Error {
    invalid(format!(
        "the range ({range}) spans several shards, and each shard has its own revisions; use a \
         prefix within one shard (see `quorate shard list`), or omit the revision or time"
    ))
}

fn invalid(why: impl Into<String>) -> Error {
    Error::Failed(CommandError::from(ShardError::Invalid(why.into())))
}

/// Adds a shard's copy of the map to `map`. `is_local` says that the caller starts from that shard. Returns whether the
/// site of a shard may have changed.
pub fn learn_map(map: &mut Arc<ShardMap>, status: &ShardStatus, is_local: bool) -> bool {
    // While the first shard is suspended, sites change without a new version. The copy of any other shard may be behind.
    let has_newer_sites = (is_local || status.id == ShardId::FIRST)
        && status.map.version == map.version
        && status.map.shards != map.shards;
    if has_newer_sites {
        Arc::make_mut(map).shards.clone_from(&status.map.shards);
    }
    let is_news = has_newer_sites || status.map.version != map.version;
    if is_news {
        Arc::make_mut(map).merge(&status.map);
    }
    is_news
}
