//! Amounts of the store's resources that count against a user's limits.

use std::ops::{Add, AddAssign, SubAssign};

use super::records::SessionRecord;

/// The approximate size of a session's keys in the store, excluding its will and its subscriptions.
const SESSION_BYTES: usize = 800;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// Open connections, on all gateways.
    pub(crate) connections: usize,
    /// Persistent sessions, online or offline.
    pub(crate) sessions: usize,
    /// The approximate size of sessions, wills and subscriptions.
    pub(crate) bytes: usize,
}

impl Usage {
    /// Returns the accounted size of a session with this record, excluding its subscriptions.
    pub(crate) fn bytes_of(record: Option<&SessionRecord>) -> usize {
        let Some(record) = record else { return 0 };
        SESSION_BYTES + record.will.as_ref().map_or(0, |will| will.content.bytes())
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(mut self, more: Self) -> Self {
        self += more;
        self
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, more: Self) {
        self.connections += more.connections;
        self.sessions += more.sessions;
        self.bytes += more.bytes;
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, less: Self) {
        self.connections -= less.connections;
        self.sessions -= less.sessions;
        self.bytes -= less.bytes;
    }
}
