//! Attacks by unauthenticated clients and by users against a machine that runs `quorate serve`, and the revocation of
//! their access.
//!
//! * [`unauthenticated`]: unauthenticated clients.
//! * [`neighbours`]: one user against the others.
//! * [`admission`]: the limits of the HTTP and etcd ports.
//! * [`crowds`]: the ordinary clients that those limits must let through.
//! * [`ending`]: new passwords, removed users and revoked certificates.
//! * [`keeping`]: users survive disaster recovery, changes are logged, and files are private.

mod admission;
mod crowds;
mod ending;
mod keeping;
mod neighbours;
mod unauthenticated;

use quorate_harness::attacks::machine::Machine;
use quorate_transport::admission::limits::limits;

/// An open file limit with which a test can fill the pool of connections.
const FILES_MAX: usize = 1_024;

fn limit_files(machine: &mut Machine) {
    machine.launch_with(vec!["prlimit".to_owned(), format!("--nofile={FILES_MAX}")]);
}

/// Returns the number of connections that a machine accepts after [`limit_files`].
fn pool_size() -> usize {
    limits().pool(FILES_MAX).connections
}
