//! Calls that change no view: `report_live`, settings, coordinator_info, status.

use quorate_protocol::copies::Copies;
use quorate_protocol::ids::Epoch;
use quorate_protocol::rpc::registry::{
    CoordinatorInfo, Live, LiveReply, RegistryError, ServerStatus, SettingChange,
};
use quorate_protocol::settings::Settings;

use super::Core;

impl Core {
    /// Handles the active coordinator's report of the live nodes and their floors. A deposed coordinator also gets a
    /// response, and learns from the newest epoch in it that it was replaced.
    pub(super) fn report_live(&mut self, live: Live) -> Result<LiveReply, RegistryError> {
        let Live { claim, positions, shard, worked_at } = live;
        self.check_epoch(claim.epoch)?;
        if self.state.directory.contains_key(&claim.coordinator) {
            self.last_contact.insert(claim.coordinator, self.now);
        }
        if self.state.is_incumbent(claim) {
            if shard.is_some() && shard != self.state.settings.shard {
                let settings = &mut self.change().settings;
                settings.shard = shard;
                settings.version += 1;
            }
            self.note_working(worked_at);
            let members = self.state.members();
            for (node, floor) in positions {
                let Some(known) = self.state.directory.get_mut(&node) else { continue };
                self.last_contact.insert(node, self.now);
                // Ignore the acknowledgements of a member that lost data. They count again once the node has left the
                // view and is catching up as a learner.
                let ignored = known.lost_data && members.contains(node);
                // No node can hold entries of a later epoch.
                if !ignored && floor > known.floor && floor.epoch <= claim.epoch {
                    known.floor = floor;
                    // The floors are written later, and the response does not wait for that. If the write is lost, the
                    // older floors are still correct.
                    self.has_unsaved = true;
                }
            }
        }
        Ok(LiveReply {
            settings: self.state.settings.clone(),
            nodes: self.state.directory.clone(),
            newest: self.state.newest,
        })
    }

    /// An operator changes a setting.
    pub(super) fn set(&mut self, change: &SettingChange) -> Result<Settings, RegistryError> {
        if self.state.settings.is_copy() {
            let why = "settings can be changed only on the first shard; send this request to one of \
                its machines";
            return Err(RegistryError::BadSetting { why: why.to_owned() });
        }
        self.change_settings(|it| it.set(&change.name, &change.value))?;
        Ok(self.state.settings.clone())
    }

    pub(super) fn change_settings(
        &mut self,
        change: impl FnOnce(&mut Settings) -> Result<(), String>,
    ) -> Result<(), RegistryError> {
        let mut settings = self.state.settings.clone();
        change(&mut settings).map_err(|why| RegistryError::BadSetting { why })?;
        let copies = Copies::new(&self.state.directory, &settings);
        let mut views =
            self.state.active.iter().chain(self.state.proposed.iter().map(|it| &it.view));
        if let Some(view) = views.find(|view| !copies.allows(&view.members))
            && self.state.settings.one_copy
        {
            let members = &view.members;
            let needed = copies.needed(&view.members);
            let why = format!(
                "without one_copy, a write must be stored on {needed} machines, but the members \
                 are {members}; start the other machines first, or remove them with `quorate \
                 machine remove`"
            );
            return Err(RegistryError::BadSetting { why });
        }
        if settings != self.state.settings {
            self.change().settings = settings;
        }
        Ok(())
    }

    /// Returns where clients find the coordinator. Clients stay with the incumbent during a membership change, so such
    /// a change does not count as an election.
    pub(super) fn coordinator_info(&self) -> CoordinatorInfo {
        let active = self.state.active.as_ref();
        let proposed = self.state.proposed.as_ref().map(|it| it.view.coordinator);
        let coordinator = active.and_then(|view| {
            let address = self.state.directory.get(&view.coordinator)?.address.clone();
            Some((view.coordinator, address))
        });
        let replaced = proposed.is_some() && proposed != active.map(|view| view.coordinator);
        CoordinatorInfo {
            coordinator,
            epoch: active.map_or(Epoch(0), |view| view.epoch),
            electing: active.is_none() || self.election.is_some() || replaced,
            nodes: self.addresses(self.state.directory.keys().copied()),
        }
    }

    /// The state of the cluster, as the server knows it.
    pub(super) fn status(&self) -> ServerStatus {
        let now = self.now;
        let votes = self.reports.as_ref().map(|reports| &reports.votes);
        let votes = votes.or(self.election.as_ref().map(|election| &election.votes));
        let heard_ms_ago =
            self.state.directory.keys().filter_map(|node| {
                self.last_contact.get(node).map(|last| (*node, now.since(*last).0))
            });
        let copies = self.state.copies();
        let members = self.state.members();
        ServerStatus {
            cluster: self.state.cluster,
            active: self.state.active.clone(),
            proposed: self.state.proposed.as_ref().map(|it| it.view.clone()),
            reporters: votes.map(|votes| votes.keys().copied().collect()).unwrap_or_default(),
            nodes: self.state.directory.clone(),
            heard_ms_ago: heard_ms_ago.collect(),
            waiting_for: self.waiting_for(),
            leads: true,
            events: self.state.journal.events.clone(),
            size: copies.size(&members) as u32,
            copies: copies.needed(&members) as u32,
            // The `member` module fills in the remaining fields.
            ..ServerStatus::default()
        }
    }
}
