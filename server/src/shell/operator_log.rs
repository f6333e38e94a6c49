//! Logs the changes of a server's role, the votes, and the views.

use std::collections::BTreeMap;

use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::rpc::registry::Report;
use quorate_protocol::view::NODES_MAX;
use tracing::{Span, debug, info};

use crate::core::Core;

/// What was logged last.
#[derive(Default)]
pub(super) struct OperatorLog {
    leads: bool,
    epoch: Option<Epoch>,
    /// Each node's vote against the active coordinator. A node repeats its vote until there is a new view.
    votes: BTreeMap<NodeId, NodeId>,
    /// The span of the election that is under way.
    election: Option<Span>,
}

impl OperatorLog {
    /// Logs what has changed. Only the leader has a core.
    pub(super) fn note(&mut self, core: Option<&Core>) {
        match (core.is_some_and(Core::is_electing), &self.election) {
            (true, None) => {
                debug!("an election begins");
                self.election = Some(tracing::info_span!(parent: None, "election"));
            }
            (false, Some(_)) => {
                debug!("an election ends");
                self.election = None;
            }
            _ => {}
        }
        let has_led = std::mem::replace(&mut self.leads, core.is_some());
        match (has_led, self.leads) {
            (false, true) => info!("this server leads: it is now the registry leader"),
            (true, false) => info!("this server no longer leads the registry"),
            _ => {}
        }
        let active = core.and_then(|core| core.state().active.as_ref());
        let before = std::mem::replace(&mut self.epoch, active.map(|view| view.epoch));
        if before != self.epoch {
            self.votes.clear();
        }
        // The view that a new leader inherits may have lost its coordinator.
        if let Some(view) = active.filter(|_| has_led && before != self.epoch) {
            info!(coordinator = %view.coordinator, members = %view.members, epoch = view.epoch.0, "view active: the cluster is available");
        }
    }

    pub(super) fn vote(&mut self, Report { epoch, reporter, vote, .. }: &Report) {
        let counts = self.epoch == Some(*epoch) && self.votes.len() < NODES_MAX;
        if counts && self.votes.insert(*reporter, *vote) != Some(*vote) {
            info!("vote: {reporter} has lost the coordinator, and votes for {vote}");
        }
    }
}
