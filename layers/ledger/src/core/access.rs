//! Decides what a caller may ask, by the key with which it has connected.

use quorate_protocol::command::{Get, Operation, Range, Txn};

use super::LedgerMachine;
use crate::format::{Ask, Denial, PAGE_BYTES, PublicKey, Query};

impl LedgerMachine {
    /// Returns the reason why a caller may not ask this. `caller` is `None` for a key that the ledger does not know.
    #[must_use]
    pub fn denial(&self, caller: Option<&PublicKey>, ask: &Ask) -> Option<Denial> {
        let newest = self.newest_file();
        let is_listed = |key: &PublicKey| {
            self.state.writers().contains_key(key)
                || newest.is_administrator(key)
                || newest.seat_of(key).is_some()
        };
        if caller.is_some_and(is_listed) {
            return None;
        }
        match ask {
            Ask::Query { query: Query::StrongRead(txn) | Query::WeakRead(txn, _), .. } => {
                (!is_cheap(txn)).then_some(Denial::Expensive)
            }
            _ => None,
        }
    }
}

/// Returns whether a transaction reads only one key or one page. Nobody pays for the reads of unknown keys, and they all
/// share one time budget.
fn is_cheap(txn: &Txn) -> bool {
    let is_short = |get: &Get| {
        let is_page = get.bytes_max.is_some_and(|bytes| bytes <= PAGE_BYTES) && !get.count;
        matches!(get.range, Range::Key(_)) || is_page
    };
    let is_plain = txn.compares.is_empty() && txn.otherwise.is_empty();
    is_plain && matches!(&txn.then[..], [Operation::Get(get)] if is_short(get))
}
