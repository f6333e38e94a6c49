//! The calls of a transfer, for either store.
//!
//! Quorate's side converts etcd's messages as the gateway does, and sends them through the operator's own client. So it
//! needs no second address or login, and works while the etcd port is closed.

use std::fmt;
use std::time::Duration;

use quorate_admin::{Access, AdminError, Operator, Progress};
use quorate_client::router::command::{Command, CommandError, Get, Range};
use quorate_client::router::{ChangeOptions, Leases, Listing, ReadOptions, Router};
use quorate_client::{Error, Key, LeaseId, Revision};
use quorate_protocol::rpc::kv::LEASE_KEYS_MAX;
use quorate_protocol::settings::Patterns;
use tokio::time::{Instant, sleep};

use super::remote::Etcd;
use crate::convert::{self, lease_number, signed};
use crate::pb;

/// The maximum time for a raised limit to reach the coordinator. An invalid write is repeated for this long.
const SETTINGS_DELAY: Duration = Duration::from_secs(3);

/// The source or the target of a transfer.
#[derive(Clone, Copy)]
pub enum Side<'a> {
    Etcd(&'a Etcd),
    /// A cluster, and the timeout of each call.
    Quorate(&'a Router, Duration),
}

/// The moment at which a side was read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    pub(super) cluster_id: u64,
    /// With shards, the highest of their revisions.
    pub(super) revision: Revision,
}

