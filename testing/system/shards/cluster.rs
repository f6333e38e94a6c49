//! Runs several shards on this host. The helpers use the client library to join shards and to move ranges.
//!
//! Shards have the numbers that users see: the first is 1.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::{Duration, Instant};

use quorate_admin::health::Health;
use quorate_client::router::command::{
    Answer, CommandError, Range, ShardAnswer, ShardCommand, ShardError,
};
use quorate_client::router::{ChangeOptions, Credentials, Router, ShardId, Tls};
use quorate_client::{Client, Error};
use quorate_harness::{Fleet, POLL_INTERVAL, TIMEOUT, eventually, run_ok, succeeds, within};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::shard::Site;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The timeout of one status request to a shard.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// A cluster of shards. Dropping it kills all processes. Its methods block, so use it in a plain `#[test]`, and run the
/// client library with [`block_on`](Self::block_on).
pub(crate) struct Cluster {
    pub(crate) operator: Operator,
    /// The runtime has its own thread, so its tasks continue while the test blocks.
    pub(crate) runtime: Handle,
    _stop_runtime: oneshot::Sender<()>,
    fleets: Vec<Fleet>,
    /// With TLS, the directory that contains `quorate-certs`.
    authority: Option<tempfile::TempDir>,
}

/// One client per shard, each restricted to its shard. With TLS, the clients use a machine's certificate.
#[derive(Clone)]
pub(crate) struct Operator(Vec<Client>);

impl Cluster {
    /// Starts `shards` shards of `machines` machines each, and adds all of them to the map. The first shard owns all
    /// keys.
    pub(crate) fn start(shards: u32, machines: usize) -> Self {
        let cluster = Self::apart(shards, machines);
        (2..=shards).for_each(|shard| cluster.join(shard));
        cluster
    }

    /// Starts separate clusters that have not been joined yet.
    pub(crate) fn apart(shards: u32, machines: usize) -> Self {
        Self::launch(shards, machines, None, |_| Vec::new())
    }

    /// Starts separate clusters of one machine each. `args` returns additional `serve` arguments for each shard.
    pub(crate) fn apart_with(shards: u32, args: impl Fn(u32) -> Vec<String>) -> Self {
        Self::launch(shards, 1, None, args)
    }

    /// Starts separate clusters of one machine each, with TLS. Certificates are issued for `machine` and for `users`.
    pub(crate) fn apart_with_tls(shards: u32, users: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        run_ok(dir.path(), &["certs", "init"]);
        run_ok(dir.path(), &["certs", "issue", "machine"]);
        run_ok(dir.path(), &[&["certs", "issue", "--client"], users].concat());
        Self::launch(shards, 1, Some(dir), |_| Vec::new())
    }

    fn launch(
        shards: u32,
        machines: usize,
        authority: Option<tempfile::TempDir>,
        args: impl Fn(u32) -> Vec<String>,
    ) -> Self {
        let own = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let runtime = own.handle().clone();
        let (stop, stopped) = oneshot::channel();
        std::thread::spawn(move || own.block_on(stopped));
        let fleets = (0..shards).map(|_| Fleet::new(machines)).collect();
        let operator = Operator(Vec::new());
        let mut cluster = Self { operator, runtime, _stop_runtime: stop, fleets, authority };
        for shard in 1..=shards {
            let args = args(shard);
            let args: Vec<_> = args.iter().map(String::as_str).collect();
            (0..machines).for_each(|machine| cluster.start_machine(shard, machine, &args));
            let client = cluster.client(shard).router().pinned();
            cluster.operator.0.push(client.into());
        }
        (1..=shards).for_each(|shard| cluster.wait_whole(shard));
        cluster
    }

    /// Starts a machine, or restarts one that was killed.
    pub(crate) fn start_machine(&mut self, shard: u32, machine: usize, args: &[&str]) {
        let tls = self.certificates("machine");
        let tls = tls.iter().flat_map(|dir| ["--tls", dir.to_str().unwrap()]);
        let args: Vec<_> = tls.chain(args.iter().copied()).collect();
        let fleet = self.fleet_mut(shard);
        fleet.start(machine, fleet.addresses.len(), &args);
    }

    /// Adds a shard, and waits until all shards so far know it. They must join in the order of their numbers.
    pub(crate) fn join(&self, shard: u32) {
        self.block_on(async {
            let add = ShardCommand::Add {
                own: self.site(1).await,
                id: ShardId(shard),
                new: self.site(shard).await,
            };
            let added = self.operator.send(1, add).await.unwrap();
            assert_eq!(added, Answer::Shard(ShardAnswer::Added(ShardId(shard))));
            for other in 1..=shard {
                let knows = |status: &ShardStatus| status.map.shards.contains_key(&ShardId(shard));
                self.operator.wait_for(other, "the map has the new shard", knows).await;
            }
        });
    }

    async fn site(&self, shard: u32) -> Site {
        let cluster = quorate_admin::Operator::new(self.operator.shard(shard).router())
            .status(TIMEOUT)
            .await
            .cluster
            .unwrap();
        Site { cluster, addresses: self.fleet(shard).addresses.clone() }
    }

    pub(crate) fn fleet(&self, shard: u32) -> &Fleet {
        &self.fleets[shard as usize - 1]
    }

    pub(crate) fn fleet_mut(&mut self, shard: u32) -> &mut Fleet {
        &mut self.fleets[shard as usize - 1]
    }

    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// A new client that knows only the addresses of one shard.
    pub(crate) fn client(&self, shard: u32) -> Client {
        self.client_with(shard, self.credentials("machine"))
    }

    pub(crate) fn client_with(&self, shard: u32, credentials: Credentials) -> Client {
        let _runtime = self.runtime.enter();
        Router::open(&self.fleet(shard).addresses, credentials).unwrap().into()
    }

