//! The system tests, which run Quorate's programs as real processes. They are one test program, because linking takes
//! long.
//!
//! Run them with `.ci/test [FILTER]`. That script installs their peers, builds the programs, and gives each test a process
//! of its own. Cargo alone does not rebuild the programs for these tests.
//!
//! * [`cluster`]: servers and nodes that are killed, paused, damaged and attacked under load.
//! * [`network`]: clusters in network namespaces, with partitions and failing disks.
//! * [`program`]: the command line, the gateways, and the examples in the documents.
//! * [`archive`], [`mqtt`], [`sites`], [`shards`], [`ledger`]: the layers.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]
#![allow(clippy::print_stderr, reason = "the tests print measurements and logs")]

mod cluster;
mod network;
mod program;
mod archive;
mod mqtt;
mod sites;
mod shards;
mod ledger;

/// Runs a test that spawns local tasks.
fn block_on(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(test));
}
