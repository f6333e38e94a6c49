//! The decisions of a client. They are `async` functions over a trait, without a clock, a socket or randomness
//! of their own, so the simulator runs the real ones.
//!
//! * `retry`: what to do about `Moved` and `Locked`.
//! * `split`: cuts a transaction by shard, and joins the results.
//! * `commit`: changes, with two phases if they span shards.
//! * `read`: reads, twice if they span shards.
//! * `watch`: a position for each range.

mod retry;
mod split;
mod commit;
mod read;
mod watch;

use std::sync::Arc;

use quorate_protocol::command::{Command, CommandError, Range, ShardError, Txn};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, Revision, ShardId};
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::rpc::kv::Level;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;

use crate::error::Error;
use crate::results::QueryResult;

pub use crate::results::Applied;
pub use commit::change;
pub(crate) use commit::complete;
pub(crate) use read::cut_of_ranges;
pub use read::{cut, read};
pub use retry::Retries;
pub use watch::{Interrupted, Poll, Watcher};

/// The shards, as one request of a client reaches them. Each call tries until the request's time is up.
#[expect(
    async_fn_in_trait,
    reason = "each user knows the type, and so whether its futures are Send"
)]
pub trait Shards {
    /// The client's copy of the map.
    fn map(&self) -> Arc<ShardMap>;
    fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T;
    /// The shard of the address that the client was given.
    fn local(&self) -> ShardId;
    /// Adds what a shard knows to the map, if it answers soon.
    async fn refresh_map(&self, from: ShardId);
    /// Sends a command under one new token. An answer that is a failure is returned as [`Error::Failed`].
    async fn change(&self, shard: ShardId, command: Command) -> Result<Applied, Error>;
    async fn read(&self, shard: ShardId, txn: Txn, level: Level) -> Result<QueryResult, Error>;
    /// An entry that a shard has committed, the newer the better.
    async fn start_entry(&self, shard: ShardId) -> Result<EntryId, Error>;
    /// Drops a part if that is possible soon, also after the request's time is up.
    async fn abort(&self, shard: ShardId, attempt: AttemptId);
    /// Asks a shard to hold back writes. Returns whether it does.
    async fn pause(&self, shard: ShardId, time: Millis) -> bool;
    /// Waits for a random time, which grows with `round`. Fails with this reason if the request's time is up.
    async fn back_off(&self, round: u32, why: &str) -> Result<(), Error>;
    fn new_attempt(&self) -> AttemptId;
}

/// One moment of several shards: for each part of some ranges, its owner and that shard's revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cut(pub Vec<(Range, ShardId, Revision)>);

impl Cut {
    /// The same moment for a part of its keys.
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

    /// Whether it has a revision for every key of the range.
    pub(crate) fn covers(&self, range: &Range) -> bool {
        let mut covered = RangeMap::of(false);
        for (part, ..) in self.0.iter().filter(|(part, ..)| part.overlaps(range)) {
            covered.set(part, &true);
        }
        !range.is_empty() && covered.cut(range).all(|(_, is_covered)| *is_covered)
    }
}

/// The keys that are in both ranges, if there are any.
#[must_use]
pub fn common_keys(one: &Range, other: &Range) -> Option<Range> {
    let end = one.end().into_iter().chain(other.end()).min();
    one.overlaps(other).then(|| Range::Span(one.first().max(other.first()).clone(), end))
}

/// The error for one revision that is meant for the keys of several shards.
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
