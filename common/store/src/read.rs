//! Range reads and conditions, at the current or an earlier revision.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::iter;

use quorate_protocol::command::{
    ANSWER_BYTES_MAX, Answer, CommandError, Compare, Get, GetResult, Item, Operation,
    OperationResult, Range, Relation, SCANNED_BYTES_MAX, Target, Txn, TxnResult, parse_counter,
};
use quorate_protocol::ids::{LeaseId, Revision};

use crate::Store;
use crate::cost::scan;
use crate::record::{Metadata, Record};
use crate::tree::contains;

/// The remaining result size and scanning allowance of one transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    bytes: usize,
    scanned: u64,
}

impl Default for Budget {
    fn default() -> Self {
        Self { bytes: ANSWER_BYTES_MAX, scanned: SCANNED_BYTES_MAX }
    }
}

impl Budget {
    /// Returns the value of the store's scan counter at which the budget runs out, for a condition or read that starts
    /// now. Each condition or read is measured separately, because the scanning that happens between them differs from
    /// node to node.
    fn end(&self, store: &Store) -> u64 {
        store.scanned.get() + self.scanned
    }

    /// Deducts the size of a result item from the budget.
    pub(crate) fn take_item(&mut self, item: &Item) -> Result<(), CommandError> {
        self.bytes = self.bytes.checked_sub(item.bytes()).ok_or(CommandError::TooLarge)?;
        Ok(())
    }
}

fn run(
    store: &Store,
    txn: &Txn,
    budget: &mut Budget,
) -> Result<(bool, Vec<OperationResult>), CommandError> {
    let succeeded = store.all_hold(&txn.compares, budget)?;
    let operations = if succeeded { &txn.then } else { &txn.otherwise };
    let results = operations.iter().map(|operation| match operation {
        Operation::Get(get) => store.get(get, store.revision, budget).map(OperationResult::Get),
        Operation::Txn(nested) => run(store, nested, budget)
            .map(|(succeeded, results)| OperationResult::Txn { succeeded, results }),
        _ => panic!("a read changes nothing"),
    });
    Ok((succeeded, results.collect::<Result<_, _>>()?))
}

impl Store {
    /// Runs a read-only transaction. In a shard, the read fails if a key is locked.
    ///
    /// # Panics
    /// Panics if the transaction contains a write.
    #[must_use]
    pub fn read(&self, txn: &Txn) -> Answer {
        self.admits(txn).map_or_else(Answer::Failed, |()| self.run_read(txn))
    }

    /// Runs a read-only transaction, ignoring locks.
    #[must_use]
    pub fn read_stale(&self, txn: &Txn) -> Answer {
        self.admits_stale(txn).map_or_else(Answer::Failed, |()| self.run_read(txn))
    }

    fn run_read(&self, txn: &Txn) -> Answer {
        match run(self, txn, &mut Budget::default()) {
            Ok((succeeded, results)) => {
                Answer::Txn(TxnResult { revision: self.revision, succeeded, results })
            }
            Err(failure) => Answer::Failed(failure),
        }
    }

