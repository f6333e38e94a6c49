//! Checks that every acknowledged or applied entry is on the disks of at least half of the cluster's machines.
//!
//! The checker counts machines rather than members, and tracks them independently of the code under test. A machine
//! belongs to the cluster if it is a founder or has ever been a member, until the operator removes it. A node whose disk
//! was replaced before its first view became active has never made its machine a member.

use std::collections::{BTreeMap, BTreeSet};

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_server::core::state::State;

use super::FirstViolation;
use super::durable::Durable;
use crate::address::host_of;

#[derive(Debug, Default)]
pub(crate) struct Copies {
    pub(super) wrong: FirstViolation,
    /// Whether to check. The setting `one_copy` waives this guarantee.
    pub(crate) is_enabled: bool,
    /// The machines of the cluster.
    pub(crate) machines: BTreeSet<u32>,
    /// The machine of each node that ever ran.
    pub(crate) hosts: BTreeMap<NodeId, u32>,
    /// The newest registry state that a majority of the registry members has stored.
    pub(crate) registry: Option<State>,
}

impl Copies {
    /// Records that a majority of the registry members has this state on disk.
    pub(crate) fn persisted(&mut self, state: &State) {
        let members = state.members();
        let is_first = self.registry.is_none();
        for (node, known) in state.directory.iter() {
            let Some(host) = host_of(&known.address) else { continue };
            let is_replaced = state
                .directory
                .iter()
                .any(|(later, it)| later > node && it.address == known.address);
            let is_member = members.contains(*node) && !is_replaced;
            if known.removed {
                self.machines.remove(&host);
            } else if is_member || (is_first && !known.lost_data) {
                self.machines.insert(host);
            }
        }
        let is_registered =
            |host: &u32| state.directory.values().any(|it| host_of(&it.address) == Some(*host));
        self.machines.retain(is_registered);
        self.registry = Some(state.clone());
    }

    /// Checks that an entry is on enough disks by the time it becomes visible to clients.
    pub(crate) fn shown(&mut self, entry_id: EntryId, durable: &Durable) {
        let holders = self.hosts.iter().filter(|(node, _)| durable.held(**node, entry_id));
        let holders: BTreeSet<u32> = holders.map(|(_, host)| *host).collect();
        let machines = &self.machines;
        self.wrong.unless(!self.is_enabled || holders.len() * 2 >= machines.len(), || {
            format!("{entry_id} is shown, but of the machines {machines:?} only {holders:?} have it on disk")
        });
    }
}
