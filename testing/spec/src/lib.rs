//! An executable specification of the consensus protocol in `docs/internals/protocol.md`.
//!
//! The specification has two parts. Each is a state, the actions that change it, and the invariants that must hold:
//!
//! * [`cluster`]: views, takeovers, membership changes and lost disks. This part treats the
//!   registry as one reliable process.
//! * [`registry`]: the Paxos protocol that makes several servers act as that process.
//!
//! A recovery is no action. It founds another cluster, so it is only a second initial state of each part.
//!
//! The same definitions are used twice. `tests/exhaustive` explores every reachable state of a small cluster with the
//! model checker `stateright`. The simulator translates the steps of the production code into actions, and fails if the
//! specification refuses one (`testing/sim/src/check/spec/`).
//!
//! The specification has no messages and no time. An action can happen whenever its conditions hold, and need never
//! happen. This covers lost, delayed and reordered messages, and wrong suspicions. An action makes at most one durable
//! write, and a process can restart between any two actions. Where the code chooses, for example between candidates, the
//! specification allows every choice.
//!
//! A † marks a rule that the protocol document marks too: one that is easy to overlook. The tests switch off each rule in
//! turn, and expect a counterexample.
//!
//! This crate shares no code with the product. It does not model the contents of entries, read rounds, leases, sessions,
//! observers or shards, and does not check that the cluster makes progress.

mod set;
pub mod cluster;
pub mod registry;

pub use set::Set;

/// The condition that prevents an action, or the invariant that a state violates.
pub type Reason = &'static str;

fn require(holds: bool, reason: Reason) -> Result<(), Reason> {
    if holds { Ok(()) } else { Err(reason) }
}