    /// Whether every condition holds.
    pub(crate) fn all_hold(
        &self,
        compares: &[Compare],
        budget: &mut Budget,
    ) -> Result<bool, CommandError> {
        for compare in compares {
            if !self.holds(compare, budget)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn holds(&self, compare: &Compare, budget: &mut Budget) -> Result<bool, CommandError> {
        let range = compare.range.before_system();
        let end = budget.end(self);
        if let Target::Unchanged(after) = compare.target {
            let holds = self.is_unchanged(&range, after, end);
            // Exhausting the budget while scanning changes is not an error. The condition fails, and the caller reads
            // again.
            budget.scanned = end.saturating_sub(self.scanned.get());
            return Ok(holds);
        }
        let mut holds = satisfies(None, compare)?;
        for (_, record) in self.select(&range, self.revision, false) {
            if let Some(record) = record {
                self.check(record);
                holds = satisfies(Some(record), compare)?;
                if !holds {
                    break;
                }
            }
            if self.scanned.get() > end {
                break;
            }
        }
        budget.scanned = end.checked_sub(self.scanned.get()).ok_or(CommandError::TooLarge)?;
        Ok(holds)
    }

    /// Returns whether the history shows that a range has not changed after a revision. Scanning stops when the scan
    /// counter reaches `end`.
    fn is_unchanged(&self, range: &Range, after: Revision, end: u64) -> bool {
        self.scan(scan::RECORD);
        if after < self.changes.oldest().max(self.owned_since(range)) {
            return false;
        }
        if let Range::Key(key) = range {
            return self.changes.last_revision(key, self.records.get(key)) <= after;
        }
        self.changes.keys_after(after).all(|key| {
            self.scan(scan::NEXT_KEY);
            self.scanned.get() <= end && !contains(range, key)
        })
    }

    /// Reads a range, at `now` unless the request specifies a revision.
    pub(crate) fn get(
        &self,
        get: &Get,
        now: Revision,
        budget: &mut Budget,
    ) -> Result<GetResult, CommandError> {
        let at = get.at.unwrap_or(now);
        // `now` may be the revision that a transaction is still writing. A client cannot request that revision
        // explicitly.
        if get.at.is_some_and(|at| at > self.revision) {
            return Err(CommandError::Future { newest: self.revision });
        }
        if at < self.changes.oldest() {
            return Err(CommandError::Compacted { oldest: self.changes.oldest() });
        }
        if budget.scanned == 0 {
            return Err(CommandError::TooLarge);
        }
        let end = budget.end(self);
        let got = self.collect(get, at, budget)?;
        budget.scanned = match get.bytes_max {
            // A paginated read ends its page early instead of failing, so that even a key with a very long history can
            // be listed.
            Some(_) => end.saturating_sub(self.scanned.get()),
            None => end.checked_sub(self.scanned.get()).ok_or(CommandError::TooLarge)?,
        };
        Ok(got)
    }

    /// Collects the keys of a range, until the limit, the page or the budget is used up.
    fn collect(
        &self,
        get: &Get,
        at: Revision,
        budget: &mut Budget,
    ) -> Result<GetResult, CommandError> {
        let limit = get.limit.map_or(usize::MAX, |limit| limit as usize);
        let is_page = get.bytes_max.is_some();
        let mut bytes_left = get.bytes_max.map_or(usize::MAX, |bytes| bytes as usize);
        let scanned_max = if is_page { budget.scanned.min(scan::PAGE) } else { budget.scanned };
        let end = self.scanned.get() + scanned_max;
        let mut got = GetResult { count: get.count.then_some(0), ..GetResult::default() };
        let mut is_first = true;
        let range = if get.system { Cow::Borrowed(&get.range) } else { get.range.before_system() };
        for (key, record) in self.select(&range, at, get.reverse) {
            let is_beyond_limit = got.items.len() >= limit;
            // Keys beyond the limit are only counted, so they take no space in the page.
            let is_page_full = bytes_left == 0 && !is_beyond_limit;
            let must_stop = is_page_full || self.scanned.get() > end;
            // The first key is always looked at, so that every page makes progress.
            if must_stop && !is_first {
                got.next = Some(key.into());
                break;
            }
            is_first = false;
            let Some(record) = record else { continue };
            if is_beyond_limit {
                got.more = true;
                if !get.count {
                    break;
                }
            } else {
                self.check(record);
                let item = record.item(get.keys_only);
                budget.take_item(&item)?;
                bytes_left = bytes_left.saturating_sub(item.bytes());
                got.items.push(item);
            }
            self.scan(scan::NEXT_KEY);
            got.count = got.count.map(|count| count + 1);
        }
        Ok(got)
    }

    /// Returns the keys of a range in ascending or descending order, each with its record as of revision `at`. Keys
    /// that did not exist at that revision are returned with `None`, so that the caller can end a page at any key.
    fn select<'a>(
        &'a self,
        range: &'a Range,
        at: Revision,
        reverse: bool,
    ) -> Box<dyn Iterator<Item = (&'a [u8], Option<&'a Record>)> + 'a> {
        self.scan(scan::RECORD);
        let then =
            move |(key, (last, live))| (key, self.changes.at(at, last, live, |it| self.scan(it)));
        if let Range::Key(key) = range {
            let live = self.records.get(key);
            return Box::new(iter::once(match self.is_now(at) {
                true => (key.as_bytes(), live),
                false => then((key.as_bytes(), (self.changes.last_of(key, live), live))),
            }));
        }
        let live = self.records.range(range);
        if self.is_now(at) {
            let live = live.map(|record| (record.key(), Some(record)));
            return if reverse { Box::new(live.rev()) } else { Box::new(live) };
        }
        let live = live.map(|record| (record.key(), (record.metadata().seq, Some(record))));
        let deleted = self.changes.deleted(range).map(|(key, last)| (key.as_bytes(), (last, None)));
        match reverse {
            true => Box::new(merge(live.rev(), deleted.rev(), Ordering::Greater).map(then)),
            false => Box::new(merge(live, deleted, Ordering::Less).map(then)),
        }
    }

