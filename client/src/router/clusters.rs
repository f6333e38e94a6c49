//! A router's copy of the shard map, and its connections to the shards.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_protocol::command::ShardError;
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::{ShardMap, Site};
use quorate_transport::sync::Mutex;
use tokio::time::Instant;

use crate::connection::Connection;
use crate::connection::core::Backoff;
use crate::error::Error;
use crate::random::random;
use crate::shards::core::learn_map;

/// The maximum age of the cached shard map. An older map is fetched again before use, because it might list a shard
/// that has been removed.
const MAP_AGE_MAX: Duration = Duration::from_secs(10);

/// The maximum age of the cached shard map after a shard has failed to answer.
const SILENT_MAP_AGE_MAX: Duration = Duration::from_millis(500);

/// Returns the backoff delay that follows `earlier` previous delays.
pub(crate) fn backoff(earlier: u32) -> Duration {
    Duration::from_micros(Backoff::wait_us(earlier, random() as u64))
}

#[derive(Debug)]
pub(super) struct Clusters {
    /// The connection to the addresses that the user gave.
    own: Connection,
    /// The id of the shard at the user's addresses, once that cluster is known to be a shard.
    local: OnceLock<ShardId>,
    known: Mutex<KnownMap>,
}

#[derive(Debug, Default)]
struct KnownMap {
    map: Arc<ShardMap>,
    /// The time of the last request for the map, and the shard that it was sent to.
    asked: Option<(Instant, ShardId)>,
    /// A shard that did not answer. It may have been removed or replaced, so the map is due for a refresh.
    silent: Option<ShardId>,
    others: BTreeMap<ShardId, (Site, Connection)>,
}

impl Clusters {
    pub(super) fn new(own: Connection) -> Self {
        Self { own, local: OnceLock::new(), known: Mutex::default() }
    }

    pub(super) fn local(&self) -> Option<ShardId> {
        self.local.get().copied()
    }

    pub(super) fn map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.known.lock().map)
    }

    pub(super) fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T {
        update(Arc::make_mut(&mut self.known.lock().map))
    }

    /// Records the status of the shard at the user's addresses.
    pub(super) fn learn(&self, status: &ShardStatus) {
        self.add_copy(status, true);
        self.own.expect_shard(*self.local.get_or_init(|| status.id));
    }

    pub(super) fn merge(&self, status: &ShardStatus) {
        self.add_copy(status, false);
    }

    fn add_copy(&self, status: &ShardStatus, is_local: bool) {
        let KnownMap { map, asked, others, .. } = &mut *self.known.lock();
        asked.get_or_insert((Instant::now(), status.id));
        if learn_map(map, status, is_local) {
            others.retain(|shard, (site, _)| map.shards.get(shard) == Some(site));
        }
    }

    pub(super) fn note_silent(&self, shard: ShardId) {
        self.known.lock().silent = Some(shard);
    }

    /// Returns the next shard to ask for the shard map, or `None` if no refresh is due.
    pub(super) fn due_for_refresh(&self) -> Option<ShardId> {
        let KnownMap { map, asked, silent, .. } = &mut *self.known.lock();
        let age_max = if silent.is_some() { SILENT_MAP_AGE_MAX } else { MAP_AGE_MAX };
        let (at, last) = asked.as_mut().filter(|(at, _)| at.elapsed() > age_max)?;
        let silent = silent.take();
        let mut others = map.shards.keys().copied().filter(|shard| Some(*shard) != silent);
        *last = others.clone().find(|shard| shard > last).or(others.next())?;
        *at = Instant::now();
        Some(*last)
    }

    pub(super) fn connection(&self, shard: ShardId) -> Result<Connection, Error> {
        if self.local() == Some(shard) {
            return Ok(self.own.clone());
        }
        let KnownMap { map, others, .. } = &mut *self.known.lock();
        if let Some((_, connection)) = others.get(&shard) {
            return Ok(connection.clone());
        }
        let site = map.shards.get(&shard);
        let site = site.ok_or_else(|| Error::Failed(ShardError::NoShard(shard).into()))?;
        let opened = self.own.open_shard(shard, site);
        let connection = opened.map_err(|error| Error::unavailable(format!("{shard}: {error}")))?;
        others.insert(shard, (site.clone(), connection.clone()));
        Ok(connection)
    }
}
