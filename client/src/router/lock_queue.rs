//! The queue of a lock or an election: the keys under its name, each attached to its client's lease.
//!
//! The client with the oldest key holds the lock. Every other client waits until the key just before its own is
//! deleted, either by its owner or with its lease. A client whose key is deleted has left the queue, whether it was
//! waiting or holding the lock. A write to the holder's key asks the holder to release the lock.

use std::time::Duration;

use quorate_protocol::command::{
    CommandError, Compare, Get, Item, KeyChange, Operation, OperationResult, Put, Range, Relation,
    ShardError, Target, Txn,
};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::Refused;
use quorate_transport::boxed;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::changes::{Changes, HISTORY_POLL_TIMEOUT, wait_for_change, wait_for_key};
use super::handle::Router;
use super::leases::Leases;
use super::lock_mirror::{Mirror, QueuePosition, is_in_queue};
use super::options::{ChangeOptions, ReadOptions};
use crate::error::Error;
use crate::time::DEFAULT_TIMEOUT;

/// The prefix of the keys of all named locks and elections.
pub const LOCKS_PREFIX: &str = "locks/";

/// The interval at which a process that waits for a lock calls the coordinator.
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The maximum expected delay between a lease's expiry and the deletion of its keys.
const EXPIRY_DELAY: Duration = Duration::from_secs(1);

/// The minimum queue length at which fetching only the changes is cheaper than rereading the queue.
const FOLLOWED_KEYS_MIN: usize = 32;

/// The timeout for fetching a queue's changes. After it, the whole queue is reread instead.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of one lock or election.
#[derive(Clone, Debug)]
pub struct LockQueue<'a> {
    router: &'a Router,
    name: Key,
}

/// The place of a client in a queue.
#[derive(Clone, Debug)]
pub struct Place {
    pub key: Key,
    /// The revision that created the key. It is the fencing token once the client holds the lock.
    pub token: Revision,
    pub value: Value,
}

impl Place {
    /// Returns the key and the token, and frees the value.
    #[must_use]
    pub fn without_value(self) -> (Key, Revision) {
        (self.key, self.token)
    }
}

/// The result of [`LockQueue::wait_for_turn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockWaitOutcome {
    /// Our key is the first in the queue.
    Ours,
    /// The wait timed out with other keys still ahead of ours.
    TimedOut,
    /// Our key was deleted, or its lease expired or was revoked.
    Lost,
}

/// The result of [`LockQueue::break_lock`].
#[derive(Clone, Debug)]
pub struct BreakOutcome {
    /// The key of the holder.
    pub holder: Item,
    /// Whether the lock was taken by force, because the holder neither released it nor expired in time. The holder may
    /// still be running.
    pub is_forced: bool,
}

impl<'a> LockQueue<'a> {
    /// Returns the queue of the lock or election with this name. This is the only place that maps a name to keys.
    #[must_use]
    pub fn named(router: &'a Router, name: impl AsRef<[u8]>) -> Self {
        Self::at(router, [LOCKS_PREFIX.as_bytes(), name.as_ref()].concat())
    }

    /// Returns the queue whose keys start with `path` and a slash. The etcd port uses its clients' names like this.
    #[must_use]
    pub fn at(router: &'a Router, path: impl AsRef<[u8]>) -> Self {
        Self { router, name: path.as_ref().into() }
    }

    /// Returns the key with which a lease joins the queue. etcd's clients use the same form.
    #[must_use]
    pub fn key_of(&self, lease: LeaseId) -> Key {
        [self.name.as_bytes(), format!("/{:x}", lease.0).as_bytes()].concat().into()
    }

