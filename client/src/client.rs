//! [`Client`]: the API for applications.

use std::future::pending;
use std::time::Duration;

use quorate_protocol::command::{
    Add, CommandError, CursorName, Delete, Get, Item, Lifetime, Operation, OperationResult, Put,
    Range, Txn, TxnResult,
};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::WhoAmI;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connect::ConnectOptions;
use crate::cursor::CursorReader;
use crate::data::{Change, Keys, Record, TimeToLive, to_json};
use crate::error::{ConnectError, Error};
use crate::lease::Lease;
use crate::lock::{Leader, Lock};
use crate::options::{Consistency, WatchOptions, WriteOptions};
use crate::requester::Requester;
use crate::router::{Changes, Committed, Leases, Listing, LockQueue, ReadOptions, Router};
use crate::streams::{List, Watch};
use crate::time::{DEFAULT_TIMEOUT, deadline_after, time_left};
use crate::token::Token;
use crate::transaction::{self, Transaction};

/// A client of a cluster, or of all its shards. The [crate's documentation](crate) has an example for each task.
///
/// A client is cheap to clone, and all clones share their connections. It stops working when the Tokio runtime that
/// created it shuts down, because its background task runs there.
#[derive(Clone, Debug)]
pub struct Client {
    requester: Requester,
    consistency: Consistency,
    nearby: bool,
}

impl Client {
    /// Connects to a cluster. One address of any machine is enough, even through a tunnel or a load balancer. The
    /// default port is 4747.
    ///
    /// Succeeds as soon as any process responds, even if there is no coordinator yet.
    ///
    /// # Errors
    /// Fails if an address is malformed or no process responds.
    pub async fn connect(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Self, ConnectError> {
        Self::connect_with(addresses, ConnectOptions::default()).await
    }

    /// Like [`connect`](Self::connect), but with options for TLS, a login or a timeout.
    pub async fn connect_with(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        options: ConnectOptions,
    ) -> Result<Self, ConnectError> {
        let addresses = addresses.into_iter().map(|it| it.as_ref().to_owned()).collect();
        let (router, timeout) = options.connect(addresses).await?;
        Ok(Self::from(router).with_timeout(timeout))
    }

    /// Returns a clone with this timeout for each request, including all retries. The default is ten seconds.
    ///
    /// The timeout does not limit how long a watch, a lock or a cursor waits.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { requester: Requester { timeout, ..self.requester.clone() }, ..*self }
    }

    /// Returns a clone whose reads and lists use this consistency level. Transactions and locks are always
    /// linearizable.
    #[must_use]
    pub fn with_consistency(&self, consistency: Consistency) -> Self {
        Self { consistency, ..self.clone() }
    }

    /// Returns a clone whose linearizable reads and lists go to any node instead of the coordinator. They are just as
    /// consistent, and their throughput grows with the number of nodes.
    #[must_use]
    pub fn nearby(&self) -> Self {
        Self { nearby: true, ..self.clone() }
    }

    /// Reads the value of a key. Returns `None` if the key does not exist.
    pub async fn read(&self, key: impl Into<Key>) -> Result<Option<Value>, Error> {
        Ok(self.read_record(key).await?.map(|record| record.0.value))
    }

    /// Reads the value of a key and parses it as JSON.
    pub async fn read_json<T: DeserializeOwned>(
        &self,
        key: impl Into<Key>,
    ) -> Result<Option<T>, Error> {
        self.read_record(key).await?.map(|record| record.json()).transpose()
    }

    /// Reads the value of a key together with its revision and other metadata.
    pub async fn read_record(&self, key: impl Into<Key>) -> Result<Option<Record>, Error> {
        let get = Get::of(Range::Key(key.into()));
        Ok(self.router().get(get, self.read_options()).await?.0.items.pop().map(Record))
    }

    /// Returns the records of `keys` as a stream, in key order and from one consistent snapshot.
    pub async fn list(&self, keys: Keys) -> Result<List, Error> {
        List::begin(Listing::new(self.router(), Get::of(keys.0), self.read_options())).await
    }

    /// Writes a value, and returns the revision of the write.
    pub async fn write(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
    ) -> Result<Revision, Error> {
        Ok(self.apply(Txn::put(key, value)).await?.revision)
    }

    /// Writes a value as JSON.
    pub async fn write_json(
        &self,
        key: impl Into<Key>,
        value: &(impl Serialize + ?Sized),
    ) -> Result<Revision, Error> {
        let key = key.into();
        let value = to_json(&key, value)?;
        self.write(key, value).await
    }

