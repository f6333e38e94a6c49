//! Interactive transactions with optimistic concurrency control.
//!
//! Reads are recorded with their revisions, and writes are buffered. At commit, the writes are sent as one [`Txn`] with
//! the condition that nothing that was read has changed. If something has changed, the code runs again. This makes
//! transactions serializable.
//!
//! Without shards, all reads use the same revision, so a read-only transaction needs no validation. With shards, each
//! read sees the latest data. If validating those reads fails, the next run reads the same keys from one consistent cut
//! across all shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{
    CommandError, Compare, Delete, Get, Item, Lifetime, Operation, OperationResult, Publish, Put,
    Range, Relation, Target, Txn, parse_counter,
};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};
use quorate_transport::boxed;
use quorate_transport::sync::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::data::{Keys, from_json, to_json};
use crate::error::{Error, ErrorKind};
use crate::lease::Lease;
use crate::lock::Lock;
use crate::requester::Requester;
use crate::router::{Cut, Listing, ReadOptions, backoff};
use crate::shards::core::cut_of_ranges;
use crate::time::{deadline_after, time_left};

/// One run of a transaction's code: see [`Client::transaction`](crate::Client::transaction).
#[derive(Clone, Debug)]
pub struct Transaction(Arc<TransactionRun>);

#[derive(Debug)]
struct TransactionRun {
    requester: Requester,
    /// Without shards, the revision of the first read. That read holds the mutex, so that concurrent reads wait for its
    /// revision.
    revision: tokio::sync::Mutex<Option<Revision>>,
    /// With shards, a consistent cut of the ranges that the previous run read.
    cut: Cut,
    recorded: Mutex<Recorded>,
}

#[derive(Debug, Default)]
struct Recorded {
    /// Every range that was read, with the revision of its shard.
    seen: Vec<(Range, Revision)>,
    /// Maps each key that was read to the revision of its last change, or to zero if the key does not exist. Used only
    /// in an unsharded cluster. Checking these revisions needs no history.
    modified: BTreeMap<Key, Revision>,
    /// The number of reads that were not part of a shared snapshot.
    fresh_reads: usize,
    /// Whether any read used `TransactionRun::revision` or `TransactionRun::cut`.
    has_used_snapshot: bool,
    /// Whether the revision of a read has been compacted.
    is_outdated: bool,
    /// The buffered writes; `None` deletes the key.
    written: BTreeMap<Key, Option<(Value, Lifetime)>>,
    published: Vec<Publish>,
    /// The conditions that the required locks are still held.
    held: Vec<Compare>,
}

/// The outcome of one run.
enum RunOutcome {
    Valid,
    /// The code must run again. With shards, the next run starts from a consistent cut of these ranges.
    Conflict(Vec<Range>),
}

/// Runs `code` as a transaction, with the operations in `more` appended. The outer error comes from the code, and the
/// inner error from the commit.
pub(crate) async fn run<T, E, Running>(
    requester: &Requester,
    more: &[Operation],
    code: impl Fn(Transaction) -> Running,
) -> Result<Result<T, Error>, E>
where
    Running: Future<Output = Result<T, E>>,
{
    let deadline = deadline_after(requester.timeout);
    let mut ranges = Vec::new();
    let mut conflicts = 0;
    loop {
        let transaction = match Transaction::begin(requester, ranges).await {
            Ok(transaction) => transaction,
            Err(error) => return Ok(Err(error)),
        };
        let result = code(transaction.clone()).await;
        let verdict = match &result {
            Ok(_) => transaction.commit(more).await,
            // The code may have failed because its reads were inconsistent.
            Err(_) => transaction.check_reads().await,
        };
        ranges = match verdict {
            Ok(RunOutcome::Valid) => return result.map(Ok),
            Ok(RunOutcome::Conflict(ranges)) => ranges,
            Err(error) => return Ok(Err(error)),
        };
        let wait = backoff(conflicts);
        if wait >= time_left(deadline) {
            let why = "every attempt of the transaction conflicted with a concurrent change to \
                the keys that it read";
            return Ok(Err(Error::unavailable(why)));
        }
        sleep(wait).await;
        conflicts += 1;
    }
}

