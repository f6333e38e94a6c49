//! Requests to one shard, or to a cluster that is not sharded.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::access::Principal;
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::rpc::kv::{Level, Read};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::time::Millis;
use quorate_transport::admission::account::Account;
use quorate_transport::dial::stub::until;
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::options::ReadOptions;
use crate::connection::core::{Address, Delivery, Route};
use crate::connection::{Connection, acquire};
use crate::error::Error;
use crate::results::{Applied, QueryResult};
use crate::time::millis;

/// The time that a read waits for one node before it tries another.
const NODE_TIMEOUT: Millis = Millis(500);

/// A connection to one shard, and the user on whose behalf it sends requests.
#[derive(Clone, Debug)]
pub(super) struct Shard {
    pub(super) connection: Connection,
    pub(super) user: Option<Arc<User>>,
    /// If set, reads go only to this address.
    pub(super) via: Option<Address>,
}

/// The user on whose behalf a gateway calls.
#[derive(Debug)]
pub(super) struct User {
    pub(super) principal: Principal,
    /// `None` if the user has no limit of its own.
    pub(super) account: Option<Arc<Account>>,
}

impl Shard {
    /// Returns a handle for the same user on another shard.
    pub(super) fn with_connection(&self, connection: Connection) -> Self {
        Self { connection, user: self.user.clone(), via: None }
    }

    pub(super) fn principal(&self) -> Option<Principal> {
        self.user.as_ref().map(|user| user.principal.clone())
    }

    pub(super) async fn change(
        &self,
        command: Command,
        delivery: Delivery,
        deadline: Instant,
    ) -> Result<Applied, Error> {
        let _slot = self.user_slot(deadline).await?;
        self.connection.change(command, self.principal(), delivery, deadline).await
    }

    pub(super) async fn read(
        &self,
        txn: Txn,
        options: ReadOptions,
        waits_for_locks: bool,
        deadline: Instant,
    ) -> Result<QueryResult, Error> {
        let ReadOptions { level, nearby, at_least, max_age, .. } = options;
        let route = self.route(level == Level::Linearizable && !nearby, max_age);
        let read = Read { txn, level, nearby: route != Route::Coordinator, at_least, shard: None };
        let _slot = match self.connection.is_local(&read) {
            true => None,
            false => self.user_slot(deadline).await?,
        };
        self.connection.read((read, self.principal()), route, waits_for_locks, deadline).await
    }

    pub(super) async fn status(&self, deadline: Instant) -> Result<Option<ShardStatus>, Error> {
        let node = self.connection.calls(self.route(false, None));
        let found = node.shard(until(deadline), self.principal()).await?;
        Ok(found.map_err(Error::Refused)?.map(|status| *status))
    }

    /// The process that answers a read.
    pub(super) fn route(&self, prefers_coordinator: bool, max_age: Option<Duration>) -> Route {
        let max_age = max_age.map(millis);
        match self.via.clone().or_else(|| self.own_node()) {
            Some(address) => Route::OneNode { address, max_age },
            None if prefers_coordinator => Route::Coordinator,
            None => {
                // On a slow network, the first call to a node spends most of its time connecting.
                let setup = millis(self.connection.links().setup_time());
                Route::AnyNode { timeout: NODE_TIMEOUT.max(setup), max_age }
            }
        }
    }

    pub(super) fn own_node(&self) -> Option<Address> {
        self.connection.links().own_node().map(|node| node.address().into())
    }

    async fn user_slot(&self, deadline: Instant) -> Result<Option<SemaphorePermit<'_>>, Error> {
        match self.user.as_ref().and_then(|user| user.account.as_ref()) {
            Some(account) => acquire(&account.in_flight, deadline).await.map(Some),
            None => Ok(None),
        }
    }
}
