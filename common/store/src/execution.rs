//! Runs one transaction, or the revocation of a lease, in slices.
//!
//! All conditions are evaluated first, including those of nested transactions. Then the operations run in order. Each
//! change enters the history immediately, under the next revision. If an operation fails, the changes are undone in
//! reverse order.

use std::mem;
use std::vec;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{
    Add, Answer, CommandError, Delete, Expiry, Item, Lifetime, Operation, OperationResult, Publish,
    Put, Range, Txn, TxnResult,
};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;

use crate::changes::Origin;
use crate::hooks::TxnHook;
use crate::read::{Budget, counter};
use crate::record::ChangeSeq;
use crate::record::Record;
use crate::{Lease, Store, cost};

/// The fields of an entry other than its command.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) entry_id: EntryId,
    pub(crate) token: Option<Token>,
    pub(crate) origin: Origin,
    pub(crate) who: Principal,
}

/// A transaction in progress.
#[derive(Debug)]
pub(crate) struct Execution {
    pub(crate) request: Request,
    level: NestingLevel,
    /// The transactions that this one is nested in.
    outer: Vec<NestingLevel>,
    /// Whether the conditions of each nested transaction hold, in the order in which they run.
    nested: vec::IntoIter<bool>,
    deleting: Option<Deleting>,
    ending: Ending,
    budget: Budget,
    /// The sequence number of the transaction's first change.
    first: ChangeSeq,
    /// Whether the transaction has run a put. A transaction without a put cannot exceed a quota.
    has_put: bool,
    /// The result of a transaction that has failed or is only being prepared. While this is set, its changes are being
    /// undone.
    undoing: Option<Answer>,
}

/// The action to take once all operations have run.
#[derive(Debug, Default)]
enum Ending {
    #[default]
    Nothing,
    Revoke(LeaseId),
    Hook(TxnHook),
}

/// The progress of one nesting level of a transaction.
#[derive(Debug, Default)]
struct NestingLevel {
    succeeded: bool,
    operations: vec::IntoIter<Operation>,
    results: Vec<OperationResult>,
}

/// A delete operation in progress.
#[derive(Debug, Default)]
struct Deleting {
    /// The range to delete. `None` deletes the keys of `lease`.
    range: Option<Range>,
    lease: LeaseId,
    with_previous: bool,
    count: u64,
    previous: Vec<Item>,
}

impl Execution {
    pub(crate) fn of_txn(store: &Store, request: Request, txn: Txn) -> Self {
        let mut execution = Self::new(store, request);
        let mut path = Path::default();
        let checked =
            evaluate(store, &txn, &mut path, &mut execution.budget).and_then(|succeeded| {
                store.check_deletes(&execution.request.who, &path.deletes)?;
                Ok(succeeded)
            });
        execution.nested = path.nested.into_iter();
        match checked {
            Ok(succeeded) => execution.level = NestingLevel::of(txn, succeeded),
            Err(failure) => execution.undoing = Some(Answer::Failed(failure)),
        }
        execution
    }

    pub(crate) fn of_revoke(store: &Store, request: Request, lease: LeaseId) -> Self {
        Self {
            level: NestingLevel { succeeded: true, ..NestingLevel::default() },
            deleting: Some(Deleting { lease, ..Deleting::default() }),
            ending: Ending::Revoke(lease),
            ..Self::new(store, request)
        }
    }

    pub(crate) fn with_hook(self, hook: TxnHook) -> Self {
        Self { ending: Ending::Hook(hook), ..self }
    }

    fn new(store: &Store, request: Request) -> Self {
        Self {
            request,
            level: NestingLevel::default(),
            outer: Vec::new(),
            nested: Vec::new().into_iter(),
            deleting: None,
            ending: Ending::Nothing,
            budget: Budget::default(),
            first: store.changes.next_seq(),
            has_put: false,
            undoing: None,
        }
    }

    /// Runs one slice. Returns `None` if more slices remain.
    pub(crate) fn advance(&mut self, store: &mut Store) -> Option<Answer> {
        let end = store.cost() + cost::SLICE;
        while store.cost() < end {
            store.spend(cost::STEP);
            if self.undoing.is_some() {
                if !store.undo_last(self.first) {
                    return Some(self.end_undone(store));
                }
                continue;
            }
            let done = match &mut self.deleting {
                Some(deleting) => {
                    deleting.step(store, &self.request.origin, self.first, &mut self.budget)
                }
                None => match self.level.operations.next() {
                    Some(operation) => self.begin(store, operation),
                    None => match self.outer.pop() {
                        Some(outer) => {
                            let level = mem::replace(&mut self.level, outer);
                            Ok(Some(OperationResult::Txn {
                                succeeded: level.succeeded,
                                results: level.results,
                            }))
                        }
                        None => match self.check_quotas(store) {
                            Err(failure) => Err(failure),
                            Ok(()) if matches!(&self.ending, Ending::Hook(hook) if hook.is_dry_run()) =>
                            {
                                self.undoing = Some(self.answer(store));
                                continue;
                            }
                            Ok(()) => return Some(self.end(store)),
                        },
                    },
                },
            };
            match done {
                Ok(Some(done)) => {
                    self.deleting = None;
                    self.level.results.push(done);
                }
                Ok(None) => {}
                Err(failure) => self.undoing = Some(Answer::Failed(failure)),
            }
        }
        None
    }

