//! Runs the shard recovery task while the node of this process coordinates a shard.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use quorate_client::router::{ChangeOptions, Router};
use quorate_client::{ConnectError, Error};
use quorate_machine::{Assembly, Layer};
use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::rpc::shard_recovery::{ShardStatus, StewardQuery, StewardReply};
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::OwnNode;
use quorate_transport::own_node::{OwnLink, Standing};
use tokio::time::Instant;

use super::core::{self, Host};
use super::mismatch;

/// The timeout of a command. The timeout is long enough to outlast a failover.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The minimum interval between two log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The layer that runs the shard recovery task. It does nothing in a cluster that was never sharded.
#[derive(Clone, Copy, Debug)]
pub struct Recovery;

impl Layer for Recovery {
    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), quorate_machine::Error> {
        // An observer never coordinates.
        if assembly.is_observer {
            return Ok(());
        }
        assembly.allow_shards();
        let connect = assembly.connector();
        let node = assembly.node.clone();
        assembly
            .process
            .spawn("shard-recovery", move || async move { match run(connect, node).await? {} })
    }
}

/// Runs the core whenever `node` coordinates a shard.
async fn run(
    connect: impl Fn() -> Result<Router, ConnectError>,
    node: OwnNode,
) -> Result<Infallible, ConnectError> {
    let mut standing = node.standing();
    let coordinates = |it: &Standing| {
        it.shard.is_some() && it.view.as_ref().map(|view| view.coordinator) == it.node
    };
    loop {
        // The wait cannot fail, because the channel's sender lives as long as `node`.
        drop(standing.wait_for(coordinates).await);
        let host = OwnShard {
            node: node.link(),
            shards: Router::new(connect()?.connection().clone()),
            began: Instant::now(),
            logged_at: Cell::new(None),
        };
        tokio::select! {
            never = core::run(&host) => match never {},
            _ = standing.wait_for(|it| !coordinates(it)) => {}
        }
    }
}

struct OwnShard {
    node: OwnLink,
    /// A router that is used only to obtain the routers for individual shards. Commands are not sent through it,
    /// because a command must never be redirected to another shard.
    shards: Router,
    began: Instant,
    logged_at: Cell<Option<Instant>>,
}

impl Host for OwnShard {
    async fn ask(&self, query: StewardQuery) -> Result<StewardReply, Error> {
        match self.node.call(KvRequest::Steward { query }, TIMEOUT).await {
            Ok(KvResponse::Steward(reply)) => reply.map_err(Error::Refused),
            Ok(_) => Err(mismatch()),
            Err(error) => Err(Error::Unavailable { why: error.to_string() }),
        }
    }

    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error> {
        // Report a routing error as unavailability, because only a response from the target shard proves that the
        // command failed.
        let shard = self.shards.shard(to);
        let shard = shard.map_err(|error| Error::Unavailable { why: error.to_string() })?;
        let options = ChangeOptions::default().timeout(TIMEOUT);
        let (_, answer, _) = shard.command(command.into(), options).await?;
        Ok(answer)
    }

    fn note_status(&self, status: &ShardStatus) {
        self.shards.learn(status);
    }

    fn note_failure(&self, job: &'static str, error: &Error) {
        if self.logged_at.get().is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at.set(Some(Instant::now()));
            tracing::warn!(%error, "cannot {job} yet; retrying");
        }
    }

    async fn sleep(&self, time: Millis) {
        tokio::time::sleep(time.into()).await;
    }

    fn now(&self) -> Moment {
        Moment(self.began.elapsed().as_micros() as u64)
    }
}
