//! The time of the next tick: soon while anything happens, and rarely while the node is at rest.

use std::time::{Duration, Instant};

use quorate_protocol::rpc::replica::ReplicaRequest;

use super::Node;
use super::inbox::Input;
use crate::driver::Request;

/// The time between two ticks of a node that is not at rest.
const TICK: Duration = Duration::from_millis(10);

/// A node rests only after so long with nothing but routine.
const QUIET_MIN: Duration = Duration::from_secs(1);

/// The longest rest, whatever the setting `heartbeat` is. The settings and the history are looked after at ticks.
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

/// Whether an input lets a node rest. What a call changes comes back as an input from the log, which does not.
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
