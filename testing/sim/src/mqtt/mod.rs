//! Simulation of the MQTT broker: three real brokers, and model devices that move between them.
//!
//! One real store stands in for the cluster, whose replication the rest of this crate simulates. The store is
//! linearizable, but the network to it is unreliable: a call may be delayed or lost, and may be applied long after its
//! caller was told that the outcome is unknown.
//!
//! * `plan`: the parameters of a run.
//! * `cluster`: the store, and its responses to a broker.
//! * `check`: the checkers, one guarantee per file.
//! * `device`: a client that follows the MQTT standard.
//! * `world`: the event queue, gateways, sockets and faults.

mod plan;
mod cluster;
mod check;
mod device;
mod world;

pub(crate) use world::run;
