//! A linearizability checker. For each key, it searches for a total order of the operations that explains every result
//! and respects real time: an operation that ended before another started comes first.
//!
//! This is the algorithm of Wing and Gong, with Lowe's memoization. The search appends operations to the order one by
//! one. The next operation must have started before any remaining operation ended. The search skips a state that it has
//! already visited, meaning the same set of ordered operations with the same resulting value. A change with an unknown
//! outcome can take effect at any time after its start, or not at all. A search that takes too long counts as a
//! failure.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::record::{Key, Value};

/// The maximum number of search steps for one key.
const STEPS_MAX: u64 = 2_000_000;

/// The effect of an operation, or its possible effect if the outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// A read returned this value.
    Read(Option<Value>),
    Wrote(Value),
    /// A delete found a value.
    Deleted,
    /// A delete found no value.
    Missing,
}

/// One operation. All times come from one logical clock, which ticks whenever an operation starts or ends.
#[derive(Clone, Debug)]
pub struct Operation {
    pub begun: u64,
    /// `None` if the outcome is unknown.
    pub ended: Option<u64>,
    pub action: Action,
}

/// Checks all operations, key by key. The error identifies the first key that is not linearizable, or whose search
/// takes too long.
pub fn check(operations: impl IntoIterator<Item = (Key, Operation)>) -> Result<(), String> {
    let mut keys: BTreeMap<Key, Vec<Operation>> = BTreeMap::new();
    for (key, operation) in operations {
        keys.entry(key).or_default().push(operation);
    }
    for (key, mut operations) in keys {
        match search(&mut operations) {
            Verdict::Linearizable => {}
            Verdict::Violation(at) => {
                return Err(format!(
                    "no order explains the operations on {key}; none fits behind {at:?}"
                ));
            }
            Verdict::Unknown => {
                return Err(format!(
                    "cannot tell in {STEPS_MAX} steps whether an order explains {key}"
                ));
            }
        }
    }
    Ok(())
}

/// The result of a search.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Linearizable,
    /// The history is not linearizable. Holds the last operations of the longest valid order found.
    Violation(Vec<String>),
    Unknown,
}

/// A set of operations, as a bit set of their indexes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IndexSet(Vec<u64>);

impl IndexSet {
    fn has(&self, at: usize) -> bool {
        self.0[at / 64] >> (at % 64) & 1 == 1
    }

    fn flip(&mut self, at: usize) {
        self.0[at / 64] ^= 1 << (at % 64);
    }
}

/// The value of a key after an operation, or `None` if `value` does not allow that operation.
fn step(action: &Action, value: &Option<Value>) -> Option<Option<Value>> {
    match action {
        Action::Read(found) => (found == value).then(|| value.clone()),
        Action::Wrote(written) => Some(Some(written.clone())),
        Action::Deleted => value.is_some().then_some(None),
        Action::Missing => value.is_none().then_some(None),
    }
}

