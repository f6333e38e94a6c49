//! Purges, which remove old values that must not remain anywhere, such as a secret that was stored by mistake.
//!
//! A purge leaves a record in the state. No snapshot that is taken afterwards contains the purged history, even while the
//! store keeps it in memory for watchers. A node sees the record, writes a checkpoint and drops its older log.

use quorate_protocol::access::encode;
use quorate_protocol::command::{Answer, CommandError, CursorError, Purge, TxnResult};
use quorate_protocol::exact;
use quorate_protocol::ids::{Index, Revision};
use quorate_protocol::record::Key;

use crate::Store;
use crate::changes::Origin;

/// The lag at which every idle reader moves its cursor soon.
const SKIPPED_REVISIONS: u64 = 10_000;

/// The last purge of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LastPurge {
    /// The entry of the purge.
    pub index: Index,
    /// The revision of the purge. Unlike an index, it is never reused after a recovery.
    pub revision: Revision,
    /// The last revision whose changes were dropped.
    pub(crate) through: Revision,
}

fn key() -> Key {
    [Key::SYSTEM_PREFIX, b"~purge"].concat().into()
}

impl Store {
    #[must_use]
    pub fn last_purge(&self) -> Option<LastPurge> {
        let record = self.records.get(&key())?;
        self.check(record);
        let (index, through) = exact::decode(record.value())?;
        Some(LastPurge { index, revision: record.metadata().modified, through })
    }

    pub(crate) fn purge(&mut self, step: Purge, index: Index, origin: &Origin) -> Answer {
        let done =
            |revision| Answer::Txn(TxnResult { revision, succeeded: true, results: Vec::new() });
        let cursors = self.all_cursors();
        let Purge::Finish { through, force } = step else {
            let before = self.revision;
            if !cursors.is_empty() {
                self.revision = Revision(before.0 + SKIPPED_REVISIONS);
            }
            return done(before);
        };
        let through = through.clamp(self.oldest(), self.revision);
        // A cursor before the oldest revision has lost its changes already.
        let needed = self.oldest()..through;
        let mut behind = cursors.into_iter().filter(|(it, _)| needed.contains(&it.revision));
        if let Some((cursor, _)) = behind.next().filter(|_| !force) {
            return Answer::Failed(CommandError::Cursor(cursor.name, CursorError::Behind));
        }
        self.changes.purge(through);
        self.sessions.drop_values();
        self.set_system(&key(), Some(encode(&(index, through))), origin);
        self.revision = self.revision.next();
        done(self.revision)
    }
}
