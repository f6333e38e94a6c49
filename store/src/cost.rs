//! Cost: a measure of work that needs no clock. It keeps requests from blocking a node for long.
//!
//! The unit is one byte that is hashed. Other work counts as many bytes as take about as long.

/// Looking at the next change in the history.
pub(crate) const NEXT_CHANGE: u64 = 32;
/// Looking at the next key in a range.
pub(crate) const NEXT_KEY: u64 = 128;
/// Following a link to a change, which is probably not in the processor's cache.
pub(crate) const LINK: u64 = 512;
/// Searching for a record, or fetching one to hash it.
pub(crate) const RECORD: u64 = 1 << 10;
/// One step of a transaction.
pub(crate) const STEP: u64 = 4 << 10;
/// One slice of a long command, or one page of a list.
pub(crate) const SLICE: u64 = 64 << 20;
/// How much makes a store [busy](crate::Store::is_busy).
pub(crate) const BUSY: u64 = 128 << 20;