    /// Joins the queue. A lease that is in the queue already keeps its place and its value.
    pub async fn join(
        &self,
        lease: LeaseId,
        value: Value,
        options: ChangeOptions,
    ) -> Result<Place, Error> {
        let key = self.key_of(lease);
        let txn = Txn {
            compares: vec![held_condition(key.clone(), Revision(0))],
            then: vec![
                Operation::Put(Put::of(key.clone(), value.clone()).with_lease(lease)),
                // This read returns nothing. It keeps out a client that could not read the queue.
                Operation::Get(Get { limit: Some(0), ..Get::of(self.range()) }),
            ],
            otherwise: vec![Operation::Get(Get::of(Range::Key(key.clone())))],
        };
        let result =
            self.router.txn_with(txn, options).await.map_err(|it| self.explain(it))?.result;
        match result.item() {
            None => Ok(Place { key, token: result.revision, value }),
            Some(item) if item.lease == lease => {
                Ok(Place { key, token: item.created, value: item.value.clone() })
            }
            Some(_) => Err(Error::invalid(format!(
                "{key} already exists and is not attached to this lease; use another lease"
            ))),
        }
    }

    /// Returns the holder followed by the waiters in order, and the revision at which the queue was read.
    pub async fn read(&self) -> Result<(Vec<Item>, Revision), Error> {
        self.read_with(false, ReadOptions::default()).await
    }

    /// Waits until `key`, which was created at the revision `token`, is the first in the queue.
    #[boxed]
    pub async fn wait_for_turn(
        &self,
        key: &Key,
        token: Revision,
        until: Option<Instant>,
    ) -> Result<LockWaitOutcome, Error> {
        let shared = self.router.lock_mirror(&self.name);
        let mut needed = token;
        loop {
            let mut mirror = shared.lock().await;
            if mirror.as_of() < needed {
                self.update(&mut mirror, needed).await?;
            }
            let place = mirror.place(key, token);
            let as_of = mirror.as_of();
            drop(mirror);
            let before = match place {
                QueuePosition::Missing => return Ok(LockWaitOutcome::Lost),
                QueuePosition::First => return Ok(LockWaitOutcome::Ours),
                QueuePosition::Behind(before) => before,
            };
            needed = tokio::select! {
                changed = wait_for_change(self.router, &before, as_of) => changed?,
                changed = wait_for_change(self.router, key, as_of) => changed?,
                never = self.check_route(&shared, key) => match never {},
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {
                    return Ok(LockWaitOutcome::TimedOut);
                }
            };
        }
    }

    /// Calls the coordinator periodically, on behalf of all waiters in this process. Otherwise each waiter would notice
    /// a dead connection only when its turn comes, and those delays would add up along the queue.
    async fn check_route(&self, shared: &Mutex<Mirror>, key: &Key) -> ! {
        loop {
            sleep(ROUTE_CHECK_INTERVAL).await;
            let now = Instant::now();
            let Ok(mut mirror) = shared.try_lock() else { continue };
            if mirror.route_checked_at.is_some_and(|at| now < at + ROUTE_CHECK_INTERVAL) {
                continue;
            }
            mirror.route_checked_at = Some(now);
            drop(mirror);
            if let Ok(shard) = self.router.known_owner(key) {
                // Ignore the result. The call only serves to detect and replace a dead connection. An outage is
                // reported when this waiter's turn comes.
                let _ = shard.connection().committed(DEFAULT_TIMEOUT).await;
            }
        }
    }

    /// Takes the lock or the leadership from its holder, so that the next client in the queue gets it. Returns `None`
    /// if there is no holder.
    ///
    /// The holder is first asked to release the lock. If the holder is unreachable or dead, its lease expires. In both
    /// cases there are never two holders at once. If the lock is still held after `wait` (by default, the lease's TTL),
    /// it is taken by force, and the old holder might still be running.
    pub async fn break_lock(&self, wait: Option<Duration>) -> Result<Option<BreakOutcome>, Error> {
        let Some(holder) = self.read().await?.0.into_iter().next() else { return Ok(None) };
        let touch = Put::touch(holder.key.clone());
        let compares = vec![held_condition(holder.key.clone(), holder.created)];
        self.router.txn(Txn { compares, ..Txn::of([Operation::Put(touch)]) }).await?;
        let leases = Leases::of_key(self.router, &holder.key);
        let lease = leases.list(Some(holder.lease), DEFAULT_TIMEOUT).await?.pop();
        let ttl = lease.map_or(Duration::ZERO, |lease| lease.ttl.into());
        let is_gone = |item: Option<&Item>| item.is_none_or(|it| it.created != holder.created);
        let gone = wait_for_key(self.router, &holder.key, |item| is_gone(item).then_some(()));
        let is_forced = match timeout(wait.unwrap_or(ttl + EXPIRY_DELAY), gone).await {
            Ok(gone) => gone.map(|()| false)?,
            Err(_) => self.take_by_force(&holder).await.map(|()| true)?,
        };
        Ok(Some(BreakOutcome { holder, is_forced }))
    }

