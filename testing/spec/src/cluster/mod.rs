//! The registry, the nodes and their coordinators.
//!
//! * `state`: the variables, and how logs are represented.
//! * `action`: the steps of the protocol, and the rules that can be switched off.
//! * `conditions`: when each action is allowed.
//! * `effects`: how each action changes the state.
//! * `invariants`: the properties of every reachable state.

mod state;
mod action;
mod conditions;
mod effects;
mod invariants;

pub use action::Action;
pub use state::{Cluster, Disk, Entry, Epoch, Node, Process, Registry, Rule, View};
