//! Locks and leader elections.
//!
//! A holder can lose its lock without noticing if its process or its network hangs, so a lock alone does not protect
//! anything. Each holder gets a *fencing token* that is higher than those of all earlier holders. A write to this
//! cluster can be made conditional on the lock. Any other resource that the lock protects must check the token, and
//! refuse tokens lower than the highest it has seen.

use std::future::pending;
use std::time::Duration;

use quorate_protocol::command::{Compare, Operation, Put, Txn};
use quorate_protocol::ids::{LeaseId, Revision};
use quorate_protocol::record::{Key, Value};

use crate::error::Error;
use crate::lease::Lease;
use crate::requester::Requester;
use crate::router::{LockQueue, LockWaitOutcome, held_condition, wait_for_key};
use crate::time::deadline_after;

/// A held lock, returned by [`Client::lock`](crate::Client::lock). [`Lock::unlock`] releases it immediately. If it is
/// dropped instead, it is released when its lease expires.
#[derive(Debug)]
pub struct Lock {
    requester: Requester,
    key: Key,
    token: Revision,
    lease: Lease,
}

/// The reason why a lock holder must stop. See [`Lock::lost_within`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Lease renewals are failing. The lock is safe only for the remaining margin.
    Expiring,
    /// An operator has requested the lock with `quorate lock --break`. Stop, and then unlock.
    Asked,
    /// The key is gone, so another client may hold the lock already. Stop at once.
    Gone,
}

/// A leader election: see [`Client::election`](crate::Client::election).
#[derive(Clone, Debug)]
pub struct Election {
    requester: Requester,
    name: String,
}

/// The leader of an [`Election`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value that the leader campaigned with.
    pub value: Value,
    /// The leader's fencing token.
    pub token: Revision,
}

impl Election {
    pub(crate) fn new(requester: Requester, name: &str) -> Self {
        Self { requester, name: name.to_owned() }
    }

    /// Waits until this candidate becomes the leader. Other clients get `value` from [`Election::leader`]. If this
    /// process dies or loses contact with the cluster, the next candidate takes over `ttl` later.
    pub async fn campaign(&self, value: impl Into<Value>, ttl: Duration) -> Result<Lock, Error> {
        let taken = self.campaign_until(value, ttl, None, pending()).await?;
        Ok(taken.expect("this candidate never gives up"))
    }

    /// Like [`campaign`](Self::campaign), but leaves the queue and returns `None` if another candidate still leads
    /// after `wait`, or as soon as `give_up` completes. If the future is dropped instead, other candidates must wait
    /// for its lease to expire.
    pub async fn campaign_until(
        &self,
        value: impl Into<Value>,
        ttl: Duration,
        wait: Option<Duration>,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Lock>, Error> {
        let Self { requester, name } = self;
        let key_of = |lease: LeaseId| Key::from(format!("{name}/{:016x}", lease.0));
        let value = value.into();
        let mut lease = Lease::grant(requester, ttl, |lease| Some(key_of(lease))).await?;
        let key = key_of(lease.id());
        let put = Operation::Put(Put::of(key.clone(), value).with_lease(lease.id()));
        let turn = async {
            let written =
                requester.router.txn_with(Txn::of([put]), requester.change_options()).await?;
            let queue = LockQueue::new(&requester.router, name);
            let token = written.result.revision;
            match queue.wait_for_turn(&key, token, wait.map(deadline_after)).await? {
                LockWaitOutcome::Ours => Ok(Some(token)),
                LockWaitOutcome::TimedOut => Ok(None),
                LockWaitOutcome::Lost => Err(lost_place()),
            }
        };
        let token = tokio::select! {
            () = lease.ended() => Err(lost_place()),
            () = give_up => Ok(None),
            token = turn => token,
        };
        if let Ok(Some(token)) = token {
            return Ok(Some(Lock { requester: requester.clone(), key, token, lease }));
        }
        // Revoke the lease, or the next candidate in the queue would have to wait until it expires.
        let _ = lease.revoke().await;
        token.map(|_| None)
    }

    /// The current leader; `None` if there is none.
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        let queue = LockQueue::new(&self.requester.router, &self.name);
        let (queue, _) = queue.read_with(false, self.requester.read_options()).await?;
        Ok(queue.into_iter().next().map(|it| Leader { value: it.value, token: it.created }))
    }
}

fn lost_place() -> Error {
    Error::unavailable(
        "this client lost its place in the lock's queue, because its lease expired or was \
         revoked, or its key was deleted; try again",
    )
}

impl Lock {
    /// Returns the fencing token, which is higher than that of every earlier holder.
    #[must_use]
    pub fn token(&self) -> Revision {
        self.token
    }

    /// The key of this holder in the queue.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Waits until the holder must stop. That is the case if the lock is lost, an operator has requested it, or its
    /// lease could expire within `margin`.
    pub async fn lost_within(&mut self, margin: Duration) -> Loss {
        let token = self.token;
        let lease = self.lease.id();
        let taken = wait_for_key(&self.requester.router, &self.key, |item| match item {
            Some(item) if item.created == token && item.lease == lease => {
                (item.modified > token).then_some(Loss::Asked)
            }
            _ => Some(Loss::Gone),
        });
        tokio::select! {
            // Stop if the holder has lost permission to read its key, because it can no longer check that it holds the
            // lock.
            loss = taken => loss.unwrap_or(Loss::Asked),
            () = self.lease.ends_within(margin) => Loss::Expiring,
        }
    }

    /// Releases the lock.
    ///
    /// # Errors
    /// If this fails, the lock is released when its lease expires.
    pub async fn unlock(self) -> Result<(), Error> {
        self.lease.revoke().await
    }

    pub(crate) fn held_condition(&self) -> Compare {
        held_condition(self.key.clone(), self.token)
    }
}
