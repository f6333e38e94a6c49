//! A client's map, and its connections to the other shards.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_protocol::command::ShardError;
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::steward::ShardStatus;
use quorate_protocol::shard::{ShardMap, Site};
use quorate_transport::Credentials;
use quorate_transport::sync::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::error::{ConnectError, Error};

/// A map that is older than this is fetched again before it is used. A shard in it may have been removed.
const MAP_AGE_MAX: Duration = Duration::from_secs(10);

/// A client that talks to one shard only.
pub(crate) trait ShardClient: Clone {
    fn of_shard(
        shard: ShardId,
        site: &Site,
        credentials: Credentials,
    ) -> Result<Self, ConnectError>;
}

/// What a client knows of the shards.
#[derive(Debug)]
pub(crate) struct Router<C> {
    credentials: Credentials,
    /// The shard of the client's addresses, once it is known to be one.
    local: OnceLock<ShardId>,
    known: Mutex<Known<C>>,
}

#[derive(Debug)]
struct Known<C> {
    map: Arc<ShardMap>,
    /// When the map was last asked for, and at which shard.
    asked: Option<(Instant, ShardId)>,
    /// Each has tokens of its own.
    clients: BTreeMap<ShardId, (Site, C)>,
}

impl<C: ShardClient> Router<C> {
    pub(crate) fn new(credentials: Credentials) -> Arc<Self> {
        let known = Known { map: Arc::default(), asked: None, clients: BTreeMap::new() };
        Arc::new(Self { credentials, local: OnceLock::new(), known: Mutex::new(known) })
    }

    fn known(&self) -> MutexGuard<'_, Known<C>> {
        self.known.lock()
    }

    pub(crate) fn local(&self) -> Option<ShardId> {
        self.local.get().copied()
    }

    pub(crate) fn map(&self) -> Arc<ShardMap> {
        Arc::clone(&self.known().map)
    }

    pub(crate) fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T {
        update(Arc::make_mut(&mut self.known().map))
    }

    /// Takes the status of the client's own shard.
    pub(crate) fn learn(&self, status: &ShardStatus) {
        self.merge(status);
        self.local.get_or_init(|| status.id);
    }

    pub(crate) fn merge(&self, status: &ShardStatus) {
        let Known { map, asked, clients } = &mut *self.known();
        asked.get_or_insert((Instant::now(), status.id));
        if status.map.version != map.version {
            Arc::make_mut(map).merge(&status.map);
            clients.retain(|shard, (site, _)| map.shards.get(shard) == Some(site));
        }
    }

    /// The next shard to ask for the map, if that is due.
    pub(crate) fn due_for_refresh(&self) -> Option<ShardId> {
        let Known { map, asked, .. } = &mut *self.known();
        let (at, last) = asked.as_mut().filter(|(at, _)| at.elapsed() > MAP_AGE_MAX)?;
        *last = *map.shards.keys().find(|shard| *shard > last).unwrap_or(&ShardId::FIRST);
        *at = Instant::now();
        Some(*last)
    }

    pub(crate) fn client(&self, shard: ShardId) -> Result<C, Error> {
        let Known { map, clients, .. } = &mut *self.known();
        if let Some((_, client)) = clients.get(&shard) {
            return Ok(client.clone());
        }
        let site =
            map.shards.get(&shard).ok_or(Error::Failed(ShardError::NoShard(shard).into()))?;
        let client = C::of_shard(shard, site, self.credentials.clone());
        let client =
            client.map_err(|error| Error::Unavailable { why: format!("{shard}: {error}") })?;
        clients.insert(shard, (site.clone(), client.clone()));
        Ok(client)
    }
}
