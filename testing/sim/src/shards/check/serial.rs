//! Checks strict serializability across all shards, and at-most-once execution.
//!
//! A change takes effect in the model when its deciding entry is applied. That entry is either the change's only entry,
//! or the deciding shard's `Commit`. The result is a single order that agrees with real time. Each change must return
//! the same result as the model at that position. Each read must match the model at some moment during the read.
//!
//! A change is *doubtful* if it was sent to a shard that then lost data. It may be applied partly, and its client may get any
//! outcome. It is still not decided twice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_client::Error;
use quorate_protocol::command::{Item, KeyChange, Target, Txn, TxnResult};
use quorate_protocol::ids::{LeaseId, ShardId};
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
    /// The shards that the change was sent to.
    shards: BTreeSet<ShardId>,
    fate: Fate,
}

impl Change {
    fn doubt(&mut self) {
        let was_applied =
            matches!(self.fate, Fate::Applied(_) | Fate::Doubtful { was_applied: true });
        self.fate = Fate::Doubtful { was_applied };
    }
}

#[derive(Debug, PartialEq)]
enum Fate {
    Open,
    Applied(Vec<Option<Shown>>),
    /// The client was told that the change was not applied.
    Denied,
    Doubtful {
        was_applied: bool,
    },
}

#[derive(Debug)]
struct Write {
    value: Option<Value>,
    /// The change that made the write, or `None` for the end of a lease.
    by: Option<ChangeId>,
}

pub(crate) struct Serial {
    /// The model after each change.
    moments: Vec<Model>,
    changes: Vec<Change>,
    leases: BTreeSet<LeaseId>,
    /// After data loss, a lease can be lost, or return after its end. The existence of leases is then not checked.
    has_lost_data: bool,
    /// The writes of each key that the model has, but the key's shard does not have yet.
    pending: BTreeMap<Key, VecDeque<Write>>,
}

