//! The inputs of a node's core.

pub use quorate_coordinator::event::CallId;
use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::appoint::{Announcement, Appointment};
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::replica::{Append, Prepare, Pull, TransferOrder};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::View;

/// Identifies a durable step, which is one atomic write to the log. Tickets increase with each step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// The way in which a heartbeat arrived. Only an answer shows that its sender can be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Arrival {
    Call,
    Answer,
}

/// An input to the node's core.
#[derive(Clone, Debug)]
pub enum Event {
    /// The server's response to this node's registration.
    Registered(Box<Registered>),
    /// From a coordinator: promise an epoch.
    Prepare(CallId, Prepare),
    /// From a coordinator: entries, or a read round.
    Append {
        call: CallId,
        append: Append,
        /// The append's batch, verified and decoded.
        frames: Vec<Frame>,
        /// Whether the log has space for the entries. Always set for this node's own coordinator, which checks before
        /// ordering.
        room: bool,
    },
    /// A coordinator has reported this entry as committed. The report came in a response to a gateway or a nearby read
    /// of this process.
    Committed(EntryId),
    /// From a coordinator that is taking over: a request for entries.
    Pull(CallId, Pull),
    /// From a coordinator: start a snapshot transfer.
    TransferFrom(CallId, TransferOrder),
    /// From the server: become the coordinator of this view.
    Appoint(CallId, Box<Appointment>),
    /// From the server: the current view.
    Announce(Box<Announcement>),
    /// The coordinator that runs on this node reports that its view is now active.
    Activated(View),
    /// The log has completed this durable step and all earlier ones.
    Persisted(Ticket),
    /// The local state has applied all entries up to this one.
    Applied(EntryId),
    /// A checkpoint of the local state as of this entry is on disk.
    Checkpointed(EntryId),
    /// The local state differs from the majority's, or contains a corrupt record.
    Damaged,
    /// Old segments were dropped, and the log's base has moved up to this entry.
    LogDropped(EntryId),
    /// A snapshot as of this entry is on disk. `None` means that the transfer was abandoned, and the coordinator will order
    /// another.
    Copied(Option<EntryId>),
    /// Another node's heartbeat arrived.
    Heard(Box<Beat>, Arrival),
    /// A node's address refuses connections.
    RefusedBy(NodeId),
    /// The settings changed.
    Settings(Box<Settings>),
    /// This process was asked to stop.
    Stop,
    /// Time has passed.
    Tick,
}
