//! Schedules the next tick. Ticks are frequent while the node is busy, and rare while it is idle (*at rest*).

use std::time::{Duration, Instant};

use quorate_protocol::rpc::replica::ReplicaRequest;

use super::Node;
use super::inbox::Input;
use crate::driver::Request;

/// The interval between ticks while the node is busy.
const TICK: Duration = Duration::from_millis(10);

/// A node counts as idle only after it has received nothing but routine inputs for this long.
const QUIET_MIN: Duration = Duration::from_secs(1);

/// The longest interval between ticks, regardless of the `heartbeat` setting. The settings and the history are
/// maintained on ticks.
const REST_MAX: Duration = Duration::from_millis(250);

impl Node {
    pub(super) fn is_quiet(&self) -> bool {
        self.ticked_at >= self.last_activity_at + QUIET_MIN
    }

    pub(super) fn next_tick(&self) -> Instant {
        let soon = self.ticked_at + TICK;
        let long_polls = self.driver.watchers()
            + self.driver.waiting_observers()
            + self.driver.long_polls_in_hooks();
        if !self.is_quiet() || self.shell.pending_calls.len() > long_polls {
            return soon;
        }
        let later = self.ticked_at + Duration::from(self.driver.rest()).clamp(TICK, REST_MAX);
        if self.driver.may_rest(self.shell.at(later + TICK)) { later } else { soon }
    }
}

/// Returns whether the node can stay idle after this input. Client calls count as routine, because any call that
/// changes data is followed by an input from the log, which is not routine.
pub(super) fn is_routine(input: &Input) -> bool {
    match input {
        Input::Kv(..) | Input::Login(..) | Input::Source(..) => true,
        Input::Call(request, ..) => {
            matches!(request, Request::Replica(ReplicaRequest::Append { .. }))
        }
        Input::Driver(input) => input.is_routine(),
        Input::Failed(_) => false,
    }
}
