//! Transactions as code, with optimistic concurrency.
//!
//! Reads are recorded with their revisions, and writes are buffered. At the end all of it is sent as one
//! [`Txn`], with the condition that nothing that was read has changed. If something has, the code runs
//! again. So transactions are serializable.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_protocol::command::{
    Compare, Delete, Get, Item, Operation, OperationResult, Publish, Put, Range, Relation, Target,
    Txn,
};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep};

use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::{Error, MISMATCH};
use crate::options::{DEFAULT_TIMEOUT, ReadOptions};

/// A transaction under way: see [`Client::transaction`].
#[derive(Clone, Debug)]
pub struct Transaction {
    client: Client,
    recorded: Arc<Mutex<ReadWriteSet>>,
}

#[derive(Debug, Default)]
struct ReadWriteSet {
    /// The revision of the first read. All others read the same, so the code never sees half a change. With shards
    /// it may: each read is of the present.
    as_of: Option<Revision>,
    /// Each key that was read, with the revision of its last change; zero if there is no such key.
    read: BTreeMap<Key, Revision>,
    /// Each range that was read, and at which revision.
    ranges: Vec<(Range, Revision)>,
    /// All that was read, each with the revision of its shard.
    seen: Vec<(Range, Revision)>,
    /// The buffered writes; `None` deletes the key.
    written: BTreeMap<Key, Option<(Value, LeaseId)>>,
    /// The buffered events, in order.
    published: Vec<Publish>,
}

impl Client {
    /// Runs code as a transaction: all its writes are applied, or none, and nobody else's writes come
    /// in between. The code may run several times, so it should have no other effects. Its result is
    /// returned once its writes are committed.
    ///
    /// ```no_run
    /// # async fn example(client: quorate_client::Client) -> Result<(), quorate_client::Error> {
    /// let number = |value: Option<quorate_client::Value>| -> u64 {
    ///     value.and_then(|value| value.as_str().ok()?.parse().ok()).unwrap_or(0)
    /// };
    /// let count = client.transaction(|t| async move {
    ///     let next = number(t.get("visits").await?) + 1;
    ///     t.put("visits", next.to_string().as_str());
    ///     Ok::<_, quorate_client::Error>(next)
    /// });
    /// println!("visit number {}", count.await?);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Any error of the code; or see [`Error`]. `Unavailable` if each attempt conflicted with other
    /// writes, for [`DEFAULT_TIMEOUT`].
    pub async fn transaction<T, E, Running>(
        &self,
        run: impl Fn(Transaction) -> Running,
    ) -> Result<T, E>
    where
        E: From<Error>,
        Running: Future<Output = Result<T, E>>,
    {
        Ok(self.transaction_and(&[], run).await??)
    }

    /// The same, with more operations at the end. The outer error is that of the code, the inner one that of the commit.
    pub(crate) async fn transaction_and<T, E, Running>(
        &self,
        more: &[Operation],
        run: impl Fn(Transaction) -> Running,
    ) -> Result<Result<T, Error>, E>
    where
        Running: Future<Output = Result<T, E>>,
    {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let mut backoff = Backoff::new();
        loop {
            let transaction = Transaction { client: self.clone(), recorded: Arc::default() };
            match run(transaction.clone()).await {
                Ok(result) => match transaction.commit(more).await {
                    Ok(true) => return Ok(Ok(result)),
                    Ok(false) => {}
                    Err(error) => return Ok(Err(error)),
                },
                // Its error may come from having seen half a change.
                Err(failure) => match transaction.was_consistent().await {
                    Ok(true) => return Err(failure),
                    Ok(false) => {}
                    Err(error) => return Ok(Err(error)),
                },
            }
            if Instant::now() >= deadline {
                let why = "others changed what the transaction had read, each time".to_owned();
                return Ok(Err(Error::Unavailable { why }));
            }
            sleep(backoff.wait()).await;
        }
    }
}

