//! Reports of a silent coordinator.

use std::collections::BTreeMap;

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::{RegistryError, Report};
use quorate_protocol::time::Moment;

use super::Core;
use super::election::{Cause, Election};

/// The reports against a silent coordinator. They are kept only in memory, because the members report again after a
/// restart of the server.
#[derive(Debug)]
pub(super) struct SilenceReports {
    pub(super) closes: Moment,
    /// The vote of each reporter.
    pub(super) votes: BTreeMap<NodeId, NodeId>,
}

impl Core {
    /// Handles a member's report that the coordinator is silent.
    pub(super) fn report_coordinator(&mut self, report: &Report) -> Result<(), RegistryError> {
        let Report { epoch, reporter, vote } = *report;
        self.check_epoch(epoch)?;
        if self.state.directory.contains_key(&reporter) {
            self.last_contact.insert(reporter, self.now);
        }
        if epoch != self.state.newest.epoch {
            return Err(self.stale(epoch));
        }
        let active = self.state.active.as_ref().filter(|view| view.members.contains(reporter));
        let Some(active) = active else {
            return Err(RegistryError::UnknownNode { node: reporter });
        };
        let has_lost_data =
            self.state.directory.get(&reporter).is_some_and(|known| known.lost_data);
        if reporter == active.coordinator || has_lost_data {
            let why = if reporter == active.coordinator {
                "a coordinator cannot report itself as failed; it must resign".to_owned()
            } else {
                format!("{reporter} lost acknowledged data, so it does not count towards a quorum")
            };
            return Err(RegistryError::BadProposal { why });
        }
        if self.state.proposed.is_some() {
            // Reports do not depose a proposed coordinator. If it is gone, its activation deadline expires.
            return Err(RegistryError::Pending);
        }
        if let Some(election) = &mut self.election {
            election.votes.insert(reporter, vote);
            return Ok(());
        }
        let needed = active.members.takeover_quorum();
        self.expire_reports();
        let closes = self.now + self.state.settings.voting_window_ms;
        let reports = self.reports.get_or_insert(SilenceReports { closes, votes: BTreeMap::new() });
        reports.votes.insert(reporter, vote);
        if reports.votes.len() >= needed {
            let mut election = Election::new(Cause::Reported, self.now);
            election.votes = std::mem::take(&mut reports.votes);
            self.reports = None;
            self.elect(election);
        }
        Ok(())
    }

    /// Drops the reports if fewer than `r(n)` came within their window.
    pub(super) fn expire_reports(&mut self) {
        if self.reports.as_ref().is_some_and(|reports| self.now >= reports.closes) {
            self.reports = None;
        }
    }
}
