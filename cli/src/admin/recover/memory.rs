//! Lets a recovery run in the container of a machine, which has room for only one copy of the state.
//!
//! The command holds one state at a time. The allocator does not return that memory, so the command replaces its
//! process before the machines load the new state.

use std::io::{Read as _, Seek as _, Write as _};
use std::net::{ToSocketAddrs as _, UdpSocket};
use std::os::unix::process::CommandExt as _;

use quorate_cli_io::exit::Failure;
use quorate_process::same_command;
use quorate_protocol::access::encode;
use quorate_protocol::exact;
use quorate_protocol::rpc::recovery::Founding;
use quorate_transport::admission::memory::available_bytes;
use serde::{Deserialize, Serialize};

use super::machines::{Machines, SurveyedMachine};

/// With glibc's default, one thread cannot reuse the memory that another has freed.
const ARENAS: &str = "MALLOC_ARENA_MAX";

/// Set for the process that finds a [`Staged`] on its standard input.
const STAGED: &str = "QUORATE_RECOVERY_STAGED";

/// A state takes up to this multiple of the size of its files.
const GROWTH: u64 = 3;

/// A recovery whose state is on the machines, which still need their orders.
#[derive(Serialize, Deserialize)]
pub(super) struct Staged {
    pub(super) machines: Vec<String>,
    pub(super) founding: Founding,
    /// The messages and the data to print after the founding.
    pub(super) messages: Vec<String>,
    pub(super) data: String,
}

/// Starts the command again with an allocator that reuses all freed memory, unless that was done.
pub(super) fn share_freed_memory() {
    if std::env::var_os(ARENAS).is_none() {
        // If this fails, the command only needs more memory.
        drop(same_command().env(ARENAS, "1").exec());
    }
}

/// Returns whether a machine on this computer has a state of which a second copy may not fit.
pub(super) async fn is_short(machines: &Machines) -> bool {
    let is_here = |address: &str| {
        let mut all = address.to_socket_addrs().into_iter().flatten();
        all.any(|at| UdpSocket::bind((at.ip(), 0)).is_ok())
    };
    for machine in machines.founders().filter(|it| !it.survey.is_empty && is_here(&it.address)) {
        if !can_read(machine).await {
            return true;
        }
    }
    false
}

/// Returns whether the state of a process is sure to fit into the free memory.
pub(super) async fn can_read(machine: &SurveyedMachine) -> bool {
    machine.file_bytes().await.saturating_mul(GROWTH) <= available_bytes()
}

impl Staged {
    /// Continues in a new process. Returns only if that is impossible.
    pub(super) fn hand_over(&self) {
        let Ok(mut file) = tempfile::tempfile() else { return };
        if file.write_all(encode(self).as_bytes()).and_then(|()| file.rewind()).is_ok() {
            drop(same_command().env(STAGED, "1").stdin(file).exec());
        }
    }

    /// Returns the recovery that was handed over to this process, if any.
    pub(super) fn take_over() -> Result<Option<Self>, Failure> {
        if std::env::var_os(STAGED).is_none() {
            return Ok(None);
        }
        let mut bytes = Vec::new();
        std::io::stdin().read_to_end(&mut bytes).map_err(Failure::cannot("read the plan"))?;
        exact::decode(&bytes).map(Some).ok_or_else(|| Failure::usage(format!("unset {STAGED}")))
    }
}
