//! The additional shards of `quorate up --shards`. Each is a cluster with its own directory.
//!
//! The additional shards own no keys at first. There are two reasons: the command cannot guess how to split the user's
//! keys, and the first shard's etcd and MQTT ports serve only the keys that the first shard owns.

use std::time::Duration;

use quorate_admin::Operator;
use quorate_client::router::{Router, ShardId};
use quorate_protocol::shard::ShardMap;

use crate::args::Start;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::exit::Failure;
use quorate_cli_io::local::process::Process;
use quorate_cli_io::local::runtime::RuntimeFile;
use quorate_cli_io::local::{existing_nodes, further_shards, shard_dir};
use quorate_cli_io::output::print_message;
use quorate_local_cluster::cluster::{ASK_TIMEOUT, Cluster};
use quorate_local_cluster::{control, ports};
use quorate_shards::commands as shard;

/// The maximum time for a shard to join.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Shards {
    /// The numbers of the shards that already have data here.
    existing: Vec<u32>,
    /// The number of shards to add.
    new: u32,
    started: Vec<(Cluster, Router)>,
}

impl Shards {
    pub(super) fn plan(args: &Start) -> Result<Self, Failure> {
        let mut existing = further_shards(&args.launch.data);
        existing
            .retain(|it| !args.temporary && existing_nodes(&shard_dir(&args.launch.data, *it)) > 0);
        let count = existing.len() as u32 + 1;
        let Some(new) = args.shards.unwrap_or(count).checked_sub(count) else {
            return Err(Failure::usage(format!(
                "this cluster has {count} shards, and each may own keys; omit --shards. To reduce the \
                 number of shards, run `quorate shard remove N`, then delete the directory shard-N"
            )));
        };
        Ok(Self { existing, new, started: Vec::new() })
    }

    /// Starts the shards and waits until they have joined. The first shard must be available.
    pub(super) async fn start(
        &mut self,
        first: &Cluster,
        client: &Router,
        nodes: u32,
        args: &Start,
    ) -> Result<(), Failure> {
        if self.existing.is_empty() && self.new == 0 {
            return Ok(());
        }
        let mut last = self.existing.last().copied().unwrap_or(1);
        if self.new > 0 {
            // The directory gets the number that the shard will have.
            let status = client.shard_status(JOIN_TIMEOUT).await.map_err(Failure::from);
            let status = status.map_err(|it| it.hint("add shards with `quorate shard add`"))?;
            last = last.max(status.map_or(1, |status| status.map.last.0));
        }
        for number in self.existing.clone().into_iter().chain(last + 1..=last + self.new) {
            let failed =
                |failure: Failure| failure.hint(format!("this error occurred in shard {number}"));
            self.start_one(first, number, nodes, args).await.map_err(failed)?;
        }
        for (cluster, client) in &mut self.started {
            cluster.wait_serving(client).await?;
        }
        let target = ClusterTarget::plain(
            first.runtime.addresses(),
            "check the logs in the cluster's directory",
        );
        update_addresses(&target, first).await?;
        for (cluster, client) in &self.started {
            let status = Operator::new(client).status(ASK_TIMEOUT).await;
            if status.nodes.iter().any(|it| it.status.as_ref().is_ok_and(|it| it.shard.is_some())) {
                update_addresses(&target, cluster).await?;
                continue;
            }
            match shard::enter(&target, &cluster.runtime.servers, JOIN_TIMEOUT).await {
                Ok(_) => cluster.save_addresses()?,
                Err(failure) if self.new > 0 => return Err(failure),
                Err(failure) => print_message(&failure.to_string()),
            }
        }
        Ok(())
    }

    async fn start_one(
        &mut self,
        first: &Cluster,
        number: u32,
        nodes: u32,
        args: &Start,
    ) -> Result<(), Failure> {
        let dir = shard_dir(&first.dir, number);
        let scratch = first.runtime.scratch.as_ref().map(|scratch| shard_dir(scratch, number));
        for dir in scratch.iter().chain([&dir]) {
            let cannot = Failure::cannot(format!("create {}", dir.display()));
            std::fs::create_dir_all(dir).map_err(cannot)?;
        }
        let nodes = if args.temporary { nodes } else { nodes.max(existing_nodes(&dir)) };
        let runtime = RuntimeFile {
            supervisor: None,
            scratch,
            servers: Vec::new(),
            nodes: Vec::new(),
            observers: Vec::new(),
            shard: Some(number),
            ..first.runtime.clone()
        };
        let _lock = control::lock(&dir).await?;
        let _port_lock = ports::lock().await;
        let mut cluster = Cluster::new(dir, runtime, args.launch.detach);
        let client = cluster.start(nodes, args.alphanumeric).await?;
        self.started.push((cluster, client));
        Ok(())
    }

    /// Prints the shards' addresses, and how to assign keys to them.
    pub(super) async fn print(&self, first: &Cluster, client: &Router) {
        if self.started.is_empty() {
            return;
        }
        // With access control, we cannot read the map.
        let map = client.shard_status(ASK_TIMEOUT).await.ok().flatten().map(|status| status.map);
        print_message(&format!("shard 1  {}", first.runtime.addresses().join(",")));
        for (cluster, client) in &self.started {
            let status = Operator::new(client).status(ASK_TIMEOUT).await;
            let nodes = || status.nodes.iter().filter_map(|node| node.status.as_ref().ok());
            let id = nodes().find_map(|node| node.shard);
            let id = id.unwrap_or(ShardId(cluster.runtime.shard.unwrap_or(1)));
            let is_removed = |map: &ShardMap| id <= map.last && !map.shards.contains_key(&id);
            let note = match nodes().find_map(|node| node.etcd_port) {
                _ if map.as_ref().is_some_and(is_removed) => {
                    format!("  removed; after `quorate down`, delete {}", cluster.dir.display())
                }
                Some(port) => format!("  for etcd clients: 127.0.0.1:{port}"),
                None => String::new(),
            };
            print_message(&format!("{id}  {}{note}", cluster.runtime.addresses().join(",")));
        }
        if let Some(map) = map
            && let Some(second) = map.shards.keys().nth(1)
            && map.owners.iter().all(|(_, owner)| owner.shard == ShardId::FIRST)
        {
            print_message(&format!(
                "shard 1 owns all keys; distribute them with `quorate shard move {} --prefix PREFIX`",
                second.0
            ));
        }
    }

    pub(super) fn reap(&mut self) {
        self.started.iter_mut().for_each(|(cluster, _)| cluster.reap());
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &Process> {
        self.started.iter().flat_map(|(cluster, _)| cluster.runtime.processes())
    }
}

/// Updates the shard map if a shard could not reuse its ports. With access control on, this requires a login, which we
/// do not have.
async fn update_addresses(first: &ClusterTarget, cluster: &Cluster) -> Result<(), Failure> {
    let saved = cluster.saved_addresses();
    let is_same = cluster.addresses().iter().all(|(slot, at)| saved.get(slot) == Some(at));
    let servers = &cluster.runtime.servers;
    if !is_same
        && !saved.is_empty()
        && let Err(failure) = shard::enter(first, servers, JOIN_TIMEOUT).await
    {
        let servers = servers.join(",");
        print_message(&format!(
            "warning: a shard has new addresses, but the shard map could not be updated ({failure}); \
             run `quorate shard add {servers}`"
        ));
    }
    cluster.save_addresses()
}
