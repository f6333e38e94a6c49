//! Starts the brokers.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::client::{Client, Hello};
use crate::processes::Processes;
use crate::stores::quorate::{Quorate, Setup};
use crate::stores::{strings, wait_until};
use crate::testbed::{Testbed, free_ports};

/// A running broker. Dropping it kills its processes.
pub(super) struct Broker {
    pub(super) name: &'static str,
    pub(super) processes: Processes,
    addresses: Vec<String>,
}

impl Broker {
    pub(super) async fn quorate(testbed: &Testbed) -> Result<Self> {
        let (store, addresses) = start_quorate(testbed).await?;
        Self { name: "Quorate", processes: store.into_processes(), addresses }.serving().await
    }

    /// Starts three NATS servers whose MQTT streams have three replicas.
    pub(super) async fn nats(testbed: &Testbed, program: &Path) -> Result<Self> {
        let all = free_addresses(9)?;
        let addresses = &all[..3];
        let peers = &all[3..6];
        let clients = &all[6..];
        let routes: Vec<_> = peers.iter().map(|peer| format!("nats://{peer}")).collect();
        let mut processes = Processes::new(testbed);
        for at in 0..3 {
            let dir = testbed.empty_dir(&format!("nats-{at}"))?;
            let config = format!(
                "server_name: n{at}\nlisten: {:?}\njetstream {{ store_dir: data }}\n\
                 cluster {{ name: bench, listen: {:?}, routes: {routes:?} }}\n\
                 mqtt {{ listen: {:?}, stream_replicas: 3 }}\n",
                clients[at], peers[at], addresses[at],
            );
            fs::write(dir.join("config"), config)?;
            processes.start(program, &strings(["-c", "config"]), &dir)?;
        }
        Self { name: "NATS", processes, addresses: addresses.to_vec() }.serving().await
    }

    /// Starts one Mosquitto process without persistence, using the same in-flight window and socket option as Quorate.
    /// The queue limit is removed, because Mosquitto drops messages under this load with its default.
    pub(super) async fn mosquitto(testbed: &Testbed, program: &Path) -> Result<Self> {
        let port = free_ports(1)?[0];
        let dir = testbed.empty_dir("mosquitto")?;
        let config = format!(
            "listener {port} 127.0.0.1\nallow_anonymous true\n\
             max_inflight_messages 128\nmax_queued_messages 0\nset_tcp_nodelay true\n"
        );
        fs::write(dir.join("config"), config)?;
        let mut processes = Processes::new(testbed);
        processes.start(program, &strings(["-c", "config"]), &dir)?;
        let addresses = vec![format!("127.0.0.1:{port}")];
        Self { name: "Mosquitto", processes, addresses }.serving().await
    }

    /// Returns the address of a machine. `number` selects the machine, round-robin.
    pub(super) fn address(&self, number: usize) -> &str {
        &self.addresses[number % self.addresses.len()]
    }

    async fn serving(mut self) -> Result<Self> {
        for (at, address) in self.addresses.iter().enumerate() {
            let hello = Hello { id: format!("probe-{at}"), ..Hello::default() };
            wait_until(&mut self.processes, async || {
                Client::connect(address, &hello).await?.disconnect().await?;
                Ok(true)
            })
            .await?;
        }
        Ok(self)
    }
}

/// Starts a new cluster of three machines, and returns it with its MQTT addresses.
pub(super) async fn start_quorate(testbed: &Testbed) -> Result<(Quorate, Vec<String>)> {
    let mqtt = free_addresses(3)?;
    let store = Quorate::start_with(testbed, Setup { mqtt: &mqtt, ..Setup::default() }).await?;
    Ok((store, mqtt))
}

fn free_addresses(count: usize) -> Result<Vec<String>> {
    Ok(free_ports(count)?.iter().map(|port| format!("127.0.0.1:{port}")).collect())
}
