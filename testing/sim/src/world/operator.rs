//! An operator who removes and adds machines, as `quorate machine` does, and gives other routine commands.

use quorate_protocol::access::Serial;
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::rpc::registry::{AdminCommand, RegistryRequest, SettingChange};
use quorate_protocol::view::Members;
use quorate_server::core::event::CallId;
use quorate_server::member::Event;

use super::{Due, World};
use crate::message::Endpoint;
use crate::plan::NEXT_VERSION;
use crate::rng::RngExt;
use crate::server;

/// The interval at which the operator repeats `quorate machine add`.
const RETRY_MS: u64 = 2_000;

impl World {
    /// Removes the node of a running machine.
    pub(crate) fn remove_node(&mut self, host: u32) -> bool {
        let nodes = self.hosts[&host].node().into_iter().collect();
        self.removed.insert(host);
        self.command(&AdminCommand::RemoveMachine { server: None, nodes });
        true
    }

    /// Removes a registry member, and adds it again later. Does nothing unless all members are up to date, because a
    /// registry with only two members does not tolerate the loss of a disk.
    pub(crate) fn remove_server(&mut self, server_id: u32) -> bool {
        let Some(state) = self.registry() else { return false };
        let newest =
            self.servers.values().filter_map(|it| Some(it.member()?.record().step())).max();
        let is_current = |disk_id| {
            self.servers
                .values()
                .any(|it| it.disk().disk_id == disk_id && Some(it.on_disk()) == newest)
        };
        if state.registry_members.len() < state.servers.len()
            || !state.registry_members.keys().copied().all(is_current)
        {
            return false;
        }
        let server = Some(server::address(server_id));
        self.command(&AdminCommand::RemoveMachine { server, nodes: Members::default() });
        self.removed_servers += 1;
        let after_ms = self.rng.between(1, 3_000);
        self.after_ms(after_ms, Due::AddServers);
        true
    }

    /// Adds missing servers to the registry, and repeats until all are members and the faults have ended.
    pub(crate) fn add_servers(&mut self) {
        for server_id in 1..=self.plan.server_count {
            let address = server::address(server_id);
            if self.registry().is_some_and(|state| !state.servers.contains(&address)) {
                self.command(&AdminCommand::AddServer { address });
            }
        }
        if !self.healed || !self.may_wipe_server() {
            self.after_ms(RETRY_MS, Due::AddServers);
        }
    }

    /// Asks the coordinator to hand over, sometimes to the node of this host.
    pub(super) fn hand_over(&mut self, host: u32) -> bool {
        let active = self.registry().and_then(|state| state.active.as_ref());
        let Some(node) = active.map(|view| view.coordinator) else { return false };
        let to = self.hosts[&host].node().filter(|_| self.rng.percent(50));
        self.command(&AdminCommand::DrainNode { node, to });
        true
    }

    /// Sends a query, a change of a setting or a wrong request, and ignores the answer.
    pub(super) fn operate(&mut self) -> bool {
        if self.rng.percent(50) {
            return self.send_wrong_request();
        }
        let host = self.random_host();
        let serial = self.plan.certificate_of(host).unwrap_or(Serial([0; 16]));
        let set = |name: &str, value: &str| RegistryRequest::Set {
            change: SettingChange { name: name.to_owned(), value: value.to_owned() },
        };
        let request = self.rng.one_of(&[
            RegistryRequest::Status {},
            RegistryRequest::Status {},
            RegistryRequest::Nodes {},
            set("history_keep", "50ms"),
            set("history_keep", "1s"),
            set("stop_grace", "500ms"),
            set("one_copy", "false"),
            set("heartbeat", "never"),
            RegistryRequest::Admin { command: AdminCommand::Revoke { serial } },
        ]);
        let server_id = self.random_server();
        if self.paused_until(Endpoint::ServerHost(server_id)).is_none() {
            self.server_step(server_id, Event::Call(CallId(0), request));
        }
        true
    }

    /// Restarts a node with another release. If that release is too old for the data, the node stops and is upgraded.
    pub(super) fn swap_release(&mut self, host: u32) -> bool {
        self.host(host).supported_version =
            self.rng.one_of(&[STATE_MACHINE_VERSION, NEXT_VERSION, NEXT_VERSION]);
        self.stop(host)
    }

    /// Gives a command to every server that believes that it leads, and ignores the answers.
    pub(super) fn command(&mut self, command: &AdminCommand) {
        for server_id in 1..=self.plan.server_count {
            let server = &self.servers[&server_id];
            if server.state().is_some()
                && server.paused_until.is_none_or(|at| at <= self.scheduler.now())
            {
                let request = RegistryRequest::Admin { command: command.clone() };
                self.server_step(server_id, Event::Call(CallId(0), request));
            }
        }
    }
}
