//! Checks strict serializability across all shards, and at-most-once execution.
//!
//! A change takes effect in the model when its deciding entry is applied. That entry is either the change's only entry,
//! or the deciding shard's `Commit`. The result is a single order that agrees with real time. Each change must return
//! the same result as the model at that position. Each read must match the model at some moment during the read.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::Error;
use quorate_protocol::command::{Target, Txn, TxnResult};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::{Key, Value};

use super::model::{Model, Shown};
use super::verdict::{Verdict, require};

const SERIAL: &str = "serializable";
const ONCE: &str = "at most once";
const LEASES: &str = "leases";

/// Identifies a client's change across all its retries.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChangeId(usize);

/// A read, and what it has returned.
pub(crate) type Reading = (Txn, Vec<Shown>);

struct Change {
    txn: Txn,
    /// The reads of the transaction's closure. Their results must still be valid when it commits.
    premises: Vec<Reading>,
    began: usize,
    fate: Fate,
}

#[derive(Debug, PartialEq)]
enum Fate {
    Open,
    Applied(Vec<Shown>),
    /// The client was told that the change was not applied.
    Denied,
}

pub(crate) struct Serial {
    /// The model after each change.
    moments: Vec<Model>,
    changes: Vec<Change>,
    leases: BTreeSet<LeaseId>,
    /// All values that each key has held.
    pub(super) written: BTreeMap<Key, Vec<Option<Value>>>,
}

impl Serial {
    pub(super) fn new() -> Self {
        Self {
            moments: vec![Model::default()],
            changes: Vec::new(),
            leases: BTreeSet::new(),
            written: BTreeMap::new(),
        }
    }

    /// Returns the index of the current state in `moments`.
    pub(crate) fn now(&self) -> usize {
        self.moments.len() - 1
    }

    pub(super) fn model(&self) -> &Model {
        &self.moments[self.now()]
    }

    pub(crate) fn begin(&mut self, txn: Txn, premises: Vec<Reading>) -> ChangeId {
        self.changes.push(Change { txn, premises, began: self.now(), fate: Fate::Open });
        ChangeId(self.changes.len() - 1)
    }

    fn note(&mut self, model: &Model, keys: Vec<Key>) {
        for key in keys {
            let value = model.0.get(&key).map(|(value, _)| value.clone());
            self.written.entry(key).or_default().push(value);
        }
    }

    pub(super) fn commit(&mut self, id: ChangeId) -> Verdict {
        let mut model = self.model().clone();
        let Change { txn, premises, fate, .. } = &self.changes[id.0];
        require(*fate == Fate::Open, ONCE, || format!("{id:?} is applied, and was {fate:?}"))?;
        let holds = premises.iter().all(|(read, shown)| model.shows(read, shown));
        require(holds && model.meets_conditions(txn), SERIAL, || {
            format!("{id:?} commits, but its conditions do not hold in {model:?}")
        })?;
        let is_alive = |lease| lease == LeaseId::NONE || self.leases.contains(&lease);
        require(txn.footprints().all(|it| is_alive(it.lease)), LEASES, || {
            format!("{id:?} commits with a lease that has ended")
        })?;
        let mut shown = Vec::new();
        for operation in txn.then.clone() {
            shown.push(model.show(&operation));
            let keys = model.run(&operation);
            self.note(&model, keys);
        }
        self.changes[id.0].fate = Fate::Applied(shown);
        self.moments.push(model);
        Ok(())
    }

    /// Checks the outcome that the client of a change received.
    pub(crate) fn end(&mut self, id: ChangeId, outcome: Result<&TxnResult, &Error>) -> Verdict {
        let Change { txn, began, fate, .. } = &mut self.changes[id.0];
        let mismatch = || format!("{id:?} is {fate:?}, but has returned {outcome:?}");
        match outcome {
            Err(Error::Unknown { .. } | Error::Expired { .. }) => return Ok(()),
            Ok(result) if result.succeeded => {
                return require(*fate == Fate::Applied(Shown::of(result)), SERIAL, mismatch);
            }
            Ok(_) => require(may_fail(txn, &self.moments[*began..]), SERIAL, mismatch)?,
            Err(_) => {}
        }
        require(*fate == Fate::Open, ONCE, mismatch)?;
        *fate = Fate::Denied;
        Ok(())
    }

    /// Checks that the readings all match the model at a single moment between `began` and `ended`.
    pub(crate) fn read(&self, (began, ended): (usize, usize), readings: &[Reading]) -> Verdict {
        let fits = |model: &Model| readings.iter().all(|(txn, shown)| model.shows(txn, shown));
        let moments = &self.moments[began..=ended];
        require(moments.iter().any(fits), SERIAL, || {
            format!("{readings:?} was read, but the keys were {moments:?}")
        })
    }

    pub(super) fn grant(&mut self, lease: LeaseId) -> Verdict {
        require(self.leases.insert(lease), ONCE, || format!("{lease} is granted twice"))
    }

    pub(super) fn revoke(&mut self, lease: LeaseId) -> Verdict {
        let mut model = self.model().clone();
        let keys = model.delete(|_, of| of == lease);
        self.note(&model, keys);
        self.moments.push(model);
        require(self.leases.remove(&lease), LEASES, || format!("{lease} ends twice"))
    }

    /// Checks that a lease is really gone when the shard that owns the lease's key reports it as not found.
    pub(crate) fn lease_is_gone(&self, lease: LeaseId) -> Verdict {
        require(!self.leases.contains(&lease), LEASES, || {
            format!("{lease} lives, but is not found")
        })
    }
}

/// Returns whether the transaction's conditions are allowed to fail, because they were false in one of `moments`. An
/// `Unchanged` condition is always allowed to fail, because moving a range can invalidate it.
fn may_fail(txn: &Txn, moments: &[Model]) -> bool {
    txn.compares.iter().any(|it| matches!(it.target, Target::Unchanged(_)))
        || moments.iter().any(|model| !model.meets_conditions(txn))
}
