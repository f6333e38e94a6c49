//! Starts the relay, which connects clients to the other processes of the cluster.

use std::future::pending;
use std::net::IpAddr;

use quorate_process::port::Port;
use quorate_process::{Error, Process};
use quorate_transport::Credentials;
use quorate_transport::admission::limits::{open_files_max, relay_connections_max};
use quorate_transport::relay::forward::{Config, Relay};

/// The minimum open file limit for relaying. With a lower limit, each target gets so few relay connections that a few
/// stalled handshakes per second can lock out remote users.
const OPEN_FILES_MIN: usize = 16_384;

/// Starts the relay on its own thread, so that relayed traffic never delays the node. `servers` and `node` are the
/// processes that the relay queries first for the addresses of other processes.
///
/// Prints a warning and returns `None` if the open file limit is too low to relay safely at `port`.
pub(crate) fn start(
    process: &Process,
    port: &Port,
    servers: Vec<String>,
    node: Option<String>,
) -> Result<Option<Relay>, Error> {
    let files = open_files_max();
    if !is_safe(port.bound.ip(), files) {
        process.say(&format!(
            "this process does not relay connections, because it may open only {files} files; raise the limit to \
             {OPEN_FILES_MIN} or more (`ulimit -n`, or LimitNOFILE under systemd), or pass --no-relay"
        ));
        return Ok(None);
    }
    let (relay, work) = Relay::new(Config {
        credentials: Credentials::machine(process.tls()),
        servers,
        node,
        connections_max: relay_connections_max(files),
    });
    process.spawn("relay", move || async move {
        work.await;
        // The ports have closed, so the process is stopping. Keep waiting, so that the supervisor does not report a
        // fault.
        pending().await
    })?;
    Ok(Some(relay))
}

/// Returns whether the open file limit is high enough to relay. Loopback is exempt, because such a cluster has no
/// distant users and often runs in a shell with a low limit.
fn is_safe(listen: IpAddr, open_files_max: usize) -> bool {
    listen.is_loopback() || open_files_max >= OPEN_FILES_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_beyond_loopback_relays_only_with_enough_files() {
        assert!(is_safe([127, 0, 0, 1].into(), 1_024));
        assert!(!is_safe([0, 0, 0, 0].into(), 4_096));
        assert!(!is_safe([10, 0, 0, 1].into(), OPEN_FILES_MIN - 1));
        assert!(is_safe([10, 0, 0, 1].into(), OPEN_FILES_MIN));
    }
}