fn search(operations: &mut [Operation]) -> Verdict {
    operations.sort_by_key(|operation| operation.begun);
    let mut ordered = IndexSet(vec![0; operations.len().div_ceil(64).max(1)]);
    let mut left = operations.iter().filter(|operation| operation.ended.is_some()).count();
    let mut value: Option<Value> = None;
    let mut seen: BTreeSet<(IndexSet, Option<Value>)> = BTreeSet::new();
    // The order so far: each operation with the value before it, for backtracking.
    let mut stack: Vec<(usize, Option<Value>)> = Vec::new();
    let mut best: Vec<usize> = Vec::new();
    let mut from = 0;
    let mut steps = 0;
    while left > 0 {
        steps += 1;
        if steps > STEPS_MAX {
            return Verdict::Unknown;
        }
        // An operation that started after the earliest remaining end time cannot come next.
        let first_end = operations
            .iter()
            .enumerate()
            .filter(|(at, _)| !ordered.has(*at))
            .filter_map(|(_, operation)| operation.ended)
            .min()
            .unwrap_or(u64::MAX);
        let next = (from..operations.len())
            .take_while(|at| operations[*at].begun <= first_end)
            .filter(|at| !ordered.has(*at))
            .find_map(|at| Some((at, step(&operations[at].action, &value)?)));
        if let Some((at, after)) = next {
            ordered.flip(at);
            if seen.insert((ordered.clone(), after.clone())) {
                stack.push((at, std::mem::replace(&mut value, after)));
                left -= usize::from(operations[at].ended.is_some());
                from = 0;
                if stack.len() > best.len() {
                    best = stack.iter().map(|(at, _)| *at).collect();
                }
            } else {
                ordered.flip(at);
                from = at + 1;
            }
            continue;
        }
        let Some((at, before)) = stack.pop() else {
            let last = best.iter().rev().take(6).rev();
            return Verdict::Violation(last.map(|at| format!("{:?}", operations[*at])).collect());
        };
        ordered.flip(at);
        value = before;
        left += usize::from(operations[at].ended.is_some());
        from = at + 1;
    }
    Verdict::Linearizable
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(begun: u64, ended: impl Into<Option<u64>>, action: Action) -> Operation {
        Operation { begun, ended: ended.into(), action }
    }

    fn wrote(begun: u64, ended: impl Into<Option<u64>>, value: &str) -> Operation {
        operation(begun, ended, Action::Wrote(Value::from(value)))
    }

    fn read(begun: u64, ended: u64, value: Option<&str>) -> Operation {
        operation(begun, ended, Action::Read(value.map(Value::from)))
    }

    fn linearizable(mut operations: Vec<Operation>) -> bool {
        match search(&mut operations) {
            Verdict::Linearizable => true,
            Verdict::Violation(_) => false,
            Verdict::Unknown => panic!("a short search is never unknown"),
        }
    }

    #[test]
    fn sequential_operations_are_linearizable() {
        assert!(linearizable(vec![
            read(0, 1, None),
            wrote(2, 3, "a"),
            read(4, 5, Some("a")),
            operation(6, 7, Action::Deleted),
            operation(8, 9, Action::Missing),
            read(10, 11, None),
        ]));
    }

    #[test]
    fn a_stale_read_is_a_violation() {
        assert!(!linearizable(vec![wrote(0, 1, "a"), wrote(2, 3, "b"), read(4, 5, Some("a"))]));
        assert!(!linearizable(vec![wrote(0, 1, "a"), read(2, 3, None)]));
    }

    #[test]
    fn a_read_during_a_write_may_return_either_value() {
        assert!(linearizable(vec![wrote(0, 1, "a"), wrote(2, 9, "b"), read(3, 4, Some("a"))]));
        assert!(linearizable(vec![wrote(0, 1, "a"), wrote(2, 9, "b"), read(3, 4, Some("b"))]));
    }

    #[test]
    fn reads_never_go_back() {
        assert!(!linearizable(vec![
            wrote(0, 1, "a"),
            wrote(2, 9, "b"),
            read(3, 4, Some("b")),
            read(5, 6, Some("a")),
        ]));
    }

    #[test]
    fn an_unknown_change_may_happen_late_or_never() {
        assert!(linearizable(vec![wrote(0, None, "a"), read(1, 2, None), read(3, 4, Some("a"))]));
        assert!(linearizable(vec![wrote(0, None, "a"), read(1, 2, None), read(3, 4, None)]));
        assert!(!linearizable(vec![wrote(0, None, "a"), read(1, 2, Some("a")), read(3, 4, None)]));
        assert!(linearizable(vec![
            wrote(0, 1, "a"),
            operation(2, None, Action::Deleted),
            read(3, 4, Some("a")),
            read(5, 6, None),
        ]));
    }

    #[test]
    fn the_error_names_the_wrong_key() {
        let on = |key: &str, operation| (Key::from(key), operation);
        let fine = [on("a", wrote(0, 1, "x")), on("b", read(2, 3, None))];
        assert_eq!(check(fine.clone()), Ok(()));
        let wrong = check(fine.into_iter().chain([on("b", read(4, 5, Some("x")))])).unwrap_err();
        assert!(wrong.contains("on b"), "{wrong}");
    }

    #[test]
    fn no_value_is_read_before_it_is_written() {
        assert!(!linearizable(vec![read(0, 1, Some("a")), wrote(2, 3, "a")]));
    }
}
