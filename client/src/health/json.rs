//! The health of a cluster as JSON, for `quorate status --json` and the dashboard.

use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{NodeStatus, Role};
use quorate_protocol::view::View;
use serde_json::{Value as Json, json};

use super::{Health, Observer};

impl Health {
    /// Everything as JSON.
    pub fn json(&self) -> Json {
        let mut all = match &self.view {
            Some(view) => view_json(view),
            None => json!({ "epoch": null, "coordinator": null, "members": [] }),
        };
        let server = match &self.found.server {
            Ok((address, server)) => json!({
                "address": address,
                "reachable": true,
                "proposed": server.proposed.as_ref().map(view_json),
                "reporters": numbers(server.reporters.iter().copied()),
                "waiting_for": server.waiting_for,
                "leads": server.leads,
                "all": server.servers.iter().map(|seat| {
                    json!({ "address": seat.address, "heard": seat.heard, "votes": seat.votes })
                }).collect::<Vec<_>>(),
            }),
            Err(why) => json!({ "reachable": false, "why": why.to_string() }),
        };
        all["serves"] = json!(self.outage().is_none());
        all["may_lose"] = json!(self.may_lose());
        all["machines"] = json!(self.server().map(|server| server.size));
        all["copies"] = json!(self.server().map(|server| server.copies));
        all["full"] = json!(self.full().is_some());
        all["access_control"] = json!(self.newest_state().map(|state| state.access_is_on));
        all["risk"] = json!(self.one_copy_risk());
        all["warnings"] = json!(self.warnings());
        all["degraded"] = json!(self.degraded());
        all["cluster"] = json!(self.found.cluster.map(|cluster| cluster.to_string()));
        all["server"] = server;
        all["nodes"] = json!(self.nodes_json());
        all["observers"] = self.observers.iter().map(Observer::json).collect();
        all["only_observers"] = json!(self.is_of_observers());
        if let Some(state) = self.newest_state().filter(|state| state.cursors.all > 0) {
            all["cursors"] = json!({
                "all": state.cursors.all,
                "far_behind": state.cursors.far_behind,
                "lost": state.cursors.lost,
                "history_bytes_max": state.history_bytes_max,
            });
        }
        if let Some(it) = self.devices() {
            all["mqtt"] = json!({
                "addresses": self.mqtt_addresses(),
                "online": it.online,
                "sessions": it.sessions,
                "log_messages": it.log_messages,
                "log_bytes": it.log_bytes,
                "log_bytes_max": it.log_bytes_max,
                "cut": it.cut,
            });
        }
        all
    }

    /// One object for each of `found.nodes`.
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
            json!({
                "id": node.node.map(|id| id.0),
                "role": self.role(node.node, known),
                "address": Some(&node.address).filter(|address| !address.is_empty()),
                "version": known.map(|status| &status.version).filter(|it| !it.is_empty()),
                "pid": known.map(|status| status.pid),
                "reachable": known.is_some(),
                "why": node.status.as_ref().err(),
                "position": known.map(|status| status.position.to_string()),
                "applied": known.map(|status| status.applied.to_string()),
                "lag": log_end.zip(known).map(|(end, s)| end.saturating_sub(s.applied.index.0)),
                "last_heard_ms": last_heard_ms(node.node),
                "marked": known.map(|status| status.lost_data),
                "suspects": known.map(|status| numbers(status.suspects.iter().copied())),
                "log_bytes": known.map(|status| status.log_bytes),
                "revision": known.map(|status| status.revision.0),
                "keys": known.map(|status| status.keys),
                "state_bytes": known.map(|status| status.state_bytes),
                "memory": known.map(|status| Json::from_iter(status.memory.parts())),
                "rules": known.map(|status| status.rules),
                "rules_known": known.map(|status| status.rules_known),
                "certificate": known.and_then(|status| Some(status.certificate?.to_string())),
                "needs_copy": known.map(|status| status.needs_copy),
                "certificate_days": known.and_then(NodeStatus::certificate_days),
            })
        });
        nodes.collect()
    }

    /// The role of a node in the view shown. The view overrides what the node reports: a deposed coordinator may not
    /// know yet that it was deposed.
    fn role(&self, id: Option<NodeId>, status: Option<&NodeStatus>) -> &'static str {
        let says = |role| status.is_some_and(|status| status.role == role);
        match id.zip(self.view.as_ref()) {
            _ if id.is_some_and(NodeId::is_observer) => "observer",
            // It may be a member that was restarted, and has not registered yet.
            _ if says(Role::Joining) => "joining",
            Some((id, view)) if view.coordinator == id => "coordinator",
            _ if says(Role::TakingOver) => "taking over",
            Some((id, view)) if view.members.contains(id) => "member",
            // An address from the command line, such as that of a machine that was replaced.
            _ if id.is_none() && status.is_none() => "unknown",
            _ if status.is_none() => "down",
            _ => "learner",
        }
    }
}

fn view_json(view: &View) -> Json {
    json!({
        "epoch": view.epoch.0,
        "coordinator": view.coordinator.0,
        "members": numbers(view.members.iter()),
    })
}

fn numbers(nodes: impl Iterator<Item = NodeId>) -> Vec<u32> {
    nodes.map(|node| node.0).collect()
}
