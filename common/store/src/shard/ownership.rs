//! Decides which requests a shard is allowed to answer. The shard must own the keys, and the keys must not be locked by
//! a prepared transaction.

use quorate_protocol::command::{CommandError, Range, ShardError, Txn};
use quorate_protocol::ids::{AttemptId, Index, LeaseId, Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::shard::{Moved, Tenure, TenureEnd, is_in_no_map};

use super::Shard;
use crate::Store;
use crate::prepared::Mode;

impl Shard {
    /// Fails unless this shard owns the whole range. Returns the revision since which it has owned the range.
    pub(super) fn owns(&self, range: &Range) -> Result<Revision, CommandError> {
        if is_in_no_map(range) && !self.head.awaits_map() {
            return Ok(Revision(0));
        }
        if self.head.is_suspended {
            return Err(ShardError::Suspended(self.head.id).into());
        }
        let mut since = Revision(0);
        for (key, tenure) in self.head.tenures.values(range) {
            if !tenure.is_open() {
                return Err(CommandError::Moved(Box::new(self.moved(key))));
            }
            since = since.max(tenure.from);
        }
        Ok(since)
    }

    /// Builds the `Moved` error for a key. The hint is the newer of two known owners: the shard that received the key
    /// from us, and the owner in the map.
    fn moved(&self, key: &Key) -> Moved {
        let (given, tenure) = self.head.tenures.piece(key);
        let (mapped, owner) = self.head.map.owners.piece(key);
        let hint = match tenure.successor() {
            Some(next) if next.revision > owner.revision => (given, next),
            _ => (mapped, *owner),
        };
        let from = self.head.id;
        Moved { key: key.clone(), from, hint: Some(hint).filter(|(_, owner)| owner.shard != from) }
    }

    /// Returns whether this shard owned the whole range at a revision. This lets a long paginated read continue after a
    /// move.
    fn has_owned(&self, range: &Range, revision: Revision) -> bool {
        self.head.tenures.values(range).all(|(_, tenure)| match tenure.end {
            TenureEnd::Given { at, .. } => (tenure.from..=at).contains(&revision),
            TenureEnd::Open => tenure.from <= revision && !self.head.is_suspended,
            TenureEnd::Unknown => false,
        })
    }

    /// Fails unless this shard owns all keys of a transaction, and also owned them at the revisions that the
    /// transaction reads.
    fn owns_all(&self, txn: &Txn) -> Result<(), CommandError> {
        for compare in txn.all_compares() {
            self.owns(&compare.range)?;
        }
        for footprint in txn.footprints() {
            if footprint.at.is_some_and(|at| self.has_owned(&footprint.range, at)) {
                continue;
            }
            let oldest = self.owns(&footprint.range)?;
            if footprint.at.is_some_and(|at| at < oldest) {
                return Err(CommandError::Compacted { oldest });
            }
        }
        Ok(())
    }

    /// Fails unless this shard owns all keys of a transaction and no lock conflicts with it.
    pub(super) fn admits(&self, txn: &Txn) -> Result<(), CommandError> {
        self.owns_all(txn)?;
        let is_locked = !self.prepared.is_empty()
            && needs(txn).any(|(range, mode)| self.locks.blocks(&range, mode));
        if is_locked { Err(CommandError::Locked) } else { Ok(()) }
    }
}

/// Returns the locks that a transaction needs. Reads at an earlier revision and cursor operations need none.
pub(super) fn needs(txn: &Txn) -> impl Iterator<Item = (Range, Mode)> {
    let compared = txn.all_compares().into_iter().map(|it| (it.range.clone(), Mode::Shared));
    let touched = txn.footprints().filter(|it| it.at.is_none() && it.cursor.is_none());
    let mode = |writes| if writes { Mode::Exclusive } else { Mode::Shared };
    compared.chain(touched.map(move |it| (it.range.into_owned(), mode(it.writes))))
}

impl Store {
    /// Checks that a transaction or a majority read may run now.
    pub(crate) fn admits(&self, txn: &Txn) -> Result<(), CommandError> {
        match &self.shard {
            None => Ok(()),
            Some(shard) => shard.admits(txn),
        }
    }

    /// Checks that a stale read may run now. It may miss recent writes anyway, so it ignores locks.
    ///
    /// # Errors
    /// Fails if this shard cannot serve the keys, for example with `Moved`.
    pub fn admits_stale(&self, txn: &Txn) -> Result<(), CommandError> {
        self.shard.as_ref().map_or(Ok(()), |shard| shard.owns_all(txn))
    }

    /// Returns the prepared transactions whose locks conflict with a transaction. An attempt can appear several times.
    pub fn lock_holders<'a>(&'a self, txn: &'a Txn) -> impl Iterator<Item = AttemptId> + 'a {
        let shard = self.shard.as_deref().filter(|shard| !shard.prepared.is_empty());
        shard.into_iter().flat_map(move |shard| {
            needs(txn).flat_map(move |(range, mode)| shard.locks.some_holders(&range, mode))
        })
    }

    /// Fails unless this shard owns the key that a lease call specifies.
    ///
    /// # Errors
    /// Fails with `Moved` if another shard owns the key. Also fails if this shard is suspended.
    pub fn owns_key(&self, key: Option<&Key>) -> Result<(), CommandError> {
        let Some((shard, key)) = self.shard.as_ref().zip(key) else { return Ok(()) };
        shard.owns(&Range::Key(key.clone())).map(drop)
    }

    /// Returns the revision since which this shard has owned a range, or zero if it has always owned the range.
    pub(crate) fn owned_since(&self, range: &Range) -> Revision {
        let since = |shard: &Shard| shard.owns(range).unwrap_or(Revision(u64::MAX));
        self.shard.as_deref().map_or(Revision(0), since)
    }

    /// Fails unless this store is allowed to change users. In a sharded cluster, only the first shard changes users.
    pub(crate) fn keeps_users(&self) -> Result<(), CommandError> {
        match self.shard_id() {
            None | Some(ShardId::FIRST) => self.is_authoritative(),
            Some(_) => Err(ShardError::NotFirst.into()),
        }
    }

    /// Returns whether this id is reserved for a lease that is moving here from another shard.
    pub(crate) fn is_reserved(&self, lease: LeaseId) -> bool {
        let mut reserved = self.shard.iter().flat_map(|shard| shard.head.reserved.values());
        reserved.any(|it| it.leases.contains(&lease))
    }

    /// Checks that a lease may be revoked now. `granted_at` is set in the coordinator's own command, which the
    /// coordinator repeats until it succeeds.
    pub(crate) fn may_revoke(
        &mut self,
        lease: LeaseId,
        granted_at: Option<Index>,
    ) -> Result<(), CommandError> {
        let Some((shard, found)) = self.shard.as_mut().zip(self.leases.get(lease)) else {
            return Ok(());
        };
        let has_key = |range: Range| found.keys.range::<Key, _>(range.bounds()).next().is_some();
        let is_locked = shard.locks.holds_lease(lease) || shard.locks.ranges().any(has_key);
        let is_wanted = shard.head.wanted_leases.contains(&lease);
        match (is_locked, is_wanted) {
            (true, false) if granted_at.is_some() => {
                shard.edit(|head| head.wanted_leases.insert(lease));
            }
            (false, true) => drop(shard.edit(|head| head.wanted_leases.remove(&lease))),
            _ => {}
        }
        if is_locked { Err(CommandError::Locked) } else { Ok(()) }
    }

    /// Returns the last revision at which any part of a range moved to or from this shard.
    #[must_use]
    pub fn tenures_changed(&self, range: &Range) -> Revision {
        let tenures = self.shard.iter().flat_map(|shard| shard.head.tenures.values(range));
        tenures.map(|(_, tenure)| tenure.changed).max().unwrap_or_default()
    }

    /// Returns this shard's tenure for each part of a range.
    #[must_use]
    pub fn tenures(&self, range: &Range) -> Vec<(Range, Tenure)> {
        let tenures = self.shard.iter().flat_map(|shard| shard.head.tenures.cut(range));
        tenures.map(|(piece, tenure)| (piece, *tenure)).collect()
    }
}
