//! The sink's side: a receipt is a copy of a position whose batch a database has committed.

use std::collections::BTreeMap;

use quorate_protocol::command::{Compare, KeyChange, Range, Relation, Target, Txn};
use quorate_protocol::record::Key;

use crate::position::{POSITION_SUFFIX, Position};

/// The prefix of all receipts.
pub const RECEIPTS_PREFIX: &str = "receipts/";

#[must_use]
pub fn receipt_key(position_key: &Key) -> Key {
    [RECEIPTS_PREFIX.as_bytes(), position_key.as_bytes()].concat().into()
}

/// Returns whether a key is a receipt. A sink stores no receipt, because each would cause the next.
#[must_use]
pub fn is_receipt(key: &Key) -> bool {
    key.as_bytes().starts_with(RECEIPTS_PREFIX.as_bytes())
}

/// Returns the transactions that confirm the batches among these changes. The changes are whole revisions, in order,
/// and a database has committed them. The transactions may be applied in any order, late, or never.
///
/// A receipt is deleted together with its position key, so that a device's quota also bounds its receipts.
#[must_use]
pub fn receipts_for(committed: &[KeyChange]) -> Vec<Txn> {
    let mut newest = BTreeMap::<&Key, Option<Position>>::new();
    for changes in committed.chunk_by(|one, next| one.revision == next.revision) {
        let events = changes.iter().filter(|change| change.is_event).count();
        let is_position = |change: &&KeyChange| {
            !change.is_event && change.key.as_bytes().ends_with(POSITION_SUFFIX.as_bytes())
        };
        for KeyChange { key, item, .. } in changes.iter().filter(is_position) {
            let Some(item) = item else {
                newest.insert(key, None);
                continue;
            };
            // The events are missing if a restore or an `undo` wrote the position, or if their key is outside the
            // sink's prefix.
            let position = Position::parse(&item.value).filter(|it| it.events == Some(events));
            let Some(position) = position else { continue };
            let known = newest.entry(key).or_default();
            if known.as_ref().is_none_or(|it| it.id != position.id || it.last < position.last) {
                *known = Some(position);
            }
        }
    }
    let txn = |(key, position): (&Key, Option<Position>)| match position {
        Some(position) => raise(receipt_key(key), &position),
        None => Txn::delete(receipt_key(key)),
    };
    newest.into_iter().map(txn).collect()
}

/// Writes a receipt, unless a faster sink has confirmed at least as much for the same spool.
fn raise(key: Key, position: &Position) -> Txn {
    let compare = |relation, bound| Compare {
        range: Range::Key(key.clone()),
        relation,
        target: Target::Value(bound),
    };
    let [low, high] = position.bounds_of_later();
    let compares = vec![compare(Relation::Greater, low), compare(Relation::Less, high)];
    Txn { compares, then: Vec::new(), otherwise: Txn::put(key, position.to_string()).then }
}