    async fn take_by_force(&self, holder: &Item) -> Result<(), Error> {
        let leases = Leases::of_key(self.router, &holder.key);
        match leases.revoke(holder.lease, ChangeOptions::default()).await {
            // The lease belongs to another user. Delete the key instead: write permission on the key is enough to take
            // the lock.
            Err(Error::Refused(Refused::Denied(_))) => {
                let compares = vec![held_condition(holder.key.clone(), holder.created)];
                self.router.txn(Txn { compares, ..Txn::delete(holder.key.clone()) }).await.map(drop)
            }
            revoked => revoked,
        }
    }

    /// Brings the mirror to the revision `needed`, or further.
    async fn update(&self, mirror: &mut Mirror, needed: Revision) -> Result<(), Error> {
        if mirror.len() >= FOLLOWED_KEYS_MIN
            && let Ok(Ok((changes, reached))) =
                timeout(FOLLOW_TIMEOUT, self.changes(mirror.as_of(), needed)).await
        {
            mirror.advance(self.name.as_bytes(), changes, reached);
            return Ok(());
        }
        let (queue, as_of) = self.read_with(true, ReadOptions::default()).await?;
        *mirror = Mirror::new(queue, as_of);
        Ok(())
    }

    /// Returns the changes after a revision, and the revision up to which they are complete. That is `needed` or a later
    /// revision. Stopping at `needed` would make every waiter fetch the changes of all later waiters again.
    async fn changes(
        &self,
        after: Revision,
        needed: Revision,
    ) -> Result<(Vec<KeyChange>, Revision), Error> {
        let mut changes = Changes::new(self.router, self.range(), after);
        let mut all = Vec::new();
        while changes.position().revision < needed {
            all.extend(changes.poll(HISTORY_POLL_TIMEOUT).await?);
        }
        let reached = changes.position().revision;
        all.retain(|change| change.revision <= reached);
        Ok((all, reached))
    }

    fn explain(&self, error: Error) -> Error {
        match error {
            Error::Failed(CommandError::Shard(why)) if matches!(*why, ShardError::Invalid(_)) => {
                let name = String::from_utf8_lossy(self.name.as_bytes());
                let why = format!(
                    "the keys of the lock {name} span several shards; move the prefix {name}/ to \
                     a single shard"
                );
                Error::Failed(ShardError::Invalid(why).into())
            }
            error => error,
        }
    }

    /// Returns the range that holds the keys of the queue.
    #[must_use]
    pub fn range(&self) -> Range {
        Range::prefix(&[self.name.as_bytes(), b"/"].concat().into())
    }

    /// Like [`read`](Self::read), but can leave out the values.
    pub async fn read_with(
        &self,
        keys_only: bool,
        options: ReadOptions,
    ) -> Result<(Vec<Item>, Revision), Error> {
        let get = Operation::Get(Get { keys_only, ..Get::of(self.range()) });
        // The queue is ordered by revision, so all its keys must be in one shard. Adding an else branch enforces this,
        // because cross-shard transactions cannot have an else branch.
        let txn = Txn { otherwise: vec![get.clone()], ..Txn::of([get]) };
        let mut found = self.router.query(txn, options).await.map_err(|it| self.explain(it))?;
        let Some(OperationResult::Get(mut got)) = found.result.results.pop() else {
            return Err(Error::mismatch());
        };
        got.items.retain(|item| is_in_queue(item, self.name.as_bytes()));
        got.items.sort_by_key(|item| item.created);
        Ok((got.items, found.result.revision))
    }
}

/// The condition that the holder with this key and token still holds its lock.
#[must_use]
pub fn held_condition(key: Key, token: Revision) -> Compare {
    Compare { range: Range::Key(key), relation: Relation::Equal, target: Target::Created(token) }
}
