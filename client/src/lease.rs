//! Leases: keys that are deleted when their owner is gone.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{Command, CommandError};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{KeepAliveReply, LeaseInfo, LeasesReply};
use quorate_protocol::time::Millis;
use quorate_transport::boxed;
use quorate_transport::stub::until;
use quorate_transport::sync::essential;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::client::Client;
use crate::error::Error;
use crate::options::ChangeOptions;
use crate::random::random;

/// A lease that is kept alive until the last clone is dropped. Then it expires. [`Lease::revoke`] ends
/// it at once.
#[derive(Clone, Debug)]
pub struct Lease {
    id: LeaseId,
    key: Option<Key>,
    client: Client,
    alive_until: watch::Receiver<Instant>,
    /// Ends when the last clone is dropped.
    _keepalives: Arc<JoinSet<()>>,
}

impl Client {
    /// Begins a lease, and keeps it alive. Keys that are written with it are deleted when it ends.
    ///
    /// It stays in the shard of this client's addresses, and so must its keys. [`lease_for`](Self::lease_for) has no such
    /// limit.
    pub async fn lease(&self, ttl: Duration) -> Result<Lease, Error> {
        self.grant(ttl, |_| None).await
    }

    /// As [`lease`](Self::lease), for this key and others in its shard. The lease moves with them.
    pub async fn lease_for(&self, key: impl Into<Key>, ttl: Duration) -> Result<Lease, Error> {
        let key = key.into();
        self.grant(ttl, |_| Some(key.clone())).await
    }

    pub(crate) async fn grant(
        &self,
        ttl: Duration,
        key_of: impl Fn(LeaseId) -> Option<Key>,
    ) -> Result<Lease, Error> {
        let ttl = Millis(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        let begun = Instant::now();
        let id = loop {
            // Zero means no lease. The highest bit is zero, for languages with signed integers only.
            let id = LeaseId((random() as u64 >> 1).max(1));
            let grant = Command::Grant { lease: id, ttl, key: key_of(id) };
            match self.command(grant, ChangeOptions::default()).await {
                Ok(_) => break id,
                Err(Error::Failed(CommandError::LeaseExists { .. })) => {}
                Err(error) => return Err(error),
            }
        };
        let ttl = Duration::from_millis(ttl.0);
        let (renewed, alive_until) = watch::channel(begun + ttl);
        let (client, key) = (self.clone(), key_of(id));
        let named = key.clone();
        let mut keepalives = JoinSet::new();
        keepalives.spawn(essential("the renewal of a lease", async move {
            client.run_keepalives(id, named, ttl, renewed).await;
        }));
        Ok(Lease { id, key, client: self.clone(), alive_until, _keepalives: Arc::new(keepalives) })
    }

    /// Renews a lease for its full time. Returns the earliest time at which it can end, or `None` if it has ended.
    pub async fn keep_alive(
        &self,
        lease: LeaseId,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        self.ask_lease(lease, None, true, timeout).await
    }

    /// The same for a lease that may be in any shard: in that of `key`, one of its keys.
    pub async fn keep_alive_at(
        &self,
        lease: LeaseId,
        key: &Key,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        self.ask_lease(lease, Some(key), true, timeout).await
    }

    /// As [`lease_ends`](Self::lease_ends), in the shard of `key`.
    pub async fn lease_ends_at(
        &self,
        lease: LeaseId,
        key: &Key,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        self.ask_lease(lease, Some(key), false, timeout).await
    }

    /// The earliest time at which a lease can end without a further keepalive. `None` if it has ended.
    pub async fn lease_ends(
        &self,
        lease: LeaseId,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        self.ask_lease(lease, None, false, timeout).await
    }

    /// Lists one lease with its keys, or all leases of this user without their keys. An administrator gets everybody's.
    pub async fn leases(
        &self,
        lease: Option<LeaseId>,
        timeout: Duration,
    ) -> Result<Vec<LeaseInfo>, Error> {
        match self
            .coordinator()
            .leases(until(Instant::now() + timeout), lease, self.acts_for())
            .await?
        {
            LeasesReply::Leases(leases) => Ok(leases),
            LeasesReply::Refused(why) => Err(Error::Refused(why)),
        }
    }

    /// Ends a lease now, and deletes its keys. It is not an error if the lease has ended already.
    pub async fn revoke(&self, lease: LeaseId) -> Result<(), Error> {
        self.revoke_at(lease, None).await
    }

    /// The same for a lease that may be in any shard: in that of `key`, one of its keys.
    pub async fn revoke_at(&self, lease: LeaseId, key: Option<Key>) -> Result<(), Error> {
        let command = Command::Revoke { lease, granted_at: None, key };
        match self.command(command, ChangeOptions::default()).await {
            Ok(_) | Err(Error::Failed(CommandError::NoLease { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    #[boxed]
    async fn ask_lease(
        &self,
        lease: LeaseId,
        key: Option<&Key>,
        renew: bool,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        let begun = Instant::now();
        let ask = |owner: Self| async move {
            let context = until(begun + timeout);
            match owner
                .coordinator()
                .keep_alive(context, lease, key.cloned(), renew, owner.acts_for())
                .await?
            {
                KeepAliveReply::Alive { ttl } => Ok(Some(begun + ttl.into())),
                KeepAliveReply::Gone => Ok(None),
                KeepAliveReply::Refused(why) => Err(Error::Refused(why)),
                KeepAliveReply::Failed(why) => Err(Error::Failed(why)),
            }
        };
        self.at_owner(key, timeout, ask).await
    }

    /// Renews a lease until it has ended.
    async fn run_keepalives(
        &self,
        lease: LeaseId,
        key: Option<Key>,
        ttl: Duration,
        renewed: watch::Sender<Instant>,
    ) {
        loop {
            let until = *renewed.borrow();
            sleep_until(until - ttl * 2 / 3).await;
            match self.ask_lease(lease, key.as_ref(), true, ttl / 3).await {
                Ok(Some(until)) => drop(renewed.send_replace(until)),
                Ok(None) => return,
                // Leases do not end without a coordinator, and a new one gives them their full time.
                Err(_) => sleep_until(Instant::now() + ttl / 10).await,
            }
        }
    }
}

impl Lease {
    /// Its id. Write keys with it: see [`Put::lease`](quorate_protocol::command::Put::lease).
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// The earliest time at which it can end, by this machine's clock. A client that relies on the lease, such as the
    /// holder of a lock, must stop by then.
    #[must_use]
    pub fn alive_until(&self) -> Instant {
        *self.alive_until.borrow()
    }

    /// Waits until the lease has ended, or may have.
    pub async fn ended(&mut self) {
        self.ends_within(Duration::ZERO).await;
    }

    /// Waits until the lease has only `margin` left, because keepalives fail.
    pub async fn ends_within(&mut self, margin: Duration) {
        loop {
            let until = self.alive_until();
            tokio::select! {
                () = sleep_until(until - margin) => if self.alive_until() <= until { return },
                changed = self.alive_until.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Ends it now, and deletes its keys.
    pub async fn revoke(self) -> Result<(), Error> {
        self.client.revoke_at(self.id, self.key).await
    }
}
