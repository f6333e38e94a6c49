//! Distinguishes the events of a machine's server from those of its node.
//!
//! `quorate serve` runs a server and a node in one process, with one log and one clock. The two communicate only
//! through RPCs, so the service name of an RPC shows whether the server or the node sent or received it.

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
    "vote",
];

/// Whether an event happened in a server that shares its process with a node.
pub(super) fn is_of_server(event: EventRef<'_>) -> bool {
    if event.process().role != MACHINE {
        return false;
    }
    let Some(rpc) = event.field("rpc") else { return SERVER_KINDS.contains(&event.kind()) };
    let is_reply = event.text().contains("dir=reply");
    // A message from or to an untraced peer is logged as a local event, which neither sends nor receives. Such a peer
    // is always a client, so this process is not the caller.
    let is_caller = if is_reply { event.receives() } else { event.sends() };
    match rpc.split_once('.').map(|(service, _)| service) {
        Some("member") => true,
        Some("registry") => !is_caller,
        Some("appointee") => is_caller,
        _ => false,
    }
}

/// The name of a machine's server: `server@n2` for `n2`, `server@10.0.0.2:4747` for `machine@10.0.0.2:4747`.
pub(super) fn server_name(machine: &str) -> String {
    format!("server@{}", machine.strip_prefix("machine@").unwrap_or(machine))
}

/// The label of a process, with the number of its run after a restart: `n2`, or `n2 (run 2)`.
pub(super) fn run_name(process: &Process) -> String {
    let label = &process.label;
    match (process.run, process.host.split_once('~')) {
        // Another process has the same name and run.
        (run, Some((_, duplicate))) => format!("{label}.{run}~{duplicate}"),
        (1, None) => label.clone(),
        (run, None) => format!("{label} (run {run})"),
    }
}

/// The node or server in which an event happened: `n2` or `server@n2`.
pub(super) fn lane_name(event: EventRef<'_>) -> String {
    name_in(event, event.process().label.clone())
}

/// Like [`lane_name`], with the number of the run after a restart: `server@n2 (run 2)`.
pub(super) fn lane_host(event: EventRef<'_>) -> String {
    name_in(event, run_name(event.process()))
}

fn name_in(event: EventRef<'_>, name: String) -> String {
    if is_of_server(event) { server_name(&name) } else { name }
}

/// The label of a process's lane. Clients without a name of their own share a lane while they do not overlap.
pub(super) fn shared_label(process: &Process) -> &str {
    let number = process.label.strip_prefix("client-").filter(|it| it.len() == 8);
    if number.is_some_and(|it| u32::from_str_radix(it, 16).is_ok()) {
        "client"
    } else {
        &process.label
    }
}
