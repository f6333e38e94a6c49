//! Arguments of `quorate bench`, and their limits.

use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, ValueEnum, value_parser};

use quorate_cli_io::args::{ConnectArgs, Consistency, OutputArgs, parse_timeout, parse_wait};

/// The largest value that a benchmark can write. The setting `value_bytes_max` has the same upper limit.
const VALUE_BYTES_MAX: i64 = 15 << 20;

const KEYS_MAX: i64 = 10_000_000;

/// The maximum number of clients, which equals the number of requests that one connection can have in flight.
const CLIENTS_MAX: i64 = 4_096;

/// The maximum number of connections.
const CONNECTIONS_MAX: u32 = 500;

/// The maximum rate, in requests per second.
const RATE_MAX: i64 = 1_000_000;

#[derive(Clone, Debug, Args)]
pub(crate) struct Bench {
    #[command(flatten)]
    pub(crate) connect: ConnectArgs,
    /// The kind of requests to send. `mixed` sends reads and writes. `zipf` does the same, mostly on a few hot keys.
    /// `transfer` runs transactions that move an amount of 1 between a key under `bench/a/` and a key under `bench/b/`
    #[arg(long, env = "QUORATE_WORKLOAD", default_value = "write")]
    pub(crate) workload: Workload,
    /// The percentage of reads in the `mixed` and `zipf` workloads [default: 50]
    #[arg(long, env = "QUORATE_READS", value_name = "PERCENT")]
    #[arg(value_parser = value_parser!(u8).range(0..=100))]
    pub(crate) reads: Option<u8>,
    /// The size of each value, in bytes
    #[arg(long, env = "QUORATE_VALUE_BYTES", value_name = "N", default_value = "256")]
    #[arg(value_parser = value_parser!(u32).range(1..=VALUE_BYTES_MAX))]
    pub(crate) value_bytes: u32,
    /// The number of keys. They all have the prefix `bench/`, and remain until you run `quorate bench --clean`
    #[arg(long, env = "QUORATE_KEYS", value_name = "N", default_value = "20000")]
    #[arg(value_parser = value_parser!(u32).range(1..=KEYS_MAX))]
    pub(crate) keys: u32,
    /// The number of keys to write in each transaction. Each key counts as one write in the results
    #[arg(long, env = "QUORATE_BATCH", value_name = "N", default_value = "1")]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) batch: u32,
    /// The number of concurrent clients. Each client has one request in flight
    #[arg(long, env = "QUORATE_CLIENTS", value_name = "N", default_value = "64")]
    #[arg(value_parser = value_parser!(u32).range(1..=CLIENTS_MAX))]
    pub(crate) clients: u32,
    /// The number of connections that the clients share [default: one per client, at most 500]
    #[arg(long, env = "QUORATE_CONNECTIONS", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CONNECTIONS_MAX)))]
    pub(crate) connections: Option<u32>,
    #[command(flatten)]
    pub(crate) consistency: Consistency,
    /// The duration of the measurement, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_DURATION", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) duration: Duration,
    /// The duration of the warm-up before the measurement; 0 skips the warm-up
    #[arg(long, env = "QUORATE_WARMUP", value_name = "TIME", default_value = "1s")]
    #[arg(value_parser = parse_wait)]
    pub(crate) warmup: Duration,
    /// Start this many requests per second without waiting for responses (open loop), and measure latency from each
    /// request's scheduled start [default: each client waits for its response]
    #[arg(long, env = "QUORATE_RATE", value_name = "N")]
    #[arg(value_parser = value_parser!(u32).range(1..=RATE_MAX))]
    pub(crate) rate: Option<u32>,
    /// The timeout for each request, such as 500ms, 10s or 1m
    #[arg(long, env = "QUORATE_TIMEOUT", value_name = "TIME", default_value = "10s")]
    #[arg(value_parser = parse_timeout)]
    pub(crate) timeout: Duration,
    #[command(flatten)]
    pub(crate) output: OutputArgs,
    /// Delete the keys written by earlier benchmarks, and do not run a benchmark
    #[arg(long, env = "QUORATE_CLEAN", value_parser = FalseyValueParser::new())]
    pub(crate) clean: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Workload {
    Write,
    Read,
    Mixed,
    Zipf,
    Transfer,
}

impl Bench {
    pub(crate) fn reads_percent(&self) -> u8 {
        match self.workload {
            Workload::Write | Workload::Transfer => 0,
            Workload::Read => 100,
            Workload::Mixed | Workload::Zipf => self.reads.unwrap_or(50),
        }
    }

    pub(crate) fn connections(&self) -> u32 {
        self.connections.unwrap_or(self.clients.min(CONNECTIONS_MAX))
    }
}
