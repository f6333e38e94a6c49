//! [`Router`]: sends one request to the shards that own its keys.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::access::{Name, Principal};
use quorate_protocol::command::{
    Answer, Command, CommandError, Get, GetResult, Operation, OperationResult, Range, ShardError,
    Txn,
};
use quorate_protocol::ids::ShardId;
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{KvClient, Level, WhoAmI};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::Site;
use quorate_transport::admission::account::accounts;
use quorate_transport::admission::budget::PerKey;
use quorate_transport::dial::stub::within;
use quorate_transport::{Credentials, boxed};
use tokio::time::{Instant, sleep};

use super::across_shards::AcrossShards;
use super::clusters::{Clusters, backoff};
use super::lock_mirror::Mirror;
use super::options::{ChangeOptions, ReadOptions};
use super::shard::{Shard, User};
use crate::address::{BadAddress, parse_address};
use crate::connection::core::Delivery;
use crate::connection::{Connection, Stub};
use crate::error::{ConnectError, Error};
use crate::results::{Applied, Committed, QueryResult};
use crate::shards::core::{self, Cut, Retries, Shards as _};
use crate::time::{DEFAULT_TIMEOUT, deadline_after};
use crate::token::Token;

/// Sends requests of the wire protocol to a cluster, or to its shards. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Router {
    /// The shard at the router's addresses.
    own: Shard,
    shared: Arc<RouterState>,
    /// Whether the router sends requests only to `own`.
    is_pinned: bool,
}

#[derive(Debug)]
struct RouterState {
    clusters: Clusters,
    /// The lock queue mirrors, keyed by user and lock name.
    lock_mirrors: PerKey<(Option<Name>, Key), tokio::sync::Mutex<Mirror>>,
}

impl Router {
    /// A router over a connection.
    #[must_use]
    pub fn new(connection: Connection) -> Self {
        let shared = RouterState {
            clusters: Clusters::new(connection.clone()),
            lock_mirrors: PerKey::default(),
        };
        Self {
            own: Shard { connection, user: None, via: None },
            shared: Arc::new(shared),
            is_pinned: false,
        }
    }

    /// Creates a router with a new connection, without waiting for the cluster to respond.
    ///
    /// # Errors
    /// Fails if an address is malformed.
    pub fn open(
        addresses: impl IntoIterator<Item = impl AsRef<str>>,
        credentials: Credentials,
    ) -> Result<Self, ConnectError> {
        Connection::open(addresses, credentials).map(Self::new)
    }

    /// Creates a pinned router with a new connection, for addresses that the cluster reported. Unlike the user's
    /// addresses, these must prove that they belong to the site's cluster, and are reached through a relay if
    /// necessary.
    ///
    /// # Errors
    /// Fails if an address is malformed.
    pub fn open_site(&self, site: &Site) -> Result<Self, ConnectError> {
        Ok(Self::new(self.own.connection.open_shard(ShardId(0), site)?).pinned())
    }

    /// Returns the connection to the shard at the router's addresses.
    #[must_use]
    pub fn connection(&self) -> &Connection {
        &self.own.connection
    }

    /// Returns a router for a gateway that shares these connections but has only the permissions of `user`. The cluster
    /// honors this only on a machine's connection. Calls to the registry keep the machine's permissions.
    #[must_use]
    pub fn on_behalf_of(&self, user: Principal) -> Self {
        let account = user.is_limited().then(|| accounts().of_user(&user));
        let user = Some(Arc::new(User { principal: user, account }));
        Self { own: Shard { user, ..self.own.clone() }, ..self.clone() }
    }

    /// The user of [`on_behalf_of`](Self::on_behalf_of).
    #[must_use]
    pub fn acts_for(&self) -> Option<Principal> {
        self.own.principal()
    }

    /// Returns a router that uses only the shard at this router's addresses. Keys of other shards fail with
    /// [`CommandError::Moved`].
    #[must_use]
    pub fn pinned(&self) -> Self {
        Self { is_pinned: true, ..self.clone() }
    }

