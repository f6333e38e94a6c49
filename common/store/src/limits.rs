//! Limits the number of keys that one user request can delete, directly or by revoking a lease.
//!
//! The limit exists because a slow entry delays all later entries, and a user can repeat a failing transaction
//! indefinitely. Administrators and machines have no limit, so this check never prevents a prepared transaction from
//! finishing or a lease from expiring.

use quorate_protocol::access::{Permissions, Principal};
use quorate_protocol::command::{CommandError, Expiry, LimitError, Range, USER_KEYS_MAX};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;

use crate::{Store, cost};

impl Store {
    pub(crate) fn is_limited(&self, who: &Principal) -> bool {
        self.permissions(who) != Ok(Permissions::All)
    }

    /// The size of a user's leases. `None` for an administrator, whose leases have no limit.
    #[must_use]
    pub fn limited_lease_bytes(&self, who: &Principal) -> Option<u64> {
        let owner = who.name().filter(|_| self.is_limited(who))?;
        Some(self.leases.bytes_of(owner) as u64)
    }

    /// Counts the keys of all ranges that a request will delete, before anything is changed. Stops at the limit.
    pub(crate) fn check_deletes(
        &self,
        who: &Principal,
        ranges: &[&Range],
    ) -> Result<(), LimitError> {
        // Single-key deletes cannot reach the limit, because a transaction has far fewer operations than the limit
        // allows keys.
        let has_span = ranges.iter().any(|range| matches!(range, Range::Span(..)));
        if !has_span || !self.is_limited(who) {
            return Ok(());
        }
        let mut left = USER_KEYS_MAX;
        for range in ranges.iter().filter(|range| !range.is_layer()) {
            let count = self.records.range(&range.before_system()).take(left + 1).count();
            self.spend(count as u64 * cost::scan::NEXT_KEY);
            left = left.checked_sub(count).ok_or(LimitError::DeletedKeys)?;
        }
        Ok(())
    }

    /// Checks that a key can be attached to a lease. The writes of prepared transactions count as if they were committed.
    pub(crate) fn attachment(
        &self,
        who: &Principal,
        key: &Key,
        id: LeaseId,
    ) -> Result<Expiry, CommandError> {
        let Some(lease) = self.leases.get(id) else { return Ok(Expiry { lease: id, ttl: None }) };
        if lease.is_ttl() && lease.key.as_ref() != Some(key) {
            return Err(CommandError::LeaseIsTtl { lease: id });
        }
        let is_full = lease.keys.len() + self.prepared_attachments(id) >= USER_KEYS_MAX;
        if is_full && !key.is_system() && !lease.keys.contains(key) && self.is_limited(who) {
            return Err(LimitError::LeaseKeys(id).into());
        }
        Ok(Expiry { lease: id, ttl: lease.is_ttl().then_some(lease.ttl) })
    }
}