impl Transaction {
    /// Reads a key, or this transaction's own write of it.
    ///
    /// # Errors
    /// Fails if the read fails. Return the error from your code to abort the transaction.
    pub async fn read(&self, key: impl Into<Key>) -> Result<Option<Value>, Error> {
        Ok(self.read_with_lifetime(key.into()).await?.map(|(value, _)| value))
    }

    /// Like [`read`](Self::read), but parses the value as JSON.
    pub async fn read_json<T: DeserializeOwned>(
        &self,
        key: impl Into<Key>,
    ) -> Result<Option<T>, Error> {
        let key = key.into();
        self.read(key.clone()).await?.map(|value| from_json(&key, &value)).transpose()
    }

    /// Reads keys in order, including this transaction's own writes and deletes. Any concurrent change in the range
    /// counts as a conflict, including a new key.
    pub async fn list(&self, keys: Keys) -> Result<Vec<(Key, Value)>, Error> {
        let items = self.fetch(keys.0.clone()).await?;
        let mut all: BTreeMap<_, _> = items.into_iter().map(|it| (it.key, it.value)).collect();
        for (key, written) in self.0.recorded.lock().written.range(keys.0.bounds()) {
            match written {
                Some((value, _)) => all.insert(key.clone(), value.clone()),
                None => all.remove(key),
            };
        }
        Ok(all.into_iter().collect())
    }

    /// Writes a key when the transaction commits.
    pub fn write(&self, key: impl Into<Key>, value: impl Into<Value>) {
        self.buffer(key.into(), Some((value.into(), Lifetime::PERMANENT)));
    }

