//! Operations on leases by id.

use std::time::Duration;

use quorate_protocol::command::{Command, CommandError};
use quorate_protocol::ids::LeaseId;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{KeepAliveReply, LeaseInfo, LeasesReply};
use quorate_transport::boxed;
use quorate_transport::dial::stub::until;
use tokio::time::Instant;

use super::handle::Router;
use super::options::ChangeOptions;
use crate::connection::core::Route;
use crate::error::Error;
use crate::time::{after, deadline_after};

/// Renews, lists and revokes leases, either in the shard at a router's addresses or in the shard that owns a key.
#[derive(Clone, Copy, Debug)]
pub struct Leases<'a> {
    router: &'a Router,
    key: Option<&'a Key>,
}

impl<'a> Leases<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self { router, key: None }
    }

    /// Targets the shard that owns `key`, one of the lease's keys. Use this for a lease that may be in any shard.
    #[must_use]
    pub fn of_key(router: &'a Router, key: impl Into<Option<&'a Key>>) -> Self {
        Self { router, key: key.into() }
    }

    /// Renews a lease for its full TTL. Returns the earliest time at which it can expire, or `None` if it has expired
    /// or was revoked.
    pub async fn keep_alive(
        self,
        lease: LeaseId,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        self.ask(lease, true, timeout).await
    }

    /// Returns the earliest time at which a lease can expire without another keepalive, or `None` if it has expired or
    /// was revoked.
    pub async fn ends(self, lease: LeaseId, timeout: Duration) -> Result<Option<Instant>, Error> {
        self.ask(lease, false, timeout).await
    }

    /// Lists one lease with its keys, or all of this user's leases without their keys. An administrator gets the leases
    /// of all users.
    pub async fn list(
        self,
        lease: Option<LeaseId>,
        timeout: Duration,
    ) -> Result<Vec<LeaseInfo>, Error> {
        let deadline = deadline_after(timeout);
        let owner = match self.key {
            Some(key) => self.router.shard_of(key, timeout).await?,
            None => self.router.pinned(),
        };
        let coordinator = owner.connection().calls(Route::Coordinator);
        match coordinator.leases(until(deadline), lease, owner.acts_for()).await? {
            LeasesReply::Leases(leases) => Ok(leases),
            LeasesReply::Refused(why) => Err(Error::Refused(why)),
        }
    }

    /// Revokes a lease and deletes its keys. Succeeds even if the lease no longer exists.
    pub async fn revoke(self, lease: LeaseId, options: ChangeOptions) -> Result<(), Error> {
        let command = Command::Revoke { lease, granted_at: None, key: self.key.cloned() };
        match self.router.command(command, options).await {
            Ok(_) | Err(Error::Failed(CommandError::NoLease { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    #[boxed]
    async fn ask(
        &self,
        lease: LeaseId,
        renew: bool,
        timeout: Duration,
    ) -> Result<Option<Instant>, Error> {
        let deadline = deadline_after(timeout);
        let ask = |owner: Router| async move {
            // Measuring from now is conservative: the TTL starts later, when the coordinator receives the call.
            let sent_at = Instant::now();
            let coordinator = owner.connection().calls(Route::Coordinator);
            let key = self.key.cloned();
            let user = owner.acts_for();
            match coordinator.keep_alive(until(deadline), lease, key, renew, user).await? {
                KeepAliveReply::Alive { ttl } => Ok(Some(after(sent_at, ttl.into()))),
                KeepAliveReply::Gone => Ok(None),
                KeepAliveReply::Refused(why) => Err(Error::Refused(why)),
                KeepAliveReply::Failed(why) => Err(Error::Failed(why)),
            }
        };
        match self.key {
            Some(key) => self.router.at_owner(key, deadline, ask).await,
            None => ask(self.router.pinned()).await,
        }
    }
}
