//! Evaluates the responses of nodes to a survey.

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::appoint::Survey;

use super::Core;
use super::event::Silence;

/// The condition of a node, as a survey shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fitness {
    /// The node counts towards a quorum, and may become the coordinator.
    Fit,
    /// The node counts towards a quorum, but is about to stop.
    Leaving,
    /// The node lost data that it had acknowledged, so it counts towards no quorum.
    LostData,
    /// The node's process has not registered.
    Unready,
    /// A process with another disk responds at the node's address, so the node is gone.
    Replaced,
    /// No process responds at the node's address.
    Silent(Silence),
}

impl Fitness {
    /// Whether the node, if it is a member, counts towards the takeover quorum.
    pub(super) fn counts(self) -> bool {
        matches!(self, Self::Fit | Self::Leaving)
    }
}

impl Core {
    /// Evaluates the response of a registered node. Returns `None` if the response makes the server stop.
    pub(super) fn judge(
        &mut self,
        node: NodeId,
        result: Result<Survey, Silence>,
    ) -> Option<Fitness> {
        let survey = match result {
            Ok(survey) => survey,
            Err(silence) => return Some(Fitness::Silent(silence)),
        };
        let known = &self.state.directory[&node];
        if known.is_expected() {
            return Some(Fitness::Unready);
        }
        if survey.disk_id != known.disk_id {
            return Some(Fitness::Replaced);
        }
        // The registry's lost-data mark matters only while the node is a member. Nothing depends on the data that a
        // non-member lost, so for a non-member only the mark in its own response matters.
        let lost_data = known.lost_data && self.state.members().contains(node);
        let is_news = survey.lost_data && !known.lost_data;
        self.last_contact.insert(node, self.now);
        if survey.node != Some(node) {
            return Some(Fitness::Unready);
        }
        let epoch = survey.promised.epoch.max(survey.position.epoch);
        self.check_epoch(epoch).ok()?;
        // Do not compare the node's position with its floor here. The coordinator may have reported a higher floor
        // after the node responded, so a lower position does not prove data loss. That check happens when a restarted
        // node registers.
        if is_news {
            self.mark(node);
        }
        Some(match survey.leaving {
            _ if lost_data || survey.lost_data => Fitness::LostData,
            true => Fitness::Leaving,
            false => Fitness::Fit,
        })
    }

    /// Marks a node that lost data it had acknowledged. Its earlier answer to the survey no longer counts.
    pub(super) fn mark(&mut self, node: NodeId) {
        self.change().mark(node);
        let answers = self.election.as_mut().map(|election| &mut election.answers);
        if let Some(answer) = answers.and_then(|answers| answers.get_mut(&node)) {
            *answer = Some(Fitness::LostData);
        }
    }
}
