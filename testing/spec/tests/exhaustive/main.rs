//! Explores every reachable state of the specification, within bounds, with `stateright`.
//!
//! With all rules, no state may violate an invariant. Without any one rule, some state must. `QUORATE_SPEC=long` selects
//! the larger bounds of `.ci/long`. `--nocapture` shows the numbers of states, and the counterexamples.

#![allow(clippy::print_stdout, reason = "the tests report what they explored")]

mod search;
mod cluster;
mod registry;
