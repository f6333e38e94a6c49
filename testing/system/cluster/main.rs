//! Tests with clusters of real processes on this machine.
//!
//! Each test starts `quorate server` and `quorate node` in a directory of its own, and breaks something: it kills,
//! pauses, starves or damages processes. Most tests do so under a load that checks every answer ([`load`]).
//!
//! * [`cluster`]: a server and its nodes, and the conditions under which they count as settled.
//! * [`load`]: clients that check every response against a journal.
//! * [`status_monitor`]: polls `status` during a test, and checks it for contradictions.
//! * [`attacks`]: attacks by unauthenticated clients and by users, and the revocation of access.
//! * The other modules: the tests, by theme.
//!
//! Tests run one at a time, since failure detection needs timely answers and machines may have few cores. They wait for
//! conditions, with a timeout, and sleep only where the passing of time is what they test.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]
#![allow(clippy::print_stderr, reason = "the tests print measurements and logs")]

mod cluster;
mod load;
mod status_monitor;

mod abandoned;
mod attacks;
mod contents;
mod damage;
mod directories;
mod failover;
mod full_disk;
mod hostile;
mod library;
mod api;
mod membership;
mod outage;
mod refusals;
mod retries;

use parking_lot::Mutex;

/// Runs a test while no other test runs.
fn alone(test: impl Future<Output = ()>) {
    static ALONE: Mutex<()> = Mutex::new(());
    let _alone = ALONE.lock();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(tokio::task::LocalSet::new().run_until(test));
}
