//! Leases, and the keys that end with them.

use std::collections::BTreeSet;

use quorate_protocol::command::{Answer, CommandError};
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::record::Key;
use quorate_protocol::time::Millis;

use crate::Store;
use crate::record::Record;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Lease {
    /// The entry that granted it. A lease id may be granted again after its lease has ended.
    pub(crate) granted_at: Index,
    /// How long it lives without a keepalive. The coordinator counts the time.
    pub(crate) ttl: Millis,
    pub(crate) keys: BTreeSet<Key>,
}

impl Store {
    pub(crate) fn grant(&mut self, lease: LeaseId, ttl: Millis, granted_at: Index) -> Answer {
        if lease == LeaseId::NONE || self.leases.contains_key(&lease) {
            return Answer::Failed(CommandError::LeaseExists { lease });
        }
        self.leases.insert(lease, Lease { granted_at, ttl, keys: BTreeSet::new() });
        Answer::Done
    }

    /// Moves a key from the lease of its old record to that of the new one.
    pub(crate) fn attach(&mut self, key: &Key, before: Option<&Record>, after: Option<&Record>) {
        let [before, after] = [before, after].map(|it| it.map_or(LeaseId::NONE, |it| it.lease));
        if before == after {
            return;
        }
        if let Some(lease) = self.leases.get_mut(&before) {
            lease.keys.remove(key);
        }
        if let Some(lease) = self.leases.get_mut(&after) {
            lease.keys.insert(key.clone());
        }
    }
}
