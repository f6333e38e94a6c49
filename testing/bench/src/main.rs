//! Compares Quorate with etcd, ZooKeeper, Redis and NATS JetStream.
//!
//! `testing/bench/run` installs the stores and runs this program. Each store runs as three processes on loopback, with
//! its data on the same disk. One thread of this process generates the load. Rounds are interleaved: each round
//! measures every store once.
//!
//! The modules, in reading order:
//!
//! * `store`: the traits of a store and a connection; `stores`: their implementations; `pipelined`: a pipelined
//!   connection, for the protocols that are implemented here.
//! * `data`: keys and values; `load`: the load generator; `pace`: its fixed rate; `sample`: the figures of one
//!   load; `rows`: the list of loads; `limit`: the latency that kernel and disk allow; `trials`: all other
//!   measurements, such as failover.
//! * `testbed`: scratch directories and free ports; `processes`: the processes of a cluster; `machine`: a
//!   description of the hardware.
//! * `results`: everything that a run measured; `tables`: the same as Markdown.
//! * `etcd_port`: a separate command, which compares two `quorate` programs through their etcd port.
//! * `mqtt`: another one, which measures the MQTT broker.
//!
//! The benchmark deliberately uses only one load generator, and no real network.

mod store;
mod stores;
mod pipelined;
mod data;
mod load;
mod pace;
mod sample;
mod rows;
mod limit;
mod trials;
mod testbed;
mod processes;
mod machine;
mod results;
mod tables;
mod etcd_port;
mod mqtt;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Parser, Subcommand};

use crate::data::{Data, KEYS};
use crate::load::Times;
use crate::machine::Machine;
use crate::results::Results;
use crate::rows::{LOADS, ROWS, Row};
use crate::store::{Facts, Store};
use crate::stores::etcd::Etcd;
use crate::stores::nats::Nats;
use crate::stores::quorate::{Quorate, QuorateByEtcd};
use crate::stores::redis::Redis;
use crate::stores::zookeeper::ZooKeeper;
use crate::testbed::Testbed;
use crate::trials::failover::Loss;
use crate::trials::{Sizes, TRIALS, catch_up, checkpoint, failover, memory, nodes, pair, restart};

/// Every store, in the order of the tables.
const STORES: &[&str] =
    &[Quorate::NAME, QuorateByEtcd::NAME, Etcd::NAME, ZooKeeper::NAME, Redis::NAME, Nats::NAME];

/// The row that measures kernel and disk, without a store.
const LIMIT: &str = "limit";

#[derive(Debug, Parser)]
#[command(about = "Compares Quorate with other stores; see testing/bench/run")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure, and print the results; if an option is given twice, the last one counts
    #[command(args_override_self = true)]
    Measure(Measure),
    /// Compare two `quorate` programs through their etcd port
    EtcdPort(etcd_port::Options),
    /// Measure the MQTT broker, against NATS and Mosquitto
    Mqtt(mqtt::Options),
    /// Answer every gRPC call with the same value, for the row "floor"
    EmptyService { port: u16 },
    /// Echo messages on one connection, for the row "limit". With a file, sync it before each answer; with
    /// members, wait for two of the three logs
    Peer {
        port: u16,
        file: Option<PathBuf>,
        #[arg(long)]
        member: Vec<u16>,
        /// Write the log on a thread of its own
        #[arg(long)]
        log_thread: bool,
    },
}

#[derive(Debug, Args)]
struct Measure {
    /// The `quorate` program
    #[arg(long)]
    quorate: PathBuf,
    /// The directory for the stores' data; must be on a disk
    #[arg(long)]
    scratch: PathBuf,
    /// The file for the raw results, as JSON
    #[arg(long)]
    out: PathBuf,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=50))]
    rounds: u32,
    /// The measured duration of each row
    #[arg(long, default_value_t = 5.0, value_parser = seconds)]
    seconds: f64,
    /// The warm-up time before each row is measured
    #[arg(long, default_value_t = 2.0, value_parser = seconds)]
    warm: f64,
    #[command(flatten)]
    sizes: Sizes,
    /// Measure only these stores
    #[arg(long = "store", value_parser = clap::builder::PossibleValuesParser::new(STORES))]
    stores: Vec<String>,
    /// Run only these rows
    rows: Vec<String>,
}

fn seconds(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(seconds) if (0.1..=600.0).contains(&seconds) => Ok(seconds),
        _ => Err("not between 0.1 and 600 seconds".to_owned()),
    }
}

fn main() -> Result<()> {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    match Cli::parse().command {
        Command::Measure(args) => runtime()?.block_on(run(args)),
        Command::EtcdPort(options) => runtime()?.block_on(etcd_port::run(options)),
        Command::EmptyService { port } => runtime()?.block_on(etcd_port::floor::serve(port)),
        Command::Mqtt(options) => runtime()?.block_on(mqtt::run(options)),
        Command::Peer { port, file, member, log_thread } => {
            limit::peer(port, file, &member, log_thread)
        }
    }
}

