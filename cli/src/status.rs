//! `quorate status`: the state of the cluster, as reported by all processes that answer.
//!
//! The epoch and the coordinator are those of the newest *active* view that the server or any node reports. A proposed
//! view is labelled as one.
//!
//! The list has every node that is known from an answering process, the given addresses, or the members of the view. It
//! is printed in any case; the exit code says whether the cluster serves.

mod health;

use std::time::{Duration, Instant};

use quorate_client::{Client, ClusterStatus, NodeReport};
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::registry::ServerStatus;
use quorate_protocol::rpc::store::{NodeStatus, Role};
use quorate_protocol::view::View;
use serde_json::{Value as Json, json};

use crate::args::{Format, Status};
use crate::discover::Target;
use crate::exit::{Code, Failure};
use crate::output::{print_data, print_message, table};

/// How long to wait before asking a coordinator again that is changing its view.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How often `status --watch` refreshes.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Warn about certificates that expire within this many days.
pub(crate) const WARN_DAYS: u64 = 30;

pub(crate) async fn status(typed: Status) -> Result<Code, Failure> {
    let target = Target::with_login(&typed.connect)?;
    let client = target.client_of(&target.addresses)?;
    let format = typed.output.format();
    loop {
        let snapshot = Snapshot::take(&client, typed.timeout).await;
        let shown = snapshot.print(format).map_err(|failure| match failure.code {
            Code::Unavailable if !snapshot.reached() => failure.hint(target.hint),
            _ => failure,
        });
        match shown {
            shown if !typed.watch => return shown.map(|()| Code::Done),
            Err(failure) if failure.is_stdout_closed() => return Err(failure),
            Err(failure) => print_message(&failure.to_string()),
            Ok(()) => {}
        }
        if format == Format::Text {
            print_data("\n")?;
        }
        tokio::select! {
            () = tokio::time::sleep(WATCH_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(Code::Done),
        }
    }
}

/// The state of the cluster at one moment.
pub(crate) struct Snapshot {
    pub(crate) found: ClusterStatus,
    /// The newest active view that any process reported.
    view: Option<View>,
}

impl Snapshot {
    /// Asks every process, and waits at most `timeout` for each.
    ///
    /// A coordinator that adds or removes a member does not serve for some milliseconds. That is no outage, so ask
    /// again.
    pub(crate) async fn take(client: &Client, timeout: Duration) -> Self {
        let deadline = Instant::now() + timeout;
        loop {
            let snapshot = Self::of(client.status(timeout).await);
            if !snapshot.takes_over() || Instant::now() >= deadline {
                return snapshot;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) fn of(mut found: ClusterStatus) -> Self {
        let view = newest_view(&found);
        if let Ok((_, server)) = &found.server {
            // The registry names all servers, so any other silent address is listed with the nodes.
            found.silent.retain(|at, _| !server.servers.iter().any(|seat| seat.address == *at));
            // A node may still name one that was removed.
            let is_removed = |node| !server.nodes.contains_key(&node) && server.leads;
            found.nodes.retain(|report| !report.node.is_some_and(is_removed));
            let silent = std::mem::take(&mut found.silent).into_iter();
            found.nodes.extend(silent.map(|(address, why)| NodeReport {
                node: None,
                address,
                status: Err(why),
            }));
        }
        for node in view.iter().flat_map(|view| view.members.iter()) {
            if !found.nodes.iter().any(|report| report.node == Some(node)) {
                let status = Err("no answering process knows its address".to_owned());
                let (node, address) = (Some(node), String::new());
                found.nodes.push(NodeReport { node, address, status });
            }
        }
        found.nodes.sort_by_key(|report| (report.node.is_none(), report.node));
        Self { found, view }
    }

    /// Whether any process answered.
    pub(crate) fn reached(&self) -> bool {
        self.found.server.is_ok() || self.found.nodes.iter().any(|node| node.status.is_ok())
    }

    /// Whether the coordinator of the active view answers, and is taking over.
    fn takes_over(&self) -> bool {
        self.view.as_ref().is_some_and(|view| self.role_of(view.coordinator) == Role::TakingOver)
    }

    /// Why the cluster does not serve; `None` if it does.
    pub(crate) fn outage(&self) -> Option<String> {
        let Some(view) = &self.view else { return Some("no view is active".to_owned()) };
        let View { epoch, coordinator, members, .. } = view;
        if self.role_of(*coordinator) != Role::Coordinator {
            return Some(format!(
                "{coordinator}, which coordinates epoch {}, does not answer or does not serve (yet)",
                epoch.0
            ));
        }
        let present = members.iter().filter(|node| self.counts(view, *node)).count();
        let needed = members.write_quorum();
        (present < needed).then(|| format!("it needs {needed} of {members}, and has {present}"))
    }

    /// Whether this member counts for writes: it is registered and undamaged, and the coordinator hears it. If it does
    /// not answer us, the coordinator knows whether it is there.
    fn counts(&self, view: &View, node: NodeId) -> bool {
        let coordinator = self.status_of(view.coordinator);
        !coordinator.is_some_and(|it| it.suspects.contains(&node))
            && self.status_of(node).is_none_or(|it| it.role != Role::Joining && !it.marked)
    }

    /// What the node says of its role; `Joining` if it does not answer.
    fn role_of(&self, node: NodeId) -> Role {
        self.status_of(node).map_or(Role::Joining, |status| status.role)
    }

    fn status_of(&self, node: NodeId) -> Option<&NodeStatus> {
        let mut reports = self.found.nodes.iter().filter(|report| report.node == Some(node));
        reports.find_map(|report| report.status.as_ref().ok())
    }

    fn check_serves(&self) -> Result<(), Failure> {
        if let (Err(why), false) = (&self.found.server, self.reached()) {
            return Err(why.clone().into());
        }
        let Some(why) = self.outage() else { return Ok(()) };
        let failure = Failure::unavailable(format!("the cluster does not serve: {why}"));
        Err(failure.hint("`quorate doctor` says what to do"))
    }

    /// Prints everything. Fails if the cluster does not serve or is degraded, so that the exit code is a health check.
    pub(crate) fn print(&self, format: Format) -> Result<(), Failure> {
        print_data(match format {
            Format::Json => format!("{}\n", self.json()),
            Format::Text => format!("{}\n{}", self.head_text(), self.nodes_text()),
        })?;
        self.check_serves()?;
        let trouble = self.degraded().or_else(|| self.full());
        trouble.map_or(Ok(()), |why| Err(Failure::new(Code::Degraded, why)))
    }

    /// Everything that an operator should know, although the cluster may serve.
    fn warnings(&self) -> Vec<String> {
        let lists = self.list_warnings().map(|it| format!("{}; {}", it.what, it.remedy));
        [self.degraded(), self.full()].into_iter().flatten().chain(lists).collect()
    }

    /// Everything as JSON.
    pub(crate) fn json(&self) -> Json {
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
        all["risk"] = json!(self.one_copy_risk());
        all["warnings"] = json!(self.warnings());
        all["degraded"] = json!(self.degraded());
        all["cluster"] = json!(self.found.cluster.map(|cluster| cluster.to_string()));
        all["server"] = server;
        all["nodes"] = json!(self.nodes_json());
        all
    }

    /// The status of the server, if one answers.
    pub(crate) fn server(&self) -> Option<&ServerStatus> {
        self.found.server.as_ref().ok().map(|(_, server)| server)
    }

    fn head_text(&self) -> String {
        let mut lines = Vec::new();
        lines.extend(self.found.cluster.map(|cluster| format!("cluster {cluster}")));
        lines.push(format!("size    {}", self.tolerance()));
        lines.extend(self.one_copy_risk().map(|risk| format!("risk    {risk}")));
        lines.extend(self.warnings().iter().map(|what| format!("warning {what}")));
        lines.push(match &self.found.server {
            Ok((address, server)) => {
                let others = server.servers.iter().filter(|seat| seat.address != server.address);
                let others = others.map(|seat| match (seat.heard, seat.votes) {
                    (false, _) => format!(", {} (does not answer)", seat.address),
                    (true, false) => format!(", {} (has no vote)", seat.address),
                    (true, true) => format!(", {}", seat.address),
                });
                let leads = if server.servers.len() > 1 && server.leads { " (leads)" } else { "" };
                format!("server  {address}{leads}{}", others.collect::<String>())
            }
            Err(why) => format!("server  {why}"),
        });
        lines.push(match &self.view {
            Some(View { epoch, coordinator, members, .. }) => {
                format!("view    epoch {}, coordinator {coordinator}, members {members}", epoch.0)
            }
            None => "view    none is active".to_owned(),
        });
        if let Some(server) = self.server() {
            lines.extend(server.proposed.as_ref().map(|view| {
                format!("next    epoch {} under {}, not active yet", view.epoch.0, view.coordinator)
            }));
            if !server.reporters.is_empty() {
                let who = names(&server.reporters);
                lines.push(format!("reports {who} cannot hear the coordinator"));
            }
            lines.extend(server.waiting_for.as_ref().map(|what| format!("waiting {what}")));
        }
        lines.join("\n") + "\n"
    }

    fn nodes_text(&self) -> String {
        if self.found.nodes.is_empty() {
            return "no nodes are known\n".to_owned();
        }
        let head =
            ["node", "role", "address", "pid", "position", "applied", "lag", "heard ms", "notes"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        for (node, json) in self.found.nodes.iter().zip(self.nodes_json()) {
            let mut row = vec![node.node.map_or_else(|| "-".to_owned(), |id| id.to_string())];
            let cells = ["role", "address", "pid", "position", "applied", "lag", "last_heard_ms"];
            row.extend(cells.map(|name| match &json[name] {
                Json::Null => "-".to_owned(),
                Json::String(text) => text.clone(),
                number => number.to_string(),
            }));
            row.push(notes(node.status.as_ref().ok()).join("; "));
            rows.push(row);
        }
        table(&rows)
    }

    fn nodes_json(&self) -> Vec<Json> {
        let coordinator = self.view.as_ref().map(|view| view.coordinator);
        let leader =
            self.found.nodes.iter().find(|node| node.node == coordinator && node.node.is_some());
        let log_end = leader.and_then(|node| Some(node.status.as_ref().ok()?.position.index.0));
        let last_heard_ms = |id: Option<NodeId>| {
            let heard = &self.server()?.heard_ms_ago;
            heard.iter().find(|(heard, _)| Some(*heard) == id).map(|(_, ms)| *ms)
        };
        let nodes = self.found.nodes.iter().map(|node| {
            let known = node.status.as_ref().ok();
            json!({
                "id": node.node.map(|id| id.0),
                "role": self.role(node.node, known),
                "address": Some(&node.address).filter(|address| !address.is_empty()),
                "pid": known.map(|status| status.pid),
                "reachable": known.is_some(),
                "why": node.status.as_ref().err(),
                "position": known.map(|status| status.position.to_string()),
                "applied": known.map(|status| status.applied.to_string()),
                "lag": log_end.zip(known).map(|(end, s)| end.saturating_sub(s.applied.index.0)),
                "last_heard_ms": last_heard_ms(node.node),
                "marked": known.map(|status| status.marked),
                "suspects": known.map(|status| numbers(status.suspects.iter().copied())),
                "log_bytes": known.map(|status| status.log_bytes),
                "revision": known.map(|status| status.revision.0),
                "keys": known.map(|status| status.keys),
                "state_bytes": known.map(|status| status.state_bytes),
                "needs_copy": known.map(|status| status.needs_copy),
                "certificate_days": known.and_then(certificate_days),
            })
        });
        nodes.collect()
    }

    /// The role of a node in the view shown. The view overrides what the node reports: a deposed coordinator may not
    /// know yet that it is one.
    fn role(&self, id: Option<NodeId>, status: Option<&NodeStatus>) -> &'static str {
        let says = |role| status.is_some_and(|status| status.role == role);
        match id.zip(self.view.as_ref()) {
            // It may be a member that was restarted, and has not registered yet.
            _ if says(Role::Joining) => "joining",
            Some((id, view)) if view.coordinator == id => "coordinator",
            _ if says(Role::TakingOver) => "taking over",
            Some((id, view)) if view.members.contains(id) => "member",
            // An address from the command line, such as that of a machine that was replaced.
            _ if id.is_none() && status.is_none() => "unknown",
            _ => "learner",
        }
    }
}

/// Days until the node's certificate expires.
pub(crate) fn certificate_days(status: &NodeStatus) -> Option<u64> {
    Some(status.certificate_valid_s? / (24 * 3_600))
}

/// What an operator should know about a node.
fn notes(status: Option<&NodeStatus>) -> Vec<String> {
    let Some(status) = status else { return vec!["does not answer".to_owned()] };
    let mut notes = Vec::new();
    if let Some(days) = certificate_days(status).filter(|days| *days < WARN_DAYS) {
        notes.push(format!("certificate expires in {days} days: `quorate certs renew`"));
    }
    if status.marked {
        notes.push("marked: lost acknowledged data".to_owned());
    }
    if status.needs_copy && status.node.is_some() {
        notes.push("its state is being copied".to_owned());
    }
    if !status.suspects.is_empty() {
        notes.push(format!("suspects {}", names(&status.suspects)));
    }
    notes
}

/// The newest active view that any process reports. Nodes may still report views of a history that the server has
/// abandoned: ignore those.
fn newest_view(found: &ClusterStatus) -> Option<View> {
    let server = found.server.as_ref().ok().map(|(_, server)| server);
    let by_server = server.and_then(|server| server.active.clone());
    let by_nodes = found.nodes.iter().filter_map(|node| node.status.as_ref().ok()?.view.clone());
    let all = by_server.into_iter().chain(by_nodes);
    let standing = all.filter(|view| server.is_none_or(|server| view.history >= server.history));
    standing.max_by_key(|view| (view.history, view.epoch))
}

fn view_json(view: &View) -> Json {
    json!({
        "epoch": view.epoch.0,
        "coordinator": view.coordinator.0,
        "members": numbers(view.members.iter()),
    })
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

fn numbers(nodes: impl Iterator<Item = NodeId>) -> Vec<u32> {
    nodes.map(|node| node.0).collect()
}

#[cfg(test)]
mod tests;
