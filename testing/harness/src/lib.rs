//! Runs real Quorate processes and clusters for the tests in `testing/system`.
//!
//! Many tests run at once, each in its own process. This crate gives each test its own ports and directory, kills its
//! processes when it ends, and prints their logs when it fails.
//!
//! The building blocks:
//!
//! * [`wait_until`], [`until`]: wait for a condition with a deadline, in blocking and in async tests.
//! * [`free_pair`], [`free_address`]: ports that stay reserved until the test program exits.
//! * [`quorate`], [`run_ok`]: commands that are isolated from the environment of the test run.
//! * [`Process`]: a child process that is killed when dropped. [`Daemon`]: a restartable one with a log.
//! * [`Fleet`]: a cluster of machines. The fixtures for gateways, shards and sites wrap it.
//! * [`Detached`]: a cluster that `quorate up` manages.
//!
//! Other helpers:
//!
//! * [`ask`], [`mqtt_client`]: low-level clients. [`linear`]: a linearizability checker.
//! * [`postgres`], [`s3`], [`browser`], [`SmallDisk`]: external tools. A test fails if its tool is missing.
//! * [`attacks`]: a machine with TLS and users. [`traces`]: checks of exported traces and of the trace page.
//!
//! The crate does not build `quorate`. `.ci/test` does that, and [`program()`] finds the result.
//! Nothing here is simulated: see `testing/sim` for that.

#![allow(clippy::unwrap_used, reason = "a helper fails its test by panicking")]
#![allow(clippy::print_stderr, reason = "a failed test prints its logs")]

mod wait;

mod ports;

mod program;

mod process;

mod daemon;

mod fleet;

mod detached;

pub mod ask;
pub mod attacks;
pub mod browser;
pub mod linear;
mod findings;
mod metrics;
pub mod mqtt_client;
mod outside;
pub mod postgres;
pub mod s3;
mod small_disk;
pub mod traces;
mod unchanged;

use quorate_client::router::{Credentials, Router};
use quorate_client::{Client, ConnectError, DEFAULT_TIMEOUT, REFUSALS_TIMEOUT};

pub use daemon::Daemon;
pub use detached::{Detached, pids, runtime};
pub use findings::assert_unready_everywhere;
pub use fleet::Fleet;
pub use metrics::assert_frozen_metrics;
pub use outside::Outside;
pub use ports::{free_address, free_pair, free_pairs, hold_default_ports};
pub use process::{Process, assert_exit, exit_of, is_alive, read_log, rss_anon_bytes, tail};
pub use program::{
    executable, has_finding, problems_of_cluster, program, quorate, quorate_command, run_ok,
    run_script, stderr, stdout, succeeds,
};
pub use small_disk::SmallDisk;
pub use unchanged::leaves_alone;
pub use wait::{POLL_INTERVAL, SHORT_TIMEOUT, TIMEOUT, eventually, until, wait_until, within};

/// Connects with credentials that a test has put together.
pub async fn connect_as(
    addresses: impl IntoIterator<Item = impl AsRef<str>>,
    credentials: Credentials,
) -> Result<Client, ConnectError> {
    let router = Router::open(addresses, credentials)?;
    router.connection().discover(DEFAULT_TIMEOUT, REFUSALS_TIMEOUT).await?;
    Ok(router.into())
}

/// Settings under which a busy computer causes no elections or evictions. They must be set in this order.
pub const PATIENT_SETTINGS: [(&str, &str); 3] =
    [("resign_after", "6s"), ("activation_timeout", "3s"), ("suspect_after", "3s")];