    /// Writes a value with a TTL, a lease, a condition or a token.
    pub async fn write_with(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
        options: WriteOptions,
    ) -> Result<Revision, Error> {
        let key = key.into();
        let put = Put { lifetime: options.lifetime(), ..Put::of(key.clone(), value.into()) };
        Ok(self.apply_with(&key, Operation::Put(put), options).await?.revision)
    }

    /// Atomically adds to a counter, and returns its new value. A missing key counts as zero, and gets the time to live
    /// `ttl`. An existing key keeps its TTL.
    ///
    /// # Errors
    /// Fails with [`Error::Failed`] if the value is not a decimal integer, or if the sum overflows.
    pub async fn add(
        &self,
        key: impl Into<Key>,
        amount: i64,
        ttl: Option<Duration>,
    ) -> Result<i64, Error> {
        let add = Add { key: key.into(), amount, ttl: ttl.map(Into::into) };
        match self.apply(Txn::of([Operation::Add(add)])).await?.results[..] {
            [OperationResult::Add(sum)] => Ok(sum),
            _ => Err(Error::mismatch()),
        }
    }

    /// Gives a key a new time to live, and keeps its value. Returns whether the key exists.
    pub async fn expire(&self, key: impl Into<Key>, ttl: Duration) -> Result<bool, Error> {
        self.set_lifetime(key.into(), Lifetime::Ttl(ttl.into())).await
    }

    /// Removes the TTL or the lease of a key, so that it does not expire. Returns whether the key exists.
    pub async fn keep(&self, key: impl Into<Key>) -> Result<bool, Error> {
        self.set_lifetime(key.into(), Lifetime::PERMANENT).await
    }

    /// Returns how long a key lives at least, unless it is changed or its lease is renewed.
    pub async fn ttl(&self, key: impl Into<Key>) -> Result<TimeToLive, Error> {
        let get = Get { keys_only: true, ..Get::of(Range::Key(key.into())) };
        let mut ended = LeaseId::NONE;
        loop {
            let (mut got, _) =
                self.router().get(get.clone(), self.requester.read_options()).await?;
            let Some(Item { key, lease, .. }) = got.items.pop() else {
                return Ok(TimeToLive::NoKey);
            };
            if lease == LeaseId::NONE {
                return Ok(TimeToLive::Permanent);
            }
            if lease == ended {
                // The key has expired, and is about to be deleted.
                return Ok(TimeToLive::NoKey);
            }
            match Leases::of_key(self.router(), &key).ends(lease, self.requester.timeout).await? {
                Some(ends) => return Ok(TimeToLive::Remaining(time_left(ends))),
                // A write may have replaced the TTL since the read.
                None => ended = lease,
            }
        }
    }

    /// Returns the past changes of a key, oldest first, as far back as the history is retained.
    pub async fn history(&self, key: impl Into<Key>) -> Result<Vec<Change>, Error> {
        let key = key.into();
        let now = self.router().query(Txn::get(&key), self.read_options()).await?.result;
        let mut all = Vec::new();
        let collect = |changes: Vec<_>| {
            all.extend(changes.into_iter().map(Change::from));
            Ok::<_, Error>(())
        };
        Changes::history(self.router(), &key, &now, collect).await?;
        Ok(all)
    }

    /// Deletes a key. Returns whether it existed.
    pub async fn delete(&self, key: impl Into<Key>) -> Result<bool, Error> {
        Ok(self.apply(Txn::delete(key)).await?.deleted() > 0)
    }

    /// Deletes a key, with a condition or a token.
    pub async fn delete_with(
        &self,
        key: impl Into<Key>,
        options: WriteOptions,
    ) -> Result<bool, Error> {
        let key = key.into();
        let delete = Operation::Delete(Delete::of(Range::Key(key.clone())));
        Ok(self.apply_with(&key, delete, options).await?.deleted() > 0)
    }

    /// Deletes `keys` atomically. Returns the number of deleted keys.
    pub async fn delete_all(&self, keys: Keys) -> Result<u64, Error> {
        Ok(self.apply(Txn::of([Operation::Delete(Delete::of(keys.0))])).await?.deleted())
    }

    /// Publishes an event and returns its revision. No key is changed. Watches on `key` receive the event if they [ask
    /// for events](WatchOptions::events).
    pub async fn publish(
        &self,
        key: impl Into<Key>,
        value: impl Into<Value>,
    ) -> Result<Revision, Error> {
        Ok(self.apply(Txn::publish(key, value)).await?.revision)
    }