async fn run(args: Measure) -> Result<()> {
    let is_named = |name: &str| args.rows.iter().any(|row| row == name);
    let wants = |name: &str| {
        let is_load = !TRIALS.contains(&name);
        args.rows.is_empty() || is_named(name) || is_load && is_named(LOADS)
    };
    let mut known: Vec<_> = ROWS.iter().map(|row| row.name).collect();
    known.extend([LIMIT, LOADS]);
    known.extend(TRIALS);
    if let Some(row) = args.rows.iter().find(|row| !known.contains(&row.as_str())) {
        bail!("there is no row '{row}'; there are {}", known.join(", "));
    }
    let rows: Vec<_> = ROWS.iter().copied().filter(|row| wants(row.name)).collect();
    let testbed = Testbed::new(&args.scratch, &args.quorate)?;
    let machine = Machine::describe(testbed.scratch())?;
    if machine.filesystem.starts_with("tmpfs") {
        bail!("{} is in memory; give a --scratch on a disk", testbed.scratch().display());
    }
    let mut run = Run {
        testbed,
        data: Arc::new(Data::new(KEYS)),
        rows,
        times: Times {
            warm: Duration::from_secs_f64(args.warm),
            window: Duration::from_secs_f64(args.seconds),
        },
        results: Results {
            machine,
            rounds: args.rounds,
            window_seconds: args.seconds,
            warm_seconds: args.warm,
            ..Results::default()
        },
    };
    let wanted = |name: &str| args.stores.is_empty() || args.stores.iter().any(|s| s == name);
    let mut stores: Vec<_> = STORES.iter().copied().filter(|name| wanted(name)).collect();
    stores.retain(|name| run.probe(name));
    for round in 1..=args.rounds {
        if wants(LIMIT) {
            run.results.limits.push(limit::measure(&run.testbed, round, run.times.window)?);
        }
        for name in &stores {
            run.round(name, round).await;
        }
        // After every round, so that a later failure loses nothing.
        write(&run.results, &args.out)?;
    }
    for trial in TRIALS.iter().filter(|trial| wants(trial)) {
        run.trial(trial, &stores, &args.sizes).await;
        write(&run.results, &args.out)?;
    }
    print!("{}", tables::markdown(&run.results)?);
    Ok(())
}

fn write(results: &Results, path: &Path) -> Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir)?;
    }
    fs::write(path, serde_json::to_string_pretty(results)? + "\n")?;
    Ok(())
}

/// Evaluates an expression with the type of a store, chosen by name.
macro_rules! with_store {
    ($name:expr, $store:ident => $call:expr) => {
        match $name {
            Etcd::NAME => {
                type $store = Etcd;
                $call
            }
            QuorateByEtcd::NAME => {
                type $store = QuorateByEtcd;
                $call
            }
            ZooKeeper::NAME => {
                type $store = ZooKeeper;
                $call
            }
            Redis::NAME => {
                type $store = Redis;
                $call
            }
            Nats::NAME => {
                type $store = Nats;
                $call
            }
            _ => {
                type $store = Quorate;
                $call
            }
        }
    };
}

struct Run {
    testbed: Testbed,
    data: Arc<Data>,
    rows: Vec<Row>,
    times: Times,
    results: Results,
}

impl Run {
    /// Records the version and settings of a store. Returns `false` if it cannot be measured.
    fn probe(&mut self, name: &str) -> bool {
        let facts: Result<Facts> = with_store!(name, S => S::facts(&self.testbed));
        match facts {
            Ok(facts) => self.results.stores.push(facts),
            Err(error) => {
                self.leave_out(name, &error);
                return false;
            }
        }
        true
    }

    async fn round(&mut self, name: &str, round: u32) {
        if self.rows.is_empty() {
            return;
        }
        let Self { testbed, data, rows, times, results } = self;
        let done = with_store!(name, S => {
            rows::round::<S>(testbed, data, rows, *times, round, &mut results.samples).await
        });
        match done {
            Ok(memory) => self.results.memory.push(memory),
            Err(error) => self.leave_out(&format!("{name}, round {round}"), &error),
        }
    }

