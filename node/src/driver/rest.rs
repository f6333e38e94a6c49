//! Decides when an idle node can *rest*, that is, tick less often. On an idle machine, waking up costs more than the
//! work itself.

use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::{Appended, ReplicaResponse};
use quorate_protocol::time::{Millis, Moment};

use super::Driver;
use super::message::{Input, Response};

impl Driver {
    /// Returns the longest time between two ticks of an idle node. A coordinator sends its empty appends on ticks.
    #[must_use]
    pub fn rest(&self) -> Millis {
        let serves = self.coordinator.as_ref().is_some_and(quorate_coordinator::Core::is_serving);
        self.node.settings().heartbeat_ms.times(if serves { 1 } else { 2 })
    }

    /// Returns whether the node can rest until `until`. All nodes must be live members, and no timeout for a silent
    /// node, a lease or a watch must expire before then. The shell separately checks for waiting calls and recent
    /// inputs.
    #[must_use]
    pub fn may_rest(&self, until: Moment) -> bool {
        let node = &self.node;
        let settings = self.node.settings();
        let Some((view, coordinator)) = node.view().zip(self.coordinator.as_ref()) else {
            return false;
        };
        let is_present =
            |it| view.members.contains(it) && !node.detector().suspects(until, it, settings);
        let is_whole = node.nodes().keys().copied().all(is_present);
        let is_current = match view.coordinator == self.me() {
            true => coordinator.is_serving(),
            false => node.staleness(until).is_some_and(|age| age <= settings.suspect_after_ms),
        };
        let ttl = self.store.as_ref().filter(|_| coordinator.is_serving());
        let ttl = ttl.and_then(|store| Some(store.ttls().next()?.0));
        let deadlines = [coordinator.next_expiry(), ttl, self.waiting.watches.next_deadline()];
        let mut deadlines = deadlines.into_iter().flatten();
        is_whole && is_current && !self.is_stopping() && deadlines.all(|at| at > until)
    }
}

impl Input {
    /// Returns whether this is a periodic input that even an idle node receives, and that needs no follow-up work on
    /// the next tick.
    #[must_use]
    pub fn is_routine(&self) -> bool {
        match self {
            Self::Answered { answer: Some(Response::Replica(answer)), .. } => {
                matches!(answer, ReplicaResponse::Append(Appended::Held { .. }))
            }
            Self::ServerAnswered(request, answer) => {
                answer.is_some() && matches!(request, RegistryRequest::ReportLive { .. })
            }
            _ => false,
        }
    }
}
