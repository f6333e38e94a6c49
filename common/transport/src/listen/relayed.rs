//! The target's side of a [relay](crate::relay): the handshakes of relayed clients.
//!
//! Relayed handshakes have a separate limit from the port's own, so they never abort the handshake of a peer or of a
//! direct client.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use tokio::task::{AbortHandle, JoinSet};

use crate::listen::port::AcceptError;
use crate::relay::forward::RELAYED_HANDSHAKES_MAX;
use crate::wire::connection_limit::ViaRelay;

/// The origin of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionOrigin {
    pub(crate) address: SocketAddr,
    /// The machine that relays the connection, and has reported `address`.
    pub(crate) relay: Option<ViaRelay>,
}

impl fmt::Display for ConnectionOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.relay {
            None => write!(f, "{}", self.address),
            Some(relay) => write!(f, "{} (relayed by {})", self.address, relay.address),
        }
    }
}

/// The relayed handshakes in progress. Each produces a `T`.
pub(crate) struct Handshakes<T> {
    tasks: JoinSet<T>,
    /// Oldest first; some may have finished.
    handles: Vec<(ConnectionOrigin, AbortHandle)>,
}

impl<T: Send + 'static> Handshakes<T> {
    pub(crate) fn new() -> Self {
        Self { tasks: JoinSet::new(), handles: Vec::new() }
    }

    pub(crate) fn start(
        &mut self,
        origin: ConnectionOrigin,
        handshake: impl Future<Output = T> + Send + 'static,
    ) {
        self.handles.retain(|(_, task)| !task.is_finished());
        if let Some(relay) = origin.relay {
            let is_of_relay = |it: &ConnectionOrigin| {
                it.relay.is_some_and(|it| it.address.ip() == relay.address.ip())
            };
            self.make_room(relay.handshakes_max(), is_of_relay);
        }
        self.make_room(RELAYED_HANDSHAKES_MAX, |_| true);
        self.handles.push((origin, self.tasks.spawn(handshake)));
    }

    /// The outcome of the next handshake that ends; `None` if none is in progress. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<T> {
        loop {
            // An aborted handshake has no outcome.
            if let Ok(outcome) = self.tasks.join_next().await? {
                return Some(outcome);
            }
        }
    }

    /// If at least `max` handshakes pass the filter, aborts the oldest handshake of the client address that has the
    /// most.
    fn make_room(&mut self, max: usize, filter: impl Fn(&ConnectionOrigin) -> bool) {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (origin, _) in self.handles.iter().filter(|(origin, _)| filter(origin)) {
            *counts.entry(origin.address.ip()).or_default() += 1;
        }
        if counts.values().sum::<usize>() < max {
            return;
        }
        let most = counts.values().max();
        let has_most = |(origin, _): &(ConnectionOrigin, _)| {
            filter(origin) && counts.get(&origin.address.ip()) == most
        };
        if let Some(oldest) = self.handles.iter().position(has_most) {
            let (origin, task) = self.handles.remove(oldest);
            task.abort();
            AcceptError::audit(origin, "too many relayed handshakes are in progress");
        }
    }
}