    /// The directory for `--tls`, if the cluster has TLS.
    pub(crate) fn certificates(&self, who: &str) -> Option<PathBuf> {
        Some(self.authority.as_ref()?.path().join("quorate-certs").join(who))
    }

    pub(crate) fn credentials(&self, who: &str) -> Credentials {
        let tls = self.certificates(who).map(|dir| Tls::open(&dir).unwrap());
        Credentials { tls, ..Credentials::default() }
    }

    /// The working directory of [`command`](Self::command).
    pub(crate) fn dir(&self) -> &Path {
        self.fleet(1).dir()
    }

    /// A command that knows only the addresses of the first shard.
    pub(crate) fn command(&self, args: &[&str]) -> std::process::Command {
        let mut command = self.fleet(1).command(args);
        command.envs(self.certificates("machine").map(|dir| ("QUORATE_TLS", dir)));
        command
    }

    pub(crate) fn run(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    #[track_caller]
    pub(crate) fn run_ok(&self, args: &[&str]) -> String {
        succeeds(&mut self.command(args))
    }

    /// Moves the keys with this prefix, and waits until every shard's map reflects the move.
    pub(crate) fn move_prefix(&self, prefix: &str, to: u32) {
        let range = Range::prefix(&prefix.into());
        self.block_on(async {
            self.operator.move_range(&range, to).await.unwrap();
            self.operator.wait_mapped(&range, to).await;
        });
    }

    /// Waits until a shard is available, and all its machines take part.
    pub(crate) fn wait_whole(&self, shard: u32) {
        let machines = self.fleet(shard).addresses.len();
        self.block_on(eventually("all machines take part", async || {
            let health = Health::take(self.operator.shard(shard).router(), STATUS_TIMEOUT).await;
            let is_whole = health.outage().is_none() && health.may_lose() == (machines - 1) / 2;
            is_whole.then_some(())
        }));
    }

    /// The machine that coordinates a shard. All its machines must run.
    pub(crate) fn coordinator(&self, shard: u32) -> usize {
        let fleet = self.fleet(shard);
        self.block_on(eventually("there is a coordinator", async || {
            let health = Health::take(self.operator.shard(shard).router(), STATUS_TIMEOUT).await;
            let coordinator = health.view?.coordinator;
            let node = health.found.nodes.iter().find(|it| it.node == Some(coordinator))?;
            let pid = node.status.as_ref().ok()?.pid;
            (0..fleet.addresses.len()).find(|machine| fleet.pid(*machine) == pid)
        }))
    }
}

impl Operator {
    /// A client for this shard only.
    pub(crate) fn shard(&self, shard: u32) -> &Client {
        &self.0[shard as usize - 1]
    }

    pub(crate) async fn send(&self, shard: u32, command: ShardCommand) -> Result<Answer, Error> {
        let options = ChangeOptions::default().timeout(TIMEOUT);
        Ok(self.shard(shard).router().command(command.into(), options).await?.1)
    }

    /// Returns the status of a shard, or `None` if it does not respond or has not joined.
    pub(crate) async fn status(&self, shard: u32) -> Option<ShardStatus> {
        self.shard(shard).router().shard_status(STATUS_TIMEOUT).await.ok().flatten()
    }

    pub(crate) async fn wait_for(
        &self,
        shard: u32,
        what: &str,
        holds: impl Fn(&ShardStatus) -> bool,
    ) -> ShardStatus {
        within(TIMEOUT, what, async || match self.status(shard).await {
            Some(status) if holds(&status) => Ok(status),
            other => Err(format!("{other:?}")),
        })
        .await
    }

    /// The status of each shard that answers.
    async fn statuses(&self) -> Vec<ShardStatus> {
        let all = (1..=self.0.len() as u32).map(|shard| self.status(shard));
        futures::future::join_all(all).await.into_iter().flatten().collect()
    }

    /// Moves a range to shard `to`, and waits until all previous owners have dropped it. If a shard fails to move it,
    /// returns that shard's reason.
    pub(crate) async fn move_range(&self, range: &Range, to: u32) -> Result<(), String> {
        let to = ShardId(to);
        let deadline = Instant::now() + TIMEOUT;
        let mut ordered = Vec::new();
        loop {
            let all = self.statuses().await;
            let has_part = |it: &ShardStatus| it.owned.iter().any(|owned| owned.overlaps(range));
            let is_done = |it: &ShardStatus| match it.id == to {
                true => it.owned.iter().any(|owned| owned.covers(range)),
                false => !has_part(it) && it.outgoing.is_none(),
            };
            if all.iter().any(|it| it.id == to) && all.iter().all(is_done) {
                return Ok(());
            }
            assert!(Instant::now() < deadline, "not in time: {range} moves to {to}: {all:#?}");
            for source in all.iter().filter(|it| it.id != to && has_part(it) && it.order.is_none())
            {
                if let Some(why) = source.failure.as_ref().filter(|_| ordered.contains(&source.id))
                {
                    return Err(why.clone());
                }
                match self.send(source.id.0, ShardCommand::Order { range: range.clone(), to }).await
                {
                    Ok(_) => ordered.push(source.id),
                    Err(Error::Failed(CommandError::Shard(why)))
                        if matches!(*why, ShardError::OtherMove { .. }) => {}
                    Err(error) => return Err(error.to_string()),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every responding shard's map assigns the range to shard `to`.
    pub(crate) async fn wait_mapped(&self, range: &Range, to: u32) {
        let is_mapped = |it: &ShardStatus| it.map.split(range).iter().all(|(_, at)| at.0 == to);
        for status in self.statuses().await {
            self.wait_for(status.id.0, "the map has the move", is_mapped).await;
        }
    }
}
