//! The log: a node's entries and promises, durable before they are acknowledged.
//!
//! A log holds entries with contiguous indexes after its *base* (the last entry not in it, which counts as held), and
//! some metadata ([`Meta`]). It is written in *groups*: [`DiskLog::write`](disk::DiskLog::write) makes a
//! slice of [`LogOp`]s durable atomically, with one fdatasync. So a promise and the entries that raise it are one step.
//!
//! A failed write or sync is never retried. The log refuses every later call, and the caller ends the process. The next
//! open finds out what is on disk.
//!
//! # On disk
//!
//! ```text
//! log-000000000007.seg    a segment: a header of 4 KiB, then groups
//! spare-000000000003.seg  a dropped segment, to be overwritten by a later one
//! new-000000000008.seg    an unfinished file; removed at the next open
//! lost-000000000005.seg   a segment after damage, set aside for the operator; safe to delete
//! ```
//!
//! Segments have their full length from the beginning and never change it. Dropped ones are overwritten, and new ones
//! are filled with zeros a little ahead. So the sync of a group rarely has metadata to write. A segment's header has
//! everything needed to start reading there: the disk, the segment's number and length, the number of the segment
//! before it, the sequence number of its first group, `Meta`, and the log's last id at that point. It is synced
//! before the file gets its `log-` name, so a `log-` file without a good header was damaged later. The encodings are in
//! `segment.rs` and `group.rs`.
//!
//! # What counts at open
//!
//! 1. Segments form a *chain*: each header names the segment before it. Files outside the chain are ignored.
//! 2. A segment's header has the sequence number of its first group, so it also fixes where the groups of the segment
//!    before it end. Only the end of the newest segment must be searched for.
//! 3. A group is valid if it has its segment's salt, the next sequence number and a correct checksum.
//! 4. If no valid group of the newest segment begins at *any* byte after its last one, the rest is empty, or the
//!    *torn tail* of a write that was never acknowledged.
//! 5. Otherwise acknowledged groups are damaged: that is *rot*. So is a segment that ends too early for the next one,
//!    or has a bad header. The log then ends before the damage. One durable step sets the rest aside and sets
//!    `marked`, and the report names the place.
//! 6. A log that begins after durable applied has lost the group that recorded it, or its oldest segments. That is
//!    rot, too.
//! 7. If the caller knows that a log was begun, and no file is left, that is rot, too. The new first segment carries
//!    the mark.
//! 8. If a segment between two others is missing, somebody removed it: an error.
//!
//! # Why stale bytes are never taken for a group
//!
//! Segment numbers only rise, and the salt is a hash of disk and number. So groups that an overwritten file held
//! before have the wrong salt.
//!
//! Within a segment, a group is written only when the one before it is durable, and directly after it. So if a valid
//! group does not follow another, its predecessor is damaged: rot by rule 5. After rot or a torn tail, writing
//! continues in a *new* segment. Its header fixes the end of the old one (rule 2), so nothing after that end is read
//! again, even if it becomes readable. Without a torn tail, writing continues in place: the search of rule 4 has just
//! shown that no later group is there.
//!
//! A value may contain bytes of the log. They cannot deceive the search, because groups in them have lower sequence
//! numbers than the group that holds the value.
//!
//! A group that was written but not synced may be readable at the next open and still be lost later. So open writes
//! the last group again, and syncs it and the directory, before the log is used.
//!
//! # Limits
//!
//! * Damage to the last group looks like a torn write: the group is cut, and counted in the report's `torn_bytes` if
//!   its header is still readable. Removal of the newest segment is not noticed. The server's floor for the node
//!   catches both.
//! * An overwrite may tear at any byte, but is assumed not to change bytes outside it.
//! * Nothing here decides what to promise, append or drop, or when: that is the node's core.
//!
//! # Modules
//!
//! * [`epoch_index`], `state`: which ids the log holds; what an op does to them and to the metadata.
//! * [`files`]: the directory. `testing/faulty-disk` simulates one for tests.
//! * [`error`]: why a log cannot be opened.
//! * `frame`, `group`, `segment`: the encodings.
//! * `offset_index`: where each entry is on disk.
//! * [`recover`]: what is found at open.
//! * [`disk`]: reading, writing and dropping.

use std::io;

use bytes::Bytes;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{Incarnation, Index};
use serde::{Deserialize, Serialize};

mod state;
pub mod files;
pub mod error;
mod frame;
mod group;
mod segment;
mod offset_index;
pub mod recover;
pub mod disk;

pub use self::group::GROUP_BYTES_MAX;
pub use self::state::LogState;
pub use quorate_protocol::epoch_index;

/// The log's metadata, as durable as the entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Meta {
    /// The incarnation of the entries.
    pub incarnation: Incarnation,
    /// The newest promise (INV-3).
    pub promised: Promise,
    /// The last entry of the newest checkpoint that was recorded here.
    pub durable_applied: EntryId,
    /// The node lost data that it had acknowledged: it counts in no quorum.
    pub lost_data: bool,
}

/// One change of the log. On disk it has the length of a batch in place of the batch, and the order of the variants and
/// fields is part of the format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogOp<Batch = Bytes> {
    /// A promise; only ever upward.
    Promise(Promise),
    /// Entries after `prev`.
    ///
    /// The log must hold `prev`, and `prev` must not be below durable applied. Entries after `prev` are cut first, even
    /// if the batch is empty (then `last` is `prev`).
    Append {
        /// The entry they follow.
        prev: EntryId,
        /// The last of them.
        last: EntryId,
        /// Their frames, checked by the caller (`decode_batch`) and kept verbatim.
        batch: Batch,
    },
    /// A copied state is on disk up to exactly here. The log becomes empty with this base, and durable applied moves to
    /// it, even downward.
    Rebase(EntryId),
    /// The state is on disk up to here; only ever upward, and not beyond the log's last entry.
    DurableApplied(EntryId),
    /// The mark is set or lifted.
    Mark(bool),
    /// A higher incarnation begins, and everything else stays. A node that copied the incarnation also writes a `Rebase`; one
    /// that begins it keeps its entries.
    Incarnation(Incarnation),
}

/// Why entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// They were dropped.
    #[error("the log starts after {0}; older entries need a snapshot transfer")]
    Dropped(EntryId),
    /// An entry was damaged since it was written. Nothing of it was returned.
    #[error("entry {index} is damaged at byte {offset} of {file}; it must be copied from a peer")]
    Damaged {
        /// The entry.
        index: Index,
        /// The file it is in.
        file: String,
        /// Where its frame begins, or should.
        offset: u64,
    },
    /// The disk failed, now or at an earlier write.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// How much of a log is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The tail for peers that lag.
    pub tail_bytes: u64,
    /// The limit of the log. Beyond it no tail is kept.
    pub bytes_max: u64,
}
