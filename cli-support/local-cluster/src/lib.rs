//! Starts and supervises the processes of a cluster on this machine, for `quorate up` and `quorate demo`.
//!
//! * `cluster`: supervises all processes.
//! * `child`: starts one process.
//! * `observers`: starts the observers and waits for them.
//! * `ports`: chooses the ports of the machines and observers.
//! * `gateways`: chooses the ports of the gateways.
//! * `control`: kills, restarts and stops processes.
//!
//! The layout of the cluster's directory is in [`quorate_cli_io::local`], because every command reads it.

pub mod cluster;
mod observers;
mod child;
pub mod ports;
mod gateways;
pub mod control;
