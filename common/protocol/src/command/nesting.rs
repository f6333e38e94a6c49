//! Bounded decoding of transactions and their results.
//!
//! Transactions can nest, and a peer may send arbitrary input. Deep nesting would overflow the stack, and a limit on
//! each list does not limit the total number of elements. The decoder therefore tracks both the depth and the total as
//! it descends.

use std::cell::Cell;

use serde::de::Error;
use serde::{Deserialize, Deserializer};

use crate::list;

/// The maximum number of operations and compares in a transaction, including nested ones.
pub const OPERATIONS_MAX: usize = 4_096;

/// The maximum nesting depth of transactions.
pub const TXN_DEPTH_MAX: u32 = 8;

// Derived decoders cannot pass a context to the decoders of their fields, so the counters are thread-local. Decoding
// never yields, and both counters are zero between messages.
thread_local! {
    /// The number of nested lists that are currently being decoded.
    static OPEN_LISTS: Cell<u32> = const { Cell::new(0) };
    /// The total number of elements in the lists that were completed since the outermost list was opened.
    static ELEMENTS: Cell<usize> = const { Cell::new(0) };
}

/// A guard that counts as one open list until it is dropped.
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

/// Decodes one list of a transaction or of its result. Fails if the list is nested too deeply or has too many elements.
/// Elements of nested lists count towards the limit.
pub(super) fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    from: D,
) -> Result<Vec<T>, D::Error> {
    // Each open list belongs to an enclosing transaction, so the number of open lists is the nesting depth.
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
