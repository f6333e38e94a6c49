//! Sends a client's requests to the shards that own their keys.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{Command, CommandError, Range, ShardCommand, ShardError, Txn};
use quorate_protocol::entry::Token;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{AttemptId, ShardId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::Level;
use quorate_protocol::rpc::steward::ShardStatus;
use quorate_protocol::shard::ShardMap;
use quorate_protocol::time::Millis;
use quorate_transport::boxed;
use quorate_transport::stub::within;
use tokio::time::{Instant, sleep};

use super::core::{self, Applied, Cut, Retries, Shards};
use crate::backoff::Backoff;
use crate::client::Client;
use crate::error::Error;
use crate::options::{ChangeOptions, DEFAULT_TIMEOUT, ReadOptions};
use crate::random::random;
use crate::results::QueryResult;
use crate::router::Router;

/// How long a request waits for a map, or for a pause. It can do without them.
const HINT_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a client tries to drop a part. After that, the part's shard asks the home.
const ABORT_TIMEOUT: Duration = Duration::from_millis(500);

impl Client {
    /// Whether it knows that its cluster is one of several shards, and sends requests to all of them.
    #[must_use]
    pub fn is_sharded(&self) -> bool {
        self.router().is_some_and(|router| router.local().is_some())
    }

    /// Describes the shard of this client's addresses, by any of its nodes. `None` if the cluster is not sharded.
    pub async fn shard_status(&self, timeout: Duration) -> Result<Option<ShardStatus>, Error> {
        let found = self.any_node().shard(within(timeout), self.acts_for()).await?;
        let status = found.map_err(Error::Refused)?.map(|status| *status);
        if let Some((router, status)) = self.router().zip(status.as_ref()) {
            router.learn(status);
        }
        Ok(status)
    }

    /// A client for one shard only. Keys of other shards fail with [`CommandError::Moved`].
    ///
    /// # Errors
    /// If the shard is not in the map. [`shard_status`](Self::shard_status) fetches that.
    pub fn shard(&self, shard: ShardId) -> Result<Self, Error> {
        match self.router() {
            Some(router) if router.local() == Some(shard) => Ok(self.pinned()),
            Some(router) => Ok(router.client(shard)?.acting_like(self)),
            None => Err(Error::Failed(ShardError::NoShard(shard).into())),
        }
    }

    /// A client for the shard that has a key, as far as the map knows.
    pub async fn shard_of(&self, key: &Key, timeout: Duration) -> Result<Self, Error> {
        match self.router() {
            Some(router) if self.shard_status(timeout).await?.is_some() => {
                self.shard(router.map().shard_of(key))
            }
            _ => Ok(self.pinned()),
        }
    }

    /// The client for the shard at which a request with this token must be sent, and repeated.
    #[boxed]
    pub(crate) async fn shard_of_token(
        &self,
        token: Token,
        timeout: Duration,
    ) -> Result<Self, Error> {
        let shard = ShardId(token.client.0 as u32 & ShardId::LAST.0);
        if shard.0 == 0 || self.router().is_none() {
            return Ok(self.pinned());
        }
        if !self.is_sharded() {
            self.shard_status(timeout).await?;
        }
        self.shard(shard)
    }

    /// Finds out whether an error of our own cluster means that the request belongs to another shard. Returns it otherwise.
    #[boxed]
    pub(crate) async fn expect_shards(&self, error: Error, timeout: Duration) -> Result<(), Error> {
        let is_elsewhere = match &error {
            Error::Failed(CommandError::Moved(_)) => true,
            Error::Failed(CommandError::Shard(why)) => {
                matches!(**why, ShardError::NotFirst | ShardError::Suspended(_))
            }
            _ => false,
        };
        if !is_elsewhere || self.router().is_none() {
            return Err(error);
        }
        let deadline = Instant::now() + timeout;
        // The node that answers may lag.
        while !self.is_sharded() && self.shard_status(timeout).await?.is_none() {
            if Instant::now() >= deadline {
                return Err(error);
            }
            sleep(Backoff::nth(u32::MAX)).await;
        }
        Ok(())
    }

    /// The shards for one request. Only for a client that [is sharded](Self::is_sharded).
    async fn request(&self, options: ReadOptions) -> Request<'_> {
        let router = self.router().expect("the client is sharded");
        let request =
            Request { client: self, router, options, deadline: Instant::now() + options.timeout };
        if let Some(from) = router.due_for_refresh() {
            request.refresh_map(from).await;
        }
        request
    }

    #[boxed]
    pub(crate) async fn change_in_shards(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<Applied, Error> {
        core::change(&self.request(ReadOptions::default().timeout(timeout)).await, command).await
    }

    #[boxed]
    pub(crate) async fn read_in_shards(
        &self,
        txn: &Txn,
        options: ReadOptions,
    ) -> Result<(QueryResult, Cut), Error> {
        core::read(&self.request(options).await, txn, options.level).await
    }

    #[boxed]
    pub(crate) async fn cut(
        &self,
        range: &Range,
        options: ReadOptions,
    ) -> Result<(QueryResult, Cut), Error> {
        core::cut(&self.request(options).await, range, options.level).await
    }

    /// Makes a call at the shard of a key, and follows the key if it moves.
    pub(crate) async fn at_owner<T, Call>(
        &self,
        key: Option<&Key>,
        timeout: Duration,
        call: impl Fn(Self) -> Call,
    ) -> Result<T, Error>
    where
        Call: Future<Output = Result<T, Error>>,
    {
        let Some(key) = key else { return call(self.pinned()).await };
        if !self.is_sharded() {
            match call(self.pinned()).await {
                Err(error) => self.expect_shards(error, timeout).await?,
                done => return done,
            }
        }
        let (request, mut retries) = (
            Box::pin(self.request(ReadOptions::default().timeout(timeout))).await,
            Retries::default(),
        );
        loop {
            let outcome = match self.shard(request.map().shard_of(key)) {
                Ok(owner) => call(owner).await,
                Err(error) => Err(error),
            };
            match outcome {
                Err(error) => Box::pin(retries.after(&request, error)).await?,
                done => return done,
            }
        }
    }

    /// Fetches the map, and returns the owners of a range.
    pub(super) async fn owners(&self, range: &Range, from: ShardId) -> Vec<(Range, ShardId)> {
        let request = self.request(ReadOptions::default().timeout(DEFAULT_TIMEOUT)).await;
        request.refresh_map(from).await;
        request.map().split(range)
    }
}

/// The shards, for one request.
struct Request<'a> {
    client: &'a Client,
    router: &'a Router<Client>,
    options: ReadOptions,
    deadline: Instant,
}

