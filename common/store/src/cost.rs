//! Two measures of work that need no clock. The unit of both is one byte that is hashed; other work counts as many bytes
//! as take about as long.
//!
//! *Scanning* is limited for each transaction, and so decides answers. Its numbers are part of the rules: changing one
//! takes a new version. *Cost* is scanning and all other work. It only paces a node, and may be tuned freely.

/// Part of the rules.
pub(crate) mod scan {
    /// Looking at the next key in a range.
    pub(crate) const NEXT_KEY: u64 = 128;
    /// Following a link to a change, which is probably not in the processor's cache.
    pub(crate) const LINK: u64 = 512;
    /// Searching for a record, or fetching one to hash it.
    pub(crate) const RECORD: u64 = 1 << 10;
    /// One page of a list.
    pub(crate) const PAGE: u64 = 64 << 20;
}

/// Looking at the next change in the history.
pub(crate) const NEXT_CHANGE: u64 = 32;
/// One step of a transaction.
pub(crate) const STEP: u64 = 4 << 10;
/// One slice of a long command.
pub(crate) const SLICE: u64 = 64 << 20;
/// How much makes a store [busy](crate::Store::is_busy).
pub(crate) const BUSY: u64 = 128 << 20;
/// What is assumed for a command whose cost is only known after it ran.
pub(crate) const UNKNOWN: u64 = 16 << 20;
/// Sending one byte of an answer: it is copied several times, and encrypted.
pub(crate) const SENT_BYTE: u64 = 4;
