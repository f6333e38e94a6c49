//! Simulation of the MQTT broker: three real brokers, and model devices that move between them.
//!
//! One real store stands for the cluster, whose replication the rest of this crate simulates. It is linearizable, but the
//! way to it is bad: a call may be late or lost, and may be applied long after its caller was told "unknown".
//!
//! * `plan`: the parameters of a run.
//! * `cluster`: the store, and how it answers a broker.
//! * `check`: what must hold, one promise a file.
//! * `device`: a client that follows the standard.
//! * `world`: the event queue, gateways, sockets and faults.

mod plan;
mod cluster;
mod check;
mod device;
mod world;

pub(crate) use world::run;
