//! The options of reads, writes and watches.

use std::time::Duration;

use quorate_protocol::command::{Compare, Get, Operation, Range, Relation, Target, Txn};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::Key;

use crate::lease::Lease;
use crate::router::{ChangeOptions, Level, ReadOptions};
use crate::token::Token;

/// How current a read must be: see [`Client::with_consistency`](crate::Client::with_consistency).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Consistency {
    /// Linearizable. The coordinator answers, and a majority confirms it.
    #[default]
    Majority,
    /// Linearizable too, but any node answers. So the read throughput grows with the number of nodes.
    Nearby,
    /// Committed, but possibly stale. Any node answers at once, even without a majority.
    Weak,
    /// Weak, from a node that has this revision. Pass that of your last write to read your own writes. With shards, it must
    /// be a revision of the shard that has the keys.
    AtLeast(Revision),
    /// Weak, with every write that was acknowledged this long before the call. The read fails if no node can promise that.
    MaxAge(Duration),
}

impl Consistency {
    pub(crate) fn apply(self, options: ReadOptions) -> ReadOptions {
        match self {
            Self::Majority => options.level(Level::Majority),
            Self::Nearby => options.level(Level::Nearby),
            Self::Weak => options.level(Level::Weak),
            Self::AtLeast(revision) => options.level(Level::Weak).at_least(revision),
            Self::MaxAge(age) => options.level(Level::Weak).max_age(age),
        }
    }
}

/// The options of [`Client::write_with`](crate::Client::write_with) and [`Client::delete_with`](crate::Client::delete_with).
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct WriteOptions {
    lease: LeaseId,
    /// Zero: the key must not exist.
    revision: Option<Revision>,
    change: ChangeOptions,
}

impl WriteOptions {
    /// Deletes the written key when the lease ends.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.lease = lease.id();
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

    /// Sends the change under a token from [`Client::token`](crate::Client::token), with which nothing was sent yet. A program
    /// that saves the token first can repeat the change after its own restart.
    pub fn token(mut self, token: Token) -> Self {
        self.change = self.change.token(token);
        self
    }

    /// Repeats the change of this token, which must have the same key, value and options. If it was applied before, you get
    /// the first result, and nothing is applied twice.
    pub fn again(mut self, token: Token) -> Self {
        self.change = self.change.again(token);
        self
    }

    pub(crate) fn lease_id(&self) -> LeaseId {
        self.lease
    }

    /// If the condition fails, the transaction reads the key instead.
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
    /// Begins after this revision, and not now. A revision is of one shard, so the keys must be too.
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
