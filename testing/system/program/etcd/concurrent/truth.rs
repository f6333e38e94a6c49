//! The reference history: the state at each revision, derived without using any watch.
//!
//! An acknowledged write reports its revision, so a model can compute the state at that revision. The state at every
//! other revision was read from the store before compaction. Such a state is accepted only if it results from a write
//! that got no response, or from leases that expired or were revoked.

use std::collections::{BTreeMap, BTreeSet};

use super::history::{Event, History, KEYS, Operation, Record, Revision, State, Write};

pub(super) struct Truth {
    /// The state at each revision. Revision 1 is the empty state.
    pub(super) states: BTreeMap<Revision, State>,
    /// All events in order, with their previous records.
    pub(super) events: Vec<Event>,
}

impl Truth {
    /// Derives the reference history. Fails with the first revision that nothing explains.
    pub(super) fn of(history: &History) -> Result<Self, String> {
        let mut acknowledged = BTreeMap::new();
        for (revision, write) in &history.acknowledged {
            if let Some(other) = acknowledged.insert(*revision, write) {
                return Err(format!("{write:?} and {other:?} both have revision {revision}"));
            }
        }
        let last = acknowledged.keys().chain(history.gaps.keys()).max().copied().unwrap_or(1);
        let mut unknown: Vec<_> = history.unknown.iter().collect();
        let mut truth = Self { states: BTreeMap::from([(1, State::new())]), events: Vec::new() };
        for revision in 2..=last {
            let before = &truth.states[&(revision - 1)];
            let write = acknowledged.get(&revision);
            let read = history.gaps.get(&revision);
            let after = match write {
                Some(write) => Some(apply(before, write, revision)),
                None => read.filter(|read| is_end_of_leases(before, read)).cloned(),
            };
            let after = after.or_else(|| apply_one_of(&mut unknown, before, revision, read?));
            let after = after.filter(|after| after != before && read.is_none_or(|it| it == after));
            let Some(after) = after else {
                return Err(format!("revision {revision}: {before:?}, {write:?}, then {read:?}"));
            };
            for key in (0..KEYS).filter(|key| before.get(key) != after.get(key)) {
                let record = after.get(&key).copied();
                let previous = before.get(&key).copied();
                truth.events.push(Event { revision, key, record, previous });
            }
            truth.states.insert(revision, after);
        }
        Ok(truth)
    }
}

fn apply(before: &State, write: &Write, revision: Revision) -> State {
    let mut state = before.clone();
    for operation in write {
        match *operation {
            Operation::Put { key, value, lease } => {
                let old = before.get(&key);
                let created = old.map_or(revision, |old| old.created);
                let version = old.map_or(1, |old| old.version + 1);
                state.insert(key, Record { value, created, modified: revision, version, lease });
            }
            Operation::Delete(ref keys) => state.retain(|key, _| !keys.contains(key)),
        }
    }
    state
}

/// Applies the write that leads to `after`, if there is one.
fn apply_one_of(
    writes: &mut Vec<&Write>,
    before: &State,
    revision: Revision,
    after: &State,
) -> Option<State> {
    let at = writes.iter().position(|write| apply(before, write, revision) == *after)?;
    // Remove a matched put, because each put can be applied only once. Keep a matched deletion, because several
    // deletions can have the same effect and we cannot tell which was applied.
    if writes[at].iter().any(|operation| matches!(operation, Operation::Put { .. })) {
        writes.swap_remove(at);
    }
    Some(after.clone())
}

/// Whether all keys of some leases are gone, and nothing else has changed.
fn is_end_of_leases(before: &State, after: &State) -> bool {
    let gone = before.iter().filter(|(key, _)| !after.contains_key(key));
    let leases: BTreeSet<_> = gone.map(|(_, record)| record.lease).collect();
    let left = before.iter().filter(|(_, record)| !leases.contains(&record.lease));
    !leases.contains(&0) && left.eq(after)
}
