//! The reference model: a single store without shards.

use std::collections::BTreeMap;

use quorate_protocol::command::{Item, Operation, OperationResult, Range, Target, Txn, TxnResult};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::{Key, Value};

/// The result of one operation: the keys that it has read, replaced or deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Shown {
    items: Vec<(Key, Value, LeaseId)>,
    more: bool,
}

impl Shown {
    pub(crate) fn of(result: &TxnResult) -> Vec<Self> {
        let shown = |items: &[Item], more| Self {
            items: items.iter().map(|it| (it.key.clone(), it.value.clone(), it.lease)).collect(),
            more,
        };
        let each = result.results.iter().map(|result| match result {
            OperationResult::Get(got) => shown(&got.items, got.more),
            OperationResult::Put { previous } => {
                shown(previous.clone().map(|it| *it).as_slice(), false)
            }
            OperationResult::Delete { previous, .. } => shown(previous, false),
            other => panic!("no operation returns {other:?}"),
        });
        each.collect()
    }
}

/// All keys at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Model(pub(super) BTreeMap<Key, (Value, LeaseId)>);

impl Model {
    /// Evaluates the conditions of a transaction. The model has no revisions, so `Unchanged` always holds.
    pub(super) fn meets_conditions(&self, txn: &Txn) -> bool {
        txn.compares.iter().all(|compare| {
            let mut found = self.0.range::<Key, _>(compare.range.bounds());
            match &compare.target {
                Target::Value(value) => {
                    found.next().is_some_and(|(_, (stored, _))| stored == value)
                }
                Target::Changes(0) => found.next().is_none(),
                Target::Unchanged(_) => true,
                other => panic!("no client compares {other:?}"),
            }
        })
    }

    fn select(&self, range: &Range) -> Shown {
        let found = self.0.range::<Key, _>(range.bounds());
        let items = found.map(|(key, (value, lease))| (key.clone(), value.clone(), *lease));
        Shown { items: items.collect(), more: false }
    }

    /// Returns the result that an operation would have.
    pub(super) fn show(&self, operation: &Operation) -> Shown {
        match operation {
            Operation::Get(get) => {
                let mut shown = self.select(&get.range);
                if get.reverse {
                    shown.items.reverse();
                }
                let limit = get.limit.map_or(usize::MAX, |limit| limit as usize);
                shown.more = shown.items.len() > limit;
                shown.items.truncate(limit);
                shown
            }
            Operation::Put(put) => self.select(&Range::Key(put.key.clone())),
            Operation::Delete(delete) => self.select(&delete.range),
            other => panic!("no client sends {other:?}"),
        }
    }

    /// Returns whether a read-only transaction would return `shown`.
    pub(super) fn shows(&self, txn: &Txn, shown: &[Shown]) -> bool {
        self.meets_conditions(txn)
            && txn.then.iter().map(|it| self.show(it)).collect::<Vec<_>>() == shown
    }

    /// Runs an operation. Returns the keys that it has changed.
    pub(super) fn run(&mut self, operation: &Operation) -> Vec<Key> {
        match operation {
            Operation::Put(put) => {
                let value = put.value.clone().expect("each put has a value");
                self.0.insert(put.key.clone(), (value, put.lease.unwrap_or_default()));
                vec![put.key.clone()]
            }
            Operation::Delete(delete) => self.delete(|key, _| delete.range.contains(key)),
            _ => Vec::new(),
        }
    }

    pub(super) fn delete(&mut self, goes: impl Fn(&Key, LeaseId) -> bool) -> Vec<Key> {
        self.0.extract_if(.., |key, (_, lease)| goes(key, *lease)).map(|(key, _)| key).collect()
    }
}
