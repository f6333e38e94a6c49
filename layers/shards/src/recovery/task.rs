//! Runs the shard recovery task while the node of this process coordinates a shard.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_admin::Operator;
use quorate_admin::shards::{current_status, share_settings, site_of};
use quorate_client::router::{ChangeOptions, Router};
use quorate_client::{ConnectError, Error};
use quorate_machine::{Assembly, Layer};
use quorate_protocol::command::{Answer, ShardCommand};
use quorate_protocol::ids::{Epoch, NodeId, ShardId};
use quorate_protocol::rpc::kv::{KvClient, KvRequest, KvResponse};
use quorate_protocol::rpc::shard_recovery::{Claim, RecoveryQuery, RecoveryReply, ShardStatus};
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
) -> Result<!, ConnectError> {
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
            status: RefCell::new(None),
            rivals: RefCell::default(),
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
    /// The last status of this shard.
    status: RefCell<Option<ShardStatus>>,
    /// For each silent shard, the shard of another map that was found at its addresses.
    rivals: RefCell<BTreeMap<ShardId, ShardStatus>>,
}

struct CachedSite {
    site: Site,
    /// The epoch and the node ids at the time of the request.
    of: (Epoch, Vec<NodeId>),
    at: Instant,
}

impl OwnShard {
    async fn keep_copying_settings(&self) -> ! {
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

    /// Looks for another cluster at the addresses of a silent shard. A mistaken `quorate init` or `quorate recover` founds
    /// such a cluster, which would otherwise answer for every key. Only an operator knows which of the two is right, so the one
    /// that has taken the addresses always stops.
    async fn watch_addresses(&self, silent: &Router, shard: ShardId) -> ! {
        let look = async || loop {
            tokio::time::sleep(DISPLACER_INTERVAL).await;
            self.look_at(silent, shard).await;
        };
        let repeat = async || loop {
            self.stop_rival(shard).await;
            tokio::time::sleep(DISPLACER_INTERVAL).await;
        };
        tokio::select! {
            never = look() => never,
            never = repeat() => never,
        }
    }

    /// Stops a cluster without shards at the addresses of `shard`, or notes a shard of another map there.
    async fn look_at(&self, silent: &Router, shard: ShardId) -> Option<()> {
        let links = silent.connection().links();
        let other = Router::open(links.given(), links.credentials().clone()).ok()?;
        let mut nodes = Operator::new(&other).status(DISPLACER_TIMEOUT).await.nodes;
        nodes.retain(|node| {
            node.status.as_ref().is_ok_and(|it| it.cluster.is_some_and(|it| it != links.cluster()))
        });
        if !nodes.iter().any(|node| node.status.as_ref().is_ok_and(|it| it.shard.is_some())) {
            tell(&other, nodes.iter().map(|it| it.address.as_str()), &self.claim(shard, false)?)
                .await;
            return None;
        }
        let own = self.status.borrow().clone()?;
        let rival_at = async |address: &String| {
            let other = Router::open([address], links.credentials().clone()).ok()?;
            let theirs = current_status(&other, DISPLACER_TIMEOUT).await.ok()??;
            core::is_rival(&own, &theirs).then_some(theirs)
        };
        let addresses = &own.map.shards.get(&shard)?.addresses;
        let mut found =
            Vec::from_iter(join_all(addresses.iter().map(rival_at)).await.into_iter().flatten());
        let (count, rival) = (found.len(), found.pop()?);
        // A single machine of a larger cluster may have reused the address of a lost one.
        let smaller = addresses.len().min(rival.map.shards.get(&rival.id)?.addresses.len());
        (count > smaller / 2).then(|| drop(self.rivals.borrow_mut().insert(shard, rival)))
    }

    /// Tells all shards of a rival's map to refuse requests, also while the rival itself is down.
    async fn stop_rival(&self, shard: ShardId) -> Option<()> {
        let own = self.status.borrow().clone()?;
        let rival = self.rivals.borrow().get(&shard).filter(|it| core::is_rival(&own, it))?.clone();
        let claim = self.claim(shard, true)?;
        let stop = async |site: &Site| {
            let other = self.shards.open_site(site).ok()?;
            other.connection().discover(DISPLACER_TIMEOUT, Duration::ZERO).await.ok()?;
            tell(&other, other.connection().nodes().iter().map(|(_, at)| &**at), &claim).await;
            Some(())
        };
        join_all(rival.map.shards.values().map(stop)).await;
        Some(())
    }

    fn claim(&self, shard: ShardId, is_on_shards: bool) -> Option<Claim> {
        let status = self.status.borrow();
        let own = status.as_ref()?;
        let from = own.map.shards.get(&own.id)?.addresses.first()?.clone();
        Some(Claim { shard, from, is_on_shards })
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
        let status = tokio::select! {
            status = current_status(&router, PROBE_TIMEOUT) => status?,
            never = self.watch_addresses(&router, shard) => match never {},
        };
        self.rivals.borrow_mut().remove(&shard);
        Ok(status)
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
        self.status.replace(Some(status.clone()));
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

/// Tells these nodes of a cluster to serve no keys. The caller repeats it, so a failure does not matter.
async fn tell(cluster: &Router, nodes: impl Iterator<Item = &str>, claim: &Claim) {
    let send = async |address| {
        let node = KvClient::from(cluster.connection().links().node(address));
        drop(
            node.shard_recovery(within(DISPLACER_TIMEOUT), RecoveryQuery::Displaced(claim.clone()))
                .await,
        );
    };
    join_all(nodes.map(send)).await;
}
