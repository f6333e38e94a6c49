//! etcd: three members, and the `etcd-client` crate.

use std::path::Path;

use anyhow::{Context, Result};
use bytes::Bytes;
use etcd_client::{Client, KvClient};

use super::{first_line, strings, wait_until};
use crate::processes::Processes;
use crate::store::{Connection, Facts, Store};
use crate::testbed::{Testbed, free_ports};

const PROGRAM: &str = "/usr/bin/etcd";

pub(crate) struct Etcd {
    processes: Processes,
    endpoints: Vec<String>,
}

impl Etcd {
    /// Starts a cluster of `program`, in directories named `NAME-0` and so on.
    pub(crate) async fn start_as(testbed: &Testbed, program: &Path, name: &str) -> Result<Self> {
        let ports = free_ports(6)?;
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let (clients, peers) = ports.split_at(3);
        let named = peers.iter().enumerate().map(|(at, port)| format!("e{at}={}", url(*port)));
        let cluster = named.collect::<Vec<_>>().join(",");
        let mut processes = Processes::new(testbed);
        for at in 0..3 {
            let dir = testbed.empty_dir(&format!("{name}-{at}"))?;
            let member = format!("e{at}");
            let data = dir.join("data").display().to_string();
            let client = url(clients[at]);
            let peer = url(peers[at]);
            let mut args = strings(["--name", &member, "--data-dir", &data]);
            args.extend(strings(["--listen-client-urls", &client]));
            args.extend(strings(["--advertise-client-urls", &client]));
            args.extend(strings(["--listen-peer-urls", &peer]));
            args.extend(strings(["--initial-advertise-peer-urls", &peer]));
            args.extend(strings(["--initial-cluster", &cluster]));
            processes.start(program, &args, &dir)?;
        }
        let mut store = Self { processes, endpoints: clients.iter().map(|at| url(*at)).collect() };
        let endpoints = store.endpoints.clone();
        wait_until(&mut store.processes, async || Ok(is_healthy(&endpoints).await)).await?;
        Ok(store)
    }

    /// Returns the processes, and the addresses for clients.
    pub(crate) fn into_parts(self) -> (Processes, Vec<String>) {
        (self.processes, self.endpoints)
    }
}

impl Store for Etcd {
    type Connection = KvClient;

    const NAME: &'static str = "etcd";

    fn facts(_: &Testbed) -> Result<Facts> {
        let line = first_line(Path::new(PROGRAM), &["--version"])?;
        Ok(Facts {
            name: Self::NAME.to_owned(),
            store: "etcd".to_owned(),
            version: line.trim_start_matches("etcd Version: ").to_owned(),
            flags: "only names and addresses".to_owned(),
            durability: "fsync on a majority before the answer".to_owned(),
            reads: "linearizable (the default)".to_owned(),
        })
    }

    async fn start(testbed: &Testbed) -> Result<Self> {
        Self::start_as(testbed, Path::new(PROGRAM), Self::NAME).await
    }

    fn processes(&mut self) -> &mut Processes {
        &mut self.processes
    }

    async fn connect(&self) -> Result<KvClient> {
        let leader = &self.endpoints[self.leader().await?];
        Ok(Client::connect([leader], None).await?.kv_client())
    }

    async fn connect_with_failover(&self) -> Result<KvClient> {
        Ok(Client::connect(&self.endpoints, None).await?.kv_client())
    }

    async fn leader(&self) -> Result<usize> {
        leader(&self.endpoints).await
    }

    async fn is_healthy(&self) -> bool {
        is_healthy(&self.endpoints).await
    }
}

/// Returns the index of the leader's endpoint.
pub(crate) async fn leader(endpoints: &[String]) -> Result<usize> {
    for (at, endpoint) in endpoints.iter().enumerate() {
        if let Ok((member, leader)) = member_and_leader(endpoint).await
            && member == leader
        {
            return Ok(at);
        }
    }
    None.context("no member leads")
}

/// Returns the id of the member at an endpoint, and the id of its leader. The leader id is zero if the member knows no
/// leader or is a learner.
async fn member_and_leader(endpoint: &str) -> Result<(u64, u64)> {
    let status = Client::connect([endpoint], None).await?.status().await?;
    let leader = if status.is_learner() { 0 } else { status.leader() };
    Ok((status.header().map_or(0, |header| header.member_id()), leader))
}

/// Whether all three members know the same leader.
pub(super) async fn is_healthy(endpoints: &[String]) -> bool {
    let mut leaders = Vec::new();
    for endpoint in endpoints {
        leaders.extend(member_and_leader(endpoint).await.map(|(_, leader)| leader));
    }
    leaders.len() == 3 && leaders[0] != 0 && leaders.iter().all(|leader| *leader == leaders[0])
}

impl Connection for KvClient {
    async fn write(&mut self, key: &str, value: Bytes) -> Result<()> {
        self.put(key, value, None).await?;
        Ok(())
    }

    async fn read(&mut self, key: &str) -> Result<usize> {
        let found = self.get(key, None).await?;
        Ok(found.kvs().first().map_or(0, |pair| pair.value().len()))
    }
}