    /// Like [`write`](Self::write), but serializes the value as JSON.
    ///
    /// # Errors
    /// Fails with [`Error::Json`] if the value cannot be serialized as JSON.
    pub fn write_json(
        &self,
        key: impl Into<Key>,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(), Error> {
        let key = key.into();
        to_json(&key, value).map(|value| self.write(key, value))
    }

    /// Like [`write`](Self::write), but the key is deleted when the lease expires or is revoked.
    pub fn write_leased(&self, key: impl Into<Key>, value: impl Into<Value>, lease: &Lease) {
        self.buffer(key.into(), Some((value.into(), Lifetime::Lease(lease.id()))));
    }

    /// Like [`write`](Self::write), but the key is deleted after this time to live.
    pub fn write_with_ttl(&self, key: impl Into<Key>, value: impl Into<Value>, ttl: Duration) {
        self.buffer(key.into(), Some((value.into(), Lifetime::Ttl(ttl.into()))));
    }

    /// Like [`Client::add`](crate::Client::add). The counter is read now, and written when the transaction commits.
    pub async fn add(
        &self,
        key: impl Into<Key>,
        amount: i64,
        ttl: Option<Duration>,
    ) -> Result<i64, Error> {
        let key = key.into();
        let (old, lifetime) = match self.read_with_lifetime(key.clone()).await? {
            Some((value, lifetime)) => (parse_counter(value.as_bytes()), lifetime),
            None => (Some(0), Lifetime::of_ttl(ttl)),
        };
        let old =
            old.ok_or_else(|| Error::Failed(CommandError::NotANumber { key: key.clone() }))?;
        let sum = old.checked_add(amount);
        let sum = sum.ok_or_else(|| Error::Failed(CommandError::Overflow { key: key.clone() }))?;
        self.buffer(key, Some((sum.to_string().into(), lifetime)));
        Ok(sum)
    }

    /// Gives a key a new time to live when the transaction commits. Returns whether the key exists.
    pub async fn expire(&self, key: impl Into<Key>, ttl: Duration) -> Result<bool, Error> {
        self.set_lifetime(key.into(), Lifetime::Ttl(ttl.into())).await
    }

    /// Removes the TTL or the lease of a key when the transaction commits. Returns whether the key exists.
    pub async fn keep(&self, key: impl Into<Key>) -> Result<bool, Error> {
        self.set_lifetime(key.into(), Lifetime::PERMANENT).await
    }

    /// Deletes `keys` when the transaction commits, and returns their number. Each counts as one operation.
    pub async fn delete_all(&self, keys: Keys) -> Result<u64, Error> {
        let all = self.list(keys).await?;
        for (key, _) in &all {
            self.delete(key);
        }
        Ok(all.len() as u64)
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, key: impl Into<Key>) {
        self.buffer(key.into(), None);
    }

    /// Publishes an event when the transaction commits. Events come after the writes, in the order of these calls.
    pub fn publish(&self, key: impl Into<Key>, value: impl Into<Value>) {
        self.0.recorded.lock().published.push(Publish::of(key.into(), value.into()));
    }

    /// Commits only while this lock is held. Otherwise the transaction fails with [`Error::LockLost`].
    pub fn require(&self, lock: &Lock) {
        self.0.recorded.lock().held.push(lock.held_condition());
    }

    /// Reads a key. Also returns the lifetime with which a new value would expire at the same time.
    async fn read_with_lifetime(&self, key: Key) -> Result<Option<(Value, Lifetime)>, Error> {
        if let Some(written) = self.0.recorded.lock().written.get(&key) {
            return Ok(written.clone());
        }
        Ok(self.fetch(Range::Key(key)).await?.pop().map(|item| (item.value, Lifetime::Unchanged)))
    }

    async fn set_lifetime(&self, key: Key, lifetime: Lifetime) -> Result<bool, Error> {
        let Some(value) = self.read(key.clone()).await? else { return Ok(false) };
        self.buffer(key, Some((value, lifetime)));
        Ok(true)
    }

    fn buffer(&self, key: Key, written: Option<(Value, Lifetime)>) {
        self.0.recorded.lock().written.insert(key, written);
    }

    #[boxed]
    async fn begin(requester: &Requester, ranges: Vec<Range>) -> Result<Self, Error> {
        let mut cut = Cut::default();
        if !ranges.is_empty() && requester.router.is_sharded() {
            let txn = cut_of_ranges(ranges);
            let deadline = deadline_after(requester.timeout);
            cut =
                requester.router.read_in_shards(&txn, requester.read_options(), deadline).await?.1;
        }
        let requester = requester.clone();
        let revision = None.into();
        let recorded = Mutex::default();
        Ok(Self(Arc::new(TransactionRun { requester, revision, cut, recorded })))
    }

    /// Reads a range and records the read for validation.
    #[boxed]
    async fn fetch(&self, range: Range) -> Result<Vec<Item>, Error> {
        let deadline = deadline_after(self.0.requester.timeout);
        let router = &self.0.requester.router;
        let mut found = Ok(None);
        if !router.is_sharded() {
            found = match self.fetch_unsharded(&range).await {
                Ok(items) => Ok(Some(items)),
                Err(error) => router.expect_shards(error, deadline).await.map(|()| None),
            };
        }
        let found = match found {
            Ok(Some(items)) => Ok(items),
            Ok(None) => self.fetch_from_shards(range, deadline).await,
            Err(error) => Err(error),
        };
        if found.as_ref().is_err_and(|error| error.kind() == ErrorKind::Compacted) {
            self.0.recorded.lock().is_outdated = true;
        }
        found
    }

    async fn fetch_unsharded(&self, range: &Range) -> Result<Vec<Item>, Error> {
        let TransactionRun { requester, revision, recorded, .. } = &*self.0;
        let mut first_read = Some(revision.lock().await);
        let at = first_read.take_if(|known| known.is_some()).and_then(|known| *known);
        let get = Get { at, ..Get::of(range.clone()) };
        let mut listing = Listing::new(&requester.router.pinned(), get, requester.read_options());
        let mut items = listing.next().await?.unwrap_or_default();
        let at = at.unwrap_or_else(|| listing.first().expect("a page was read").result.revision);
        if let Some(mut revision) = first_read {
            *revision = Some(at);
        }
        items.extend(listing.all().await?);
        let mut recorded = recorded.lock();
        if let Range::Key(key) = range {
            let modified = items.first().map_or(Revision(0), |item| item.modified);
            recorded.modified.insert(key.clone(), modified);
        }
        recorded.seen.push((range.clone(), at));
        recorded.has_used_snapshot = true;
        Ok(items)
    }

    async fn fetch_from_shards(&self, range: Range, deadline: Instant) -> Result<Vec<Item>, Error> {
        let TransactionRun { requester: Requester { router, .. }, cut, recorded, .. } = &*self.0;
        let options = ReadOptions::default().timeout(time_left(deadline));
        let get = Get::of(range.clone());
        let is_in_cut = cut.covers(&range);
        let (items, moment) = if matches!(range, Range::Key(_)) && !is_in_cut {
            let txn = Txn::of([Operation::Get(get)]);
            let (mut found, moment) = router.read_in_shards(&txn, options, deadline).await?;
            let Some(OperationResult::Get(got)) = found.result.results.pop() else {
                return Err(Error::mismatch());
            };
            (got.items, moment)
        } else {
            let listing = Listing::new(router, get, options);
            let mut listing = if is_in_cut { listing.as_of(cut) } else { listing };
            let mut items = listing.next().await?.unwrap_or_default();
            let moment = listing.cut().cloned().unwrap_or_default();
            items.extend(listing.all().await?);
            (items, moment)
        };
        let mut recorded = recorded.lock();
        recorded.seen.extend(moment.0.into_iter().map(|(range, _, revision)| (range, revision)));
        recorded.has_used_snapshot |= is_in_cut;
        recorded.fresh_reads += usize::from(!is_in_cut);
        Ok(items)
    }

    /// Checks that all reads together form a consistent snapshot.
    #[boxed]
    async fn check_reads(&self) -> Result<RunOutcome, Error> {
        let recorded = std::mem::take(&mut *self.0.recorded.lock());
        let moments = recorded.fresh_reads + usize::from(recorded.has_used_snapshot);
        let requester = &self.0.requester;
        let seen = recorded.seen;
        let is_valid = match moments {
            _ if recorded.is_outdated => false,
            0 | 1 => true,
            // Use conditions on the history, because only they detect a key that was created and then deleted.
            _ => self.holds(unchanged(seen.clone(), &BTreeMap::new())).await?,
        };
        let ranges =
            seen.into_iter().map(|(range, _)| range).filter(|_| requester.router.is_sharded());
        Ok(if is_valid { RunOutcome::Valid } else { RunOutcome::Conflict(ranges.collect()) })
    }

    /// Applies the writes if nothing that was read has changed.
    #[boxed]
    async fn commit(&self, more: &[Operation]) -> Result<RunOutcome, Error> {
        let (txn, held, is_outdated) = {
            let recorded = &mut *self.0.recorded.lock();
            let writes = std::mem::take(&mut recorded.written).into_iter().map(write_operation);
            let events =
                std::mem::take(&mut recorded.published).into_iter().map(Operation::Publish);
            let then = writes.chain(events).chain(more.iter().cloned()).collect();
            let mut compares = unchanged(recorded.seen.clone(), &recorded.modified);
            compares.extend(recorded.held.iter().cloned());
            (Txn { compares, then, ..Txn::default() }, recorded.held.clone(), recorded.is_outdated)
        };
        let requester = &self.0.requester;
        let only_reads = txn.then.is_empty() && held.is_empty();
        if is_outdated || only_reads {
            return self.check_reads().await;
        }
        if requester.router.txn_with(txn, requester.change_options()).await?.result.succeeded {
            return Ok(RunOutcome::Valid);
        }
        match held.is_empty() || self.holds(held).await? {
            true => Ok(RunOutcome::Conflict(Vec::new())),
            false => Err(Error::LockLost),
        }
    }

    async fn holds(&self, compares: Vec<Compare>) -> Result<bool, Error> {
        let requester = &self.0.requester;
        let txn = Txn { compares, ..Txn::default() };
        Ok(requester.router.query(txn, requester.read_options()).await?.result.succeeded)
    }
}

fn write_operation((key, written): (Key, Option<(Value, Lifetime)>)) -> Operation {
    match written {
        Some((value, lifetime)) => Operation::Put(Put { lifetime, ..Put::of(key, value) }),
        None => Operation::Delete(Delete::of(Range::Key(key))),
    }
}

/// Returns one condition for each range that was read, regardless of how many keys it has.
fn unchanged(mut seen: Vec<(Range, Revision)>, modified: &BTreeMap<Key, Revision>) -> Vec<Compare> {
    // If a range was read several times, keep its oldest revision.
    seen.sort();
    seen.dedup_by(|later, first| later.0 == first.0);
    let condition = |(range, revision)| match &range {
        Range::Key(key) if modified.contains_key(key) => {
            let target = Target::Modified(modified[key]);
            Compare { range, relation: Relation::Equal, target }
        }
        _ => Compare::unchanged(range, revision),
    };
    seen.into_iter().map(condition).collect()
}
