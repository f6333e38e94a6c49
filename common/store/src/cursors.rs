//! Cursors: watch positions in the state. A compaction keeps the changes that they still need.

use quorate_protocol::access::{Name, Principal, encode};
use quorate_protocol::command::{
    CURSORS_MAX, CURSORS_OF_USER_MAX, CommandError, Cursor, CursorError, CursorInfo, CursorName,
    SetCursor,
};
use quorate_protocol::exact;
use quorate_protocol::ids::Revision;
use quorate_protocol::time::Timestamp;

use crate::changes::Origin;
use crate::record::ChangeSeq;
use crate::{Store, cost};

impl Store {
    /// All cursors, by name.
    #[must_use]
    pub fn cursors(&self) -> Vec<CursorInfo> {
        let info = |(cursor, set_at): (Cursor, Timestamp)| CursorInfo {
            set_at,
            is_held: self.is_held(&cursor),
            behind: self.revision.0.saturating_sub(cursor.revision.0),
            history_bytes: self.changes.bytes_after(cursor.revision),
            lost_through: Some(self.oldest()).filter(|oldest| self.has_missed(&cursor, *oldest)),
            cursor,
        };
        self.all_cursors().into_iter().map(info).collect()
    }

    /// Returns whether the history lacks a revision that the cursor needs. That of its own last move is not needed.
    fn has_missed(&self, cursor: &Cursor, oldest: Revision) -> bool {
        let moved = self.records.get(&cursor.name.key()).map(|it| it.metadata().modified);
        oldest > cursor.revision && (oldest > cursor.revision.next() || moved != Some(oldest))
    }

    /// Returns the highest revision to which a `Compact` command can compact the history.
    #[must_use]
    pub fn compactable(&self) -> Revision {
        let positions = self.all_cursors().into_iter().map(|(cursor, _)| cursor.revision);
        positions.fold(self.revision, Revision::min)
    }

    /// Returns the cursor with this name, if it exists.
    #[must_use]
    pub fn cursor(&self, name: &CursorName) -> Option<Cursor> {
        let key = name.key();
        let record = self.records.get(&key)?;
        self.check(record);
        exact::decode(record.value())
    }

    /// Sets a cursor, and returns its new revision. `first` is the first change of the transaction.
    pub(crate) fn set_cursor(
        &mut self,
        set: SetCursor,
        who: &Principal,
        origin: &Origin,
        first: ChangeSeq,
    ) -> Result<Revision, CommandError> {
        let SetCursor { name, range, holder, from, to } = set;
        let fail = |why| Err(CommandError::Cursor(name.clone(), why));
        if self.leases.get(holder).ok_or(CommandError::NoLease { lease: holder })?.is_ttl() {
            return Err(CommandError::LeaseIsTtl { lease: holder });
        }
        if to.is_some_and(|to| to > self.revision) {
            return Err(CommandError::Future { newest: self.revision });
        }
        let old = self.unchanged_cursor(&name, first)?;
        let (at, owner) = match &old {
            Some(old) if old.range != range => return fail(CursorError::OtherRange),
            Some(old) if old.holder != holder && self.is_held(old) => {
                return fail(CursorError::Held);
            }
            Some(old) if from.is_some_and(|from| from != old.revision) => {
                return fail(CursorError::Moved(old.revision));
            }
            Some(old) => (old.revision, old.owner.clone()),
            None if from.is_some() => return fail(CursorError::Missing),
            None if name.is_reserved() => (self.revision, Some(Name::root())),
            None if !self.has_room_for_cursor(who) => return fail(CursorError::TooMany),
            None => (self.revision, self.owner(who)),
        };
        let cursor = Cursor { name, range, revision: to.unwrap_or(at), holder, owner };
        if old.as_ref() != Some(&cursor) {
            self.set_system(&cursor.name.key(), Some(encode(&cursor)), origin);
        }
        Ok(cursor.revision)
    }

    /// Removes a cursor, and returns its last revision.
    pub(crate) fn remove_cursor(
        &mut self,
        name: CursorName,
        origin: &Origin,
        first: ChangeSeq,
    ) -> Result<Revision, CommandError> {
        match self.unchanged_cursor(&name, first)? {
            None => Err(CommandError::Cursor(name, CursorError::Missing)),
            Some(old) if self.is_held(&old) => Err(CommandError::Cursor(name, CursorError::Held)),
            Some(old) => {
                self.set_system(&name.key(), None, origin);
                Ok(old.revision)
            }
        }
    }

    /// Looks up a cursor. Fails if this transaction has already changed the cursor.
    fn unchanged_cursor(
        &self,
        name: &CursorName,
        first: ChangeSeq,
    ) -> Result<Option<Cursor>, CommandError> {
        let key = name.key();
        if self.changes.is_changed_since(first, &key, self.records.get(&key)) {
            return Err(CommandError::ChangedTwice { key });
        }
        Ok(self.cursor(name))
    }

    fn is_held(&self, cursor: &Cursor) -> bool {
        self.leases.get(cursor.holder).is_some()
    }

    fn has_room_for_cursor(&self, who: &Principal) -> bool {
        let all = self.all_cursors();
        let owner = self.owner(who).filter(|_| who.is_limited());
        let owned = all.iter().filter(|(cursor, _)| owner.is_some() && cursor.owner == owner);
        all.len() < CURSORS_MAX && owned.count() < CURSORS_OF_USER_MAX
    }

    /// Each cursor with the time at which it was set.
    pub(crate) fn all_cursors(&self) -> Vec<(Cursor, Timestamp)> {
        let keys = CursorName::all_keys();
        let cursors = self.records.range(&keys).filter_map(|record| {
            self.spend(cost::STEP);
            self.check(record);
            Some((exact::decode(record.value())?, record.metadata().time))
        });
        cursors.collect()
    }
}