    /// Runs a trial. If it fails, the results say why.
    async fn trial(&mut self, trial: &str, stores: &[&str], sizes: &Sizes) {
        let compared = [trials::FAILOVER, trials::HAND_OVER, trials::HANG, trials::MEMORY];
        let is_quorate_only = !compared.contains(&trial);
        if is_quorate_only && !stores.contains(&Quorate::NAME) {
            return;
        }
        let done = match trial {
            trials::FAILOVER => self.failovers(stores, sizes.failover_rounds, Loss::Killed).await,
            trials::HAND_OVER => {
                self.failovers(stores, sizes.failover_rounds, Loss::AskedToStop).await
            }
            trials::HANG => self.failovers(stores, sizes.failover_rounds, Loss::Hangs).await,
            trials::CATCH_UP => self.catch_up(sizes).await,
            trials::MEMORY => self.memory(stores, sizes).await,
            trials::NODES => self.nodes().await,
            trials::CHECKPOINT => self.checkpoints(sizes).await,
            trials::TLS => self.tls().await,
            trials::RESTART => self.restarts(sizes).await,
            _ => self.keys(sizes).await,
        };
        if let Err(error) = done {
            self.leave_out(trial, &error);
        }
    }

    async fn failovers(&mut self, stores: &[&str], rounds: u32, loss: Loss) -> Result<()> {
        if rounds == 0 {
            return Ok(());
        }
        let row = match loss {
            Loss::Killed => trials::FAILOVER,
            Loss::AskedToStop => trials::HAND_OVER,
            Loss::Hangs => trials::HANG,
        };
        for name in stores {
            let testbed = &self.testbed;
            let data = &self.data;
            let done =
                with_store!(*name, S => failover::measure::<S>(testbed, data, rounds, loss).await);
            match done {
                Ok(gaps) => {
                    eprintln!("{row}  {name}: {:?} ms", gaps.gaps_ms);
                    match loss {
                        Loss::Killed => self.results.failovers.push(gaps),
                        Loss::AskedToStop => self.results.hand_overs.push(gaps),
                        Loss::Hangs => self.results.hangs.push(gaps),
                    }
                }
                Err(error) => self.leave_out(&format!("{name}, {row}"), &error),
            }
        }
        Ok(())
    }

    async fn catch_up(&mut self, sizes: &Sizes) -> Result<()> {
        let Self { testbed, data, times, .. } = self;
        let measured = catch_up::measure(testbed, data, *times, sizes.missed_writes).await?;
        eprintln!("catch-up  {measured:?}");
        self.results.catch_up = Some(measured);
        Ok(())
    }

    async fn memory(&mut self, stores: &[&str], sizes: &Sizes) -> Result<()> {
        let keys = sizes.keys_memory;
        let many = Arc::new(Data::new(usize::try_from(keys)?));
        for name in stores.iter().filter(|name| [Quorate::NAME, Etcd::NAME].contains(name)) {
            let testbed = &self.testbed;
            let done = with_store!(*name, S => memory::measure::<S>(testbed, &many, keys).await);
            match done {
                Ok(measured) => {
                    eprintln!("memory  {measured:?}");
                    self.results.many_keys.push(measured);
                }
                Err(error) => self.leave_out(&format!("{name}, memory"), &error),
            }
        }
        Ok(())
    }

    async fn nodes(&mut self) -> Result<()> {
        for round in 1..=self.results.rounds {
            for count in [nodes::FEW, nodes::MANY] {
                let Self { testbed, data, times, .. } = self;
                let cost = nodes::measure(testbed, data, *times, count, round).await?;
                let rate = cost.sample.per_second;
                let us = cost.sample.servers_us_per_operation;
                eprintln!("round {round}  {count} nodes: {rate:.0}/s, {us:.1} us of CPU each");
                self.results.nodes.push(cost);
            }
        }
        Ok(())
    }

    async fn checkpoints(&mut self, sizes: &Sizes) -> Result<()> {
        let Self { testbed, data, results, .. } = self;
        results.checkpoints = checkpoint::measure(testbed, data, sizes.checkpoint_minutes).await?;
        Ok(())
    }

    async fn tls(&mut self) -> Result<()> {
        self.results.tls = Some(pair::measure(&self.testbed, self.times, KEYS, true).await?);
        Ok(())
    }

    async fn restarts(&mut self, sizes: &Sizes) -> Result<()> {
        for keys in [sizes.keys_memory, sizes.keys_many] {
            let measured = restart::measure(&self.testbed, keys).await?;
            eprintln!("restart  {measured:.2?}");
            self.results.restarts.push(measured);
        }
        Ok(())
    }

    async fn keys(&mut self, sizes: &Sizes) -> Result<()> {
        let many = usize::try_from(sizes.keys_many)?;
        self.results.keys = Some(pair::measure(&self.testbed, self.times, many, false).await?);
        Ok(())
    }

    fn leave_out(&mut self, what: &str, why: &anyhow::Error) {
        eprintln!("left out: {what}: {why:#}");
        self.results.left_out.push((what.to_owned(), format!("{why:#}")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_row_limit_can_start_its_peers() {
        let args = ["quorate-bench", limit::PEER, "7000", "log", "--member=7001", "--log-thread"];
        let cli = Cli::try_parse_from(args).unwrap();
        assert!(matches!(cli.command, Command::Peer { port: 7000, log_thread: true, .. }));
    }
}
