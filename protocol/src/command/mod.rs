//! Commands: the requests that log entries make to the state machine, and their answers.
//!
//! A client sends a [`Txn`]; a plain write is one [`Put`] in it. The other commands grant and
//! revoke leases, drop old history, and open an epoch. This module has the messages only; the state
//! machine is in the crate `store`.
//!
//! * `txn`: transactions, and what each operation does with which keys.
//! * `operations`: the parameters of each operation; `range`: its keys.
//! * `answer`: what comes back.
//! * `nesting`: the bounds on what a decoder accepts.

mod txn;
mod operations;
mod range;
mod answer;
mod nesting;

use serde::{Deserialize, Serialize};

pub use answer::{
    ANSWER_BYTES_MAX, Answer, CommandError, GetResult, ITEMS_MAX, Item, KeyChange, OperationResult,
    SCANNED_BYTES_MAX, TxnResult, WatchPosition,
};
pub use nesting::{OPERATIONS_MAX, TXN_DEPTH_MAX};
pub use operations::{Delete, Get, Put};
pub use range::Range;
pub use txn::{Compare, Description, Footprint, Operation, Relation, Target, Txn};

use crate::ids::{Index, LeaseId, Revision};
use crate::record::Key;
use crate::time::Millis;
use crate::view::{Members, View};

/// The version of the state machine's rules. Every member must support the one that a [`Barrier`]
/// names.
pub const RULES: u32 = 1;

/// A request to the state machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of an epoch. Only a coordinator makes one.
    Barrier(Box<Barrier>),
    /// Reads and changes keys, all or nothing.
    Txn(Txn),
    /// Creates a lease that lives for `ttl` without a keepalive. Fails if the id is in use.
    Grant { lease: LeaseId, ttl: Millis },
    /// Ends a lease and deletes its keys, in one revision.
    Revoke {
        lease: LeaseId,
        /// The entry that granted it; `None` for whichever lease has this id now. A coordinator sets
        /// it, so that it never revokes a lease that was granted again in the meantime.
        granted_at: Option<Index>,
    },
    /// Drops the history before a revision.
    Compact { revision: Revision },
}

impl Command {
    /// The key of the first operation, for traces.
    #[must_use]
    pub fn first_key(&self) -> Option<Key> {
        match self {
            Self::Txn(txn) => txn.first_key(),
            Self::Barrier(_) | Self::Grant { .. } | Self::Revoke { .. } | Self::Compact { .. } => {
                None
            }
        }
    }
}

/// Opens an epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Barrier {
    pub view: View,
    /// The members of the view that was active when it was proposed.
    pub before: Members,
    /// The version of the rules for the entries that follow: see [`RULES`].
    pub rules: u32,
}

#[cfg(test)]
mod tests;
