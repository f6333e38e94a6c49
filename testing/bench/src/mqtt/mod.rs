//! Measures the MQTT broker, against the MQTT port of a NATS JetStream cluster and against one Mosquitto.
//!
//! * `client`: the subset of MQTT 3.1.1 that the loads need; `brokers`: the three brokers.
//! * `rates`: messages from publishers to subscribers. The brokers are measured in turns.
//! * `devices`: the resources that Quorate needs for idle devices, and how quickly the devices of a killed machine
//!   reconnect.

mod client;
mod brokers;
mod rates;
mod devices;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::task::LocalSet;

use self::brokers::Broker;
use crate::load::Times;
use crate::machine::Machine;
use crate::testbed::Testbed;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The `quorate` program
    #[arg(long)]
    quorate: PathBuf,
    #[arg(long, default_value = "/usr/sbin/nats-server")]
    nats: PathBuf,
    #[arg(long, default_value = "/usr/sbin/mosquitto")]
    mosquitto: PathBuf,
    /// The directory for the brokers' data; must be on a disk
    #[arg(long)]
    scratch: PathBuf,
    /// The number of turns that each broker gets for each rate, and the number of machines to kill
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// The measured duration of a turn. An idle cluster is measured five times as long
    #[arg(long, default_value_t = 2.0, value_parser = crate::seconds)]
    seconds: f64,
    /// The number of idle connections (row "idle")
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// The number of devices that lose their machine (row "failover")
    #[arg(long, default_value_t = 5_000)]
    devices: usize,
    /// Run only these rows
    #[arg(value_parser = ["rates", "idle", "failover"])]
    rows: Vec<String>,
}

/// Measures, and prints the figures as they come.
pub(crate) async fn run(options: Options) -> Result<()> {
    let testbed = Testbed::new(&options.scratch, &options.quorate)?;
    let machine = Machine::describe(testbed.scratch())?;
    ensure!(!machine.filesystem.starts_with("tmpfs"), "give a --scratch on a disk");
    println!("{} cores: {}; {}\n", machine.cores, machine.processor, machine.filesystem);
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })?;

    let wants = |name: &str| options.rows.is_empty() || options.rows.iter().any(|row| row == name);
    let window = Duration::from_secs_f64(options.seconds);
    let rows = async {
        if wants("rates") {
            let mut brokers = [
                Broker::quorate(&testbed).await?,
                Broker::nats(&testbed, &options.nats).await?,
                Broker::mosquitto(&testbed, &options.mosquitto).await?,
            ];
            rates::measure(&mut brokers, options.rounds, Times { warm: window / 4, window })
                .await?;
        }
        if wants("idle") {
            devices::idle(&testbed, options.connections, 5 * window).await?;
        }
        if wants("failover") {
            for _ in 0..options.rounds {
                devices::failover(&testbed, options.devices).await?;
            }
        }
        Ok(())
    };
    LocalSet::new().run_until(rows).await
}
