//! Ticks, and their schedule. They are frequent while the node is busy, and rare while it is idle (*at rest*).

use std::time::{Duration, Instant};

use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::replica::ReplicaRequest;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Timestamp;

use super::Node;
use super::inbox::Input;
use crate::driver::{self, Request};

/// The interval between ticks while the node is busy.
const TICK: Duration = Duration::from_millis(10);

const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// A node counts as idle only after it has received nothing but routine inputs for this long.
const QUIET_MIN: Duration = Duration::from_secs(1);

/// The longest interval between ticks, regardless of the `heartbeat` setting. The settings and the history are
/// maintained on ticks.
const REST_MAX: Duration = Duration::from_millis(250);

impl Node {
    /// Gives the driver each new heartbeat with its arrival time, so that long intervals between ticks do not delay
    /// failure detection.
    pub(super) fn take_beats(&mut self) {
        for new in self.heartbeats.beats.take_heard() {
            let at = self.shell.at(new.came_at).max(self.driver.now());
            if let Some(round_trip) = new.round_trip {
                self.shell.timeline.meter.note_round_trip(new.beat.node, round_trip);
            }
            let input = driver::Input::Heard(new.into_event());
            self.driver.take(at, input, &mut self.shell.timeline);
        }
    }

    /// Gives the driver the new heartbeats and then a tick, so that a node that was just heard from is not suspected.
    pub(super) fn tick(&mut self) {
        self.take_beats();
        self.take_progress();
        let Settings { heartbeat_ms, suspect_after_ms, .. } = *self.driver.node().settings();
        self.heartbeats.beats.set_pace(heartbeat_ms.into(), suspect_after_ms.into());
        let node = self.driver.node();
        if node.is_registered() {
            self.shell.config.cluster.apply_settings(node.settings());
            self.shell.keep_settings(node);
        }
        if let Some(view) = node.view() {
            self.shell.timeline.meter.follows(view.coordinator);
        }
        self.driver.set_clock(self.shell.now(), Timestamp(now_ms()));
        self.drive(driver::Input::Tick);
        self.ticked_at = Instant::now();
        self.watch_memory();
        self.shell.follow_revocations();
    }

    /// Tells the driver which slow transfers have made progress.
    fn take_progress(&mut self) {
        if self.progress_taken_at.elapsed() < PROGRESS_INTERVAL {
            return;
        }
        self.progress_taken_at = Instant::now();
        let moving = self.links.iter().filter(|(_, link)| link.take_progress());
        let mut inputs = Vec::from_iter(moving.map(|(node, _)| driver::Input::Transferring(*node)));
        inputs.extend(
            self.source
                .iter()
                .filter(|link| link.take_progress())
                .map(|_| driver::Input::PageArriving),
        );
        inputs.into_iter().for_each(|input| self.drive(input));
    }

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
