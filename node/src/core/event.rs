//! The inputs of a node's core.

pub use quorate_coordinator::event::CallId;
use quorate_protocol::entry::Frame;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Incarnation, NodeId};
use quorate_protocol::rpc::appoint::{Announcement, Appointment};
use quorate_protocol::rpc::heartbeat::Beat;
use quorate_protocol::rpc::registry::Registered;
use quorate_protocol::rpc::replica::{Append, CopyOrder, Prepare, Pull};
use quorate_protocol::settings::Settings;
use quorate_protocol::view::View;

/// Identifies a durable step, which is one atomic write to the log. Tickets rise.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// One thing that happens.
#[derive(Clone, Debug)]
pub enum Event {
    /// The server's answer to our registration.
    Registered(Box<Registered>),
    /// From a coordinator: promise an epoch.
    Prepare(CallId, Prepare),
    /// From a coordinator: entries, or a round.
    Append {
        call: CallId,
        append: Append,
        /// Its batch, checked and decoded.
        frames: Vec<Frame>,
        /// Whether the log has room for them. Always set for our own coordinator, which checks before it orders.
        room: bool,
    },
    /// A coordinator has told a gateway of this process, or our nearby reads, that this entry is committed.
    Committed(EntryId),
    /// From a coordinator that takes over: give me entries.
    Pull(CallId, Pull),
    /// From a coordinator: copy a state.
    CopyFrom(CallId, CopyOrder),
    /// From the server: become the coordinator of this view.
    Appoint(CallId, Box<Appointment>),
    /// From the server: this is the view now.
    Announce(Box<Announcement>),
    /// From our own coordinator: this view is active.
    Activated(View),
    /// The log has finished this step and every one before it.
    Persisted(Ticket),
    /// Our state has applied everything up to here.
    Applied(EntryId),
    /// A checkpoint of our state as of this entry is on disk.
    Checkpointed(EntryId),
    /// Our state differs from the majority's, or a record in it is damaged.
    Damaged,
    /// The log's base moved up to here: old segments were dropped.
    LogDropped(EntryId),
    /// A state copy ended. `None`: it was given up, and the coordinator will order another.
    Copied(Option<CopyDone>),
    /// A heartbeat of another node came, as a call or as an answer.
    Heard(Box<Beat>),
    /// A node's address refuses connections.
    RefusedBy(NodeId),
    /// The settings changed.
    Settings(Box<Settings>),
    /// This process was asked to stop.
    Stop,
    /// Time has passed.
    Tick,
}

/// A state copy is complete and on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyDone {
    /// The last entry that is in it.
    pub snapshot: EntryId,
    /// The incarnation of the source.
    pub incarnation: Incarnation,
}
