//! Distinguishes the events of a machine's server from those of its node.
//!
//! `quorate serve` runs both in one process, with one log and one clock. The server and the node communicate only
//! through calls, so the service of a call shows which of them sent or received it.

use crate::read::{EventRef, Process};

/// The role of a process that may run a server beside its node.
const MACHINE: &str = "machine";

/// The kinds of the local events that a server logs.
const SERVER_KINDS: &[&str] = &[
    "an_election_begins",
    "an_election_ends",
    "appointing",
    "no_view",
    "this_server_leads",
    "this_server_no_longer_leads",
    "view_active",
];

/// Whether an event happened in a server that shares its process with a node.
pub(super) fn is_of_server(event: EventRef<'_>) -> bool {
    if event.process().role != MACHINE {
        return false;
    }
    let Some(rpc) = event.field("rpc") else { return SERVER_KINDS.contains(&event.kind()) };
    let is_reply = event.text().contains("dir=reply");
    // Messages from an untraced peer are local events. Such a peer is a client, so this process is the responder.
    let is_caller = if is_reply { event.receives() } else { event.sends() };
    match rpc.split_once('.').map(|(service, _)| service) {
        Some("seat") => true,
        Some("registry") => !is_caller,
        Some("appointee") => is_caller,
        _ => false,
    }
}

/// The name of a machine's server: `server-2` for `node-2`, `server@10.0.0.2:4747` for `machine@10.0.0.2:4747`.
pub(super) fn server_name(machine: &str) -> String {
    match (machine.strip_prefix("node-"), machine.strip_prefix("machine@")) {
        (Some(number), _) => format!("server-{number}"),
        (None, address) => format!("server@{}", address.unwrap_or(machine)),
    }
}

/// Returns the name of the node or server in which an event happened: `node-2` or `server-2`.
pub(super) fn lane_name(event: EventRef<'_>) -> String {
    name_in(event, |process| &process.name)
}

/// Like [`lane_name`], with the number of the run: `server-2.1`.
pub(super) fn lane_host(event: EventRef<'_>) -> String {
    name_in(event, |process| &process.host)
}

fn name_in(event: EventRef<'_>, name: fn(&Process) -> &String) -> String {
    let name = name(event.process());
    if is_of_server(event) { server_name(name) } else { name.clone() }
}
