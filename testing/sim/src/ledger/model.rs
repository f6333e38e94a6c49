//! The reference model: a plain map with all its revisions. It supports only the transactions that the simulated
//! clients send.

use std::collections::BTreeMap;

use quorate_protocol::command::{Operation, OperationResult, Range, Target, Txn, TxnResult};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};

/// Each key's value, and the revision that wrote it.
type Keys = BTreeMap<Key, (Value, Revision)>;

/// A change: its revision, its key, and the new value.
pub(super) type Change = (Revision, Key, Option<Value>);

/// The part of a result that the model knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Seen {
    pub(super) revision: Revision,
    succeeded: bool,
    read: Keys,
}

impl Seen {
    pub(super) fn of(result: &TxnResult) -> Self {
        let items = result.results.iter().flat_map(|result| match result {
            OperationResult::Get(got) => &got.items[..],
            _ => &[],
        });
        let read = items.map(|it| (it.key.clone(), (it.value.clone(), it.modified))).collect();
        Self { revision: result.revision, succeeded: result.succeeded, read }
    }
}

#[derive(Debug)]
pub(super) struct Model {
    /// The keys at each revision, starting with revision 1.
    revisions: Vec<Keys>,
    changes: Vec<Change>,
}

impl Model {
    pub(super) fn new() -> Self {
        Self { revisions: vec![Keys::new()], changes: Vec::new() }
    }

    fn revision(&self) -> Revision {
        Revision(self.revisions.len() as u64)
    }

    /// Returns the result of a read at a revision, or `None` if that revision does not exist.
    pub(super) fn read(&self, txn: &Txn, revision: Revision) -> Option<Seen> {
        let keys = self.revisions.get(usize::try_from(revision.0).ok()?.checked_sub(1)?)?;
        let is_read = |key: &Key| txn.footprints().any(|it| it.reads && it.range.contains(key));
        let read = keys.iter().filter(|(key, _)| is_read(key));
        let read = read.map(|(key, held)| (key.clone(), held.clone())).collect();
        Some(Seen { revision, succeeded: true, read })
    }

    pub(super) fn apply(&mut self, txn: &Txn) -> Seen {
        let mut keys = self.revisions.last().expect("there is revision 1").clone();
        let succeeded = txn.compares.iter().all(|compare| {
            let modified = keys.get(compare.range.first()).map_or(Revision(0), |held| held.1);
            compare.target == Target::Modified(modified)
        });
        let next = self.revision().next();
        let change = match &txn.then[..] {
            [Operation::Put(put)] if succeeded => {
                keys.insert(put.key.clone(), (put.value.clone().expect("it has a value"), next));
                Some((next, put.key.clone(), put.value.clone()))
            }
            [Operation::Delete(delete)] if succeeded => {
                keys.remove_entry(delete.range.first()).map(|(key, _)| (next, key, None))
            }
            _ => None,
        };
        if let Some(change) = change {
            self.changes.push(change);
            self.revisions.push(keys);
        }
        Seen { succeeded, ..self.read(txn, self.revision()).expect("it is the newest") }
    }

    /// Returns the changes in `range` after revision `after` and up to `up_to`, or `None` if `up_to` does not exist.
    pub(super) fn changes(
        &self,
        range: &Range,
        after: Revision,
        up_to: Revision,
    ) -> Option<Vec<Change>> {
        let is_wanted = |(at, key, _): &&Change| *at > after && *at <= up_to && range.contains(key);
        (up_to <= self.revision()).then(|| self.changes.iter().filter(is_wanted).cloned().collect())
    }
}
