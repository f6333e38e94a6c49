//! The health of a cluster as JSON, for `quorate status --json` and the dashboard.

use std::collections::BTreeMap;

use quorate_protocol::finding::Finding;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::view::View;
use serde::Serialize;
use serde_json::Value as Json;

use super::{Health, Observer, ShardsHealth};
use crate::json::to_json;

#[derive(Serialize)]
struct HealthJson<'a> {
    #[serde(flatten)]
    view: ViewJson,
    serves: bool,
    serves_is_unknown: bool,
    may_lose: usize,
    machines: Option<u32>,
    copies: Option<u32>,
    access_control: Option<bool>,
    risk: Option<String>,
    findings: Vec<Finding>,
    cluster: Option<String>,
    server: ServerJson<'a>,
    nodes: Vec<Json>,
    observers: Vec<Json>,
    only_observers: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursors: Option<CursorsJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mqtt: Option<MqttJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    archive: Option<ArchiveJson<'a>>,
}

#[derive(Serialize)]
struct ArchiveJson<'a> {
    address: &'a str,
    lag_ms: Option<u64>,
}

/// The default value means that there is no view.
#[derive(Default, Serialize)]
struct ViewJson {
    epoch: Option<u64>,
    coordinator: Option<u32>,
    members: Vec<u32>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum ServerJson<'a> {
    Reachable {
        reachable: bool,
        address: &'a str,
        proposed: Option<ViewJson>,
        reporters: Vec<u32>,
        waiting_for: Option<&'a str>,
        leads: bool,
        all: Vec<RegistryMemberJson<'a>>,
    },
    Unreachable {
        reachable: bool,
        why: String,
    },
}

#[derive(Serialize)]
struct RegistryMemberJson<'a> {
    address: &'a str,
    heard: bool,
    votes: bool,
}

#[derive(Serialize)]
struct CursorsJson {
    all: u32,
    far_behind: u32,
    lost: u32,
    history_bytes_max: u64,
}

#[derive(Serialize)]
struct MqttJson {
    addresses: Vec<String>,
    online: u64,
    sessions: u64,
    log_messages: u64,
    log_bytes: u64,
    log_bytes_max: u64,
    cut: u64,
}

#[derive(Serialize)]
struct NodeJson<'a> {
    id: Option<u32>,
    role: &'static str,
    address: Option<&'a String>,
    version: Option<&'a String>,
    pid: Option<u32>,
    reachable: bool,
    reach: Option<&'static str>,
    why: Option<String>,
    position: Option<String>,
    applied: Option<String>,
    lag: Option<u64>,
    last_heard_ms: Option<u64>,
    marked: Option<bool>,
    suspects: Option<Vec<u32>>,
    log_bytes: Option<u64>,
    revision: Option<u64>,
    keys: Option<u64>,
    state_bytes: Option<u64>,
    memory: Option<BTreeMap<&'static str, u64>>,
    state_machine_version: Option<u32>,
    supported_version: Option<u32>,
    certificate: Option<String>,
    needs_snapshot: Option<bool>,
    certificate_days: Option<u64>,
}

impl Health {
    /// Returns the complete health report as JSON.
    pub fn json(&self, shards: Option<&ShardsHealth>) -> Json {
        let server = match &self.found.server {
            Ok((address, server)) => ServerJson::Reachable {
                reachable: true,
                address,
                proposed: server.proposed.as_ref().map(view_json),
                reporters: numbers(server.reporters.iter().copied()),
                waiting_for: server.waiting_for.as_deref(),
                leads: server.leads,
                all: server
                    .servers
                    .iter()
                    .map(|member| RegistryMemberJson {
                        address: &member.address,
                        heard: member.heard,
                        votes: member.votes,
                    })
                    .collect(),
            },
            Err(why) => ServerJson::Unreachable { reachable: false, why: why.to_string() },
        };
        let with_cursors = self.newest_state().filter(|state| state.cursors.all > 0);
        let mut all = to_json(HealthJson {
            view: self.view.as_ref().map(view_json).unwrap_or_default(),
            serves: self.outage().is_none(),
            serves_is_unknown: self.is_unknown(),
            may_lose: self.may_lose(),
            machines: self.server().map(|server| server.size),
            copies: self.server().map(|server| server.copies),
            access_control: self.newest_state().map(|state| state.access_is_on),
            risk: self.one_copy_risk(),
            findings: self.findings(shards),
            cluster: self.found.cluster.map(|cluster| cluster.to_string()),
            server,
            nodes: self.nodes_json(),
            observers: self.observers.iter().map(Observer::json).collect(),
            only_observers: self.is_of_observers(),
            cursors: with_cursors.map(|state| CursorsJson {
                all: state.cursors.all,
                far_behind: state.cursors.far_behind,
                lost: state.cursors.lost,
                history_bytes_max: state.history_bytes_max,
            }),
            mqtt: self.devices().map(|it| MqttJson {
                addresses: self.mqtt_addresses(),
                online: it.online,
                sessions: it.sessions,
                log_messages: it.log_messages,
                log_bytes: it.log_bytes,
                log_bytes_max: it.log_bytes_max,
                cut: it.cut,
            }),
            archive: self
                .archive()
                .map(|it| ArchiveJson { address: &it.address, lag_ms: it.lag.map(|lag| lag.0) }),
        });
        if let Some(shards) = shards {
            shards.put(&mut all);
        }
        all
    }

