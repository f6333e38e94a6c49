//! A shard's part of a transaction across shards, from when it is prepared until it is finished.

use quorate_protocol::access::Name;
use quorate_protocol::command::{Attempt, Range, Txn};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::range_map::RangeMap;
use quorate_protocol::shard::Tenure;
use serde::{Deserialize, Serialize};

/// A part that waits for the decision of its home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    pub(crate) attempt: Attempt,
    /// Its changes are this user's.
    pub(crate) user: Option<Name>,
    /// Who may drop it. `None`: everybody, because access control was off.
    pub(crate) owner: Option<Name>,
    pub(crate) writes: Txn,
    pub(crate) locks: Vec<(Range, Mode)>,
    pub(crate) leases: Vec<LeaseId>,
}

impl Prepared {
    /// Whether a shard with these tenures owns all that it has locked.
    pub(crate) fn is_within(&self, tenures: &RangeMap<Tenure>) -> bool {
        self.locks
            .iter()
            .all(|(range, _)| tenures.values(range).all(|(_, tenure)| tenure.is_open()))
    }
}

/// How a part holds a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Mode {
    /// For what a part has read.
    Shared,
    /// For what it writes.
    Exclusive,
}
