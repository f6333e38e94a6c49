//! The inputs of the core.

use std::collections::BTreeSet;
use std::fmt;

use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::appoint::{AppointRefused, Survey};
use quorate_protocol::rpc::registry::RegistryRequest;

use crate::core::state::RegistryMembers;

/// Identifies a call until it is answered. The shell assigns the ids, and never reuses one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(pub u64);

/// Identifies one snapshot of the state that is being written. Increases with each snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// Identifies one survey. Increases with each survey.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SurveyId(pub u64);

/// An input to the core.
#[derive(Clone, Debug)]
pub enum Event {
    /// A call arrived. Exactly one `Reply` with the same id follows, unless the server stops first.
    Call(CallId, RegistryRequest),
    /// A node responded to a `Survey` effect, or failed to respond. Sent once for each surveyed node.
    SurveyAnswer(SurveyId, NodeId, Result<Survey, Silence>),
    /// A node responded to an `Appoint` effect, or failed to respond. Sent once for each appointment.
    AppointAnswer(Epoch, Result<(), NotAppointed>),
    /// The snapshot with this ticket, and every one before it, is on disk.
    Persisted(Ticket),
    /// Time has passed. The shell sends a tick every few milliseconds.
    Tick,
    /// The registry members or their addresses changed. Carries the addresses of all servers that should be registry
    /// members, and the current registry members.
    RegistryMembers(BTreeSet<String>, RegistryMembers),
}

/// The reason why a node did not respond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Silence {
    /// The connection was refused, so no process listens at the node's address.
    NoListener,
    /// The call timed out, or the connection broke. This proves nothing about the node.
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

/// The reason why an appointment failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotAppointed {
    /// The node refused.
    Refused(AppointRefused),
    /// The node did not respond, but may still have accepted. That is harmless, because the next appointment has a
    /// higher epoch.
    Unreachable(Silence),
}
