//! Commands: the requests that log entries make to the state machine, and their answers.
//!
//! A client sends a [`Txn`]; a plain write is one [`Put`] in it. The other commands grant and
//! revoke leases, drop old history, change users, and open an epoch. This module has the messages only; the state
//! machine is in the crate `store`.
//!
//! * `txn`: transactions, and the keys that each operation reads or writes.
//! * `operations`: the parameters of each operation.
//! * `cursor`: named watch positions.
//! * `answer`: the results of commands.
//! * `shard`: the commands that only shards accept.
//! * `nesting`: the limits on nesting and size that the decoder enforces.

mod txn;
mod operations;
mod cursor;
mod answer;
mod shard;
mod nesting;

use serde::{Deserialize, Serialize};

pub use crate::range::Range;
pub use answer::{
    ANSWER_BYTES_MAX, Answer, CommandError, Expiry, GetResult, ITEMS_MAX, Item, KeyChange,
    LEASES_OF_USER_MAX, LimitError, OperationResult, SCANNED_BYTES_MAX, ShardAnswer, ShardError,
    TxnResult, USER_KEYS_MAX, WatchPosition, WatchScope,
};
pub use cursor::{
    CURSORS_MAX, CURSORS_OF_USER_MAX, Cursor, CursorError, CursorInfo, CursorName, SetCursor,
};
pub use nesting::{OPERATIONS_MAX, TXN_DEPTH_MAX};
pub use operations::{Add, Delete, Get, Lifetime, Publish, Put, parse_counter};
pub use shard::{
    ATTEMPTS_MAX, Attempt, MovedLease, Plan, RANGES_MAX, SLICE_KEYS_MAX, ShardCommand, Slice,
    USERS_MAX, UserCopy,
};
pub use txn::{
    Compare, Description, Footprint, Operation, Relation, SYSTEM_KEYS_ARE_RESERVED, Target, Txn,
};

use crate::access::{ACCESS_CHANGES_MAX, AccessChange};
use crate::ids::{Index, LeaseId, Revision};
use crate::list;
use crate::record::Key;
use crate::time::Millis;

/// The state machine version of a new state. Only [`Command::RaiseVersion`] changes the version.
pub const STATE_MACHINE_VERSION_MIN: u32 = 2;

/// The newest state machine version that this program supports.
pub const STATE_MACHINE_VERSION: u32 = 2;

/// The maximum total size of the keys and values in one command.
pub const COMMAND_BYTES_MAX: usize = 16 << 20;

/// A request to the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of an epoch. Only a coordinator makes one.
    Barrier,
    /// Reads and changes keys atomically.
    Txn(Txn),
    /// Creates a lease that lives for `ttl` without a keepalive. Fails if the id is in use.
    Grant {
        lease: LeaseId,
        ttl: Millis,
        /// The lease belongs to the shard that owns this key, and moves with the key. Without a key, the lease stays in
        /// the shard that granted it.
        key: Option<Key>,
    },
    /// Revokes a lease and deletes its keys, in one revision.
    Revoke {
        lease: LeaseId,
        /// The entry that granted the lease. `None` matches whichever lease has this id now. The coordinator sets this
        /// field so that it never revokes a lease that was granted again in the meantime.
        granted_at: Option<Index>,
        /// A key of the lease. A shard that does not own this key responds with `Moved`.
        key: Option<Key>,
    },
    /// Drops the history before a revision, except for the changes that a cursor still needs.
    Compact {
        revision: Revision,
    },
    /// Changes users and roles atomically.
    Access(
        #[serde(deserialize_with = "list::at_most::<_, _, ACCESS_CHANGES_MAX>")] Vec<AccessChange>,
    ),
    /// Raises the state machine version for all later entries, unless the state already has a newer version. A node
    /// that does not support the version stops at this entry.
    RaiseVersion {
        to: u32,
    },
    /// Advances the store to this revision and starts a new history, unless the store has already reached the revision.
    /// A client that still uses revisions from another store is then told that they are compacted.
    SkipTo {
        revision: Revision,
    },
    /// Drops the history before a revision because it takes too much memory. Cursors may lose changes.
    Shrink {
        revision: Revision,
    },
    /// A transaction of a layer, which is also allowed to use the keys that start with [`Key::LAYER_PREFIX`]. If a
    /// gateway sends it on behalf of a user, layer keys are checked against the gateway's permissions, and all other
    /// keys against the user's. Any other sender must be an administrator.
    Layer {
        txn: Txn,
        /// If set, a full store refuses the transaction. Otherwise a full store accepts its changes to layer keys.
        needs_room: bool,
    },
    Shard(Box<ShardCommand>),
    Purge(Purge),
}

/// The steps that remove old values from the state, and from the files of every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Purge {
    /// Returns the current revision. If there are cursors, it then skips many revisions, because an idle reader moves its
    /// cursor only when it lags.
    Begin,
    /// Drops the history up to a revision, and all stored results that contain values. Each node then rewrites its files.
    /// Fails while a cursor needs that history, unless `force` is set.
    Finish { through: Revision, force: bool },
}

impl Command {
    /// Returns the transaction in this command, if there is one.
    #[must_use]
    pub fn txn(&self) -> Option<&Txn> {
        match self {
            Self::Txn(txn) | Self::Layer { txn, .. } => Some(txn),
            Self::Shard(command) => command.txn(),
            _ => None,
        }
    }

    /// The key of the first operation, for traces.
    #[must_use]
    pub fn first_key(&self) -> Option<Key> {
        self.txn()?.first_key()
    }

    /// Returns the approximate size of the command's keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Txn(txn) | Self::Layer { txn, .. } => txn.bytes(),
            Self::Shard(command) => command.bytes(),
            Self::Grant { key, .. } | Self::Revoke { key, .. } => key.as_ref().map_or(0, Key::len),
            Self::Access(changes) => postcard::serialized_size(changes).unwrap_or(usize::MAX),
            _ => 0,
        }
    }

    /// Returns the approximate memory use of the decoded command, excluding its keys and values.
    #[must_use]
    pub fn overhead(&self) -> usize {
        match self {
            Self::Txn(txn) | Self::Layer { txn, .. } => txn.overhead(),
            Self::Shard(command) => command.overhead(),
            Self::Access(changes) => changes.len() * size_of::<AccessChange>(),
            _ => 0,
        }
    }

    /// Returns whether the command can make the state larger. A full store refuses such commands.
    #[must_use]
    pub fn grows(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.grows(),
            Self::Layer { txn, needs_room } => *needs_room || txn.grows(),
            Self::Grant { .. } => true,
            Self::Shard(command) => {
                matches!(**command, ShardCommand::Reserve(_))
                    || command.txn().is_some_and(Txn::grows)
            }
            // Adding root is exempt, so that access control can be turned on even in a full store.
            Self::Access(changes) => changes.iter().any(
                |change| matches!(change, AccessChange::AddUser { user, .. } if !user.is_root()),
            ),
            _ => false,
        }
    }
}

impl From<ShardCommand> for Command {
    fn from(command: ShardCommand) -> Self {
        Self::Shard(Box::new(command))
    }
}

#[cfg(test)]
mod tests;
