//! The coordinator's periodic report to the server, whose response carries the settings and the directory.

use quorate_protocol::rpc::registry::{Live, LiveReply, RegistryError, RegistryRequest};
use quorate_protocol::view::Directory;
use quorate_store::Store;

use crate::effect::Effect;
use crate::stream::Stream;
use crate::{Core, StepContext};

impl Core {
    /// Reports to the server which nodes are live, with the floor of each.
    pub(crate) fn report_live(&mut self, step: &mut StepContext<'_>) {
        self.reported_at = step.now;
        let fresh = self.settings.suspect_after_ms;
        let is_fresh = |stream: &Stream| stream.last_ack.is_some_and(|at| step.now <= at + fresh);
        let live = self.streams.peers.iter().filter(|(_, stream)| is_fresh(stream));
        let positions = live.map(|(node, stream)| (*node, stream.acked.min(self.committed)));
        // Until the coordinator serves, its state may be older than the identity that the registry has.
        let shard =
            step.replica.store.filter(|_| self.is_serving()).and_then(Store::shard_identity);
        let live =
            Live { claim: self.claim(), positions: positions.collect(), shard, worked_at: None };
        step.effects.push(Effect::AskServer(RegistryRequest::ReportLive { live }));
    }

    /// Handles the server's response to a report.
    pub(crate) fn live(
        &mut self,
        step: &mut StepContext<'_>,
        answer: Result<LiveReply, RegistryError>,
    ) {
        self.server_failures = 0;
        match answer {
            Err(RegistryError::Stale { newest, .. }) if newest != self.view.promise() => {
                self.step_down(Some(newest), step.effects);
            }
            Err(_) => {}
            Ok(LiveReply { settings, nodes, newest }) => {
                self.learn_settings(settings);
                self.learn_nodes(nodes);
                for node in self.membership.nodes.keys() {
                    self.streams.open(*node, step.replica.log.last());
                }
                if newest.epoch > self.view.epoch && newest.coordinator != self.me {
                    self.step_down(Some(newest), step.effects);
                }
            }
        }
    }

    /// Whether the server has left `reconnect_attempts` reports unanswered, or one after a resignation. Heartbeats carry this flag, so that nodes
    /// that can still reach the server can depose this coordinator.
    #[must_use]
    pub fn has_lost_server(&self) -> bool {
        let failures_max =
            if self.resigned_at.is_some() { 1 } else { self.settings.reconnect_attempts };
        self.is_activated() && self.server_failures >= failures_max
    }

    /// Updates the directory, and closes the streams to nodes that were removed.
    pub(crate) fn learn_nodes(&mut self, nodes: Directory) {
        let members = &self.view.members;
        self.streams.peers.retain(|node, _| nodes.contains_key(node) || members.contains(*node));
        self.membership.nodes = nodes;
    }
}
