//! The sink's side: a receipt is a copy of a position whose batch a database has committed.

use std::collections::BTreeMap;

use quorate_protocol::command::{
    Compare, Delete, KeyChange, Lifetime, Operation, Put, Range, Relation, Target, Txn,
};
use quorate_protocol::record::Key;
use quorate_protocol::time::Millis;

use crate::position::{POSITION_SUFFIX, Position};

/// The prefix of all receipts.
pub const RECEIPTS_PREFIX: &str = "receipts/";

/// A receipt expires, so that none stays if its delete is lost. A spool that misses it publishes its lines again. The
/// time is long, because a spool that runs rarely and briefly may find each receipt only in its next run.
const RECEIPT_TTL: Millis = Millis(90 * 24 * 3_600_000);

/// The maximum number of receipts that one transaction deletes, and the maximum size of their keys.
const DELETES_MAX: usize = 500;
const DELETED_BYTES_MAX: usize = 128 << 10;

#[must_use]
pub fn receipt_key(position_key: &Key) -> Key {
    [RECEIPTS_PREFIX.as_bytes(), position_key.as_bytes()].concat().into()
}

/// Returns whether a key is a receipt. A sink stores no receipt, because each would cause the next.
#[must_use]
pub fn is_receipt(key: &Key) -> bool {
    let position_key = key.as_bytes().strip_prefix(RECEIPTS_PREFIX.as_bytes());
    position_key.is_some_and(|it| it.ends_with(POSITION_SUFFIX.as_bytes()))
}

/// Returns the transactions that confirm the batches among these changes. The changes are whole revisions, in order,
/// and a database has committed them. The transactions may be applied in any order, late, or never.
///
/// A receipt is deleted together with its position key. One transaction of a device causes at most one of the sink's,
/// unless it deletes many keys.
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
            let is_batch = |it: &Position| it.events == Some(events) && changes.len() == events + 1;
            let Some(position) = Position::parse(&item.value).filter(is_batch) else { continue };
            let known = newest.entry(key).or_default();
            if known.as_ref().is_none_or(|it| it.id != position.id || it.last < position.last) {
                *known = Some(position);
            }
        }
    }
    let deleted = newest.iter().filter(|(_, it)| it.is_none()).map(|(key, _)| receipt_key(key));
    let raises = newest.iter().filter_map(|(key, it)| Some(raise(receipt_key(key), it.as_ref()?)));
    raises.chain(delete_all(deleted)).collect()
}

fn delete_all(keys: impl Iterator<Item = Key>) -> Vec<Txn> {
    let (mut txns, mut bytes) = (Vec::<Txn>::new(), 0);
    for key in keys {
        let key_bytes = key.len();
        // A span, because a single key that exceeds `key_bytes_max` would fail the other deletes of its transaction.
        let end = [key.as_bytes(), b"\0"].concat().into();
        let delete = Operation::Delete(Delete::of(Range::Span(key, Some(end))));
        bytes += key_bytes;
        match txns.last_mut() {
            Some(txn) if txn.then.len() < DELETES_MAX && bytes <= DELETED_BYTES_MAX => {
                txn.then.push(delete);
            }
            _ => {
                txns.push(Txn::of([delete]));
                bytes = key_bytes;
            }
        }
    }
    txns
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
    let put =
        Put { lifetime: Lifetime::Ttl(RECEIPT_TTL), ..Put::of(key, position.to_string().into()) };
    Txn { compares, then: Vec::new(), otherwise: vec![Operation::Put(put)] }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::command::Item;
    use quorate_protocol::ids::{LeaseId, Revision};
    use quorate_protocol::record::Headers;
    use quorate_protocol::time::Timestamp;

    use super::*;

    /// Returns a revision that writes or deletes this many position keys.
    fn revision(keys: usize, value: Option<&str>) -> Vec<KeyChange> {
        let (revision, time) = (Revision(2), Timestamp(0));
        let change = |number| {
            let key = Key::from(format!("{number}.spool"));
            let item = value.map(|value| Item {
                key: key.clone(),
                value: value.into(),
                headers: Headers::default(),
                created: revision,
                modified: revision,
                changes: 1,
                lease: LeaseId::NONE,
                ttl: None,
                time,
            });
            KeyChange { revision, time, user: None, key, item, previous: None, is_event: false }
        };
        (0..keys).map(change).collect()
    }

    #[test]
    fn a_receipt_expires() {
        let [txn] = &receipts_for(&revision(1, Some("aL1C00000000E0")))[..] else { panic!() };
        assert!(
            matches!(&txn.otherwise[..], [Operation::Put(put)] if put.lifetime.ttl().is_some())
        );
    }

    #[test]
    fn a_device_cannot_multiply_its_transactions() {
        let position = Some("aL1C00000000E0");
        assert_eq!(receipts_for(&revision(1, position)).len(), 1);
        assert_eq!(receipts_for(&revision(1_000, position)).len(), 0);
        assert_eq!(receipts_for(&revision(1_000, None)).len(), 2);
    }

    #[test]
    fn deletes_are_divided_by_their_total_size() {
        for (long_keys, txns) in [(1, 1), (100, 7)] {
            let mut changes = revision(100, None);
            for (number, change) in changes.iter_mut().take(long_keys).enumerate() {
                change.key = format!("{number:08000}.spool").into();
            }
            assert_eq!(receipts_for(&changes).len(), txns);
        }
    }
}
