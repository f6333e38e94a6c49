//! Locks and elections: a queue of keys, each bound to the lease of its client.
//!
//! To get a lock, a client writes a key below the name of the lock. The oldest key holds the lock. Every
//! other client waits until the key before its own is deleted, by its owner or with its lease. A client whose own
//! key is gone has left the queue, whether it waits or holds the lock. A change of the holder's key asks it to let go.
//!
//! A holder can lose its lock without noticing, if its process or its network hangs. So a lock alone
//! protects nothing. Each holder has a *fencing token*, higher than that of all holders before. A write
//! to this cluster can depend on the lock ([`Lock::held_condition`]). Any other resource that the lock protects
//! must check the token, and refuse lower ones than it has seen.

use std::future::pending;
use std::time::Duration;

use quorate_protocol::command::{
    CommandError, Compare, Get, Item, Operation, OperationResult, Put, Range, Relation, ShardError,
    Target, Txn,
};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};
use quorate_protocol::rpc::kv::Refused;
use tokio::time::{Instant, sleep_until, timeout};

use crate::client::Client;
use crate::error::{Error, MISMATCH};
use crate::lease::Lease;
use crate::options::{DEFAULT_TIMEOUT, ReadOptions};

/// How long after the end of a lease its keys are normally deleted, at most.
const EXPIRY_DELAY: Duration = Duration::from_secs(1);

/// A lock that is held. [`Lock::unlock`] releases it at once. If it is dropped instead, it is released
/// when its lease ends.
#[derive(Debug)]
pub struct Lock {
    client: Client,
    key: Key,
    token: Revision,
    lease: Lease,
}

/// How the wait for a lock ended: see [`Client::wait_for_turn`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Turn {
    /// Our key is the first in the queue.
    Ours,
    /// Others are still before it.
    TimedOut,
    /// Our key was deleted, or its lease ended.
    Lost,
}

/// Why a holder must stop: see [`Lock::lost_within`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Keepalives fail. The lock is safe for the margin, and no longer.
    Expiring,
    /// [`Client::break_lock`] asks for the lock. Stop, and then unlock.
    Asked,
    /// The key is gone, so another client may hold the lock already. Stop at once.
    Gone,
}

/// The result of [`Client::break_lock`].
#[derive(Clone, Debug)]
pub struct Broken {
    /// The key of the holder.
    pub holder: Item,
    /// Whether the lock was taken from it, because it neither let go nor expired in time. It may still be at work.
    pub is_forced: bool,
}

/// A leader election: see [`Client::election`].
#[derive(Clone, Debug)]
pub struct Election {
    client: Client,
    name: String,
}

impl Client {
    /// Waits for a lock and takes it. If this process dies or is cut off, the lock is released `ttl` later.
    ///
    /// # Errors
    /// See [`Error`]. `Unavailable` also if the lease ended while waiting, or its key was deleted.
    pub async fn lock(&self, name: &str, ttl: Duration) -> Result<Lock, Error> {
        let taken = self.acquire_lock(name, Value::default(), ttl, None, pending()).await?;
        Ok(taken.expect("nobody gives up"))
    }

    /// As [`lock`](Self::lock), but returns `None` if others still have the lock after `wait`. Zero tries once.
    pub async fn try_lock(
        &self,
        name: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        self.acquire_lock(name, Value::default(), ttl, Some(wait), pending()).await
    }

    /// An election by this name.
    #[must_use]
    pub fn election(&self, name: &str) -> Election {
        Election { client: self.clone(), name: name.to_owned() }
    }