impl Side<'_> {
    /// Visits the keys with a prefix, all as of one moment.
    pub(super) async fn scan(
        self,
        prefix: &Key,
        progress: &dyn Progress,
        visit: &mut dyn FnMut(pb::KeyValue) -> Result<(), AdminError>,
    ) -> Result<Position, AdminError> {
        let what = format!("keys read from {self}");
        let mut done = 0;
        let mut visit_page = |page: Vec<pb::KeyValue>, all| {
            done += page.len() as u64;
            progress.count(done, all, &what);
            page.into_iter().try_for_each(&mut *visit)
        };
        match self {
            Self::Etcd(etcd) => {
                let mut pages = etcd.list(prefix);
                while let Some(page) = pages.next().await? {
                    visit_page(page, pages.count())?;
                }
                Ok(Position { cluster_id: pages.cluster_id, revision: pages.revision() })
            }
            Self::Quorate(client, timeout) => {
                let get = Get { count: true, ..Get::of(Range::prefix(prefix)) };
                let mut pages = Listing::new(client, get, ReadOptions::default().timeout(timeout));
                while let Some(items) = pages.next().await? {
                    visit_page(convert::page(items).kvs, pages.count().unwrap_or(0))?;
                }
                let of_shards = pages.cut().into_iter().flat_map(|cut| &cut.0).map(|part| part.2);
                let revision = of_shards.chain(pages.first().map(|it| it.result.revision)).max();
                let cluster_id = client.connection().links().cluster().0 as u64;
                Ok(Position { cluster_id, revision: revision.unwrap_or_default() })
            }
        }
    }

    /// Returns the TTL that the lease of `key` gets in the target, or `None` if the lease has ended.
    pub(super) async fn ttl(
        self,
        lease: LeaseId,
        key: &Key,
    ) -> Result<Option<Duration>, AdminError> {
        let (client, timeout) = match self {
            Self::Etcd(etcd) => return etcd.lease_ttl(lease).await,
            Self::Quorate(client, timeout) => (client, timeout),
        };
        let leases = Leases::of_key(client, key);
        let get = Get { keys_only: true, ..Get::of(Range::Key(key.clone())) };
        let (found, _) = client.get(get, ReadOptions::default().timeout(timeout)).await?;
        if found.items.first().is_some_and(|it| it.lease == lease && it.ttl.is_some()) {
            // Nobody renews a key's own TTL, so the remaining time suffices.
            let ends = leases.ends(lease, timeout).await?;
            return Ok(ends.map(|at| at.saturating_duration_since(Instant::now())));
        }
        Ok(leases
            .list(Some(lease), timeout)
            .await?
            .first()
            .map(|it| Duration::from_millis(it.ttl.0)))
    }

    /// Revokes the target's lease with this id, unless it can be renewed for the same TTL. Without a TTL, the source has no
    /// such lease, and it stays only if it has keys outside the prefix.
    pub(super) async fn make_room(
        self,
        lease: LeaseId,
        ttl: Option<Duration>,
        prefix: &Key,
    ) -> Result<(), AdminError> {
        let keep = || {
            if ttl.is_none() {
                return Ok(());
            }
            Err(AdminError::refused(format!(
                "{self} has another lease with the id {:x}, which may have keys outside the prefix",
                lease.0
            ))
            .hint("wait until it has expired, or let the source's client take a new lease"))
        };
        match self {
            Self::Etcd(etcd) => {
                let id = lease_number(lease);
                if etcd
                    .lease_ttl(lease)
                    .await?
                    .is_none_or(|it| Some(it.as_secs()) == ttl.map(seconds))
                {
                    return Ok(());
                }
                let found: pb::LeaseTimeToLiveResponse = etcd
                    .ask(
                        "/etcdserverpb.Lease/LeaseTimeToLive",
                        &pb::LeaseTimeToLiveRequest { id, keys: true },
                    )
                    .await?;
                if !found.keys.iter().all(|key| key.starts_with(prefix.as_bytes())) {
                    return keep();
                }
                etcd.revoke(lease).await
            }
            Self::Quorate(client, timeout) => {
                let leases = Leases::new(client);
                let Some(found) = leases.list(Some(lease), timeout).await?.pop() else {
                    return Ok(());
                };
                // A rehearsal with access control has given the lease to its user, whom the clients cannot replace.
                let is_same = Some(found.ttl) == ttl.map(Into::into)
                    && (found.owner.is_none()
                        || Access::new(client)
                            .is_on(ReadOptions::default().timeout(timeout))
                            .await?);
                match leases.keep_alive(lease, timeout).await {
                    Ok(Some(_)) if is_same => return Ok(()),
                    Ok(_) | Err(Error::Failed(CommandError::LeaseIsTtl { .. })) => {}
                    Err(error) => return Err(error.into()),
                }
                let may_have_more = found.keys.len() == LEASE_KEYS_MAX && !prefix.is_empty();
                if may_have_more
                    || !found.keys.iter().all(|key| key.as_bytes().starts_with(prefix.as_bytes()))
                {
                    return keep();
                }
                Ok(leases.revoke(lease, ChangeOptions::default().timeout(timeout)).await?)
            }
        }
    }

    /// Renews a lease, or grants it if the store lacks it.
    pub(super) async fn hold(self, lease: LeaseId, ttl: Duration) -> Result<(), AdminError> {
        if self.keep_alive(lease).await? {
            return Ok(());
        }
        match self {
            Self::Etcd(etcd) => {
                let grant =
                    pb::LeaseGrantRequest { id: lease_number(lease), ttl: signed(seconds(ttl)) };
                let _: pb::LeaseGrantResponse =
                    etcd.ask("/etcdserverpb.Lease/LeaseGrant", &grant).await?;
            }
            Self::Quorate(client, timeout) => {
                let grant = Command::Grant { lease, ttl: ttl.into(), key: None };
                client.command(grant, ChangeOptions::default().timeout(timeout)).await?;
            }
        }
        Ok(())
    }

    /// Renews a lease. Fails if it has ended, because its keys are gone then.
    pub(super) async fn renew(self, lease: LeaseId) -> Result<(), AdminError> {
        match self.keep_alive(lease).await? {
            true => Ok(()),
            false => Err(AdminError::refused(format!(
                "the lease {:x} has ended in {self} during the copy",
                lease.0
            ))),
        }
    }

    /// Returns whether the lease existed.
    async fn keep_alive(self, lease: LeaseId) -> Result<bool, AdminError> {
        Ok(match self {
            Self::Etcd(etcd) => {
                let renewal = pb::LeaseKeepAliveRequest { id: lease_number(lease) };
                let renewed: pb::LeaseKeepAliveResponse =
                    etcd.ask("/etcdserverpb.Lease/LeaseKeepAlive", &renewal).await?;
                renewed.ttl > 0
            }
            Self::Quorate(client, timeout) => {
                Leases::new(client).keep_alive(lease, timeout).await?.is_some()
            }
        })
    }

    pub(super) async fn commit(self, success: Vec<pb::RequestOp>) -> Result<(), AdminError> {
        let request = pb::TxnRequest { success, ..Default::default() };
        let (client, timeout) = match self {
            Self::Etcd(etcd) => {
                return etcd
                    .ask::<pb::TxnResponse>("/etcdserverpb.KV/Txn", &request)
                    .await
                    .map(drop);
            }
            Self::Quorate(client, timeout) => (client, timeout),
        };
        let txn = convert::txn(request).map_err(|it| AdminError::refused(it.message))?;
        let limits_hold = Instant::now() + SETTINGS_DELAY;
        loop {
            match client.txn_with(txn.clone(), ChangeOptions::default().timeout(timeout)).await {
                Err(Error::Refused(_)) if Instant::now() < limits_hold => {
                    sleep(SETTINGS_DELAY / 30).await;
                }
                committed => return Ok(committed.map(drop)?),
            }
        }
    }

    /// Returns the rules for keys and values. etcd does not tell its own.
    pub(super) async fn patterns(self) -> Result<Option<Patterns>, AdminError> {
        let Self::Quorate(client, timeout) = self else { return Ok(None) };
        let settings = Operator::new(client).settings(timeout).await?;
        Patterns::compile(&settings).map(Some).map_err(AdminError::refused)
    }
}

impl fmt::Display for Side<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Etcd(_) => "etcd",
            Self::Quorate(..) => "Quorate",
        })
    }
}

fn seconds(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)
}
