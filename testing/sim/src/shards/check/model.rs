//! The reference model: a single store without shards.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::command::{Item, Operation, OperationResult, Range, Target, Txn, TxnResult};
use quorate_protocol::ids::{LeaseId, Revision};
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

    /// Compares results with those that the model has predicted.
    pub(super) fn all_match(shown: &[Self], expected: &[Option<Self>]) -> bool {
        let matches = |(shown, expected): (&Self, &Option<Self>)| {
            expected.as_ref().is_none_or(|it| it == shown)
        };
        shown.len() == expected.len() && shown.iter().zip(expected).all(matches)
    }
}

/// All keys at one moment.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) keys: BTreeMap<Key, (Value, LeaseId)>,
    /// The keys whose values cannot be predicted after data loss. Any result that involves them is accepted.
    pub(super) unknown: BTreeSet<Key>,
}

impl Model {
    fn knows(&self, range: &Range) -> bool {
        self.unknown.range::<Key, _>(range.bounds()).next().is_none()
    }

    /// Returns whether the conditions of a transaction can be false.
    pub(super) fn may_miss_conditions(&self, txn: &Txn) -> bool {
        !txn.compares.iter().all(|it| self.knows(&it.range)) || !self.meets_conditions(txn)
    }

    /// Returns whether the conditions of a transaction can be true. The model has no revisions, so `Unchanged` always
    /// holds.
    pub(super) fn meets_conditions(&self, txn: &Txn) -> bool {
        txn.compares.iter().filter(|compare| self.knows(&compare.range)).all(|compare| {
            let mut found = self.keys.range::<Key, _>(compare.range.bounds());
            match &compare.target {
                Target::Value(value) => {
                    found.next().is_some_and(|(_, (stored, _))| stored == value)
                }
                Target::Changes(0) | Target::Created(Revision(0)) => found.next().is_none(),
                Target::Unchanged(_) => true,
                other => panic!("no client compares {other:?}"),
            }
        })
    }

    fn select(&self, range: &Range) -> Option<Shown> {
        let found = self.keys.range::<Key, _>(range.bounds());
        let items = found.map(|(key, (value, lease))| (key.clone(), value.clone(), *lease));
        self.knows(range).then(|| Shown { items: items.collect(), more: false })
    }

    /// Returns the result that an operation would have, or `None` if it involves an unknown key.
    pub(super) fn show(&self, operation: &Operation) -> Option<Shown> {
        match operation {
            Operation::Get(get) => {
                let mut shown = self.select(&get.range)?;
                if get.reverse {
                    shown.items.reverse();
                }
                let limit = get.limit.map_or(usize::MAX, |limit| limit as usize);
                shown.more = shown.items.len() > limit;
                shown.items.truncate(limit);
                Some(shown)
            }
            Operation::Put(put) => self.select(&Range::Key(put.key.clone())),
            Operation::Delete(delete) => self.select(&delete.range),
            other => panic!("no client sends {other:?}"),
        }
    }

    /// Returns whether a read-only transaction would return `shown`.
    pub(super) fn shows(&self, txn: &Txn, shown: &[Shown]) -> bool {
        let expected: Vec<_> = txn.then.iter().map(|it| self.show(it)).collect();
        self.meets_conditions(txn) && Shown::all_match(shown, &expected)
    }

    /// Runs an operation. Returns the keys that it has changed.
    pub(super) fn run(&mut self, operation: &Operation) -> Vec<Key> {
        match operation {
            Operation::Put(put) => {
                let value = put.value.clone().expect("each put has a value");
                self.keys.insert(put.key.clone(), (value, put.lifetime.lease()));
                vec![put.key.clone()]
            }
            Operation::Delete(delete) => self.delete(|key, _| delete.range.contains(key)),
            _ => Vec::new(),
        }
    }

    pub(super) fn delete(&mut self, goes: impl Fn(&Key, LeaseId) -> bool) -> Vec<Key> {
        self.keys.extract_if(.., |key, (_, lease)| goes(key, *lease)).map(|(key, _)| key).collect()
    }
}
