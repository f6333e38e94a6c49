//! Leases, which delete keys automatically when their owner is gone.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{Command, CommandError};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use quorate_transport::sync::essential;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::Error;
use crate::random::random;
use crate::requester::Requester;
use crate::router::Leases;
use crate::time::{after, millis, time_left};

/// The shortest time between two renewals, however short the lease is.
const RENEWAL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// A lease, returned by [`Client::lease`](crate::Client::lease). It is kept alive until the last clone is dropped, and
/// then expires. [`Lease::revoke`] revokes it immediately.
#[derive(Clone, Debug)]
pub struct Lease {
    id: LeaseId,
    key: Option<Key>,
    requester: Requester,
    alive_until: watch::Receiver<Instant>,
    /// The renewal task, which is aborted when the last clone is dropped.
    _renewals: Arc<JoinSet<()>>,
}

impl Lease {
    /// Grants a lease and starts renewing it. `key_of` returns a key of the lease, which determines the lease's shard.
    pub(crate) async fn grant(
        requester: &Requester,
        ttl: Duration,
        key_of: impl Fn(LeaseId) -> Option<Key>,
    ) -> Result<Self, Error> {
        let ttl = millis(ttl);
        let begun = Instant::now();
        if ttl.0 == 0 {
            return Err(Error::invalid("a lease's time to live must be at least 1 millisecond"));
        }
        let id = loop {
            // Zero means no lease. The highest bit is zero, for languages with signed integers only.
            let id = LeaseId((random() as u64 >> 1).max(1));
            let grant = Command::Grant { lease: id, ttl, key: key_of(id) };
            match requester.router.command(grant, requester.change_options()).await {
                Ok(_) => break id,
                Err(Error::Failed(CommandError::LeaseExists { .. })) => {}
                Err(error) => return Err(error),
            }
        };
        let (renewed, alive_until) = watch::channel(after(begun, ttl.into()));
        let requester = requester.clone();
        let key = key_of(id);
        let renewing = renew(requester.clone(), id, key.clone(), ttl.into(), renewed);
        let mut renewals = JoinSet::new();
        renewals.spawn(essential("the renewal of a lease", renewing));
        Ok(Self { id, key, requester, alive_until, _renewals: Arc::new(renewals) })
    }

    /// The id of the lease, as `quorate` shows it.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns the earliest time at which the lease can expire, by this machine's clock. A client that relies on the
    /// lease, such as a lock holder, must stop by then.
    #[must_use]
    pub fn alive_until(&self) -> Instant {
        *self.alive_until.borrow()
    }

    /// Waits until the lease is known to be gone, or may have expired because renewals failed.
    pub async fn ended(&mut self) {
        self.ends_within(Duration::ZERO).await;
    }

    /// Waits until renewals have failed for so long that the lease has only `margin` left.
    pub async fn ends_within(&mut self, margin: Duration) {
        loop {
            let until = self.alive_until();
            let Some(at) = until.checked_sub(margin) else { return };
            tokio::select! {
                () = sleep_until(at) => if self.alive_until() <= until { return },
                changed = self.alive_until.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Revokes the lease and deletes its keys.
    pub async fn revoke(self) -> Result<(), Error> {
        let leases = Leases::of_key(&self.requester.router, self.key.as_ref());
        leases.revoke(self.id, self.requester.change_options()).await
    }
}

/// Renews a lease until it expires or is revoked.
async fn renew(
    requester: Requester,
    lease: LeaseId,
    key: Option<Key>,
    ttl: Duration,
    renewed: watch::Sender<Instant>,
) {
    let leases = Leases::of_key(&requester.router, key.as_ref());
    loop {
        let until = *renewed.borrow();
        sleep(time_left(until).saturating_sub(ttl * 2 / 3).max(RENEWAL_INTERVAL_MIN)).await;
        match leases.keep_alive(lease, (ttl / 3).max(RENEWAL_INTERVAL_MIN)).await {
            Ok(Some(until)) => drop(renewed.send_replace(until)),
            Ok(None) => return,
            // Keep retrying. Leases do not expire without a coordinator, and a new coordinator resets them to their
            // full TTL.
            Err(_) => sleep(ttl / 10).await,
        }
    }
}