    /// Returns whether the live records are the state at this revision. A transaction in progress may already have
    /// changed some records for the next revision.
    fn is_now(&self, at: Revision) -> bool {
        self.changes.newest() <= at
    }
}

/// Merges two sorted lists. `order` is `Less` for ascending lists and `Greater` for descending lists. If a key is in
/// both lists, the element from `other` comes first.
pub(crate) fn merge<K: Ord, T>(
    one: impl IntoIterator<Item = (K, T)>,
    other: impl IntoIterator<Item = (K, T)>,
    order: Ordering,
) -> impl Iterator<Item = (K, T)> {
    let (mut one, mut other) = (one.into_iter().peekable(), other.into_iter().peekable());
    iter::from_fn(move || match (one.peek(), other.peek()) {
        (Some((a, _)), Some((b, _))) if a.cmp(b) == order => one.next(),
        (Some(_), None) => one.next(),
        _ => other.next(),
    })
}

/// Whether a record, or a missing one, satisfies a condition.
fn satisfies(record: Option<&Record>, compare: &Compare) -> Result<bool, CommandError> {
    let number = |of: fn(Metadata) -> u64| record.map_or(0, |record| of(record.metadata()));
    let ordering = match &compare.target {
        Target::Created(revision) => number(|it| it.created.0).cmp(&revision.0),
        Target::Modified(revision) => number(|it| it.modified.0).cmp(&revision.0),
        Target::Changes(changes) => number(|it| it.changes).cmp(changes),
        Target::Lease(LeaseId(lease)) => number(|it| it.expiry.lease.0).cmp(lease),
        Target::Value(value) => match record {
            Some(record) => record.value().cmp(value.as_bytes()),
            None => return Ok(false),
        },
        Target::Number(number) => counter(record)?.cmp(number),
        Target::Unchanged(_) => unreachable!("it is no property of a record"),
    };
    Ok(match compare.relation {
        Relation::Equal => ordering == Ordering::Equal,
        Relation::NotEqual => ordering != Ordering::Equal,
        Relation::Less => ordering == Ordering::Less,
        Relation::Greater => ordering == Ordering::Greater,
    })
}

/// Returns the value of a counter. A missing key counts as zero.
pub(crate) fn counter(record: Option<&Record>) -> Result<i64, CommandError> {
    let Some(record) = record else { return Ok(0) };
    parse_counter(record.value()).ok_or_else(|| CommandError::NotANumber { key: record.to_key() })
}
