//! Runs a steward while the node of this process coordinates a shard.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::steward::{ShardStatus, StewardQuery, StewardReply};
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::own_node::Standing;
use quorate_transport::{Credentials, OwnNode};
use tokio::time::Instant;

use super::core::steward::{self, Office};
use crate::calls::explain;
use crate::client::Client;
use crate::error::{ConnectError, Error, MISFIT};
use crate::options::ChangeOptions;
use crate::router::Router;

/// The timeout of a command. Longer than a failover takes.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The shortest time between two lines of the log.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Looks after the shard of `node` whenever that coordinates. It does nothing in a cluster that was never sharded.
///
/// # Errors
/// If an address is malformed.
pub async fn run_steward(
    servers: Vec<String>,
    credentials: Credentials,
    node: OwnNode,
) -> Result<Infallible, ConnectError> {
    let mut standing = node.standing();
    let is_in_office = |it: &Standing| {
        it.shard.is_some() && it.view.as_ref().map(|view| view.coordinator) == it.node
    };
    loop {
        // The sender lives as long as `node`.
        drop(standing.wait_for(is_in_office).await);
        let own = Client::for_gateway(&servers, credentials.clone(), &node)?;
        let router = Router::new(credentials.clone());
        let office = OwnShard {
            own,
            node: &node,
            router: &router,
            began: Instant::now(),
            logged_at: Cell::new(None),
        };
        tokio::select! {
            never = steward::run(&office) => match never {},
            _ = standing.wait_for(|it| !is_in_office(it)) => {}
        }
    }
}

struct OwnShard<'a> {
    own: Client,
    node: &'a OwnNode,
    router: &'a Router<Client>,
    began: Instant,
    logged_at: Cell<Option<Instant>>,
}

impl Office for OwnShard<'_> {
    async fn ask(&self, query: StewardQuery) -> Result<StewardReply, Error> {
        let link = self.own.finder().links.node(self.node.address());
        match link.call(KvRequest::Steward { query }, TIMEOUT).await {
            Ok(KvResponse::Steward(reply)) => reply.map_err(Error::Refused),
            Ok(_) => Err(Error::Unavailable { why: MISFIT.to_owned() }),
            Err(error) => Err(Error::Unavailable { why: explain(&error) }),
        }
    }

    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error> {
        let client = match self.router.local() == Some(to) {
            true => self.own.clone(),
            // Only an answer of that shard may count as one.
            false => self
                .router
                .client(to)
                .map_err(|error| Error::Unavailable { why: error.to_string() })?,
        };
        let (_, answer, _) =
            client.change_here(&command.into(), ChangeOptions::default().timeout(TIMEOUT)).await?;
        Ok(answer)
    }

    fn note_status(&self, status: &ShardStatus) {
        self.router.learn(status);
    }

    fn note_failure(&self, job: &'static str, error: &Error) {
        if self.logged_at.get().is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at.set(Some(Instant::now()));
            tracing::warn!(%error, "cannot {job} yet; trying on");
        }
    }

    async fn sleep(&self, time: Millis) {
        tokio::time::sleep(time.into()).await;
    }

    fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_micros() as u64)
    }
}