    /// Returns one JSON object for each entry of `found.nodes`.
    pub fn nodes_json(&self) -> Vec<Json> {
        let coordinator = self.view.as_ref().map(|view| view.coordinator);
        let coordinator =
            coordinator.and_then(|id| self.found.nodes.iter().find(|node| node.node == Some(id)));
        let log_end =
            coordinator.and_then(|node| Some(node.status.as_ref().ok()?.position.index.0));
        let last_heard_ms = |id: Option<NodeId>| {
            let heard = &self.server()?.heard_ms_ago;
            heard.iter().find(|(node, _)| Some(*node) == id).map(|(_, ms)| *ms)
        };
        let nodes = self.found.nodes.iter().map(|node| {
            let known = node.status.as_ref().ok();
            NodeJson {
                id: node.node.map(|id| id.0),
                role: self.role(node.node, known),
                address: Some(&node.address).filter(|address| !address.is_empty()),
                version: known.map(|status| &status.version).filter(|it| !it.is_empty()),
                pid: known.map(|status| status.pid),
                reachable: known.is_some(),
                reach: node.node.map(|id| self.reach(id).name()),
                why: node.status.as_ref().err().map(ToString::to_string),
                position: known.map(|status| status.position.to_string()),
                applied: known.map(|status| status.applied.to_string()),
                lag: log_end.zip(known).map(|(end, s)| end.saturating_sub(s.applied.index.0)),
                last_heard_ms: last_heard_ms(node.node),
                marked: known.map(|status| status.lost_data),
                suspects: known.map(|status| numbers(status.suspects.iter().copied())),
                log_bytes: known.map(|status| status.log_bytes),
                revision: known.map(|status| status.revision.0),
                keys: known.map(|status| status.keys),
                state_bytes: known.map(|status| status.state_bytes),
                memory: known.map(|status| BTreeMap::from(status.memory.parts())),
                state_machine_version: known.map(|status| status.state_machine_version),
                supported_version: known.map(|status| status.supported_version),
                certificate: known.and_then(|status| Some(status.certificate?.to_string())),
                needs_snapshot: known.map(|status| status.needs_snapshot),
                certificate_days: known.and_then(NodeStatus::certificate_days),
            }
        });
        nodes.map(to_json).collect()
    }

    /// Returns the role of a node in the displayed view. The view overrides the node's own report, because a deposed
    /// coordinator may not know yet that it was deposed.
    fn role(&self, id: Option<NodeId>, status: Option<&NodeStatus>) -> &'static str {
        let says = |role| status.is_some_and(|status| status.role == role);
        match id.zip(self.view.as_ref()) {
            _ if id.is_some_and(NodeId::is_observer) => "observer",
            // The node may be a restarted member that has not registered yet.
            _ if says(Role::Joining) => "joining",
            Some((id, view)) if view.coordinator == id => "coordinator",
            _ if says(Role::TakingOver) => "taking over",
            Some((id, view)) if view.members.contains(id) => "member",
            // The address came only from the command line. For example, it may belong to a machine that was replaced.
            _ if id.is_none() && status.is_none() => "unknown",
            _ if id.is_some_and(|id| self.is_out_of_reach(id)) => "unknown",
            _ if status.is_none() => "down",
            _ => "learner",
        }
    }
}

fn view_json(view: &View) -> ViewJson {
    ViewJson {
        epoch: Some(view.epoch.0),
        coordinator: Some(view.coordinator.0),
        members: numbers(view.members.iter()),
    }
}

fn numbers(nodes: impl Iterator<Item = NodeId>) -> Vec<u32> {
    nodes.map(|node| node.0).collect()
}
