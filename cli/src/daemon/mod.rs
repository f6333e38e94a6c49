//! The commands that a service manager types: `serve`, `server`, `node`, `observe` and `sink`.

mod serve;
mod standalone;
mod observe;
mod sink;
mod roles;
mod gateways;
mod listen;

pub(crate) use observe::observe;
pub(crate) use roles::warn_existing_cluster;
pub(crate) use serve::serve;
pub(crate) use sink::sink;
pub(crate) use standalone::{node, server};