    /// The common part of [`try_lock`](Self::try_lock) and [`Election::campaign`]. Returns `None` at once when `give_up`
    /// completes, and leaves the queue. If the future is dropped instead, others have to wait for the lease to end.
    pub async fn acquire_lock(
        &self,
        name: &str,
        value: Value,
        ttl: Duration,
        wait: Option<Duration>,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        let key_of = |lease: LeaseId| Key::from(format!("{name}/{:016x}", lease.0));
        let mut lease = self.grant(ttl, |lease| Some(key_of(lease))).await?;
        let key = key_of(lease.id());
        let put = Put { lease: Some(lease.id()), ..Put::of(key.clone(), value) };
        let turn = async {
            let token = self.txn(Txn::of([Operation::Put(put)])).await?.result.revision;
            let until = wait.map(|wait| Instant::now() + wait);
            match self.wait_for_turn(name.as_bytes(), &key, token, until).await? {
                Turn::Ours => Ok(Some(token)),
                Turn::TimedOut => Ok(None),
                Turn::Lost => Err(lost_place()),
            }
        };
        let token = tokio::select! {
            () = lease.ended() => Err(lost_place()),
            () = give_up => Ok(None),
            token = turn => token,
        };
        if let Ok(Some(token)) = token {
            return Ok(Some(Lock { client: self.clone(), key, token, lease }));
        }
        // Otherwise the next in the queue would wait until the lease ends.
        let _ = lease.revoke().await;
        token.map(|_| None)
    }

    /// Waits until `key`, which was created at the revision `token`, is the first in the queue of a lock. For programs that
    /// write the keys of the queue themselves.
    pub async fn wait_for_turn(
        &self,
        name: &[u8],
        key: &Key,
        token: Revision,
        until: Option<Instant>,
    ) -> Result<Turn, Error> {
        loop {
            let (queue, as_of) = self.queue(name, true).await?;
            let place = queue.iter().position(|item| item.key == *key && item.created == token);
            let before = match place {
                None => return Ok(Turn::Lost),
                Some(0) => return Ok(Turn::Ours),
                Some(place) => queue[place - 1].key.as_bytes().to_vec().into(),
            };
            // A gateway may have thousands of waiters. None keeps any part of the answer.
            drop(queue);
            tokio::select! {
                changed = self.wait_for_change(&before, as_of) => changed?,
                changed = self.wait_for_change(key, as_of) => changed?,
                () = sleep_until(until.unwrap_or_else(Instant::now)), if until.is_some() => {
                    return Ok(Turn::TimedOut);
                }
            }
        }
    }

    /// Takes a lock or the leadership from its holder, so that the next in the queue gets it. `None`: there is no holder.
    ///
    /// The holder is asked to let go ([`Loss::Asked`]). If it is cut off or dead, its lease ends. So there are never two
    /// holders, unless the lock has to be taken by force: after `wait`, or by default after the time of the lease.
    pub async fn break_lock(
        &self,
        name: &str,
        wait: Option<Duration>,
    ) -> Result<Option<Broken>, Error> {
        let (queue, _) = self.lock_queue(name.as_bytes()).await?;
        let Some(holder) = queue.into_iter().next() else { return Ok(None) };
        let touch = Put::touch(holder.key.clone());
        let compares = vec![held_condition(holder.key.clone(), holder.created)];
        self.txn(Txn { compares, ..Txn::of([Operation::Put(touch)]) }).await?;
        let shard = self.shard_of(&holder.key, DEFAULT_TIMEOUT).await?;
        let lease = shard.leases(Some(holder.lease), DEFAULT_TIMEOUT).await?.pop();
        let ttl = lease.map_or(Duration::ZERO, |lease| lease.ttl.into());
        let is_gone = |item: Option<&Item>| item.is_none_or(|it| it.created != holder.created);
        let gone = self.wait_for_key(&holder.key, |item| is_gone(item).then_some(()));
        let is_forced = match timeout(wait.unwrap_or(ttl + EXPIRY_DELAY), gone).await {
            Ok(gone) => gone.map(|()| false)?,
            Err(_) => self.take_by_force(&holder).await.map(|()| true)?,
        };
        Ok(Some(Broken { holder, is_forced }))
    }

    async fn take_by_force(&self, holder: &Item) -> Result<(), Error> {
        match self.revoke_at(holder.lease, Some(holder.key.clone())).await {
            // The lease is another user's. The right to write its key is enough to take the lock.
            Err(Error::Refused(Refused::Denied(_))) => {
                let compares = vec![held_condition(holder.key.clone(), holder.created)];
                self.txn(Txn { compares, ..Txn::delete(holder.key.clone()) }).await.map(drop)
            }
            revoked => revoked,
        }
    }

    /// The queue of a lock or an election: its holder, then those that wait, in order. Also returns the
    /// revision at which it was read.
    pub async fn lock_queue(&self, name: &[u8]) -> Result<(Vec<Item>, Revision), Error> {
        self.queue(name, false).await
    }

