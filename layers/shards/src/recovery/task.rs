//! Runs the shard recovery task while the node of this process coordinates a shard.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use quorate_admin::Operator;
use quorate_admin::shards::{current_status, share_settings, site_of};
use quorate_client::router::{ChangeOptions, Router};
use quorate_client::{ConnectError, Error};
use quorate_machine::{Assembly, Layer};
use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::{Epoch, NodeId, ShardId};
use quorate_protocol::rpc::kv::{KvClient, KvRequest, KvResponse};
use quorate_protocol::rpc::shard_recovery::{RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::Site;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::OwnNode;
use quorate_transport::dial::stub::within;
use quorate_transport::listen::own_node::{OwnLink, Standing};
use tokio::time::Instant;

use super::core::{self, Host};
use super::{mismatch, reads};

/// The timeout of a command. The timeout is long enough to outlast a failover.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout of a probe. A shard that merely fails over answers in time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The interval at which the task looks for another cluster at the addresses of a silent shard, and the timeout for that.
const DISPLACER_INTERVAL: Duration = Duration::from_millis(200);
const DISPLACER_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum time for which the shard's own addresses are cached, if its nodes do not change.
const SITE_AGE_MAX: Duration = Duration::from_secs(10);

/// The interval at which the first shard compares the settings of the other shards with its own.
const SETTINGS_INTERVAL: Duration = Duration::from_secs(2);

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
        assembly.process.spawn("shard-recovery", move || async move {
            let (never, _) =
                tokio::try_join!(run(&connect, node.clone()), reads::serve(&connect, &node))?;
            match never {}
        })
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
            site: RefCell::new(None),
        };
        tokio::select! {
            never = core::run(&host) => match never {},
            never = host.keep_copying_settings() => match never {},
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
    site: RefCell<Option<CachedSite>>,
}

struct CachedSite {
    site: Site,
    /// The epoch and the node ids at the time of the request.
    of: (Epoch, Vec<NodeId>),
    at: Instant,
}

impl OwnShard {
    async fn keep_copying_settings(&self) -> Infallible {
        loop {
            if self.node.node().with_standing(|it| it.shard) == Some(ShardId::FIRST)
                && let Err(why) = share_settings(&self.shards, PROBE_TIMEOUT).await
            {
                self.note_failure(
                    "copy the settings",
                    &Error::Unavailable { why: why.to_string() },
                );
            }
            tokio::time::sleep(SETTINGS_INTERVAL).await;
        }
    }

    /// Reports a routing error as unavailability, because only a response from the target shard proves that a command
    /// failed.
    fn shard(&self, shard: ShardId) -> Result<Router, Error> {
        self.shards.shard(shard).map_err(|error| Error::Unavailable { why: error.to_string() })
    }
}

impl Host for OwnShard {
    async fn ask(&self, query: RecoveryQuery) -> Result<RecoveryReply, Error> {
        match self.node.call(KvRequest::ShardRecovery { query }, TIMEOUT).await {
            Ok(KvResponse::ShardRecovery(reply)) => reply.map_err(Error::Refused),
            Ok(_) => Err(mismatch()),
            Err(error) => Err(Error::Unavailable { why: error.to_string() }),
        }
    }

    async fn send(&self, to: ShardId, command: ShardCommand) -> Result<Answer, Error> {
        let options = ChangeOptions::default().timeout(TIMEOUT);
        let (_, answer, _) = self.shard(to)?.command(command.into(), options).await?;
        Ok(answer)
    }

    async fn probe(&self, shard: ShardId) -> Result<Option<ShardStatus>, Error> {
        let router = self.shard(shard)?;
        tokio::select! {
            status = current_status(&router, PROBE_TIMEOUT) => status,
            never = warn_displacer(&self.shards, &router, shard) => match never {},
        }
    }

    async fn own_site(&self) -> Option<(Site, Epoch)> {
        let now = self.node.node().with_standing(|it| {
            Some((it.view.as_ref()?.epoch, it.nodes.keys().copied().collect::<Vec<_>>()))
        })?;
        let epoch = now.0;
        let is_valid = |it: &&CachedSite| it.of == now && it.at.elapsed() < SITE_AGE_MAX;
        if let Some(cached) = self.site.borrow().as_ref().filter(is_valid) {
            return Some((cached.site.clone(), epoch));
        }
        let site = site_of(&self.shards, PROBE_TIMEOUT).await.ok()?;
        self.site.replace(Some(CachedSite { site: site.clone(), of: now, at: Instant::now() }));
        Some((site, epoch))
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

/// Looks for a new cluster at the addresses of a silent shard, and tells its nodes that they have displaced that shard.
/// A mistaken `quorate init` or `quorate recover` founds such a cluster, which would otherwise answer for every key.
async fn warn_displacer(shards: &Router, silent: &Router, shard: ShardId) -> Infallible {
    let cluster_of = |id| Some(shards.shard(id).ok()?.connection().links().cluster());
    let links = silent.connection().links();
    loop {
        tokio::time::sleep(DISPLACER_INTERVAL).await;
        let Ok(other) = Router::open(links.given(), links.credentials().clone()) else { continue };
        for node in Operator::new(&other).status(DISPLACER_TIMEOUT).await.nodes {
            let is_displacer = node.status.is_ok_and(|it| {
                let is_other_cluster = it.cluster.is_some_and(|it| it != links.cluster());
                // A recovered shard is suspended until the map has it.
                let is_mapped = it.shard.is_some_and(|id| cluster_of(id) == it.cluster);
                is_other_cluster && !is_mapped && !it.is_suspended
            });
            if is_displacer {
                let node = KvClient::from(other.connection().links().node(&node.address));
                drop(
                    node.shard_recovery(within(DISPLACER_TIMEOUT), RecoveryQuery::Displaced(shard))
                        .await,
                );
            }
        }
    }
}