    fn check_quotas(&self, store: &Store) -> Result<(), CommandError> {
        let is_promised = matches!(&self.ending, Ending::Hook(hook) if hook.is_promised());
        if is_promised || !self.has_put { Ok(()) } else { Ok(store.check_quotas(self.first)?) }
    }

    /// Starts an operation. Returns `None` if it takes further steps.
    fn begin(
        &mut self,
        store: &mut Store,
        operation: Operation,
    ) -> Result<Option<OperationResult>, CommandError> {
        match operation {
            Operation::Get(get) => {
                let now = store.revision.next();
                store.get(&get, now, &mut self.budget).map(|got| Some(OperationResult::Get(got)))
            }
            Operation::Put(put) => self.put(store, put).map(Some),
            Operation::Add(add) => self.add(store, add).map(Some),
            Operation::Delete(Delete { range, previous: with_previous }) => {
                let range = Some(range.before_system().into_owned());
                self.deleting = Some(Deleting { range, with_previous, ..Deleting::default() });
                Ok(None)
            }
            Operation::Publish(Publish { key, value, headers }) => {
                let origin = self.request.origin.clone();
                let at = (store.revision.next(), store.changes.next_seq(), origin.time);
                let event = Record::new(&key, (value, headers), Expiry::NEVER, None, at);
                store.changes.push_event(origin, event);
                Ok(Some(OperationResult::Publish))
            }
            Operation::SetCursor(set) => {
                let Request { who, origin, .. } = &self.request;
                store
                    .set_cursor(*set, who, origin, self.first)
                    .map(|at| Some(OperationResult::Cursor(at)))
            }
            Operation::RemoveCursor(name) => {
                let removed = store.remove_cursor(name, &self.request.origin, self.first);
                removed.map(|at| Some(OperationResult::Cursor(at)))
            }
            Operation::Txn(txn) => {
                let succeeded = self.nested.next().unwrap_or_default();
                let outer = mem::replace(&mut self.level, NestingLevel::of(*txn, succeeded));
                self.outer.push(outer);
                Ok(None)
            }
        }
    }

    fn put(&mut self, store: &mut Store, put: Put) -> Result<OperationResult, CommandError> {
        let Put { key, value, headers, lifetime, previous: with_previous } = put;
        self.has_put = true;
        let new_expiry = match lifetime {
            Lifetime::Unchanged => None,
            Lifetime::Lease(lease) => Some(store.attachment(&self.request.who, &key, lease)?),
            Lifetime::Ttl(ttl) => {
                let writer = self.request.token.as_ref().map(|token| token.client);
                let lease = store.new_ttl_id(&key, self.request.entry_id.index, writer);
                Some(Expiry { lease, ttl: Some(ttl) })
            }
        };
        let Store { records, changes, leases, revision, .. } = store;
        let mut previous = None;
        let mut written = None;
        let before = records.update(&key, |before| {
            if changes.is_changed_since(self.first, &key, before) {
                return Err(CommandError::ChangedTwice { key: key.clone() });
            }
            let existing = || before.ok_or_else(|| CommandError::NoKey { key: key.clone() });
            let content = match value {
                Some(value) => (value, headers),
                None => existing()?.to_content(),
            };
            let expiry =
                new_expiry.map_or_else(|| existing().map(|it| it.metadata().expiry), Ok)?;
            let lease = expiry.lease;
            if lease != LeaseId::NONE && lifetime.ttl().is_none() && leases.get(lease).is_none() {
                return Err(CommandError::NoLease { lease });
            }
            if let Some(before) = before.filter(|_| with_previous) {
                self.budget.take_item(previous.insert(Box::new(before.item(false))))?;
            }
            let at = (revision.next(), changes.next_seq(), self.request.origin.time);
            written = Some(Record::new(&key, content, expiry, before, at));
            Ok(written.clone())
        })?;
        if let Some((ttl, Expiry { lease, .. })) = lifetime.ttl().zip(new_expiry) {
            let Request { entry_id, origin, .. } = &self.request;
            let owner = origin.user.clone().filter(|_| store.access_is_on());
            store
                .leases
                .adopt_ttl(lease, Lease::new(entry_id.index, ttl, owner, Some(key.clone())));
        }
        store.note_change(&key, before, written, &self.request.origin);
        Ok(OperationResult::Put { previous })
    }

