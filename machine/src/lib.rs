//! Assembles a machine from a server, a node, gateways and layers, as a process of its own or inside another program.
//!
//! To embed a machine, start at [`Machine::start`], `examples/embed.rs` and `docs/guides/embedding.md`.
//!
//! The `quorate` program only turns its arguments into one of the configurations here. Each of them starts through
//! [`quorate_process::Process`], so all roles order logging, TLS, ports, signals and readiness in the same way.
//!
//! * `machine`: a server and a node in one process; `embedded`: a machine on a thread of another program.
//! * `standalone`: a server, a node or an observer alone.
//! * `node`, `server`: run those two roles.
//! * `layer`: the interface for optional layers; `gateways`: the ports for HTTP and etcd's API.
//! * `certificate`: a port's own certificate.
//! * `relay`: the thread that connects clients to other machines.
//! * `keeper`: the thread that lets `quorate recover` read, retire and replace the data.
//!
//! This crate parses no arguments, and depends on no layer. It never restarts a thread: if one dies, the machine ends
//! with an error, and if one hangs, `/readyz` fails.

mod machine;
mod embedded;
mod standalone;
mod node;
mod server;
mod layer;
mod gateways;
mod certificate;
mod relay;
mod keeper;

pub use certificate::open_certificate;
pub use embedded::RunningMachine;
pub use gateways::EtcdOptions;
pub use layer::{ArchiveState, Assembly, Layer};
pub use machine::{Machine, check_ports};
pub use node::NodeOptions;
pub use quorate_process::{Error, Fault, Options, ProcessMode, TaskError, exec_again};
pub use quorate_transport::listen::certificate::CertificateFiles;
pub use standalone::{Node, Observer, Server};
