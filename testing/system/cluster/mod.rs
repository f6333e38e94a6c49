//! Tests with clusters of real processes on this machine.
//!
//! Each test starts `quorate server` and `quorate node` in a directory of its own, and breaks something: it kills,
//! pauses, starves or damages processes. Most tests do so under a load that checks every answer ([`load`]).
//!
//! * [`fixture`]: a server and its nodes, and the conditions under which they count as settled.
//! * [`load`]: clients that check every response against a journal.
//! * [`status_monitor`]: polls `status` during a test, and checks it for contradictions.
//! * [`attacks`]: attacks by unauthenticated clients and by users, and the revocation of access.
//! * The other modules: the tests, by theme.
//!
//! The tests wait for conditions, with a timeout, and sleep only where the passing of time is what they test.

mod fixture;
mod load;
mod status_monitor;

mod founding;
mod recover;
mod aftermath;
mod disasters;
mod attacks;
mod contents;
mod damage;
mod directories;
mod embedded;
mod failover;
mod full_disk;
mod hostile;
mod library;
mod api;
mod membership;
mod outage;
mod refusals;
mod retries;
