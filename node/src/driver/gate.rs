//! The write gate, through which every change passes on its way to the coordinator. The gate is open unless a
//! [hook](super::hooks) has closed it.

use quorate_protocol::command::Command;

use super::message::CoordinatorEvent;

/// Holds back selected changes while the gate is closed.
#[derive(Debug, Default)]
pub(super) struct WriteGate {
    /// Selects the commands to hold back. `None` while the gate is open.
    holds: Option<fn(&Command) -> bool>,
    /// The held changes. Their number is bounded, because each caller has a limit on its outstanding calls.
    held: Vec<CoordinatorEvent>,
}

impl WriteGate {
    /// Returns the event if it may proceed now, and otherwise keeps it until the gate opens.
    pub(super) fn pass(&mut self, event: CoordinatorEvent) -> Option<CoordinatorEvent> {
        match (&event, self.holds) {
            (CoordinatorEvent::Change { change, .. }, Some(holds)) if holds(&change.command) => {
                self.held.push(event);
                None
            }
            _ => Some(event),
        }
    }

    pub(super) fn close(&mut self, holds: fn(&Command) -> bool) {
        self.holds = Some(holds);
    }

    /// Opens the gate, and returns the held changes in the order in which they arrived.
    pub(super) fn open(&mut self) -> Vec<CoordinatorEvent> {
        self.holds = None;
        std::mem::take(&mut self.held)
    }
}