impl Request<'_> {
    fn time_left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Says which shard does not answer.
fn name_shard(shard: ShardId, error: Error) -> Error {
    match error {
        Error::Unavailable { why } => Error::Unavailable { why: format!("{shard}: {why}") },
        Error::Unknown { token, why } => Error::Unknown { token, why: format!("{shard}: {why}") },
        error => error,
    }
}

impl Shards for Request<'_> {
    fn map(&self) -> Arc<ShardMap> {
        self.router.map()
    }

    fn update_map<T>(&self, update: impl FnOnce(&mut ShardMap) -> T) -> T {
        self.router.update_map(update)
    }

    fn local(&self) -> ShardId {
        self.router.local().expect("the client is sharded")
    }

    async fn refresh_map(&self, from: ShardId) {
        if let Ok(client) = self.client.shard(from)
            && let Ok(Some(status)) = client.shard_status(HINT_TIMEOUT).await
        {
            self.router.merge(&status);
        }
    }

    async fn change(&self, shard: ShardId, command: Command) -> Result<Applied, Error> {
        let (client, options) =
            (self.client.shard(shard)?, ChangeOptions::default().timeout(self.time_left()));
        client.change_here(&command, options).await.map_err(|error| name_shard(shard, error))
    }

    async fn read(&self, shard: ShardId, txn: Txn, level: Level) -> Result<QueryResult, Error> {
        let (client, options) =
            (self.client.shard(shard)?, self.options.level(level).timeout(self.time_left()));
        client.query_once(txn, options).await.map_err(|error| name_shard(shard, error))
    }

    async fn born(&self, shard: ShardId) -> Result<EntryId, Error> {
        match self.client.shard(shard)?.newest_entry() {
            EntryId::ZERO => Ok(self.read(shard, Txn::default(), Level::Majority).await?.applied),
            known => Ok(known),
        }
    }

    async fn abort(&self, shard: ShardId, attempt: AttemptId) {
        let finish = ShardCommand::Finish { attempt, commit: false }.into();
        if let Ok(client) = self.client.shard(shard) {
            let _ =
                client.change_here(&finish, ChangeOptions::default().timeout(ABORT_TIMEOUT)).await;
        }
    }

    async fn pause(&self, shard: ShardId, time: Millis) -> bool {
        let Ok(client) = self.client.shard(shard) else { return false };
        let answer =
            client.coordinator().pause(within(HINT_TIMEOUT), time, client.acts_for()).await;
        matches!(answer, Ok(Ok(true)))
    }

    async fn back_off(&self, round: u32, why: &str) -> Result<(), Error> {
        let wait = Backoff::nth(round);
        if wait >= self.time_left() {
            return Err(Error::Unavailable { why: why.to_owned() });
        }
        sleep(wait).await;
        Ok(())
    }

    fn new_attempt(&self) -> AttemptId {
        AttemptId(random())
    }
}
