//! Slows down the users whose writes fill the history faster than it is freed.

use std::collections::BTreeMap;

use quorate_protocol::access::{Author, Name};
use quorate_protocol::command::Command;
use quorate_protocol::time::{Millis, Moment};
use quorate_transport::admission::limits::{OVERFLOW_BYTES_PER_SECOND, SHORT_BYTES_MAX};

use super::Driver;

/// The long writes of each user in the current second, while the history overflows.
#[derive(Debug, Default)]
pub(super) struct Rations {
    until: Moment,
    used_bytes: BTreeMap<Option<Name>, usize>,
}

impl Driver {
    /// Returns the memory that this machine has for the state, unless an operator has set more.
    pub(super) fn memory_bytes_max(&self) -> u64 {
        self.state_bytes_max.max(self.node.settings().state_bytes_max)
    }

    pub(super) fn history_overflows(&self) -> bool {
        self.store.as_ref().is_some_and(|it| it.history_overflows(self.memory_bytes_max()))
    }

    /// Returns whether a change must be refused for now. The history shrinks within seconds, and the client tries again.
    pub(super) fn exceeds_ration(&mut self, author: &Author, command: &Command) -> bool {
        let Some(store) = self.store.as_ref().filter(|_| self.history_overflows()) else {
            return false;
        };
        let bytes = store.history_bytes_of(command);
        if bytes <= SHORT_BYTES_MAX {
            return false;
        }
        if self.now >= self.rations.until {
            self.rations = Rations { until: self.now + Millis(1_000), ..Rations::default() };
        }
        let used = self.rations.used_bytes.entry(author.who.account()).or_default();
        let exceeds = used.saturating_add(bytes) > OVERFLOW_BYTES_PER_SECOND;
        if !exceeds {
            *used += bytes;
        }
        exceeds
    }
}