impl Transaction {
    fn recorded(&self) -> MutexGuard<'_, ReadWriteSet> {
        self.recorded.lock()
    }

    /// Reads a key, own writes included.
    ///
    /// # Errors
    /// See [`Error`]. Return it from the code to end the transaction.
    pub async fn get(&self, key: impl Into<Key>) -> Result<Option<Value>, Error> {
        let key = key.into();
        if let Some(written) = self.recorded().written.get(&key) {
            return Ok(written.as_ref().map(|(value, _)| value.clone()));
        }
        let item = self.read(Range::Key(key.clone())).await?.0.pop();
        let modified = item.as_ref().map_or(Revision(0), |item| item.modified);
        // Keeps the revision of the first read: if the key has changed since, the commit must fail.
        self.recorded().read.entry(key).or_insert(modified);
        Ok(item.map(|item| item.value))
    }

    /// Reads a range, without own writes.
    pub async fn range(&self, range: Range) -> Result<Vec<Item>, Error> {
        let (items, as_of) = self.read(range.clone()).await?;
        let mut recorded = self.recorded();
        for item in &items {
            recorded.read.entry(item.key.clone()).or_insert(item.modified);
        }
        recorded.ranges.push((range, as_of));
        drop(recorded);
        Ok(items)
    }

    /// Reads a range. Also returns at which revision.
    async fn read(&self, range: Range) -> Result<(Vec<Item>, Revision), Error> {
        let options = ReadOptions::default();
        if !self.client.is_sharded() {
            let at = self.recorded().as_of;
            match self.client.pinned().get(Get { at, ..Get::of(range.clone()) }, options).await {
                Ok((got, found)) => {
                    let as_of = at.unwrap_or(found.result.revision);
                    let mut recorded = self.recorded();
                    recorded.as_of.get_or_insert(as_of);
                    recorded.seen.push((range, as_of));
                    return Ok((got.items, as_of));
                }
                Err(error) => self.client.expect_shards(error, options.timeout).await?,
            }
        }
        let txn = Txn::of([Operation::Get(Get::of(range))]);
        let (mut found, cut) = self.client.read_in_shards(&txn, options).await?;
        self.recorded()
            .seen
            .extend(cut.0.into_iter().map(|(range, _, revision)| (range, revision)));
        match found.result.results.pop() {
            Some(OperationResult::Get(got)) => Ok((got.items, found.result.revision)),
            _ => Err(Error::Unavailable { why: MISMATCH.to_owned() }),
        }
    }

    /// Whether all that was read was there at one moment.
    async fn was_consistent(&self) -> Result<bool, Error> {
        let seen = std::mem::take(&mut self.recorded().seen);
        if seen.len() <= 1 || !self.client.is_sharded() {
            return Ok(true);
        }
        let txn = Txn { compares: unchanged(seen), ..Txn::default() };
        Ok(self.client.query(txn, ReadOptions::default()).await?.result.succeeded)
    }

    /// Writes a key when the transaction commits.
    pub fn put(&self, key: impl Into<Key>, value: impl Into<Value>) {
        self.put_with(key, value, LeaseId::NONE);
    }

    /// As [`put`](Self::put), but the key is deleted when the lease ends.
    pub fn put_with(&self, key: impl Into<Key>, value: impl Into<Value>, lease: LeaseId) {
        self.recorded().written.insert(key.into(), Some((value.into(), lease)));
    }

    /// Deletes a key when the transaction commits.
    pub fn delete(&self, key: impl Into<Key>) {
        self.recorded().written.insert(key.into(), None);
    }

    /// Publishes an event when the transaction commits. Events come after the writes, in the order of these calls.
    pub fn publish(&self, key: impl Into<Key>, value: impl Into<Value>) {
        self.recorded().published.push(Publish::of(key.into(), value.into()));
    }

    /// Applies the writes if nothing that was read has changed. Returns whether it did.
    async fn commit(&self, more: &[Operation]) -> Result<bool, Error> {
        let ReadWriteSet { read, ranges, seen, written, published, .. } =
            std::mem::take(&mut *self.recorded());
        let keys = read.into_iter().map(|(key, modified)| Compare {
            range: Range::Key(key),
            relation: Relation::Equal,
            target: Target::Modified(modified),
        });
        // No key of the range is new or changed. Deleted ones fail the conditions above.
        let ranges = ranges.into_iter().map(|(range, revision)| Compare {
            range,
            relation: Relation::Less,
            target: Target::Modified(revision.next()),
        });
        let writes = written.into_iter().map(|(key, written)| match written {
            Some((value, lease)) => {
                Operation::Put(Put { lease: Some(lease), ..Put::of(key, value) })
            }
            None => Operation::Delete(Delete::of(Range::Key(key))),
        });
        let events = published.into_iter().map(Operation::Publish);
        let txn = Txn {
            compares: if self.client.is_sharded() {
                unchanged(seen)
            } else {
                keys.chain(ranges).collect()
            },
            then: writes.chain(events).chain(more.iter().cloned()).collect(),
            otherwise: Vec::new(),
        };
        let succeeded = match (txn.is_read(), txn.compares.len()) {
            // A single read is consistent by itself.
            (true, 0 | 1) => true,
            (true, _) => self.client.query(txn, ReadOptions::default()).await?.result.succeeded,
            (false, _) => self.client.txn(txn).await?.result.succeeded,
        };
        Ok(succeeded)
    }
}

/// The conditions for what was read from shards. They go by the history, so they also notice a key that came and went.
fn unchanged(mut seen: Vec<(Range, Revision)>) -> Vec<Compare> {
    seen.sort();
    seen.dedup();
    seen.into_iter().map(|(range, revision)| Compare::unchanged(range, revision)).collect()
}
