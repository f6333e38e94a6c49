//! The options of reads, writes and watches.

use std::time::Duration;

use quorate_protocol::command::{Compare, Get, Lifetime, Operation, Range, Relation, Target, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::Key;

use crate::lease::Lease;
use crate::router::{ChangeOptions, Level, ReadOptions};
use crate::token::Token;

/// The consistency level of a read. See [`Client::with_consistency`](crate::Client::with_consistency).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// Includes every write that was acknowledged before the read.
    #[default]
    Linearizable,
    /// Committed, but possibly stale. Any node answers at once, even without a majority.
    Stale,
    /// A stale read from a node that has reached this revision. Pass the revision of your last write to read your own
    /// writes. In a sharded cluster, the revision must come from the shard that owns the keys.
    AtLeast(Revision),
    /// A stale read with bounded staleness: it includes every write that was acknowledged at least this long before the
    /// call. The read fails if no node can guarantee that.
    MaxAge(Duration),
}

impl Consistency {
    pub(crate) fn apply(self, options: ReadOptions) -> ReadOptions {
        match self {
            Self::Linearizable => options.level(Level::Linearizable),
            Self::Stale => options.level(Level::Stale),
            Self::AtLeast(revision) => options.level(Level::Stale).at_least(revision),
            Self::MaxAge(age) => options.level(Level::Stale).max_age(age),
        }
    }
}

/// The options of [`Client::write_with`](crate::Client::write_with) and [`Client::delete_with`](crate::Client::delete_with).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct WriteOptions {
    lifetime: Option<Lifetime>,
    /// The revision that the key must have. Zero means that the key must not exist.
    revision: Option<Revision>,
    change: ChangeOptions,
}

impl WriteOptions {
    /// Attaches the key to a lease. The key is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.lifetime = Some(Lifetime::Lease(lease.id()));
        self
    }

    /// Deletes the key after this time to live, unless it is written again before.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.lifetime = Some(Lifetime::Ttl(ttl.into()));
        self
    }

    /// Compare-and-swap: fails with [`Error::Conflict`](crate::Error::Conflict) unless the key's last change has this
    /// revision.
    pub fn if_revision(mut self, revision: Revision) -> Self {
        self.revision = Some(revision);
        self
    }

    /// Fails with [`Error::Conflict`](crate::Error::Conflict) if the key exists.
    pub fn if_absent(self) -> Self {
        self.if_revision(Revision(0))
    }

    /// Sends the change with an unused token from [`Client::token`](crate::Client::token). A program that saves the
    /// token first can [settle](crate::Client::settle) the change after it restarts.
    pub fn token(mut self, token: Token) -> Self {
        self.change = self.change.token(token);
        self
    }

    pub(crate) fn lifetime(&self) -> Lifetime {
        self.lifetime.unwrap_or(Lifetime::PERMANENT)
    }

    /// Builds the transaction for `operation`. If the condition fails, the transaction reads the key instead.
    pub(crate) fn into_request(self, key: &Key, operation: Operation) -> (Txn, ChangeOptions) {
        let mut txn = Txn::of([operation]);
        if let Some(revision) = self.revision {
            let range = Range::Key(key.clone());
            let target = Target::Modified(revision);
            txn.otherwise.push(Operation::Get(Get { keys_only: true, ..Get::of(range.clone()) }));
            txn.compares.push(Compare { range, relation: Relation::Equal, target });
        }
        (txn, self.change)
    }
}

/// The options of [`Client::watch_with`](crate::Client::watch_with).
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct WatchOptions {
    pub(crate) after: Option<Revision>,
    pub(crate) previous: bool,
    pub(crate) events: bool,
}

impl WatchOptions {
    /// Starts the watch after this revision instead of now. Revisions are specific to a shard, so all watched keys must
    /// be in that shard.
    pub fn after(mut self, revision: Revision) -> Self {
        self.after = Some(revision);
        self
    }

    /// Also returns the value before each change.
    pub fn previous(mut self) -> Self {
        self.previous = true;
        self
    }

    /// Also returns the events that are published under these keys.
    pub fn events(mut self) -> Self {
        self.events = true;
        self
    }
}
