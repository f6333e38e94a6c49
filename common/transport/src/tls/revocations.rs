//! The certificates that the servers have revoked.

use std::collections::BTreeSet;
use std::net::Shutdown;
use std::sync::Weak;

use quorate_protocol::access::Serial;

#[derive(Debug, Default)]
pub(super) struct Revocations {
    /// The revoked serials. This set only grows.
    pub(super) serials: BTreeSet<Serial>,
    /// The connections that close at once when their peer's certificate is revoked.
    pub(super) open: Vec<(Serial, Weak<socket2::Socket>)>,
}

impl Revocations {
    pub(super) fn add(&mut self, serials: &[Serial]) {
        let before = self.serials.len();
        self.serials.extend(serials);
        if self.serials.len() == before {
            return;
        }
        let ended = self.open.iter().filter(|(serial, _)| self.serials.contains(serial));
        for socket in ended.filter_map(|(_, socket)| socket.upgrade()) {
            // Fails if the connection has ended already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}
