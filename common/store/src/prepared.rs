//! A participant's part of a cross-shard transaction, from when it is prepared until it is finished.

use quorate_protocol::access::Name;
use quorate_protocol::command::{Attempt, Range, Txn};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::shard::Tenure;
use serde::{Deserialize, Serialize};

/// A prepared transaction that waits for the decision of the deciding shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    pub(crate) attempt: Attempt,
    /// The user to whom the transaction's changes are attributed.
    pub(crate) user: Option<Name>,
    /// The user who may abort the transaction. `None` if access control was off, in which case every user may abort it.
    pub(crate) owner: Option<Name>,
    pub(crate) writes: Txn,
    pub(crate) locks: Vec<(Range, Mode)>,
    pub(crate) leases: Vec<LeaseId>,
}

impl Prepared {
    /// Returns whether a shard with these tenures owns all ranges that this transaction has locked.
    pub(crate) fn is_within(&self, tenures: &RangeMap<Tenure>) -> bool {
        self.locks
            .iter()
            .all(|(range, _)| tenures.values(range).all(|(_, tenure)| tenure.is_open()))
    }
}

/// The mode in which a prepared transaction locks a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// The lock mode for ranges that the transaction has read.
    Shared,
    /// The lock mode for ranges that the transaction writes.
    Exclusive,
}
