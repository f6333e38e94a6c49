//! A program that serves the etcd API, and a cluster of three of its processes.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use etcd_client::Client;
use tokio::time::{sleep, timeout};

use crate::data::{Data, Filling, fill};
use crate::load::{Load, Measured, RunningLoad, Times};
use crate::processes::Processes;
use crate::stores::etcd::{Etcd, leader};
use crate::stores::quorate::QuorateByEtcd;
use crate::stores::wait_until;
use crate::testbed::{Testbed, free_ports};

/// The name under which etcd itself is measured. All other programs are builds of Quorate.
pub(super) const ETCD: &str = "etcd";

pub(super) const ENDPOINTS: usize = 3;

/// The number of keys that the loads use.
pub(super) const KEYS: usize = 2_000;

/// The timeout for connecting, and for a single request.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Program {
    /// The program's column heading in the results table.
    pub(super) name: &'static str,
    /// Holds the path of the program, even when the program is etcd.
    testbed: Testbed,
}

/// A running cluster. Dropping it kills its processes.
pub(super) struct Cluster {
    pub(super) processes: Processes,
    pub(super) data: Arc<Data>,
    endpoints: Vec<String>,
}

impl Program {
    pub(super) fn new(name: &'static str, path: &Path, scratch: &Path) -> Result<Self> {
        let testbed = Testbed::new(scratch, path).with_context(|| format!("--{name}"))?;
        Ok(Self { name, testbed })
    }

    /// Starts a cluster and writes the keys. `purpose` must differ between clusters of the same program that run
    /// concurrently.
    pub(super) async fn start(&self, purpose: &str) -> Result<Cluster> {
        let name = format!("{}-{purpose}", self.name);
        let data = Arc::new(Data::new(KEYS));
        let (processes, endpoints) = if self.name == ETCD {
            let store = Etcd::start_as(&self.testbed, self.testbed.quorate(), &name).await?;
            fill(&store, &data, Filling::Shared).await?;
            store.into_parts()
        } else {
            let store = QuorateByEtcd::start_as(&self.testbed, &name).await?;
            fill(&store, &data, Filling::Shared).await?;
            store.into_parts()
        };
        Ok(Cluster { processes, data, endpoints })
    }

    /// Starts three processes that answer every call with the same value.
    pub(super) async fn start_empty_service(&self) -> Result<Cluster> {
        let mut processes = Processes::new(&self.testbed);
        let dir = self.testbed.empty_dir("empty-service")?;
        let mut endpoints = Vec::new();
        for port in free_ports(ENDPOINTS)? {
            let args = ["empty-service".to_owned(), port.to_string()];
            processes.start(&std::env::current_exe()?, &args, &dir)?;
            endpoints.push(format!("127.0.0.1:{port}"));
        }
        let listens = async || Ok(endpoints.iter().all(|it| TcpStream::connect(it).is_ok()));
        wait_until(&mut processes, listens).await?;
        Ok(Cluster { processes, data: Arc::new(Data::new(KEYS)), endpoints })
    }
}

impl Cluster {
    /// Returns the number of the leader's endpoint and process.
    pub(super) async fn leader(&self) -> Result<usize> {
        leader(&self.endpoints).await
    }

    /// Opens a connection. `number` selects the endpoint, round-robin.
    pub(super) async fn connect(&self, number: usize) -> Result<Client> {
        let mut client = Client::connect([&self.endpoints[number % ENDPOINTS]], None).await?;
        // The client connects with its first request.
        timeout(TIMEOUT, client.get("absent", None))
            .await
            .context("connecting took too long")??;
        Ok(client)
    }

    /// Runs a load whose first connection goes to endpoint `first`. Fails if any request fails.
    pub(super) async fn drive(
        &mut self,
        load: Load,
        first: usize,
        times: Times,
    ) -> Result<Measured> {
        let mut connections = Vec::new();
        for number in first..first + load.connections {
            connections.push(self.connect(number).await?.kv_client());
        }
        let mut running = RunningLoad::start_on(&connections, &self.data, load)?;
        sleep(times.warm).await;
        let start = running.begin_window(&self.processes)?;
        sleep(times.window).await;
        let measured = running.finish_window(&self.processes, &start, true).await;
        self.processes.check()?;
        let measured = measured?;
        if let Some(error) = &measured.first_error {
            bail!("{} requests failed, the first with: {error}", measured.errors);
        }
        Ok(measured)
    }
}
