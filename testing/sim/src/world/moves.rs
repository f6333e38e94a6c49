//! Machines that get another address, with their disks or as a replacement with empty ones.

use quorate_protocol::rpc::registry::AdminCommand;

use super::{Due, World};
use crate::address;

/// The interval at which the operator repeats `quorate machine replace`.
const RETRY_MS: u64 = 200;

impl World {
    /// Restarts the server and the node of a machine under its other name.
    pub(super) fn move_machine(&mut self, host: u32) -> bool {
        if !self.may_change_address(host) {
            return false;
        }
        self.kill(host, false);
        self.kill_server(host, 5);
        self.server(host).change_address();
        let it = self.host(host);
        it.address = address::other(&it.address);
        true
    }

    /// Like [`move_machine`](Self::move_machine), but with empty disks. The operator then replaces the old machine.
    pub(super) fn replace_machine(&mut self, host: u32) -> bool {
        if !self.move_machine(host) {
            return false;
        }
        let Self { hosts, servers, rng, plan, .. } = self;
        hosts.get_mut(&host).expect("hosts are never removed").wipe(rng);
        servers.get_mut(&host).expect("servers are never removed").lose_disk(plan.cluster, rng);
        self.host(host).is_replacing = true;
        self.after_ms(1, Due::ReplaceMachine { host });
        true
    }

    /// Repeats the command until a majority of the registry members has stored its effect.
    pub(super) fn finish_replacement(&mut self, host: u32) {
        let new = self.servers[&host].address().clone();
        let old = address::other(&new);
        let durable = self.checks.copies.registry.as_ref();
        if durable.is_some_and(|state| !state.servers.contains(&old)) {
            self.host(host).is_replacing = false;
            return self.figures.count("machine replaced");
        }
        self.command(&AdminCommand::ReplaceServer { old, new });
        self.after_ms(RETRY_MS, Due::ReplaceMachine { host });
    }

    /// Returns whether the machine has a server and a node, and the registry knows the current address of every process.
    fn may_change_address(&self, host: u32) -> bool {
        let Some(state) = self.registry().filter(|_| self.may_wipe_server()) else { return false };
        // A node that moves before it has ever registered counts twice, until an operator removes its old address.
        let registered = || state.directory.values().filter(|it| !it.is_expected());
        let is_listed = |address: &str| registered().any(|it| it.address == address);
        self.servers.contains_key(&host)
            && !self.hosts[&host].is_replacing
            && self.servers.values().all(|it| state.servers.contains(it.address()))
            && self.hosts.values().all(|it| is_listed(&it.address))
    }
}