    fn add(&mut self, store: &mut Store, add: Add) -> Result<OperationResult, CommandError> {
        let Add { key, amount, ttl } = add;
        let old = store.records.get(&key).inspect(|record| store.check(record));
        let sum = counter(old)?.checked_add(amount);
        let sum = sum.ok_or_else(|| CommandError::Overflow { key: key.clone() })?;
        let lifetime = if old.is_some() { Lifetime::Unchanged } else { Lifetime::of_ttl(ttl) };
        self.put(store, Put { lifetime, ..Put::of(key, sum.to_string().into()) })?;
        Ok(OperationResult::Add(sum))
    }

    fn end(&mut self, store: &mut Store) -> Answer {
        match mem::take(&mut self.ending) {
            Ending::Nothing => {}
            Ending::Revoke(lease) => {
                let is_empty = store.leases.get(lease).is_none_or(|it| it.keys.is_empty());
                assert!(is_empty, "a lease ends only after all its keys");
                store.leases.remove(lease);
            }
            Ending::Hook(hook) => hook.after_commit(store, self.level.succeeded),
        }
        if store.changes.next_seq() > self.first {
            store.revision = store.revision.next();
            assert_eq!(store.changes.newest(), store.revision, "a transaction has one revision");
        }
        self.answer(store)
    }

    fn end_undone(&mut self, store: &mut Store) -> Answer {
        let answer = self.undoing.take().expect("only an answer is undone");
        assert!(store.changes.next_seq() == self.first, "a failed transaction leaves no change");
        let has_succeeded = matches!(&answer, Answer::Txn(result) if result.succeeded);
        if let Ending::Hook(hook) = mem::take(&mut self.ending) {
            hook.after_undo(store, has_succeeded);
        }
        answer
    }

    fn answer(&mut self, store: &Store) -> Answer {
        let NestingLevel { succeeded, results, .. } = mem::take(&mut self.level);
        Answer::Txn(TxnResult { revision: store.revision, succeeded, results })
    }
}

impl NestingLevel {
    fn of(txn: Txn, succeeded: bool) -> Self {
        let operations = if succeeded { txn.then } else { txn.otherwise };
        let results = Vec::with_capacity(operations.len());
        Self { succeeded, operations: operations.into_iter(), results }
    }
}

/// The branches that a transaction will take.
#[derive(Default)]
struct Path<'a> {
    /// Whether the conditions of each nested transaction hold.
    nested: Vec<bool>,
    deletes: Vec<&'a Range>,
}

/// Evaluates the conditions of a transaction, and of those nested in the branch that it will take.
fn evaluate<'a>(
    store: &Store,
    txn: &'a Txn,
    path: &mut Path<'a>,
    budget: &mut Budget,
) -> Result<bool, CommandError> {
    let succeeded = store.all_hold(&txn.compares, budget)?;
    for operation in if succeeded { &txn.then } else { &txn.otherwise } {
        match operation {
            Operation::Txn(txn) => {
                let at = path.nested.len();
                path.nested.push(false);
                path.nested[at] = evaluate(store, txn, path, budget)?;
            }
            Operation::Delete(delete) => path.deletes.push(&delete.range),
            _ => {}
        }
    }
    Ok(succeeded)
}

impl Deleting {
    /// Deletes the next key. Returns the result if there is none left.
    fn step(
        &mut self,
        store: &mut Store,
        origin: &Origin,
        first: ChangeSeq,
        budget: &mut Budget,
    ) -> Result<Option<OperationResult>, CommandError> {
        let key: Option<Key> = match &self.range {
            Some(range) => store.records.keys(range).next(),
            None => store.leases.get(self.lease).and_then(|lease| lease.keys.first().cloned()),
        };
        let Some(key) = key else {
            let previous = mem::take(&mut self.previous);
            return Ok(Some(OperationResult::Delete { count: self.count, previous }));
        };
        let record = store.records.get(&key);
        if store.changes.is_changed_since(first, &key, record) {
            return Err(CommandError::ChangedTwice { key });
        }
        if let Some(record) = record.filter(|_| self.with_previous) {
            let item = record.item(false);
            budget.take_item(&item)?;
            self.previous.push(item);
        }
        self.count += 1;
        let before = store.records.set(&key, None);
        store.note_change(&key, before, None, origin);
        Ok(None)
    }
}
