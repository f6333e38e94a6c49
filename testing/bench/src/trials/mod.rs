//! The rows that are not plain loads. Each starts its own clusters:
//!
//! * `failover`: how long writes stall when the leader is killed, stopped or paused;
//! * `catch_up`: how fast a node catches up after it missed many writes;
//! * `memory`: the memory of a node with a million keys;
//! * `restart`: how soon a node is available after its start;
//! * `pair`: the cost of ten million keys, and the cost of TLS;
//! * `checkpoint`: the latency that a checkpoint adds;
//! * `nodes`: the cost of a write with seven nodes.

pub(crate) mod catch_up;
pub(crate) mod checkpoint;
pub(crate) mod failover;
pub(crate) mod memory;
pub(crate) mod nodes;
pub(crate) mod pair;
pub(crate) mod restart;

use clap::Args;

// The names on the command line.
pub(crate) const FAILOVER: &str = "failover";
pub(crate) const HAND_OVER: &str = "hand-over";
pub(crate) const HANG: &str = "hang";
pub(crate) const CATCH_UP: &str = "catch-up";
pub(crate) const MEMORY: &str = "memory";
pub(crate) const NODES: &str = "nodes";
pub(crate) const KEYS: &str = "keys";
pub(crate) const TLS: &str = "tls";
pub(crate) const RESTART: &str = "restart";
pub(crate) const CHECKPOINT: &str = "checkpoint";

/// All trials, in running order.
pub(crate) const TRIALS: &[&str] =
    &[FAILOVER, HAND_OVER, HANG, CATCH_UP, MEMORY, NODES, CHECKPOINT, TLS, RESTART, KEYS];

/// Sizes and durations of the trials.
#[derive(Clone, Debug, Args)]
pub(crate) struct Sizes {
    /// The number of times that the leader is killed, stopped and paused (rows "failover", "hand-over" and "hang")
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(0..=100))]
    pub(crate) failover_rounds: u32,
    /// The number of writes that a node misses (row "catch-up")
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..=20_000_000))]
    pub(crate) missed_writes: u64,
    /// The number of keys with which memory is measured (rows "memory" and "restart")
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1_000..=20_000_000))]
    pub(crate) keys_memory: u32,
    /// The number of keys with which throughput is measured (rows "keys" and "restart")
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(1_000..=20_000_000))]
    pub(crate) keys_many: u32,
    /// The duration of each load, in minutes (row "checkpoint")
    #[arg(long, default_value_t = 4.0, value_parser = minutes)]
    pub(crate) checkpoint_minutes: f64,
}

fn minutes(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(minutes) if (0.05..=120.0).contains(&minutes) => Ok(minutes),
        _ => Err("not between 0.05 and 120 minutes".to_owned()),
    }
}
