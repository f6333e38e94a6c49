//! Leases.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::LeaseId;
use quorate_client::router::Leases;
use quorate_client::router::command::Command;
use quorate_protocol::rpc::kv::LeaseInfo;
use quorate_protocol::time::Millis;
use tokio::time::Instant;

use crate::caller::EtcdCaller;
use crate::convert::{lease, lease_number, signed, unsigned};
use crate::status::{Code, Status};
use crate::streams::{Replies, Requests};
use crate::{TIMEOUT, errors, pb};

/// The minimum and maximum TTL that etcd grants to a lease, in seconds.
const TTL_MIN: i64 = 2;
const TTL_MAX: i64 = 9_000_000_000;

/// The TTL reported for a lease that has expired or was revoked.
const GONE: i64 = -1;

/// Returns the seconds until `end`, rounded up, because zero means that a lease has expired.
fn seconds_until(end: Instant) -> i64 {
    let left = end.saturating_duration_since(Instant::now());
    signed(left.as_millis().div_ceil(1_000).try_into().unwrap_or(u64::MAX))
}

pub(crate) async fn grant(
    caller: Arc<EtcdCaller>,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Status> {
    let pb::LeaseGrantRequest { ttl, id } = request;
    if ttl > TTL_MAX {
        return Err(errors::ttl_too_large());
    }
    let ttl = ttl.max(TTL_MIN);
    let id = match id {
        0 => {
            let mut random = [0; 8];
            getrandom::fill(&mut random)
                .map_err(|error| Status::new(Code::Internal, error.to_string()))?;
            (i64::from_le_bytes(random) & i64::MAX).max(1)
        }
        id => id,
    };
    let time = Millis(unsigned(ttl) * 1_000);
    caller.command(Command::Grant { lease: lease(id), ttl: time, key: None }).await?;
    // A grant has no revision of its own, and this machine's state may lag.
    let (_, header) = caller.newest().await?;
    Ok(pb::LeaseGrantResponse { header: Some(header), id, ttl, error: String::new() })
}

pub(crate) async fn revoke(
    caller: Arc<EtcdCaller>,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let lease = lease(request.id);
    let (_, header) = caller.change(Command::Revoke { lease, granted_at: None, key: None }).await?;
    Ok(pb::LeaseRevokeResponse { header: Some(header) })
}

/// Renews leases for their full TTL. For an expired or revoked lease, the response has a TTL of zero.
pub(crate) async fn keep_alive(
    caller: Arc<EtcdCaller>,
    mut requests: Requests<pb::LeaseKeepAliveRequest>,
    replies: Replies<pb::LeaseKeepAliveResponse>,
) -> Result<(), Status> {
    while let Some(pb::LeaseKeepAliveRequest { id }) = requests.next().await? {
        let ends =
            Leases::new(&caller.client).keep_alive(lease(id), TIMEOUT).await.map_err(errors::of)?;
        let ttl = ends.map_or(0, seconds_until);
        let header = caller.plain_header();
        replies.send(&pb::LeaseKeepAliveResponse { header, id, ttl }).await?;
    }
    Ok(())
}

pub(crate) async fn time_to_live(
    caller: Arc<EtcdCaller>,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let pb::LeaseTimeToLiveRequest { id, keys: wants_keys } = request;
    let header = caller.plain_header();
    let ends = Leases::new(&caller.client).ends(lease(id), TIMEOUT).await.map_err(errors::of)?;
    let found = caller.lease_of(lease(id)).await?;
    let (Some(ends), Some(found)) = (ends, found) else {
        return Ok(pb::LeaseTimeToLiveResponse { header, id, ttl: GONE, ..Default::default() });
    };
    let granted_ttl = signed(Duration::from_millis(found.ttl.0).as_secs());
    let keys =
        found.keys.iter().filter(|_| wants_keys).map(|key| key.as_bytes().to_vec()).collect();
    // etcd rounds down here.
    let ttl = (seconds_until(ends).min(granted_ttl) - 1).max(0);
    Ok(pb::LeaseTimeToLiveResponse { header, id, ttl, granted_ttl, keys })
}

pub(crate) async fn leases(
    caller: Arc<EtcdCaller>,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Status> {
    let leases = Leases::new(&caller.client).list(None, TIMEOUT).await.map_err(errors::of)?;
    let leases = leases.iter().map(|it| pb::LeaseStatus { id: lease_number(it.lease) }).collect();
    Ok(pb::LeaseLeasesResponse { header: caller.plain_header(), leases })
}

impl EtcdCaller {
    async fn lease_of(&self, lease: LeaseId) -> Result<Option<LeaseInfo>, Status> {
        let found =
            Leases::new(&self.client).list(Some(lease), TIMEOUT).await.map_err(errors::of)?;
        Ok(found.into_iter().next())
    }
}
