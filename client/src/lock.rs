//! Locks and leader elections. An election is a lock whose holder has a value.
//!
//! A holder can lose its lock without noticing if its process or its network hangs, so a lock alone does not protect
//! anything. Each holder gets a *fencing token* that is higher than those of all earlier holders. A write to this
//! cluster can be made conditional on the lock. Any other resource that the lock protects must check the token, and
//! refuse tokens lower than the highest it has seen.

use std::time::Duration;

use quorate_protocol::command::Compare;
use quorate_protocol::ids::Revision;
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
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Lease renewals are failing. The lock is safe only for the remaining margin.
    Expiring,
    /// An operator has requested the lock with `quorate lock --break`. Stop, and then unlock.
    Asked,
    /// The key is gone, so another client may hold the lock already. Stop at once.
    Gone,
    /// The holder can no longer check its key, for example because its login has ended. Stop.
    Unknown(Error),
}

/// The holder of a lock, or the leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// The value that the leader campaigned with.
    pub value: Value,
    /// The leader's fencing token.
    pub token: Revision,
}

fn lost_place() -> Error {
    Error::unavailable(
        "this client lost its place in the lock's queue, because its lease expired or was \
         revoked, or its key was deleted; try again",
    )
}

impl Lock {
    /// Waits for a lock. Leaves the queue and returns `None` if another client still holds the lock after `wait`, or as
    /// soon as `give_up` completes. If the future is dropped instead, other clients must wait for its lease to expire.
    pub(crate) async fn acquire(
        requester: &Requester,
        (name, value): (&str, Value),
        ttl: Duration,
        wait: Option<Duration>,
        give_up: impl Future<Output = ()>,
    ) -> Result<Option<Self>, Error> {
        let queue = LockQueue::named(&requester.router, name);
        let mut lease = Lease::grant(requester, ttl, |lease| Some(queue.key_of(lease))).await?;
        let id = lease.id();
        let key = queue.key_of(id);
        let turn = async {
            let token = queue.join(id, value, requester.change_options()).await?.token;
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
            return Ok(Some(Self { requester: requester.clone(), key, token, lease }));
        }
        // Revoke the lease, or the next candidate in the queue would have to wait until it expires.
        let _ = lease.revoke().await;
        token.map(|_| None)
    }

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
            loss = taken => loss.unwrap_or_else(Loss::Unknown),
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
