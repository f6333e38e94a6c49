//! The write-ahead log, which makes a node's entries and promises durable before they are acknowledged.
//!
//! A log holds some metadata ([`Meta`]), and entries with contiguous indexes after its *base*. The base is the entry
//! just before the first stored entry, and the log is considered to hold it too. The log is written in *groups*:
//! [`DiskLog::write`](disk::DiskLog::write) makes a slice of [`LogOp`]s durable atomically, with one fdatasync. So if
//! an append raises the promise, the new promise and the entries become durable together.
//!
//! A failed write or sync is never retried. The log refuses every later call, and the caller exits the process. The
//! next open determines what reached the disk.
//!
//! # On disk
//!
//! ```text
//! log-000000000007.seg    a segment: a header of 4 KiB, then groups
//! spare-000000000003.seg  a dropped segment, to be overwritten by a later one
//! new-000000000008.seg    an unfinished file; removed at the next open
//! lost-000000000005.seg   a segment after damage, set aside for the operator; safe to delete
//! purged-1234             empty; records that no file is older than the purge at this revision
//! ```
//!
//! Segments are created with their full length, which never changes. Dropped segments are reused, and new ones are
//! filled with zeros slightly ahead of the writes, so syncing a group rarely has to write file system metadata. A
//! segment's header contains everything that is needed to start reading there: the disk id, the segment's number and
//! length, the number of the previous segment, the sequence number of its first group, `Meta`, and the log's last entry
//! id at that point. The header is synced before the file gets its `log-` name, so a `log-` file without a valid header
//! was corrupted later. The encodings are in `segment.rs` and `group.rs`.
//!
//! # Recovery rules
//!
//! 1. Segments form a *chain*: each header identifies the previous segment. Files outside the chain are ignored.
//! 2. A segment's header contains the sequence number of its first group, so it also determines where the groups of the
//!    previous segment end. Recovery has to search only for the end of the newest segment.
//! 3. A group is valid if it has its segment's salt, the next sequence number and a correct checksum.
//! 4. If no valid group starts at *any* byte after the last group of the newest segment, the remainder of that segment
//!    is either empty or the *torn tail* of a write that was never acknowledged.
//! 5. Otherwise, acknowledged groups are corrupt, which the code calls *rot*. A segment with an invalid header, or one
//!    that ends too early for the next segment, is also rot. The log then ends before the corruption. One durable step
//!    sets the remainder aside and sets `lost_data`, and the report gives the location.
//! 6. A log that starts after `durable_applied` has lost the group that recorded that value, or its oldest segments.
//!    This is also rot.
//! 7. If the caller knows that a log was created, and no file is left, this is also rot. The new first segment carries
//!    the lost-data mark.
//! 8. If a segment between two others is missing, someone has removed it, and opening fails.
//!
//! # Why stale bytes are never mistaken for a group
//!
//! Segment numbers only increase, and the salt is a hash of the disk id and the segment number. Groups that remain from
//! a reused file's earlier contents therefore have the wrong salt.
//!
//! Within a segment, a group is written directly after the previous group, and only once that group is durable. So if a
//! valid group does not directly follow another, its predecessor is corrupt, which is rot by rule 5. After rot or a
//! torn tail, writing continues in a *new* segment. The new header determines the end of the old segment (rule 2), so
//! nothing after that end is read again, even if it becomes readable. Without a torn tail, writing continues in place,
//! because the search of rule 4 has just shown that no later group exists.
//!
//! A stored value may contain bytes of the log itself. Those bytes cannot mislead the search, because any group in them
//! has a lower sequence number than the group that holds the value.
//!
//! A group that was written but not synced may be readable at the next open, and still be lost later. Opening therefore
//! rewrites the last group, and syncs it and the directory, before the log is used.
//!
//! # Limits
//!
//! * Corruption of the last group looks like a torn write: the group is truncated, and is counted in the report's
//!   `torn_bytes` if its header is still readable. Removal of the newest segment goes unnoticed. The server detects
//!   both cases with the node's floor, the last entry that the node acknowledged.
//! * An overwrite may tear at any byte, but is assumed not to change bytes outside its range.
//! * This module does not decide what to promise, append or drop, or when. The node's core decides that.
//!
//! # Modules
//!
//! * [`epoch_index`], `state`: the entry ids that the log holds, and the effect of each operation on them and on the
//!   metadata.
//! * [`files`]: the directory. `testing/faulty-disk` simulates one for tests.
//! * [`error`]: errors from opening a log.
//! * `frame`, `group`, `segment`: the encodings.
//! * `offset_index`: the location of each entry on disk.
//! * [`recover`]: recovery when the log is opened.
//! * [`disk`]: reading, writing and dropping entries.

use std::io;

use bytes::Bytes;
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{Index, Revision};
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
    /// The newest promise (INV-3).
    pub promised: Promise,
    /// The last entry of the newest checkpoint that was recorded here.
    pub durable_applied: EntryId,
    /// The node has lost data that it had acknowledged, so it counts towards no quorum.
    pub lost_data: bool,
}

/// One change to the log. On disk, the length of a batch takes the place of the batch. The order of the variants and
/// fields is part of the file format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogOp<Batch = Bytes> {
    /// Records a promise. Promises never decrease.
    Promise(Promise),
    /// Appends entries after `prev`.
    ///
    /// The log must hold `prev`, and `prev` must not be below `durable_applied`. Entries after `prev` are truncated
    /// first, even if the batch is empty (in which case `last` is `prev`).
    Append {
        /// The entry that precedes the batch.
        prev: EntryId,
        /// The last entry of the batch.
        last: EntryId,
        /// The frames of the entries, verified by the caller (`decode_batch`) and stored verbatim.
        batch: Batch,
    },
    /// Records that a transferred snapshot as of exactly this entry is on disk. The log becomes empty, with this entry
    /// as its base, and `durable_applied` is set to it, even if that is a decrease.
    Rebase(EntryId),
    /// Records that the state is on disk up to this entry. The value never decreases, and must not be beyond the log's
    /// last entry.
    DurableApplied(EntryId),
    /// Sets or clears the lost-data mark.
    Mark(bool),
}

/// The reason why entries cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// The entries were dropped from the log.
    #[error("the log starts after {0}; older entries need a snapshot transfer")]
    Dropped(EntryId),
    /// An entry was corrupted after it was written. No part of it was returned.
    #[error("entry {index} is damaged at byte {offset} of {file}; it must be copied from a peer")]
    Damaged {
        /// The entry.
        index: Index,
        /// The file that contains the entry.
        file: String,
        /// The offset at which the entry's frame starts, or should start.
        offset: u64,
    },
    /// The disk failed, now or at an earlier write.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The result of a step of a [purge](disk::DiskLog::purge).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PurgeProgress {
    /// The old segments can be dropped once a checkpoint includes this entry.
    NeedsCheckpoint(Index),
    Done(Revision),
}

/// Limits on how much of a log is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The size of the tail that is retained for lagging peers.
    pub tail_bytes: u64,
    /// The size limit of the log. No tail is retained while the log exceeds it.
    pub bytes_max: u64,
}
