//! The commands that a service manager types: `serve`, `server` and `node`.

mod serve;
mod standalone;
mod roles;
mod gateways;
mod listen;
mod lifecycle;
mod notify;

pub(crate) use roles::warn_existing_cluster;
pub(crate) use serve::serve;
pub(crate) use standalone::{node, server};