    async fn queue(&self, name: &[u8], keys_only: bool) -> Result<(Vec<Item>, Revision), Error> {
        let get = Get { keys_only, ..Get::of(Range::prefix(&[name, b"/"].concat().into())) };
        // The order of the queue is that of its revisions, so it must be in one shard. Only then is this branch allowed.
        let txn =
            Txn { otherwise: vec![Operation::Get(get.clone())], ..Txn::of([Operation::Get(get)]) };
        let mut found = self.query(txn, ReadOptions::default()).await.map_err(|error| match error {
            Error::Failed(CommandError::Shard(why)) if matches!(*why, ShardError::Invalid(_)) => {
                let name = String::from_utf8_lossy(name);
                let why = format!("the keys of the lock {name} are in several shards; move the prefix {name}/ to one");
                Error::Failed(ShardError::Invalid(why).into())
            }
            error => error,
        })?;
        let Some(OperationResult::Get(mut got)) = found.result.results.pop() else {
            return Err(Error::Unavailable { why: MISMATCH.to_owned() });
        };
        got.items.retain(|item| is_in_queue(item, name));
        got.items.sort_by_key(|item| item.created);
        Ok((got.items, found.result.revision))
    }
}

fn lost_place() -> Error {
    let why = "our place in the queue was lost, because its lease ended or its key was deleted; try again";
    Error::Unavailable { why: why.to_owned() }
}

/// Whether a key is in the queue of this lock or election. Other keys may have the same prefix, but only those of the
/// queue end with the id of their own lease.
#[must_use]
pub fn is_in_queue(item: &Item, name: &[u8]) -> bool {
    let end = item.key.as_bytes().strip_prefix(name).and_then(|rest| rest.strip_prefix(b"/"));
    let end = end.and_then(|end| std::str::from_utf8(end).ok());
    let lease = end.and_then(|end| u64::from_str_radix(end, 16).ok());
    item.lease != LeaseId::NONE && lease == Some(item.lease.0)
}

impl Election {
    /// Waits until this candidate is the leader. [`Election::leader`] returns its `value` to others.
    pub async fn campaign(&self, value: impl Into<Value>, ttl: Duration) -> Result<Lock, Error> {
        let taken = self.client.acquire_lock(&self.name, value.into(), ttl, None, pending());
        Ok(taken.await?.expect("nobody gives up"))
    }

    /// The value and the token of the leader; `None` if there is none.
    pub async fn leader(&self) -> Result<Option<(Value, Revision)>, Error> {
        let (queue, _) = self.client.lock_queue(self.name.as_bytes()).await?;
        Ok(queue.into_iter().next().map(|first| (first.value, first.created)))
    }
}

impl Lock {
    /// The fencing token: higher than that of every holder before.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.token
    }

    /// The key of this holder in the queue.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// The condition that this lock is still held, for transactions that depend on it.
    #[must_use]
    pub fn held_condition(&self) -> Compare {
        held_condition(self.key.clone(), self.token)
    }

    /// Waits until the holder must stop: the lock is lost, is asked for, or may be lost within `margin`.
    pub async fn lost_within(&mut self, margin: Duration) -> Loss {
        let (token, lease) = (self.token, self.lease.id());
        let taken = self.client.wait_for_key(&self.key, |item| match item {
            Some(item) if item.created == token && item.lease == lease => {
                (item.modified > token).then_some(Loss::Asked)
            }
            _ => Some(Loss::Gone),
        });
        tokio::select! {
            // A holder that may no longer read its key cannot know that it still has the lock.
            loss = taken => loss.unwrap_or(Loss::Asked),
            () = self.lease.ends_within(margin) => Loss::Expiring,
        }
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// See [`Error`]. Then the lock is released when its lease ends.
    pub async fn unlock(self) -> Result<(), Error> {
        self.lease.revoke().await
    }
}

/// The condition that the holder with this key and token still holds its lock.
#[must_use]
pub fn held_condition(key: Key, token: Revision) -> Compare {
    Compare { range: Range::Key(key), relation: Relation::Equal, target: Target::Created(token) }
}
