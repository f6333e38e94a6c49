//! Finds the shards, and queries their coordinators. Other nodes are not queried, because they may not have applied the
//! last command yet.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_admin::Operator;
use quorate_admin::health::Health;
use quorate_client::Error;
use quorate_client::router::command::{Answer, Range, ShardCommand, ShardError, Txn};
use quorate_client::router::{ChangeOptions, Credentials, ReadOptions, Router, ShardId};
use quorate_protocol::finding::kinds;
use quorate_protocol::ids::ClusterId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::ShardMap;
use quorate_transport::dial::keeper::identify_all;

use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::{Code, Failure};

/// The pause between two polls of a shard.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// All shards of the map. A cluster that is not sharded counts as the first shard.
pub(super) struct Shards {
    pub(super) map: ShardMap,
    pub(super) timeout: Duration,
    all: BTreeMap<ShardId, Shard>,
}

pub(super) struct Shard {
    pub(super) id: ShardId,
    pub(super) addresses: Vec<String>,
    /// A client pinned to this shard.
    pub(super) client: Router,
    /// The shard's cluster id, or `None` for a cluster that is not sharded.
    cluster: Option<ClusterId>,
    timeout: Duration,
    /// The address of the shard's coordinator at the last poll.
    coordinator: Cell<Option<String>>,
}

/// The status that a shard's coordinator reports.
pub(super) struct Report {
    pub(super) status: ShardStatus,
    pub(super) node: NodeStatus,
    /// A client that reads from that coordinator.
    pub(super) reader: Router,
}

/// The report of each shard, or the reason why there is none.
pub(super) struct ShardReports {
    pub(super) reports: BTreeMap<ShardId, Report>,
    pub(super) silent: BTreeMap<ShardId, Failure>,
}

impl Shards {
    pub(super) async fn open(target: &ClusterTarget, timeout: Duration) -> Result<Self, Failure> {
        let client = target.connect(timeout).await?.pinned();
        let mut entry = Shard::new(ShardId::FIRST, &target.addresses, client, timeout);
        let status = match entry.look().await {
            Ok(report) => report.status,
            // If the coordinator is unreachable, get the shard map from any node or observer.
            Err(_) => match entry.client.shard_status(timeout).await? {
                Some(status) => status,
                None => entry.report().await?.status,
            },
        };
        if status.awaits_map() {
            return Err(Failure::unavailable(format!(
                "{} has lost its data, and is waiting for another shard to send it the shard map",
                status.id
            ))
            .hint("if another shard still has its data, set --server to that shard; otherwise start new \
                clusters, and recover from a backup. See docs/runbooks/shard-lost.md"));
        }
        let mut shards = Self { map: status.map, timeout, all: BTreeMap::new() };
        if status.id != ShardId::FIRST {
            shards.connect(&entry.client)?;
            if let Ok(first) = shards.first().look().await {
                shards.map.merge(&first.status.map);
                if first.status.map.version == shards.map.version {
                    // A suspended first shard updates addresses without making a new version.
                    shards.map.shards = first.status.map.shards;
                }
            }
        }
        shards.connect(&entry.client)?;
        // Prefer the addresses that the user gave, because they work even if the addresses in the map are outdated. Do
        // this only if they led to the coordinator, which an observer's address does not.
        let is_of_machines = entry.coordinator.get_mut().is_some();
        match shards.all.get_mut(&status.id) {
            Some(own) if is_of_machines => {
                own.client = entry.client;
                own.coordinator = entry.coordinator;
            }
            None if shards.map.shards.is_empty() => drop(shards.all.insert(entry.id, entry)),
            _ => {}
        }
        Ok(shards)
    }

    fn connect(&mut self, given: &Router) -> Result<(), Failure> {
        self.all.clear();
        for (id, site) in &self.map.shards {
            let shard = Shard::new(*id, &site.addresses, given.open_site(site)?, self.timeout);
            self.all.insert(*id, Shard { cluster: Some(site.cluster), ..shard });
        }
        Ok(())
    }

    pub(super) fn is_sharded(&self) -> bool {
        !self.map.shards.is_empty()
    }

    pub(super) fn expect_sharded(&self) -> Result<(), Failure> {
        if self.is_sharded() { Ok(()) } else { Err(Failure::refused(ShardError::NotSharded)) }
    }

    pub(super) fn first(&self) -> &Shard {
        self.all.get(&ShardId::FIRST).expect("the first shard is never removed")
    }

