//! The inputs of the core.

use std::collections::BTreeSet;
use std::fmt;

use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::appoint::{AppointRefused, Survey};
use quorate_protocol::rpc::registry::RegistryRequest;

use crate::core::state::Seats;

/// Identifies a call until it is answered. The shell chooses it and never uses it twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// Identifies one snapshot of the state that is being written. Rises with each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Identifies one survey. Rises with each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SurveyId(pub u64);

/// One thing that happened.
#[derive(Clone, Debug)]
pub enum Event {
    /// A call arrived. Exactly one `Reply` with the same id follows, unless the server stops first.
    Call(CallId, RegistryRequest),
    /// A node answered a `Survey` effect, or failed to. One for each node surveyed.
    SurveyAnswer(SurveyId, NodeId, Result<Survey, Silence>),
    /// A node answered an `Appoint` effect, or failed to. One for each appointment.
    AppointAnswer(Epoch, Result<(), NotAppointed>),
    /// The snapshot with this ticket, and every one before it, is on disk.
    Persisted(Ticket),
    /// Time has passed. The shell sends one every few milliseconds.
    Tick,
    /// The seats of the registry changed, or their addresses: the addresses of all servers that should
    /// have a seat, and the seats that are taken.
    Seats(BTreeSet<String>, Seats),
}

/// Why a node did not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// Nobody listens at its address: the connection was refused.
    NoListener,
    /// No answer in time, or the connection broke. Proves nothing.
    Timeout,
}

impl fmt::Display for Silence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoListener => "refuses connections",
            Self::Timeout => "is not responding",
        })
    }
}

/// Why an appointment failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAppointed {
    /// The node refused.
    Refused(AppointRefused),
    /// The node did not answer. It may have accepted all the same. That is harmless, because the
    /// next appointment has a higher epoch.
    Unreachable(Silence),
}
