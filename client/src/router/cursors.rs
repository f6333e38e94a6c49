//! The cursors of a shard.

use std::time::Duration;

use quorate_protocol::command::{CursorInfo, CursorName, Operation, OperationResult, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::kv::Level;
use quorate_transport::dial::stub::within;

use super::handle::Router;
use super::options::ChangeOptions;
use crate::error::Error;

/// Lists and changes the cursors of one shard. Use [`Router::shards`] to reach the cursors of all shards.
#[derive(Clone, Copy, Debug)]
pub struct Cursors<'a>(&'a Router);

impl<'a> Cursors<'a> {
    #[must_use]
    pub fn new(router: &'a Router) -> Self {
        Self(router)
    }

    /// Lists the cursors that the user is allowed to change. The list comes from one node and can be slightly stale.
    pub async fn list(self, timeout: Duration) -> Result<Vec<CursorInfo>, Error> {
        self.list_at(Level::Stale, timeout).await
    }

    /// Asks the node that would answer a read at this level.
    pub(crate) async fn list_at(
        self,
        level: Level,
        timeout: Duration,
    ) -> Result<Vec<CursorInfo>, Error> {
        let found = self.0.calls(level).cursors(within(timeout), self.0.acts_for()).await?;
        Ok(found.map_err(Error::Refused)?.0)
    }

    /// Removes a cursor, so that it no longer holds back compaction. Returns its last position.
    ///
    /// # Errors
    /// Fails with `Failed` if the cursor does not exist or has a reader.
    pub async fn remove(
        self,
        name: &CursorName,
        options: ChangeOptions,
    ) -> Result<Revision, Error> {
        let remove = Operation::RemoveCursor(name.clone());
        Cursors(&self.0.pinned()).change(remove, options).await
    }

    pub(crate) async fn change(
        self,
        operation: Operation,
        options: ChangeOptions,
    ) -> Result<Revision, Error> {
        match self.0.txn_with(Txn::of([operation]), options).await?.result.results[..] {
            [OperationResult::Cursor(at)] => Ok(at),
            _ => Err(Error::mismatch()),
        }
    }
}