    /// Returns a new idempotency token for a change to this key. See [`WriteOptions::token`].
    pub async fn token(&self, key: impl Into<Key>) -> Result<Token, Error> {
        let key = key.into();
        let deadline = deadline_after(self.requester.timeout);
        self.router().shard_of(&key, self.requester.timeout).await?.token(time_left(deadline)).await
    }

    /// Settles a change to keys whose outcome is [unknown](Error::Unknown). Returns the revision of the change if it was
    /// applied. `None` means that it was not applied and never will be, so it is safe to make the change again.
    ///
    /// # Errors
    /// Fails with [`Error::Unknown`] during an outage. Call it again later.
    pub async fn settle(&self, token: Token) -> Result<Option<Revision>, Error> {
        // The store runs one request for each token. If the change has run, this request gets its result. Otherwise this
        // empty request uses up the token. A cross-shard token repeats its own commit step instead.
        let is_across_shards = token.commit().is_some();
        let options = self.requester.change_options().again(token);
        match self.router().txn_with(Txn::default(), options).await {
            Ok(Committed { result, .. }) => {
                let has_run = is_across_shards || !result.results.is_empty();
                Ok((result.succeeded && has_run).then_some(result.revision))
            }
            Err(Error::Failed(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns a stream of all future changes to `keys`. To also get their current values, use [`List::into_watch`].
    pub async fn watch(&self, keys: Keys) -> Result<Watch, Error> {
        self.watch_with(keys, WatchOptions::default()).await
    }

    /// Like [`watch`](Self::watch), but with options to start at an earlier revision, or to include previous values or
    /// events.
    pub async fn watch_with(&self, keys: Keys, options: WatchOptions) -> Result<Watch, Error> {
        let mut changes = match options.after {
            // Revision 1 is the empty state, so there are no changes before it.
            Some(after) => Changes::new(self.router(), keys.0, after.max(Revision(1))),
            None => {
                let get = Get { limit: Some(0), ..Get::of(keys.0) };
                let mut listing = Listing::new(self.router(), get, self.read_options());
                listing.next().await?;
                listing.changes().expect("a page was read")
            }
        };
        if options.previous {
            changes = changes.with_previous();
        }
        if options.events {
            changes = changes.with_events();
        }
        Ok(Watch::new(changes))
    }

    /// Runs `code` as a serializable transaction: its writes are applied atomically, and no other write comes in
    /// between. The code may run several times, so it should have no other side effects. Returns the code's result once
    /// its writes are committed.
    ///
    /// # Errors
    /// Fails with any error from the code or the commit. Fails with [`Error::Unavailable`] if every run conflicted with
    /// other writes until the timeout. After [`Error::Unknown`], call [`settle`](Self::settle) before you run it again.
    pub async fn transaction<T, E, Running>(
        &self,
        code: impl Fn(Transaction) -> Running,
    ) -> Result<T, E>
    where
        E: From<Error>,
        Running: Future<Output = Result<T, E>>,
    {
        Ok(transaction::run(&self.requester, &[], code).await??)
    }

    /// Grants a lease and keeps it alive. Keys that are [written with the lease](WriteOptions::lease) are deleted `ttl`
    /// after this process dies or loses contact with the cluster.
    ///
    /// In a sharded cluster, the lease stays in the shard that this client's addresses belong to. Only keys in that
    /// shard can use the lease. [`lease_for`](Self::lease_for) works for keys in any shard.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        Lease::grant(&self.requester, ttl, |_| None).await
    }

    /// Like [`lease`](Self::lease), but for `key` and other keys in the same shard. The lease moves between shards with
    /// its keys.
    pub async fn lease_for(&self, key: impl Into<Key>, ttl: Duration) -> Result<Lease, Error> {
        let key = key.into();
        Lease::grant(&self.requester, ttl, |_| Some(key.clone())).await
    }

    /// Acquires a lock, waiting until it is free. If this process dies or loses contact with the cluster, the lock is
    /// released `ttl` later.
    ///
    /// The name means the same lock on the command line and over HTTP. Its keys start with `locks/NAME/`, so the user
    /// needs permission for that prefix, and `etcdctl` calls the lock `locks/NAME`.
    ///
    /// # Errors
    /// Also fails with [`Error::Unavailable`] if the waiter's lease expires or is revoked, or its key is deleted,
    /// during the wait.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Lock, Error> {
        self.elect(name, Value::default(), ttl).await
    }

    /// Like [`lock`](Self::lock), but returns `None` if another client still holds the lock after `wait`. With a `wait`
    /// of zero, tries once.
    pub async fn try_lock(
        &self,
        name: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        self.elect_until(name, Value::default(), ttl, Some(wait), pending()).await
    }

    /// Waits until this candidate is the leader of an election. An election is a [lock](Self::lock) whose holder has a
    /// value, which other clients get from [`leader`](Self::leader).
    pub async fn elect(
        &self,
        name: &str,
        value: impl Into<Value>,
        ttl: Duration,
    ) -> Result<Lock, Error> {
        let taken = self.elect_until(name, value, ttl, None, pending()).await?;
        Ok(taken.expect("this candidate never gives up"))
    }

    /// Like [`elect`](Self::elect), but leaves the queue and returns `None` if another candidate still leads after
    /// `wait`, or as soon as `give_up` completes. If the future is dropped instead, other candidates must wait for its
    /// lease to expire.
    pub async fn elect_until(
        &self,
        name: &str,
        value: impl Into<Value>,
        ttl: Duration,
        wait: Option<Duration>,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        Lock::acquire(&self.requester, (name, value.into()), ttl, wait, give_up).await
    }

    /// Returns the leader of an election, or the holder of a lock. Returns `None` if there is none.
    pub async fn leader(&self, name: &str) -> Result<Option<Leader>, Error> {
        let queue = LockQueue::named(self.router(), name);
        let (queue, _) = queue.read_with(false, self.requester.read_options()).await?;
        Ok(queue.into_iter().next().map(|it| Leader { value: it.value, token: it.created }))
    }

    /// Acquires a cursor: a watch whose position is stored in the cluster, so that it can resume where it stopped, on
    /// any machine. A new cursor starts at the current revision: see [`CursorReader::is_new`]. This method waits while
    /// another reader holds the cursor. If this process dies, the next reader waits for `ttl`.
    ///
    /// # Errors
    /// Fails if the name is invalid, the cursor exists for different keys, or there are too many cursors. Also fails
    /// if the cursor disappears during the wait. An outage only delays the call.
    pub async fn cursor(
        &self,
        name: &str,
        keys: Keys,
        ttl: Duration,
    ) -> Result<CursorReader, Error> {
        CursorReader::take(&self.requester, &cursor_name(name)?, &keys.0, ttl, None).await
    }

    /// Like [`cursor`](Self::cursor), but tries only once. Returns `None` if another reader holds the cursor.
    pub async fn try_cursor(
        &self,
        name: &str,
        keys: Keys,
        ttl: Duration,
    ) -> Result<Option<CursorReader>, Error> {
        CursorReader::try_take(&self.requester, &cursor_name(name)?, &keys.0, ttl, None).await
    }

    /// Returns the name, the roles, the permissions and the quotas of the user who is logged in.
    pub async fn whoami(&self) -> Result<WhoAmI, Error> {
        self.router().whoami(self.read_options()).await
    }

    /// Returns the underlying router, which exposes the wire protocol.
    #[doc(hidden)]
    #[must_use]
    pub fn router(&self) -> &Router {
        &self.requester.router
    }

    fn read_options(&self) -> ReadOptions {
        self.consistency.apply(self.requester.read_options()).nearby(self.nearby)
    }

    async fn apply(&self, txn: Txn) -> Result<TxnResult, Error> {
        Ok(self.router().txn_with(txn, self.requester.change_options()).await?.result)
    }

    async fn set_lifetime(&self, key: Key, lifetime: Lifetime) -> Result<bool, Error> {
        match self.apply(Txn::of([Operation::Put(Put { lifetime, ..Put::touch(key) })])).await {
            Err(Error::Failed(CommandError::NoKey { .. })) => Ok(false),
            applied => applied.map(|_| true),
        }
    }

    async fn apply_with(
        &self,
        key: &Key,
        operation: Operation,
        options: WriteOptions,
    ) -> Result<TxnResult, Error> {
        let (txn, options) = options.into_request(key, operation);
        let result =
            self.router().txn_with(txn, options.timeout(self.requester.timeout)).await?.result;
        match result.succeeded {
            true => Ok(result),
            false => Err(Error::Conflict { current: result.item().map(|item| item.modified) }),
        }
    }
}

#[doc(hidden)]
impl From<Router> for Client {
    fn from(router: Router) -> Self {
        let requester = Requester { router, timeout: DEFAULT_TIMEOUT };
        Self { requester, consistency: Consistency::default(), nearby: false }
    }
}

fn cursor_name(name: &str) -> Result<CursorName, Error> {
    name.parse::<CursorName>().map_err(Error::invalid)
}
