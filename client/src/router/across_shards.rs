//! Implements the shard access that [`shards::core`](crate::shards::core) needs for one request, over real connections.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{Command, ShardCommand, Txn};
use quorate_protocol::ids::{AttemptId, ShardId};
use quorate_protocol::rpc::kv::{Level, ShardsRead};
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;
use quorate_transport::boxed;
use quorate_transport::dial::stub::{until, within};
use quorate_transport::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::clusters::{Clusters, backoff};
use super::options::ReadOptions;
use super::shard::Shard;
use crate::connection::core::{Backoff, Delivery, Route};
use crate::error::Error;
use crate::random::random;
use crate::results::{Applied, QueryResult};
use crate::shards::core::{Cut, Shards};
use crate::time::{deadline_after, millis, time_left};

/// The timeout for fetching the shard map or requesting a write pause. A request can proceed without either.
const HINT_TIMEOUT: Duration = Duration::from_millis(250);

/// The timeout for aborting a participant. If the abort fails, the participant asks the deciding shard for the outcome.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct AcrossShards<'a> {
    own: &'a Shard,
    clusters: &'a Clusters,
    options: ReadOptions,
    deadline: Instant,
    /// The start of the current attempt, and the duration of the shortest one so far. The first attempt is not timed,
    /// because it may have had to connect.
    attempts: Mutex<(Option<Instant>, Option<Duration>)>,
}

impl<'a> AcrossShards<'a> {
    /// Starts a request, and first refreshes the shard map if that is due. The cluster must be known to be sharded.
    pub(super) async fn begin(
        own: &'a Shard,
        clusters: &'a Clusters,
        options: ReadOptions,
        deadline: Instant,
    ) -> Self {
        let request = Self { own, clusters, options, deadline, attempts: Mutex::default() };
        if let Some(from) = clusters.due_for_refresh() {
            request.fetch_map(from).await;
        }
        request
    }

    fn shard(&self, shard: ShardId) -> Result<Shard, Error> {
        Ok(self.own.with_connection(self.clusters.connection(shard)?))
    }

    fn hint_timeout(&self) -> Duration {
        HINT_TIMEOUT.max(self.own.connection.links().setup_time())
    }

    #[boxed]
    async fn fetch_map(&self, from: ShardId) {
        let deadline = self.deadline.min(deadline_after(self.hint_timeout()));
        if let Ok(shard) = self.shard(from)
            && let Ok(Some(status)) = shard.status(deadline).await
        {
            self.clusters.merge(&status);
        }
    }

    /// If an error means that a shard did not answer, notes that, and adds the shard's id to the error.
    fn blame(&self, shard: ShardId, mut error: Error) -> Error {
        if let Error::Unavailable { why } | Error::Unknown { why, .. } = &mut error {
            self.clusters.note_silent(shard);
            *why = format!("{shard}: {why}");
        }
        error
    }
}

impl Shards for AcrossShards<'_> {
    fn map(&self) -> Arc<ShardMap> {
        self.clusters.map()
    }

    fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T {
        self.clusters.update_map(update)
    }

    fn local(&self) -> ShardId {
        self.clusters.local().expect("the cluster is known to be sharded")
    }

    async fn refresh_map(&self, from: ShardId) {
        self.fetch_map(from).await;
    }

    async fn change(&self, shard: ShardId, command: Command) -> Result<Applied, Error> {
        let changed = self.shard(shard)?.change(command, Delivery::NewToken, self.deadline).await;
        changed.map_err(|error| self.blame(shard, error))
    }

    async fn read(&self, shard: ShardId, txn: Txn, level: Level) -> Result<QueryResult, Error> {
        let options = self.options.level(level);
        let found = self.shard(shard)?.read(txn, options, false, self.deadline).await;
        found.map_err(|error| self.blame(shard, error))
    }

    async fn abort(&self, shard: ShardId, attempt: AttemptId) {
        let finish = ShardCommand::Finish { attempt, commit: false }.into();
        if let Ok(shard) = self.shard(shard) {
            let _ = shard.change(finish, Delivery::NewToken, deadline_after(ABORT_TIMEOUT)).await;
        }
    }

    async fn pause(&self, shard: ShardId, time: Millis) -> bool {
        let Ok(shard) = self.shard(shard) else { return false };
        let coordinator = shard.connection.calls(Route::Coordinator);
        let timeout = self.hint_timeout().max(time.into());
        let answer = coordinator.pause(within(timeout), time, shard.principal()).await;
        matches!(answer, Ok(Ok(true)))
    }

    async fn round_trip(&self, shard: ShardId) -> Millis {
        let began = Instant::now();
        match self.read(shard, Txn::default(), Level::Linearizable).await {
            Ok(_) => millis(began.elapsed()),
            Err(_) => Millis(0),
        }
    }

    async fn delegate(&self, shard: ShardId, txn: &Txn) -> Option<(QueryResult, Cut)> {
        // A machine is already close to the shards.
        if self.own.connection.links().is_machine() {
            return None;
        }
        let shard = self.shard(shard).ok()?;
        let coordinator = shard.connection.calls(Route::Coordinator);
        let read = coordinator.read_shards(until(self.deadline), txn.clone(), shard.principal());
        let ShardsRead { result, applied, by, agreement, cut } = *read.await.ok()?.ok()?;
        if cut.iter().any(|(_, shard, _)| !self.map().shards.contains_key(shard)) {
            let status = coordinator.shard(until(self.deadline), None).await.ok()?.ok()??;
            self.clusters.merge(&status);
        }
        Some((QueryResult { result, applied, by, heard_ms_ago: None, agreement }, Cut(cut)))
    }

    async fn back_off(&self, round: u32, why: &str) -> Result<(), Error> {
        let wait = backoff(round);
        let shortest = {
            let (began, shortest) = &mut *self.attempts.lock();
            let took = began.replace(Instant::now() + wait).map(|began| began.elapsed());
            *shortest = took.into_iter().chain(*shortest).min();
            shortest.unwrap_or_default()
        };
        if wait + Duration::from(Backoff::time_for_retry(shortest.into()))
            >= time_left(self.deadline)
        {
            return Err(Error::unavailable(why));
        }
        sleep(wait).await;
        Ok(())
    }

    fn new_attempt(&self) -> AttemptId {
        AttemptId(random())
    }
}
