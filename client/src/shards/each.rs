//! Calls that go to each shard, or find the shards of a range.

use std::time::Duration;

use futures::future::join_all;
use quorate_protocol::access::AccessChange;
use quorate_protocol::command::{Answer, Command, Get, Range};
use quorate_protocol::ids::{Revision, ShardId};
use quorate_protocol::rpc::kv::Refused;
use quorate_transport::boxed;
use quorate_transport::stub::within;
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::Error;
use crate::options::{ChangeOptions, ReadOptions};

/// How often a shard is asked whether it has the users.
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The keys of a range that one shard has.
#[derive(Clone, Debug)]
pub struct Part {
    pub range: Range,
    /// A client for that shard only.
    pub client: Client,
    /// That shard's revision.
    pub revision: Revision,
}

impl Client {
    /// A client for each shard. Empty if the cluster is not sharded, or this client serves one shard only.
    #[boxed]
    pub async fn shards(&self, timeout: Duration) -> Result<Vec<(ShardId, Self)>, Error> {
        let Some(router) = self.router() else { return Ok(Vec::new()) };
        if self.shard_status(timeout).await?.is_none() {
            return Ok(Vec::new());
        }
        router.map().shards.keys().map(|shard| Ok((*shard, self.shard(*shard)?))).collect()
    }

    /// A range at one moment, cut where its owner changes. A cluster that is not sharded has one part. This needs the
    /// right to read the range.
    #[boxed]
    pub async fn parts(&self, range: Range, options: ReadOptions) -> Result<Vec<Part>, Error> {
        let mut listing = self.list(Get { limit: Some(0), ..Get::of(range.clone()) }, options);
        listing.next().await?;
        let Some(cut) = listing.cut() else {
            let revision = listing.first().expect("a page was read").result.revision;
            return Ok(vec![Part { range, client: self.pinned(), revision }]);
        };
        let parts = cut.0.iter().cloned();
        parts
            .map(|(range, shard, revision)| {
                Ok(Part { range, client: self.shard(shard)?, revision })
            })
            .collect()
    }

    /// As [`change_access`](Self::change_access), and waits until every shard has the change, at most for `wait`. Returns
    /// the shards that may still go by the old rights.
    pub async fn change_access_everywhere(
        &self,
        changes: Vec<AccessChange>,
        options: ChangeOptions,
        wait: Duration,
    ) -> Result<Vec<ShardId>, Error> {
        // First, because the change may end our login.
        let shards = self.shards(options.timeout).await?;
        let (_, answer, _) = self.command(Command::Access(changes), options).await?;
        let (Answer::Txn(result), [(_, first), others @ ..]) = (answer, &shards[..]) else {
            return Ok(Vec::new());
        };
        let at_first = first.users_at(wait).await;
        // A command that has changed nothing is not copied.
        let wanted = at_first.as_ref().map_or(result.revision, |at| result.revision.min(*at));
        let is_denied = |error: &Error| matches!(error, Error::Refused(Refused::Denied(_)));
        let has_ended_login = at_first.as_ref().is_err_and(is_denied);
        let has_it = |found: Result<Revision, Error>| match found {
            Ok(at) => at >= wanted,
            Err(error) => has_ended_login && is_denied(&error),
        };
        let waits = others.iter().map(|(shard, client)| async {
            let copied = async {
                while !has_it(client.users_at(wait).await) {
                    sleep(USERS_POLL_INTERVAL).await;
                }
            };
            timeout(wait, copied).await.err().map(|_| *shard)
        });
        Ok(join_all(waits).await.into_iter().flatten().collect())
    }

    /// As of which revision of the first shard our coordinator has the users.
    async fn users_at(&self, timeout: Duration) -> Result<Revision, Error> {
        let found = self.coordinator().shard(within(timeout), self.acts_for()).await?;
        Ok(found.map_err(Error::Refused)?.map(|status| status.users_at).unwrap_or_default())
    }
}