    /// Returns a pinned router that sends reads and lists only to the node or observer at `address`. A server's address
    /// stands for the node on the same machine. Changes and watches are routed as usual.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn via(&self, address: &str) -> Result<Self, BadAddress> {
        let via = Some(parse_address(address)?.into());
        Ok(Self { own: Shard { via, ..self.own.clone() }, ..self.pinned() })
    }

    /// Returns a typed RPC client for this router's own shard. Its calls go to the process that would answer a read at
    /// this consistency level.
    #[must_use]
    pub fn calls(&self, level: Level) -> KvClient<Stub<'_>> {
        self.own.connection.calls(self.own.route(level == Level::Linearizable, None))
    }

    /// Returns the name, the permissions and the quotas of the caller.
    pub async fn whoami(&self, options: ReadOptions) -> Result<WhoAmI, Error> {
        let found =
            self.calls(options.level).whoami(within(options.timeout), self.acts_for()).await?;
        Ok(*found.map_err(Error::Refused)?)
    }

    /// Applies a command at most once.
    #[boxed]
    pub async fn command(
        &self,
        command: Command,
        options: ChangeOptions,
    ) -> Result<Applied, Error> {
        let deadline = deadline_after(options.timeout);
        if let Some(token) = options.token {
            return Box::pin(self.send_with(token, options.sent_before, command, deadline)).await;
        }
        if self.is_pinned {
            return self.own.change(command, Delivery::NewToken, deadline).await;
        }
        if !self.is_sharded() {
            match self.own.change(command.clone(), Delivery::NewToken, deadline).await {
                Err(error) => self.expect_shards(error, deadline).await?,
                applied => return applied,
            }
        }
        self.change_in_shards(&command, deadline).await
    }

    /// Runs a transaction. The answer says whether its conditions held.
    pub async fn txn(&self, txn: Txn) -> Result<Committed, Error> {
        self.txn_with(txn, ChangeOptions::default()).await
    }

    /// Runs a transaction, with options.
    pub async fn txn_with(&self, txn: Txn, options: ChangeOptions) -> Result<Committed, Error> {
        check_limits(&txn)?;
        match self.command(Command::Txn(txn), options).await? {
            (entry_id, Answer::Txn(result), by) => Ok(Committed { entry_id, result, by }),
            _ => unreachable!("the kind of the answer was checked"),
        }
    }

    /// Returns a new token for the shard at the router's addresses. See [`ChangeOptions::token`].
    pub async fn token(&self, timeout: Duration) -> Result<Token, Error> {
        Ok(self.own.connection.token(deadline_after(timeout)).await?.into())
    }

    /// Runs a read-only transaction. The result is a consistent snapshot, unless it is a stale read of several shards.
    #[boxed]
    pub async fn query(&self, txn: Txn, options: ReadOptions) -> Result<QueryResult, Error> {
        check_limits(&txn)?;
        let deadline = deadline_after(options.timeout);
        if self.is_pinned {
            return self.own.read(txn, options, true, deadline).await;
        }
        if !self.is_sharded() {
            match self.own.read(txn.clone(), options, true, deadline).await {
                Err(error) => self.expect_shards(error, deadline).await?,
                found => return found,
            }
        }
        Ok(self.read_in_shards(&txn, options, deadline).await?.0)
    }

    /// Runs a read-only transaction like [`query`](Self::query), and also returns the revision of each shard.
    pub async fn query_shards(
        &self,
        txn: &Txn,
        options: ReadOptions,
    ) -> Result<(QueryResult, Cut), Error> {
        check_limits(txn)?;
        let deadline = deadline_after(options.timeout);
        if !self.is_sharded() {
            self.fetch_status(deadline).await?;
        }
        if !self.is_sharded() {
            return Err(Error::Failed(ShardError::NotSharded.into()));
        }
        self.read_in_shards(txn, options, deadline).await
    }

    /// Runs one [`Get`]. Returns the `Get`'s result separately from the rest of the [`QueryResult`].
    pub async fn get(
        &self,
        get: Get,
        options: ReadOptions,
    ) -> Result<(GetResult, QueryResult), Error> {
        let mut found = self.query(Txn::of([Operation::Get(get)]), options).await?;
        match found.result.results.pop() {
            Some(OperationResult::Get(got)) => Ok((got, found)),
            _ => Err(Error::mismatch()),
        }
    }

    /// Returns whether the router knows that its cluster is a shard, and so routes requests to all shards.
    #[must_use]
    pub fn is_sharded(&self) -> bool {
        self.clusters().is_some_and(|clusters| clusters.local().is_some())
    }

    /// Fetches the status of the shard at the router's addresses from any of its nodes. Returns `None` if the cluster
    /// is not sharded.
    pub async fn shard_status(&self, timeout: Duration) -> Result<Option<ShardStatus>, Error> {
        self.fetch_status(deadline_after(timeout)).await
    }

    /// A pinned router for one shard.
    ///
    /// # Errors
    /// Fails if the shard is not in the map. [`shard_status`](Self::shard_status) fetches the map.
    pub fn shard(&self, shard: ShardId) -> Result<Self, Error> {
        let clusters = self.clusters().ok_or(Error::Failed(ShardError::NoShard(shard).into()))?;
        Ok(Self { own: self.own.with_connection(clusters.connection(shard)?), ..self.pinned() })
    }

    /// Fetches the map, and returns a pinned router for the shard that has a key.
    pub async fn shard_of(&self, key: &Key, timeout: Duration) -> Result<Self, Error> {
        if !self.is_pinned {
            self.shard_status(timeout).await?;
        }
        self.known_owner(key)
    }

    /// A pinned router for each shard. Empty if the cluster is not sharded, or this router is pinned.
    #[boxed]
    pub async fn shards(&self, timeout: Duration) -> Result<Vec<(ShardId, Self)>, Error> {
        if self.is_pinned || self.shard_status(timeout).await?.is_none() {
            return Ok(Vec::new());
        }
        let map = self.shared.clusters.map();
        map.shards.keys().map(|shard| Ok((*shard, self.shard(*shard)?))).collect()
    }

    /// Gives the router a status that the caller has already fetched from the router's initial addresses.
    pub fn learn(&self, status: &ShardStatus) {
        self.shared.clusters.learn(status);
    }

    pub(super) fn clusters(&self) -> Option<&Clusters> {
        (!self.is_pinned).then_some(&self.shared.clusters)
    }

    pub(super) fn own_shard(&self) -> &Shard {
        &self.own
    }

    pub(super) fn lock_mirror(&self, name: &Key) -> Arc<tokio::sync::Mutex<Mirror>> {
        let user = self.acts_for().and_then(|user| user.account());
        self.shared.lock_mirrors.get((user, name.clone()), Default::default)
    }

    /// Returns a pinned router for the shard that owns a key, according to the cached map.
    pub(crate) fn known_owner(&self, key: &Key) -> Result<Self, Error> {
        match self.is_sharded() {
            true => self.shard(self.shared.clusters.map().shard_of(key)),
            false => Ok(self.pinned()),
        }
    }

    /// Succeeds if an error from our own cluster means that the request belongs to another shard. Otherwise returns
    /// that error.
    #[boxed]
    pub(crate) async fn expect_shards(&self, error: Error, deadline: Instant) -> Result<(), Error> {
        let is_elsewhere = match &error {
            Error::Failed(CommandError::Moved(_)) => true,
            Error::Failed(CommandError::Shard(why)) => {
                matches!(**why, ShardError::NotFirst | ShardError::Suspended(_))
            }
            _ => false,
        };
        if !is_elsewhere || self.is_pinned {
            return Err(error);
        }
        // Retry, because a lagging node might not know yet that the cluster is sharded.
        while !self.is_sharded() && self.fetch_status(deadline).await?.is_none() {
            let wait = backoff(u32::MAX);
            if Instant::now() + wait >= deadline {
                return Err(error);
            }
            sleep(wait).await;
        }
        Ok(())
    }

    /// Reads from the shards, and also returns each shard's revision. The router must [be sharded](Self::is_sharded).
    #[boxed]
    pub(crate) async fn read_in_shards(
        &self,
        txn: &Txn,
        options: ReadOptions,
        deadline: Instant,
    ) -> Result<(QueryResult, Cut), Error> {
        core::read(&self.across_shards(options, deadline).await, txn, options.level).await
    }

    /// Makes a call at the shard that owns `key`. If the key has moved, retries at the new owner.
    pub(super) async fn at_owner<T, Call>(
        &self,
        key: &Key,
        deadline: Instant,
        call: impl Fn(Self) -> Call,
    ) -> Result<T, Error>
    where
        Call: Future<Output = Result<T, Error>>,
    {
        if !self.is_sharded() {
            match call(self.pinned()).await {
                Err(error) => self.expect_shards(error, deadline).await?,
                done => return done,
            }
        }
        let shards = self.across_shards(ReadOptions::default(), deadline).await;
        let mut retries = Retries::default();
        loop {
            let outcome = match self.known_owner(key) {
                Ok(owner) => call(owner).await,
                Err(error) => Err(error),
            };
            match outcome {
                Err(error) => Box::pin(retries.after(&shards, error)).await?,
                done => return done,
            }
        }
    }

    /// Fetches the map, and returns the owners of a range.
    pub(super) async fn owners(&self, range: &Range, from: ShardId) -> Vec<(Range, ShardId)> {
        let deadline = deadline_after(DEFAULT_TIMEOUT);
        let shards = self.across_shards(ReadOptions::default(), deadline).await;
        shards.refresh_map(from).await;
        shards.map().split(range)
    }

    /// Fails if another cluster has replaced ours, and is not its successor. Every call that waits through outages checks
    /// this between its attempts, because it would otherwise wait forever.
    #[boxed]
    pub(crate) async fn check_not_replaced(&self) -> Result<(), Error> {
        let Some(fresh) = self.connection().replacement().await else { return Ok(()) };
        let theirs = fresh.links().cluster();
        // The given addresses may belong to several shards.
        if self.shared.clusters.map().shards.values().any(|site| site.cluster == theirs) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "cluster {} is unavailable, and another cluster ({theirs}) now answers at its \
             address; if that is intended, restart this client and read the keys again",
            self.connection().links().cluster()
        )))
    }

    async fn across_shards(&self, options: ReadOptions, deadline: Instant) -> AcrossShards<'_> {
        AcrossShards::begin(&self.own, &self.shared.clusters, options, deadline).await
    }

    #[boxed]
    async fn change_in_shards(
        &self,
        command: &Command,
        deadline: Instant,
    ) -> Result<Applied, Error> {
        core::change(&self.across_shards(ReadOptions::default(), deadline).await, command).await
    }

    #[boxed]
    async fn fetch_status(&self, deadline: Instant) -> Result<Option<ShardStatus>, Error> {
        let status = self.own.status(deadline).await?;
        if let Some((clusters, status)) = self.clusters().zip(status.as_ref()) {
            clusters.learn(status);
        }
        Ok(status)
    }

    /// Sends a command with the caller's token. Only the shard for which the token was issued knows whether the command
    /// was applied.
    async fn send_with(
        &self,
        token: Token,
        was_sent_before: bool,
        command: Command,
        deadline: Instant,
    ) -> Result<Applied, Error> {
        let still_unknown = |error: Error| match was_sent_before {
            true => Error::Unknown { token: token.clone(), why: error.to_string() },
            false => error,
        };
        let shard = self.shard_of_token(&token, deadline).await.map_err(still_unknown)?;
        let delivery = if was_sent_before { Delivery::Again } else { Delivery::First };
        let delivery = delivery((&token).into());
        let outcome = match (token.commit(), command.txn()) {
            (Some(commit), Some(txn)) => {
                let decided = shard.own.change(commit.command.clone().into(), delivery, deadline);
                decided.await.map(|applied| core::complete(txn, commit, applied))
            }
            _ => shard.own.change(command.clone(), delivery, deadline).await,
        };
        outcome.map_err(|error| match error {
            Error::Unknown { why, .. } => Error::Unknown { token: token.clone(), why },
            // The limit on requests in flight was reached, so this attempt was never sent.
            error @ Error::Unavailable { .. } => still_unknown(error),
            error => error,
        })
    }

    async fn shard_of_token(&self, token: &Token, deadline: Instant) -> Result<Self, Error> {
        let shard = token.commit().map_or(token.shard(), |commit| commit.deciding_shard);
        if shard.0 == 0 || self.is_pinned {
            return Ok(self.pinned());
        }
        if !self.is_sharded() {
            self.fetch_status(deadline).await?;
        }
        self.shard(shard)
    }
}

/// Checks the limits on the client side. Peers cannot decode an oversized transaction, so they could not even refuse
/// it.
fn check_limits(txn: &Txn) -> Result<(), Error> {
    txn.validation_error().map_or(Ok(()), |why| Err(Error::invalid(why)))
}
