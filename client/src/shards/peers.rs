//! A machine's connections to the other shards.

use std::sync::Arc;
use std::time::Duration;

use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::steward::ShardStatus;
use quorate_transport::Credentials;

use crate::client::Client;
use crate::error::Error;
use crate::options::ChangeOptions;
use crate::router::Router;

/// Sends each command to the shard that the caller names. It never fetches the map, and follows no redirection.
#[derive(Debug)]
pub struct Peers {
    own: Client,
    router: Arc<Router<Client>>,
}

impl Peers {
    /// `own` is the client for the machine's own shard.
    #[must_use]
    pub fn new(own: Client, credentials: Credentials) -> Self {
        Self { own, router: Router::new(credentials) }
    }

    /// Takes the status of the machine's own shard. Its map says where the others are.
    pub fn learn(&self, status: &ShardStatus) {
        self.router.learn(status);
    }

    pub async fn send(
        &self,
        to: ShardId,
        command: ShardCommand,
        timeout: Duration,
    ) -> Result<Answer, Error> {
        let client = match self.router.local() == Some(to) {
            true => self.own.clone(),
            // Only an answer of that shard may count as one.
            false => self
                .router
                .client(to)
                .map_err(|error| Error::Unavailable { why: error.to_string() })?,
        };
        let options = ChangeOptions::default().timeout(timeout);
        let (_, answer, _) = client.change_here(&command.into(), options).await?;
        Ok(answer)
    }
}