impl Serial {
    pub(super) fn new() -> Self {
        Self {
            moments: vec![Model::default()],
            changes: Vec::new(),
            leases: BTreeSet::new(),
            has_lost_data: false,
            pending: BTreeMap::new(),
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
        self.changes.push(Change {
            txn,
            premises,
            began: self.now(),
            shards: BTreeSet::new(),
            fate: Fate::Open,
        });
        ChangeId(self.changes.len() - 1)
    }

    pub(crate) fn sent(&mut self, id: ChangeId, to: ShardId) {
        self.changes[id.0].shards.insert(to);
    }

    fn note(&mut self, model: &Model, keys: Vec<Key>, by: Option<ChangeId>) {
        for key in keys.into_iter().filter(|key| !model.unknown.contains(key)) {
            let value = model.keys.get(&key).map(|(value, _)| value.clone());
            self.pending.entry(key).or_default().push_back(Write { value, by });
        }
    }

    /// Checks that a shard makes the same sequence of changes to a key as the model.
    pub(super) fn written(&mut self, change: &KeyChange) -> Verdict {
        if self.model().unknown.contains(&change.key) {
            return Ok(());
        }
        let expected = self.pending.get_mut(&change.key).and_then(VecDeque::pop_front);
        let value = change.item.as_ref().map(|item| &item.value);
        require(expected.as_ref().is_some_and(|it| it.value.as_ref() == value), SERIAL, || {
            format!("{} becomes {value:?}, not {expected:?}", change.key)
        })
    }

    pub(super) fn commit(&mut self, id: ChangeId) -> Verdict {
        let mut model = self.model().clone();
        let Change { txn, premises, fate, .. } = &self.changes[id.0];
        require(*fate == Fate::Open, ONCE, || format!("{id:?} is applied, and was {fate:?}"))?;
        let holds = premises.iter().all(|(read, shown)| model.shows(read, shown));
        require(holds && model.meets_conditions(txn), SERIAL, || {
            format!("{id:?} commits, but its conditions do not hold in {model:?}")
        })?;
        let is_alive =
            |lease| lease == LeaseId::NONE || self.leases.contains(&lease) || self.has_lost_data;
        require(txn.footprints().all(|it| is_alive(it.lease)), LEASES, || {
            format!("{id:?} commits with a lease that has ended")
        })?;
        let mut shown = Vec::new();
        for operation in txn.then.clone() {
            shown.push(model.show(&operation));
            let keys = model.run(&operation);
            self.note(&model, keys, Some(id));
        }
        self.changes[id.0].fate = Fate::Applied(shown);
        self.moments.push(model);
        Ok(())
    }

    /// Checks the outcome that the client of a change received.
    pub(crate) fn end(&mut self, id: ChangeId, outcome: Result<&TxnResult, &Error>) -> Verdict {
        let Change { txn, began, fate, .. } = &mut self.changes[id.0];
        let known = &*fate;
        let mismatch = || format!("{id:?} is {known:?}, but has returned {outcome:?}");
        match outcome {
            _ if matches!(fate, Fate::Doubtful { .. }) => return Ok(()),
            Err(Error::Unknown { .. } | Error::Expired { .. }) => return Ok(()),
            Ok(result) if result.succeeded => {
                let is_expected =
                    matches!(known, Fate::Applied(it) if Shown::all_match(&Shown::of(result), it));
                return require(is_expected, SERIAL, mismatch);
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
        let is_new = self.leases.insert(lease);
        require(is_new, ONCE, || format!("{lease} is granted twice"))
    }

    /// Ends a lease in the shard that owns the keys for which `owns` is true.
    pub(super) fn revoke(&mut self, lease: LeaseId, owns: impl Fn(&Key) -> bool) -> Verdict {
        let mut model = self.model().clone();
        let keys = model.delete(|key, of| of == lease && (!self.has_lost_data || owns(key)));
        self.note(&model, keys, None);
        self.moments.push(model);
        let was_alive = self.leases.remove(&lease);
        require(was_alive || self.has_lost_data, LEASES, || format!("{lease} ends twice"))
    }

    /// Checks that a lease is really gone when the shard that owns the lease's key reports it as not found.
    pub(crate) fn lease_is_gone(&self, lease: LeaseId) -> Verdict {
        require(!self.leases.contains(&lease) || self.has_lost_data, LEASES, || {
            format!("{lease} lives, but is not found")
        })
    }
}

// Data loss.
impl Serial {
    /// Records that a shard has lost data.
    pub(super) fn lose(&mut self, shard: ShardId) {
        self.has_lost_data = true;
        for change in self.changes.iter_mut().filter(|change| change.shards.contains(&shard)) {
            change.doubt();
        }
    }

    /// Records that a doubtful change was decided.
    pub(super) fn commit_doubtful(&mut self, id: ChangeId) -> Verdict {
        let was =
            std::mem::replace(&mut self.changes[id.0].fate, Fate::Doubtful { was_applied: true });
        require(was == Fate::Doubtful { was_applied: false }, ONCE, || {
            format!("{id:?} is applied twice")
        })
    }

    pub(super) fn doubt(&mut self, id: ChangeId) {
        self.changes[id.0].doubt();
    }

    pub(super) fn is_doubtful(&self, id: ChangeId) -> bool {
        matches!(self.changes[id.0].fate, Fate::Doubtful { .. })
    }

    pub(super) fn keys_written_by(&self, id: ChangeId, keys: &[Key]) -> Vec<Key> {
        let txn = &self.changes[id.0].txn;
        let is_written =
            |key: &&Key| txn.footprints().any(|it| it.writes && it.range.contains(key));
        keys.iter().filter(is_written).cloned().collect()
    }

    /// Returns whether a key waits for the writes of a transaction that this shard may have decided.
    pub(super) fn awaits_decision_of(&self, key: &Key, shard: ShardId) -> bool {
        let mut changes = self.pending.get(key).into_iter().flatten().filter_map(|write| write.by);
        changes.any(|id| self.changes[id.0].shards.contains(&shard))
    }

    /// Makes keys unknown.
    pub(super) fn forget(&mut self, keys: Vec<Key>) {
        let mut model = self.model().clone();
        for key in keys {
            self.pending.remove(&key);
            model.unknown.insert(key);
        }
        self.moments.push(model);
    }

    /// Continues with the item that the owner of an unknown key has.
    pub(super) fn learn(&mut self, key: Key, item: Option<&Item>) {
        let mut model = self.model().clone();
        model.unknown.remove(&key);
        match item {
            Some(item) => model.keys.insert(key, (item.value.clone(), item.lease)),
            None => model.keys.remove(&key),
        };
        self.moments.push(model);
    }
}

/// Returns whether the transaction's conditions are allowed to fail, because they were false in one of `moments`. An
/// `Unchanged` condition is always allowed to fail, because moving a range can invalidate it.
fn may_fail(txn: &Txn, moments: &[Model]) -> bool {
    txn.compares.iter().any(|it| matches!(it.target, Target::Unchanged(_)))
        || moments.iter().any(|model| model.may_miss_conditions(txn))
}
