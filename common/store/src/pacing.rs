//! Pacing: a writer that can keep its data waits for the readers of *pacing cursors*, so that the history never has to
//! drop a change that they need.
//!
//! Only the choice of the pacing cursors is part of the state machine. The coordinator decides whether a paced
//! transaction must wait, before it orders the transaction.

use quorate_protocol::access::{Name, Principal, encode};
use quorate_protocol::command::{
    Answer, CommandError, Cursor, CursorChange, CursorError, CursorName, Holdup, Operation, Pace,
    Pacing, Txn, TxnResult, WatchPosition, WatchScope,
};
use quorate_protocol::exact;
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::time::{Millis, Timestamp};

use crate::Store;
use crate::changes::{CHANGE_BYTES, Origin};

/// A cursor that has not moved for this long stops pacing, so that a dead reader does not stop the writers.
const STALLED_AFTER: Millis = Millis(60_000);

/// The coordinator's view of the history when it checks a paced transaction.
#[derive(Clone, Copy, Debug)]
pub struct HistoryRoom {
    /// The size limit of the history.
    pub bytes_max: u64,
    /// The [size](history_bytes_of) of the paced transactions that are ordered, but not applied yet.
    pub ordered_bytes: u64,
    pub now: Timestamp,
}

/// Returns the approximate size that a transaction of events adds to the history.
#[must_use]
pub fn history_bytes_of(txn: &Txn) -> u64 {
    (txn.bytes() + txn.count() * CHANGE_BYTES) as u64
}

impl Store {
    /// Checks whether the events of a transaction may be published now.
    ///
    /// # Errors
    /// Fails with the reason why the transaction must wait.
    pub fn check_pace(&self, txn: &Txn, pace: Pace, room: HistoryRoom) -> Result<(), Holdup> {
        let keys = || {
            txn.then.iter().filter_map(|operation| match operation {
                Operation::Publish(event) => Some(&event.key),
                _ => None,
            })
        };
        // A transaction for another shard must be applied, so that its answer redirects the client.
        if pace == Pace::Unpaced || keys().next().is_none() || self.admits_stale(txn).is_err() {
            return Ok(());
        }
        let mut is_kept = false;
        for (cursor, pacing, set_at) in self.pacing_cursors() {
            if keys().any(|key| cursor.range.contains(key)) {
                let needed_after = self.needed_after(&cursor, room);
                let has_room = self.has_room_after(needed_after, room);
                if !has_room || pacing == Pacing::Always {
                    self.check_waited_for(cursor, needed_after, (pacing, set_at), room)?;
                }
                is_kept |= has_room;
            }
        }
        if pace == Pace::NeedsCursor && !is_kept { Err(Holdup::NoCursor) } else { Ok(()) }
    }

    fn has_room_after(&self, revision: Revision, room: HistoryRoom) -> bool {
        self.changes.bytes_after(revision) + room.ordered_bytes <= room.bytes_max / 2
    }

    /// Returns the revision after which a cursor's reader needs the history. A running reader moves its cursor only now
    /// and then, and does not need the changes of other keys that have arrived since.
    fn needed_after(&self, cursor: &Cursor, room: HistoryRoom) -> Revision {
        if self.has_room_after(cursor.revision, room) || !self.is_held(cursor) {
            return cursor.revision;
        }
        let from = WatchPosition { revision: cursor.revision.max(self.oldest()), changes: 0 };
        match self.changes_after(from, (&cursor.range, WatchScope::Events), 1) {
            Ok((changes, up_to)) => {
                changes.first().map_or(up_to.revision, |first| Revision(first.revision.0 - 1))
            }
            Err(_) => cursor.revision,
        }
    }

    /// Fails if writers must wait for a cursor that needs the history after `needed_after`, and has no room for more.
    fn check_waited_for(
        &self,
        cursor: Cursor,
        needed_after: Revision,
        (pacing, set_at): (Pacing, Timestamp),
        room: HistoryRoom,
    ) -> Result<(), Holdup> {
        match pacing {
            Pacing::Always => Err(Holdup::Restore),
            Pacing::UntilMoved => Err(Holdup::RestoredCursor(cursor.name)),
            Pacing::WhileMoving => {
                // An idle reader does not move its cursor. If it is running, its time starts when it falls behind.
                let is_following = self.is_held(&cursor) && cursor.revision >= self.oldest();
                let behind_at = self.changes.time_beyond(needed_after, room.bytes_max / 2);
                let behind_at = behind_at.unwrap_or(room.now);
                let since = if is_following { behind_at.max(set_at) } else { set_at };
                match room.now.since(since) < STALLED_AFTER {
                    true => Err(Holdup::Reader(cursor.name)),
                    false => Ok(()),
                }
            }
        }
    }

    /// Returns each pacing cursor, with the time at which it was last set.
    fn pacing_cursors(&self) -> Vec<(Cursor, Pacing, Timestamp)> {
        let keys = CursorName::pacing_keys();
        let cursors = self.records.range(&keys).filter_map(|record| {
            let (name, pacing): (CursorName, Pacing) = exact::decode(record.value())?;
            Some((self.cursor(&name)?, pacing, self.records.get(&name.key())?.metadata().time))
        });
        cursors.collect()
    }

    pub(crate) fn change_cursor(&mut self, change: CursorChange, origin: &Origin) -> Answer {
        let first = self.changes.next_seq();
        if let Err(error) = self.write_cursor_change(change, origin) {
            return Answer::Failed(error);
        }
        if self.changes.next_seq() > first {
            self.revision = self.revision.next();
        }
        Answer::Txn(TxnResult { revision: self.revision, succeeded: true, results: Vec::new() })
    }

    fn write_cursor_change(
        &mut self,
        change: CursorChange,
        origin: &Origin,
    ) -> Result<(), CommandError> {
        match change {
            CursorChange::SetPacing { name, paces } => {
                if self.cursor(&name).is_none() {
                    return Err(CommandError::Cursor(name, CursorError::Missing));
                }
                let pacing = self.pacing(&name).unwrap_or(Pacing::WhileMoving);
                self.set_pacing(&name, paces.then_some(pacing), origin);
            }
            CursorChange::Restore { cursor, .. } if self.cursor(&cursor.name).is_some() => {}
            CursorChange::Restore { cursor, paces } => {
                if !self.has_room_for_cursor(&Principal::Machine) {
                    return Err(CommandError::Cursor(cursor.name, CursorError::TooMany));
                }
                // The position stays in the old history, so the reader learns that it has missed changes.
                let revision = cursor.revision.min(self.revision);
                let cursor = Cursor { revision, holder: LeaseId::NONE, ..cursor };
                self.put_cursor(&cursor, paces.then_some(Pacing::UntilMoved), origin);
            }
            CursorChange::BeginRestore { range } => {
                let cursor = Cursor {
                    name: CursorName::of_restore(),
                    range,
                    revision: self.revision,
                    holder: LeaseId::NONE,
                    owner: Some(Name::root()),
                };
                self.put_cursor(&cursor, Some(Pacing::Always), origin);
            }
        }
        Ok(())
    }

    fn put_cursor(&mut self, cursor: &Cursor, pacing: Option<Pacing>, origin: &Origin) {
        self.set_system(&cursor.name.key(), Some(encode(cursor)), origin);
        self.set_pacing(&cursor.name, pacing, origin);
    }
}
