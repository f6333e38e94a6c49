//! Which requests a shard may answer: those for keys that it owns, and that no prepared part has locked.

use quorate_protocol::command::{CommandError, Range, ShardError, Txn};
use quorate_protocol::ids::{Index, LeaseId, Revision, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::shard::{Moved, Tenure, TenureEnd, is_in_no_map};

use super::Shard;
use crate::Store;
use crate::part::Mode;

impl Shard {
    /// Fails unless we own all of a range. Returns the revision since which we do.
    pub(super) fn owns(&self, range: &Range) -> Result<Revision, CommandError> {
        if is_in_no_map(range) {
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

    /// Names the newer of the two owners that we know of: the one that we gave it to, and the one in the map.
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

    /// Whether we owned all of a range at a revision. So a long list outlasts a move.
    fn has_owned(&self, range: &Range, revision: Revision) -> bool {
        self.head.tenures.values(range).all(|(_, tenure)| match tenure.end {
            TenureEnd::Given { at, .. } => (tenure.from..=at).contains(&revision),
            TenureEnd::Open => tenure.from <= revision && !self.head.is_suspended,
            TenureEnd::Unknown => false,
        })
    }

    /// Fails unless we own all keys of a transaction, also at the revisions that it reads.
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

    /// The same, and fails if it meets a lock.
    pub(super) fn admits(&self, txn: &Txn) -> Result<(), CommandError> {
        self.owns_all(txn)?;
        let is_locked = !self.parts.is_empty()
            && needs(txn).any(|(range, mode)| self.locks.blocks(&range, mode));
        if is_locked { Err(CommandError::Locked) } else { Ok(()) }
    }
}

/// The locks that a transaction needs. The past and cursors need none.
pub(super) fn needs(txn: &Txn) -> impl Iterator<Item = (Range, Mode)> {
    let compared = txn.all_compares().into_iter().map(|it| (it.range.clone(), Mode::Shared));
    let touched = txn.footprints().filter(|it| it.at.is_none() && it.cursor.is_none());
    let mode = |writes| if writes { Mode::Exclusive } else { Mode::Shared };
    compared.chain(touched.map(move |it| (it.range.into_owned(), mode(it.writes))))
}

impl Store {
    /// Whether a transaction or a majority read may run now.
    pub(crate) fn admits(&self, txn: &Txn) -> Result<(), CommandError> {
        match &self.shard {
            None => Ok(()),
            Some(shard) => shard.admits(txn),
        }
    }

    /// The same for a weak read. It may be old anyway, so it ignores locks.
    ///
    /// # Errors
    /// `Moved`, for example.
    pub fn admits_weakly(&self, txn: &Txn) -> Result<(), CommandError> {
        self.shard.as_ref().map_or(Ok(()), |shard| shard.owns_all(txn))
    }

    /// Fails unless this shard owns the key that a call for a lease names.
    ///
    /// # Errors
    /// `Moved`, or that the shard is suspended.
    pub fn owns_key(&self, key: Option<&Key>) -> Result<(), CommandError> {
        let Some((shard, key)) = self.shard.as_ref().zip(key) else { return Ok(()) };
        shard.owns(&Range::Key(key.clone())).map(drop)
    }

    /// The revision since which this shard has owned a range. Zero if it always has.
    pub(crate) fn owned_since(&self, range: &Range) -> Revision {
        let since = |shard: &Shard| shard.owns(range).unwrap_or(Revision(u64::MAX));
        self.shard.as_deref().map_or(Revision(0), since)
    }

    /// Only the first shard changes users.
    pub(crate) fn keeps_users(&self) -> Result<(), CommandError> {
        match self.shard_id() {
            None | Some(ShardId::FIRST) => Ok(()),
            Some(_) => Err(ShardError::NotFirst.into()),
        }
    }

    /// Whether a lease that is on its way here has this id.
    pub(crate) fn is_reserved(&self, lease: LeaseId) -> bool {
        let mut reserved = self.shard.iter().flat_map(|shard| shard.head.reserved.values());
        reserved.any(|it| it.leases.contains(&lease))
    }

    /// Whether a lease may end now. `granted_at` tells the coordinator's own command, which it repeats until it passes.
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

    /// The revision at which a part of a range last came to this shard, or left it.
    #[must_use]
    pub fn tenures_changed(&self, range: &Range) -> Revision {
        let tenures = self.shard.iter().flat_map(|shard| shard.head.tenures.values(range));
        tenures.map(|(_, tenure)| tenure.changed).max().unwrap_or_default()
    }

    /// When this shard has owned each part of a range.
    #[must_use]
    pub fn tenures(&self, range: &Range) -> Vec<(Range, Tenure)> {
        let tenures = self.shard.iter().flat_map(|shard| shard.head.tenures.cut(range));
        tenures.map(|(piece, tenure)| (piece, *tenure)).collect()
    }
}
