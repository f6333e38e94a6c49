//! Copies leases, and keeps the copies alive until the transfer ends.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use quorate_admin::AdminError;
use quorate_client::{Key, LeaseId};
use tokio::time::{Instant, sleep};

use super::plan::{Contents, Summary};
use super::side::Side;

/// The maximum number of concurrent calls.
const CALLS_MAX: usize = 64;

const CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub(super) type Ttls = BTreeMap<LeaseId, Duration>;

/// Returns the leases of these keys that still exist.
pub(super) async fn read<'a>(
    side: Side<'_>,
    keys: impl Iterator<Item = (&'a Key, &'a Summary)>,
) -> Result<Ttls, AdminError> {
    let leases: BTreeMap<_, _> =
        keys.filter(|(_, it)| it.is_leased()).map(|(key, it)| (it.lease, key)).collect();
    let lookups = leases
        .into_iter()
        .map(async |(lease, key)| side.ttl(lease, key).await.map(|ttl| Some((lease, ttl?))));
    let found: Vec<_> = stream::iter(lookups).buffer_unordered(CALLS_MAX).try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// Revokes the leases of an earlier copy that the source no longer has. A client could otherwise renew one, and believe
/// that it still has its keys. Returns whether this may have deleted keys.
pub(super) async fn revoke_ended(
    (target, contents): (Side<'_>, &Contents),
    living: &Ttls,
    prefix: &Key,
) -> Result<bool, AdminError> {
    let ended = contents.values().filter(|it| it.is_leased() && !living.contains_key(&it.lease));
    let ended: BTreeSet<_> = ended.map(|it| it.lease).collect();
    let calls = ended.iter().map(|lease| target.make_room(*lease, None, prefix));
    stream::iter(calls).buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
    Ok(!ended.is_empty())
}

/// The leases in the target, each with its TTL and the time of its next renewal.
pub(super) struct Renewals<'a> {
    target: Side<'a>,
    leases: Vec<(LeaseId, Duration, Instant)>,
}

impl<'a> Renewals<'a> {
    pub(super) async fn start(
        target: Side<'a>,
        ttls: &Ttls,
        prefix: &Key,
    ) -> Result<Self, AdminError> {
        let checks = ttls.iter().map(|(lease, ttl)| target.make_room(*lease, Some(*ttl), prefix));
        stream::iter(checks).buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
        let mut leases: Vec<_> = ttls.iter().map(|(id, ttl)| (*id, *ttl, Instant::now())).collect();
        // The shortest leases come last, so that they do not expire while the others are granted.
        leases.sort_by_key(|(_, ttl, _)| Reverse(*ttl));
        let grants = leases.iter_mut().map(|(lease, ttl, at)| {
            *at = Instant::now() + *ttl / 3;
            target.hold(*lease, *ttl)
        });
        stream::iter(grants).buffer_unordered(CALLS_MAX).try_collect::<()>().await?;
        Ok(Self { target, leases })
    }

    pub(super) async fn keep_alive(&mut self) -> Result<!, AdminError> {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.renew_due(Duration::ZERO).await?;
        }
    }

    /// Gives the clients the full TTL of each short lease to reconnect.
    pub(super) async fn finish(mut self) -> Result<(), AdminError> {
        self.renew_due(Duration::from_secs(60)).await
    }

    async fn renew_due(&mut self, within: Duration) -> Result<(), AdminError> {
        let target = self.target;
        let until = Instant::now() + within;
        let due = self.leases.iter_mut().filter(|(_, _, at)| *at <= until);
        let renewals = due.map(|(lease, ttl, at)| {
            *at = Instant::now() + *ttl / 3;
            target.renew(*lease)
        });
        stream::iter(renewals).buffer_unordered(CALLS_MAX).try_collect().await
    }
}
