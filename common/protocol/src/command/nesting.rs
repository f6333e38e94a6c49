//! Bounded decoding of transactions and their results.
//!
//! They nest, and a peer may send anything. Too deep a nesting would overflow the stack, and a bound on each list does
//! not bound their sum. So the decoder counts both while it descends.

use std::cell::Cell;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::list;

/// The most operations and compares of a transaction, nested ones included.
pub const OPERATIONS_MAX: usize = 4_096;

/// How deep transactions may nest.
pub const TXN_DEPTH_MAX: u32 = 8;

// Derived decoders cannot pass a context to the decoders of their fields, so the counts belong to the thread. Decoding
// never yields, and both are zero between two messages.
thread_local! {
    /// How many lists are being decoded, each within the one before.
    static OPEN_LISTS: Cell<u32> = const { Cell::new(0) };
    /// The elements of all lists that are complete, since the outermost one was opened.
    static ELEMENTS: Cell<usize> = const { Cell::new(0) };
}

/// Counts as an open list until it is dropped.
struct OpenList;

impl OpenList {
    fn enter() -> Self {
        OPEN_LISTS.set(OPEN_LISTS.get() + 1);
        Self
    }
}

impl Drop for OpenList {
    fn drop(&mut self) {
        OPEN_LISTS.set(OPEN_LISTS.get() - 1);
        if OPEN_LISTS.get() == 0 {
            ELEMENTS.set(0);
        }
    }
}

/// Decodes one list of a transaction or of its result. Fails if it nests too deep, or has too many elements, counting
/// those of the lists in it.
pub(super) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    // Each open list holds one of the transactions around this list's own.
    if OPEN_LISTS.get() > TXN_DEPTH_MAX {
        return Err(D::Error::custom("transactions are nested too deeply"));
    }
    let _open = OpenList::enter();
    let list = list::at_most::<_, T, OPERATIONS_MAX>(from)?;
    ELEMENTS.set(ELEMENTS.get() + list.len());
    if ELEMENTS.get() > OPERATIONS_MAX {
        return Err(D::Error::custom("a transaction has too many operations"));
    }
    Ok(list)
}
