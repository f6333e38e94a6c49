//! An operator who removes and adds machines, rebuilds the registry after the disks of all servers are lost, and abandons
//! the data of a lost majority. Takes the same steps as `quorate machine`, `rebuild` and `abandon-data`.

use std::collections::BTreeMap;

use quorate_protocol::access::Serial;
use quorate_protocol::command::STATE_MACHINE_VERSION;
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::{AdminCommand, RegistryRequest, SettingChange};
use quorate_protocol::view::{Members, Registration};
use quorate_server::core::event::CallId;
use quorate_server::core::state::State;
use quorate_server::member::Event;
use quorate_server::rebuild;

use super::{Due, World};
use crate::message::Endpoint;
use crate::plan::NEXT_VERSION;
use crate::rng::RngExt;
use crate::server::{self, Server, Written};

/// The interval between two status requests to nodes.
const ASK_MS: u64 = 20;
/// The time allowed for the servers to start from the rebuilt state, after which the operator starts over.
const RETRY_MS: u64 = 2_000;

/// The progress of a rebuild.
#[derive(Debug, Default)]
pub(crate) struct Rebuilding {
    /// Whether this is the second round of status requests. A rebuild queries every node twice: see
    /// `quorate_server::rebuild`.
    is_second_round: bool,
    /// The processes that were running when the registry was lost. All of them must restart. This includes a node
    /// without an id, because a lost server might already have sent it an id.
    old_lives: BTreeMap<u32, u64>,
    /// The answers of this round.
    statuses: BTreeMap<u32, NodeStatus>,
}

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

    /// The first part of [`Fault::AbandonData`](crate::fault::Fault::AbandonData): isolates the node that will survive,
    /// so that it lags.
    pub(super) fn isolate_survivor(&mut self, host: u32) -> bool {
        if self.hosts.len() < 3 || self.abandoning.is_some() {
            return false;
        }
        self.isolate(Endpoint::Host(host));
        let after_ms = self.rng.between(1, 400);
        self.after_ms(after_ms, Due::LoseMajority { survivor: host });
        true
    }

    /// Gives all nodes except `survivor` empty disks. Does nothing if the cluster could continue afterwards, because
    /// the operator must abandon data only when there is no other way to recover.
    pub(super) fn lose_majority(&mut self, survivor: u32) {
        let Some(state) = self.registry().filter(|_| self.is_settled()) else { return };
        let is_member = self.hosts[&survivor].node().is_some_and(|it| state.members().contains(it));
        let could_continue = is_member && state.members().len() < 3;
        // Without a usable checkpoint, there would be no survivor, and the operator would have to give up all data.
        let had_bad_checkpoint = self.hosts[&survivor].had_bad_checkpoint;
        if self.healed || could_continue || had_bad_checkpoint || self.needs_floors() {
            return;
        }
        self.abandoning = Some(state.incarnation);
        self.lose_nodes_except(Some(survivor));
        // Usually reconnect the survivor. If it stays isolated, the empty nodes must wait for it.
        if self.rng.percent(80) {
            self.net.heal();
        }
        let after_ms = self.rng.between(1, 1_000);
        self.after_ms(after_ms, Due::Abandon);
    }

    /// Returns whether a disk was rolled back, and only the registry's floors can still reveal that.
    fn needs_floors(&self) -> bool {
        self.hosts.values().any(|host| host.is_rolled_back)
    }

    pub(super) fn lose_nodes_except(&mut self, survivor: Option<u32>) {
        self.damaged = Some(self.frontier());
        self.damages += 1;
        self.checks.data_lost();
        let now = self.scheduler.now();
        self.checks.trace.log(|| format!("{now} the nodes lose their disks, except {survivor:?}"));
        for host in (1..=self.hosts.len() as u32).filter(|host| Some(*host) != survivor) {
            self.kill(host, true);
            let Self { hosts, rng, .. } = self;
            hosts.get_mut(&host).expect("hosts are never removed").wipe(rng);
        }
    }

    /// Repeats the `AbandonData` command until a majority of the registry members has the new incarnation.
    pub(super) fn abandon(&mut self) {
        let Some(incarnation) = self.abandoning else { return };
        if self.checks.copies.registry.as_ref().is_some_and(|it| it.incarnation > incarnation) {
            if self.gives_up_survivor() {
                return self.abandon();
            }
            self.abandoning = None;
            // A survivor that was copying a state has dropped its own from memory. A restart loads it again.
            let lacks_state = |host: &u32| {
                let process = self.hosts[host].process.as_ref();
                process.is_some_and(|it| it.driver.store().is_none())
            };
            for host in Vec::from_iter(self.hosts.keys().copied().filter(lacks_state)) {
                self.kill(host, false);
            }
            return self.figures.count("data abandoned");
        }
        self.checks.spec.may_abandon(incarnation);
        self.command(&AdminCommand::AbandonData { incarnation });
        self.after_ms(10 * ASK_MS, Due::Abandon);
    }

    /// Sometimes decides to abandon the data again, while the registry waits for a survivor. The cluster then starts empty.
    fn gives_up_survivor(&mut self) -> bool {
        let awaits_data = |state: &&State| {
            state.proposed.is_none()
                && state.directory.values().any(|it| it.floor == Registration::SOME_DATA)
        };
        let waiting = self.registry().filter(awaits_data).map(|state| state.incarnation);
        if waiting.is_none() || !self.rng.percent(30) || self.needs_survivor {
            return false;
        }
        self.abandoning = waiting;
        self.checks.data_lost();
        self.figures.count("survivor given up");
        true
    }

    /// Gives every server an empty disk. The coordinator does not notice.
    pub(crate) fn lose_registry(&mut self) -> bool {
        let is_busy = self.rebuilding.is_some() || self.abandoning.is_some();
        if is_busy || self.needs_floors() || self.registry().is_none_or(|it| it.active.is_none()) {
            return false;
        }
        for server_id in 1..=self.plan.server_count {
            self.kill_server(server_id, 5);
            let Self { servers, rng, .. } = self;
            servers.get_mut(&server_id).expect("servers are never removed").lose_disk(rng);
        }
        self.written = Written::default();
        self.checks.registry_lost();
        let old_lives = self.hosts.iter().map(|(host, it)| (*host, it.life)).collect();
        self.rebuilding = Some(Rebuilding { old_lives, ..Rebuilding::default() });
        self.after_ms(ASK_MS, Due::Rebuild);
        true
    }

    /// Runs one step of a rebuild by querying one more node. A node that has been running since before the loss is
    /// restarted instead.
    pub(crate) fn rebuild(&mut self) {
        let Some(mut rebuilding) = self.rebuilding.take() else { return };
        if self.servers.values().any(Server::has_state) {
            return;
        }
        let hosts = self.hosts.keys().copied();
        let open: Vec<u32> = hosts.filter(|host| !rebuilding.statuses.contains_key(host)).collect();
        let mut again_ms = ASK_MS;
        if open.is_empty() && rebuilding.is_second_round {
            self.send_rebuild(&rebuilding.statuses);
            again_ms = RETRY_MS;
        } else if open.is_empty() {
            rebuilding.is_second_round = true;
            rebuilding.statuses.clear();
        } else {
            let host = self.rng.one_of(&open);
            let it = self.host(host);
            let awake = it.process.as_ref().filter(|_| it.paused_until.is_none());
            if let Some(status) = awake.map(|process| process.driver.status()) {
                let is_old = rebuilding.old_lives.get(&host) == Some(&self.hosts[&host].life);
                if is_old {
                    self.kill(host, false);
                } else if status.cluster.is_none() || rebuild::has_restarted(&status) {
                    rebuilding.statuses.insert(host, status);
                }
            }
        }
        self.rebuilding = Some(rebuilding);
        self.after_ms(again_ms, Due::Rebuild);
    }

    fn send_rebuild(&mut self, statuses: &BTreeMap<u32, NodeStatus>) {
        let address = |host| self.hosts[host].address.clone();
        let statuses =
            Vec::from_iter(statuses.iter().map(|(host, it)| (address(host), it.clone())));
        for server_id in 1..=self.plan.server_count {
            let command = rebuild::command(self.plan.cluster, &statuses);
            let request = RegistryRequest::Admin { command };
            // No answer is needed: `rebuild` checks whether the servers have a state.
            self.server_step(server_id, Event::Call(CallId(0), request));
        }
    }
}
