//! Leases, and the locks and elections built on them.

use std::collections::BTreeSet;

use quorate_admin::json::to_json;
use quorate_client::router::{LOCKS_PREFIX, Leases, LockQueue, Router};
use quorate_client::{Error, Key, LeaseId};
use serde::Serialize;
use serde_json::Value as Json;

use crate::CLUSTER_TIMEOUT;

/// The maximum number of leases shown. Each lease costs one call.
const LEASES_MAX: usize = 100;

/// The maximum number of keys shown per lease.
const SHOWN_MAX: usize = 10;

/// The maximum length of a displayed value. Longer values are truncated.
const VALUE_CHARS_MAX: usize = 200;

#[derive(Serialize)]
struct LeaseJson {
    id: String,
    ttl_ms: u64,
    owner: Option<String>,
    keys: Vec<String>,
    key_count: usize,
}

#[derive(Serialize)]
struct LockJson {
    name: String,
    holder: String,
    token: u64,
    waiting: usize,
}

#[derive(Serialize)]
struct LeasesJson {
    leases: Vec<LeaseJson>,
    count: usize,
    locks: Vec<LockJson>,
}

/// Returns up to `LEASES_MAX` of the user's leases, and the lock queues in which those leases have a key. The result
/// does not distinguish elections from locks, because their keys look the same.
pub(super) async fn all(client: &Router) -> Result<Json, Error> {
    let all = Leases::new(client).list(None, CLUSTER_TIMEOUT).await?;
    let mut leases = Vec::new();
    let mut names = BTreeSet::new();
    for listed in all.iter().take(LEASES_MAX) {
        // The lease may have expired or been revoked since it was listed.
        let Some(it) = Leases::new(client).list(Some(listed.lease), CLUSTER_TIMEOUT).await?.pop()
        else {
            continue;
        };
        names.extend(it.keys.iter().filter_map(|key| queue_of(key, it.lease)).take(SHOWN_MAX));
        let keys = it.keys.iter().take(SHOWN_MAX).map(|it| String::from_utf8_lossy(it.as_bytes()));
        leases.push(LeaseJson {
            id: format!("{:016x}", it.lease.0),
            ttl_ms: it.ttl.0,
            owner: it.owner.as_ref().map(ToString::to_string),
            keys: keys.map(String::from).collect(),
            key_count: it.keys.len(),
        });
    }
    let mut locks = Vec::new();
    for name in names.into_iter().take(LEASES_MAX) {
        let queue = match LockQueue::at(client, name.as_bytes()).read().await {
            // Skip the queue if the user has permission to read its own key, but not the other keys in the queue.
            Err(Error::Refused(_)) => continue,
            found => found?.0,
        };
        let Some(holder) = queue.first() else { continue };
        let value = String::from_utf8_lossy(holder.value.as_bytes());
        locks.push(LockJson {
            name: name.strip_prefix(LOCKS_PREFIX).unwrap_or(&name).to_owned(),
            holder: value.chars().take(VALUE_CHARS_MAX).collect::<String>(),
            token: holder.created.0,
            waiting: queue.len() - 1,
        });
    }
    Ok(to_json(LeasesJson { leases, count: all.len(), locks }))
}

/// The name of the lock or election, if the key ends with the id of its own lease.
fn queue_of(key: &Key, lease: LeaseId) -> Option<String> {
    let (name, end) = std::str::from_utf8(key.as_bytes()).ok()?.rsplit_once('/')?;
    (u64::from_str_radix(end, 16) == Ok(lease.0)).then(|| name.to_owned())
}
