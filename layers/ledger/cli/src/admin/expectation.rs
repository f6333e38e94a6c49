//! `verify --expect`: finds the value that a request has left in a key, or has last seen there.

use quorate_client::router::command::{Operation, OperationResult, Txn};
use quorate_client::{Key, Value};
use quorate_ledger::format::{Action, Outcome};

/// Returns the keys in `expected` whose values the actions do not prove.
pub(super) fn unproven<'a>(
    expected: &'a [(String, String)],
    actions: &[Action],
    outcomes: &[Outcome],
) -> Vec<&'a str> {
    let is_proven = |(key, value): &(String, String)| {
        let key = Key::from(key.as_str());
        let mut known = None;
        for pair in actions.iter().zip(outcomes) {
            if let (Action::Txn(txn), Outcome::Txn(result)) = pair {
                follow(&key, txn, (result.succeeded, &result.results), &mut known);
            }
        }
        known.is_some_and(|known| known.as_bytes() == value.as_bytes())
    };
    expected.iter().filter(|it| !is_proven(it)).map(|(key, _)| key.as_str()).collect()
}

/// Updates `known`, the value of `key`, for each operation that has run.
fn follow(
    key: &Key,
    txn: &Txn,
    (succeeded, results): (bool, &[OperationResult]),
    known: &mut Option<Value>,
) {
    let operations = if succeeded { &txn.then } else { &txn.otherwise };
    for pair in operations.iter().zip(results) {
        match pair {
            (Operation::Txn(inner), OperationResult::Txn { succeeded, results }) => {
                follow(key, inner, (*succeeded, results), known);
            }
            (Operation::Put(put), _) if put.key == *key && put.value.is_some() => {
                known.clone_from(&put.value);
            }
            (Operation::Delete(delete), _) if delete.range.contains(key) => *known = None,
            // A read at an earlier revision says nothing about the value in this block.
            (Operation::Get(get), OperationResult::Get(got))
                if get.at.is_none() && !get.keys_only =>
            {
                let item = got.items.iter().find(|item| item.key == *key);
                *known = item.map(|item| item.value.clone()).or(known.take());
            }
            _ => {}
        }
    }
}
