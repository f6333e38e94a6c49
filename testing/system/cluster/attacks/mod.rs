//! What strangers and users may try against a machine that runs `quorate serve`, and how their access ends.
//!
//! * [`unauthenticated`]: callers without an account.
//! * [`neighbours`]: one user against the others.
//! * [`ending`]: new passwords, removed users and revoked certificates.
//! * [`keeping`]: users outlive a disaster, changes leave a trace, and files are private.

mod ending;
mod keeping;
mod neighbours;
mod unauthenticated;
