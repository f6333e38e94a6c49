//! Two measures of work that need no clock: scanning and cost. In both, one unit is the work of hashing one byte. Other
//! work counts as the number of bytes that could be hashed in about the same time.
//!
//! *Scanning* is limited for each transaction, so it affects results. Its constants are part of the state machine:
//! changing one requires a new state machine version. *Cost* includes scanning and all other work. It only throttles a
//! node, and may be tuned freely.

/// The scanning costs. Changing one requires a new state machine version.
pub(crate) mod scan {
    /// Looking at the next key in a range.
    pub(crate) const NEXT_KEY: u64 = 128;
    /// Following a link to a change, which is probably not in the processor's cache.
    pub(crate) const LINK: u64 = 512;
    /// Searching for a record, or fetching one to hash it.
    pub(crate) const RECORD: u64 = 1 << 10;
    /// The scanning limit for one page of a paginated read.
    pub(crate) const PAGE: u64 = 64 << 20;
}

/// Looking at the next change in the history.
pub(crate) const NEXT_CHANGE: u64 = 32;

/// The same for a watch, which must fetch the key from a record that is rarely in the cache.
pub(crate) const WATCHED_CHANGE: u64 = 512;
/// One step of a transaction.
pub(crate) const STEP: u64 = 4 << 10;
/// The cost limit for one slice of a long command.
pub(crate) const SLICE: u64 = 64 << 20;
/// A store is [busy](crate::Store::is_busy) once the cost of reads in one turn exceeds this value.
pub(crate) const BUSY: u64 = 128 << 20;
/// The assumed cost of a command whose cost is only known after it has run.
pub(crate) const UNKNOWN: u64 = 16 << 20;
/// A user's change of their own password, after which every gateway checks its clients' permissions again.
pub(crate) const OWN_PASSWORD: u64 = 1 << 30;
/// Sending one byte of a response, which is copied several times and encrypted.
pub(crate) const SENT_BYTE: u64 = 4;