    pub(super) fn get(&self, id: ShardId) -> Result<&Shard, Failure> {
        self.expect_sharded()?;
        self.all.get(&id).ok_or_else(|| {
            let known: Vec<_> = self.all.keys().map(|id| id.0.to_string()).collect();
            Failure::refused(format!("{id} does not exist; the shards are {}", known.join(", ")))
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Shard> {
        self.all.values()
    }

    /// Refuses while a cluster other than `newcomer` has displaced a shard. That cluster refuses requests only as long as
    /// the map has its addresses, so giving the shard other addresses would give its keys two owners.
    pub(super) async fn check_no_displacer(
        &self,
        target: &ClusterTarget,
        newcomer: Option<ClusterId>,
    ) -> Result<(), Failure> {
        let credentials = Credentials { login: None, ..target.credentials.clone() };
        let sites = || self.map.shards.values();
        let addresses = sites().flat_map(|it| &it.addresses);
        for (address, found) in identify_all(addresses, &credentials).await {
            let cluster = found.disk.cluster;
            let is_ours =
                sites().any(|it| it.cluster == cluster || found.lineage.succeeds(it.cluster));
            if is_ours || cluster == ClusterId::default() || newcomer == Some(cluster) {
                continue;
            }
            let other = Router::open([&address], credentials.clone())?;
            let nodes = Operator::new(&other).status(STATUS_TIMEOUT).await.nodes;
            let nodes = Vec::from_iter(nodes.into_iter().filter_map(|it| it.status.ok()));
            // One machine of an unrelated sharded cluster may have reused an address, and displaces nothing.
            let is_sharded = nodes.iter().any(|it| it.shard.is_some());
            let mut findings = nodes.iter().flat_map(|it| &it.findings);
            if !is_sharded || findings.any(|it| it.is(&kinds::SHARD_DISPLACED)) {
                return Err(Failure::refused(format!(
                    "another cluster runs at {address}, and would serve its own copy of the keys after this change"
                ))
                .hint(format!(
                    "save its keys with `quorate backup FILE --from {address}`, and likewise those of its other shards, \
                     if it has any. Stop all their machines, keep them down, and repeat this command; see \
                     docs/runbooks/shard-lost.md"
                )));
            }
        }
        Ok(())
    }

    /// Asks each shard once.
    pub(super) async fn survey_once(&self) -> ShardReports {
        self.collect(join_all(self.iter().map(Shard::look)).await)
    }

    /// Like [`survey`](Self::survey), but asks the shards in `gone` only once.
    pub(super) async fn survey_without(&self, gone: &[ShardId]) -> ShardReports {
        let ask = async |shard: &Shard| match gone.contains(&shard.id) {
            true => shard.look().await,
            false => shard.report().await,
        };
        self.collect(join_all(self.iter().map(ask)).await)
    }

    /// Asks each shard until it responds or the timeout expires.
    pub(super) async fn survey(&self) -> ShardReports {
        self.survey_without(&[]).await
    }

    fn collect(&self, answers: Vec<Result<Report, Failure>>) -> ShardReports {
        let mut survey = ShardReports { reports: BTreeMap::new(), silent: BTreeMap::new() };
        for (id, answer) in self.all.keys().zip(answers) {
            match answer {
                Ok(report) => drop(survey.reports.insert(*id, report)),
                Err(failure) => drop(survey.silent.insert(*id, failure)),
            }
        }
        survey
    }

    /// Waits until `holds` is true for the map of the first shard and of every other shard that responds. Returns
    /// `false` on timeout.
    pub(super) async fn wait_for_map(&self, holds: impl Fn(&ShardMap) -> bool) -> bool {
        let deadline = Instant::now() + self.timeout;
        loop {
            let reports = self.survey_once().await.reports;
            let mut synced = reports.values().filter(|it| it.has_joined());
            if reports.contains_key(&ShardId::FIRST) && synced.all(|it| holds(&it.status.map)) {
                return true;
            }
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Shard {
    pub(super) fn new(
        id: ShardId,
        addresses: &[String],
        client: Router,
        timeout: Duration,
    ) -> Self {
        let addresses = addresses.to_vec();
        Self { id, addresses, client, cluster: None, timeout, coordinator: Cell::new(None) }
    }

    /// Asks the shard's coordinator for its report once, without retrying.
    pub(super) async fn look(&self) -> Result<Report, Failure> {
        if let Some(address) = self.coordinator.take()
            && let Ok(report) = self.ask(address).await
        {
            return Ok(report);
        }
        let health = Health::take(&self.client, STATUS_TIMEOUT).await;
        if !health.reached()
            && let Err(why) = &health.found.server
        {
            return Err(self.down(why));
        }
        let coordinator = health.view.as_ref().map(|view| view.coordinator);
        let node = health.found.nodes.iter().find(|it| it.node.is_some() && it.node == coordinator);
        match (health.outage(), node) {
            (None, Some(node)) => self.ask(node.address.clone()).await,
            (why, _) => Err(self.down(why.as_deref().unwrap_or("no coordinator is responding"))),
        }
    }

    async fn ask(&self, address: String) -> Result<Report, Failure> {
        let node = Operator::new(&self.client).status_of(&address, STATUS_TIMEOUT).await;
        let node = node.map_err(|why| self.down(why))?;
        if self.cluster.is_some_and(|cluster| node.cluster != Some(cluster)) {
            return Err(self.down("another cluster is running at its addresses"));
        }
        if node.role != Role::Coordinator {
            return Err(self.down("its coordinator is changing"));
        }
        let reader = self.client.via(&address).map_err(|why| self.down(why))?;
        let timeout = STATUS_TIMEOUT + reader.connection().links().setup_time();
        let status = match node.shard {
            // Do not request the shard status of a cluster that has not joined yet. That cluster has no users, so it
            // would refuse the login.
            None => None,
            Some(_) => reader.shard_status(timeout).await.map_err(|error| match error {
                Error::Unavailable { why } => self.down(why),
                error => error.into(),
            })?,
        };
        let owned = if self.cluster.is_none() { vec![Range::all()] } else { Vec::new() };
        let status = status.unwrap_or(ShardStatus { id: self.id, owned, ..ShardStatus::default() });
        self.coordinator.set(Some(address));
        Ok(Report { status, node, reader })
    }

    fn down(&self, why: impl std::fmt::Display) -> Failure {
        Failure::unavailable(format!("{} is unavailable: {why}", self.id))
    }

    /// Asks for the shard's report, retrying until the timeout so that it outlasts a failover.
    pub(super) async fn report(&self) -> Result<Report, Failure> {
        self.wait_for(|_| true).await
    }

    /// Returns the first report for which `holds` is true, or the last report if the timeout expires.
    pub(super) async fn wait_for(
        &self,
        holds: impl Fn(&Report) -> bool,
    ) -> Result<Report, Failure> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let seen = self.look().await;
            let is_final = seen.as_ref().map_or_else(|it| !it.is(Code::Unavailable), &holds);
            if is_final || Instant::now() >= deadline {
                return seen;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn try_send(&self, command: ShardCommand) -> Result<Answer, Error> {
        let options = ChangeOptions::default().timeout(self.timeout);
        Ok(self.client.command(command.into(), options).await?.1)
    }

    pub(super) async fn send(&self, command: ShardCommand) -> Result<Answer, Failure> {
        self.try_send(command).await.map_err(|error| self.explain(error))
    }

    pub(super) fn explain(&self, error: Error) -> Failure {
        match error {
            Error::Unknown { .. } | Error::Expired { .. } => {
                let failure = Failure::new(Code::Unknown, format!("{}: {error}", self.id));
                failure.hint("it is safe to repeat the command")
            }
            Error::Unavailable { why } => self.down(why),
            error => error.into(),
        }
    }
}

impl Report {
    /// Returns `false` until the first shard has contacted this shard, and again after this shard has lost all its
    /// data.
    pub(super) fn has_joined(&self) -> bool {
        self.node.shard.is_some()
    }

    /// Fetches the status again, after a majority has confirmed that the node is still the coordinator.
    pub(super) async fn confirm(&mut self, timeout: Duration) -> Result<(), Error> {
        if self.has_joined() {
            self.reader.query(Txn::default(), ReadOptions::default().timeout(timeout)).await?;
            if let Some(status) = self.reader.shard_status(timeout).await? {
                self.status = status;
            }
        }
        Ok(())
    }

    /// Returns the number of bytes by which the shard's state can still grow.
    pub(super) fn room(&self) -> u64 {
        self.node.state_bytes_max.saturating_sub(self.node.live_bytes)
    }

    /// Returns the range that the shard is moving, and the target shard. The range comes from the move order or, if
    /// there is no order, from the slice that the shard is still delivering.
    pub(super) fn moving(&self) -> Option<&(Range, ShardId)> {
        let outgoing = self.status.outgoing.as_ref().filter(|(range, _)| !range.is_empty());
        self.status.order.as_ref().or(outgoing)
    }

    /// Fails unless the shard can give and receive keys.
    pub(super) fn expect_ready(&self) -> Result<(), Failure> {
        let id = self.status.id;
        if self.status.is_suspended {
            return Err(Failure::refused(ShardError::Suspended(id)));
        }
        if !self.has_joined() {
            return Err(Failure::refused(format!(
                "{id} has not joined yet; check that the machines of shard 1 can reach its \
                 machines"
            )));
        }
        Ok(())
    }
}

impl ShardReports {
    /// Fails unless this shard has answered.
    pub(super) fn expect(&mut self, id: ShardId) -> Result<(), Failure> {
        self.silent.remove(&id).map_or(Ok(()), Err)
    }

    /// Fails unless all shards have answered.
    pub(super) fn expect_all(&mut self) -> Result<(), Failure> {
        self.silent.pop_first().map_or(Ok(()), |(_, failure)| Err(failure))
    }

    /// Returns the ranges that the shards own or are sending. Suspended shards are excluded, because their ranges may
    /// be outdated.
    pub(super) fn accounted(&self) -> impl Iterator<Item = &Range> {
        let sound = self.reports.values().map(|it| &it.status).filter(|it| !it.is_suspended);
        sound.flat_map(|it| it.owned.iter().chain(it.outgoing.iter().map(|(range, _)| range)))
    }
}
