//! Attacks by unauthenticated clients and by users against a machine that runs `quorate serve`, and the revocation of
//! their access.
//!
//! * [`unauthenticated`]: unauthenticated clients.
//! * [`neighbours`]: one user against the others.
//! * [`admission`]: the limits of the HTTP and etcd ports.
//! * [`ending`]: new passwords, removed users and revoked certificates.
//! * [`keeping`]: users survive disaster recovery, changes are logged, and files are private.

mod admission;
mod ending;
mod keeping;
mod neighbours;
mod unauthenticated;
