//! `quorate status`: the state of the cluster, as reported by all processes that answer.
//!
//! The command prints a summary and one line for each machine, and `-v` adds protocol details. The exit code indicates
//! whether the cluster is available.

use std::time::Duration;

use quorate_admin::health::{CHECK_NETWORK, Health, ShardsHealth};
use quorate_admin::{NoServer, Usage};
use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::UserCost;
use quorate_protocol::rpc::kv::DeviceCounts;
use quorate_protocol::units::counted;
use quorate_protocol::view::View;
use serde_json::Value as Json;

use super::machine_table::{self, Row};
use super::{observers, shard_table, upgrade};
use crate::args::Status;
use quorate_cli_common::args::Format;
use quorate_cli_common::connect::ClusterTarget;
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{print_data, print_message, size, table};

/// The refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The remedy for an outage while machines are down.
const RESTART: &str =
    "start the machines that are down; if they are permanently lost, run `quorate doctor`";

pub(crate) async fn status(args: Status) -> Result<Code, Failure> {
    let target = ClusterTarget::with_login(&args.connect)?;
    let format = args.output.format();
    let client = target.client_of(&target.addresses)?;
    loop {
        match show(&client, &target, &args).await {
            Ok(()) if !args.watch => return Ok(Code::Done),
            Err(failure) if !args.watch || matches!(failure, Failure::StdoutClosed) => {
                return Err(failure);
            }
            Ok(()) => {}
            Err(failure) => print_message(&failure.to_string()),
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

/// Prints the status of a cluster. Returns an error unless the cluster is healthy.
async fn show(client: &Router, target: &ClusterTarget, args: &Status) -> Result<(), Failure> {
    let format = args.output.format();
    let health = Health::diagnose(client, args.timeout).await;
    let usage = Usage::take(client, &health, args.timeout).await;
    let shards = ShardsHealth::take(client, &health, args.timeout).await;
    print(&health, shards.as_ref(), &usage, format)?;
    if args.verbose && format == Format::Text && health.reached() {
        let cluster = cluster_details(&health);
        let state = state_details(&health, &usage.costliest);
        print_data(format!("\n{cluster}{state}\n{}", node_details(&health)))?;
    }
    judge(&health, shards.as_ref()).map_err(|failure| match health.reached() {
        true => failure,
        false => failure.hint_if(Code::Unavailable, target.hint),
    })
}

/// Prints the summary as text, or everything as JSON.
pub(crate) fn print(
    health: &Health,
    shards: Option<&ShardsHealth>,
    usage: &Usage,
    format: Format,
) -> Result<(), Failure> {
    print_data(match format {
        Format::Json => format!("{}\n", usage.status_json(health, shards)),
        // Print nothing if no process responded, because the error message already says so.
        Format::Text if !health.reached() => String::new(),
        Format::Text if health.is_of_observers() => {
            observer_summary(health) + &observers::text(health)
        }
        Format::Text => {
            let machines = machine_table::rows(health);
            let summary = summary(health, &machines);
            let table = machine_table::text(&machines);
            let of_shards = shards.into_iter().flat_map(shard_table::summary);
            let summary: String =
                [summary].into_iter().chain(of_shards.map(|it| it + "\n")).collect();
            let shards = shards.map(shard_table::text).unwrap_or_default();
            let quotas = super::quotas::summary(usage);
            let gap = if quotas.is_empty() { "" } else { "\n" };
            format!("{summary}\n{table}{}{shards}{gap}{quotas}", observers::text(health))
        }
    })
}

/// Fails if the cluster is unavailable or degraded, so that the exit code works as a health check. A problem in another
/// shard counts as degraded. The cluster also counts as degraded if this client cannot reach the coordinator, or cannot
/// confirm that another machine can be stopped.
pub(crate) fn judge(health: &Health, shards: Option<&ShardsHealth>) -> Result<(), Failure> {
    check_serves(health)?;
    let of_shards = || Some(shards?.warnings().into_iter().next()?.what);
    match health
        .degraded()
        .or_else(|| health.full())
        .or_else(|| health.unconfirmed())
        .or_else(|| health.alone_in_list().map(|warning| warning.what))
        .or_else(of_shards)
    {
        Some(why) => Err(Failure::new(Code::Degraded, why)),
        None => Ok(()),
    }
}

fn check_serves(health: &Health) -> Result<(), Failure> {
    if !health.reached()
        && let Err(why) = &health.found.server
    {
        return Err(why.clone().into());
    }
    let Some(why) = health.outage() else { return Ok(()) };
    if health.is_unknown() {
        return Err(Failure::unavailable(why).hint(CHECK_NETWORK));
    }
    let failure = Failure::unavailable(match health.is_of_observers() {
        true => format!("the observer is not following its cluster: {why}"),
        false => format!("the cluster is unavailable: {why}"),
    });
    Err(failure.hint("run `quorate doctor` for a diagnosis and suggested fixes"))
}

/// Formats the summary: whether the cluster is available, and what needs attention.
fn summary(health: &Health, machines: &[Row]) -> String {
    let down = machines.iter().filter(|machine| machine.is_down()).count();
    let verdict = match (health.outage(), down) {
        (Some(why), _) if health.is_unknown() => format!("unknown: {why}"),
        (Some(why), _) => format!("UNAVAILABLE: {why}"),
        (None, 0) => "available".to_owned(),
        (None, 1) => "available, but 1 machine is down".to_owned(),
        (None, _) => format!("available, but {down} machines are down"),
    };
    let mut lines = vec![format!("status  {verdict}"), format!("size    {}", health.tolerance())];
    if let Some(devices) = health.devices() {
        lines.push(format!("mqtt    {}", health.mqtt_addresses().join(", ")));
        lines.push(format!("devices {}", describe_devices(devices)));
    }
    if health.outage().is_some() && !health.is_unknown() {
        let remedy = health.majority_remedy().or((down > 0).then_some(RESTART));
        lines.extend(remedy.map(|remedy| format!("to do   {remedy}")));
    }
    lines.extend(health.one_copy_risk().map(|risk| format!("risk    {risk}")));
    lines.extend(health.warnings().iter().map(|what| format!("warning {what}")));
    match &health.found.server {
        Ok((_, server)) => {
            lines.extend(server.waiting_for.as_ref().map(|what| format!("waiting for {what}")));
        }
        Err(why) => lines.push(no_server(why)),
    }
    lines.extend(
        upgrade::unfinished(health)
            .filter(|_| health.outage().is_none())
            .map(|what| format!("upgrade {what}; {}", upgrade::FINISH)),
    );
    lines.join("\n") + "\n"
}

/// Formats the summary for the case that only observers respond.
fn observer_summary(health: &Health) -> String {
    let mut lines = observers::summary(health);
    lines.extend(health.devices().map(|it| format!("devices {}", describe_devices(it))));
    lines.extend(health.warnings().iter().map(|what| format!("warning {what}")));
    lines.extend(health.found.server.as_ref().err().map(no_server));
    lines.join("\n") + "\n"
}

fn describe_devices(counts: DeviceCounts) -> String {
    let DeviceCounts { online, sessions, log_messages, log_bytes, cut, .. } = counts;
    let waiting = match log_messages {
        0 => "no queued messages".to_owned(),

        _ => format!("{} ({})", counted(log_messages, "queued message"), size(log_bytes)),
    };
    let lost = if cut > 0 { format!(", {cut} dropped so far") } else { String::new() };
    format!("{online} online, {} offline; {waiting}{lost}", sessions.saturating_sub(online))
}

fn no_server(why: &NoServer) -> String {
    match why {
        NoServer::Unreachable(ConnectError::Unavailable { why }) => {
            format!("server  no server answers: {why}")
        }
        NoServer::OnlyObservers => {
            "server  not checked; to see the cluster's machines, specify one of them with --server"
                .to_owned()
        }
        other => format!("server  {other}"),
    }
}

/// Formats the details of the servers and the view.
fn cluster_details(health: &Health) -> String {
    let mut lines = Vec::new();
    lines.extend(health.found.cluster.map(|cluster| format!("cluster {cluster}")));
    lines.push(match &health.found.server {
        Ok((address, server)) => {
            let others = server.servers.iter().filter(|member| member.address != server.address);
            let others = others.map(|member| match (member.heard, member.votes) {
                (false, _) => format!(", {} (does not answer)", member.address),
                (true, false) => format!(", {} (does not vote)", member.address),
                (true, true) => format!(", {}", member.address),
            });
            let leads = if server.servers.len() > 1 && server.leads { " (leader)" } else { "" };
            format!("server  {address}{leads}{}", others.collect::<String>())
        }
        Err(why) => no_server(why),
    });
    lines.push(match &health.view {
        Some(View { epoch, coordinator, members, .. }) => {
            format!("view    epoch {}, coordinator {coordinator}, members {members}", epoch.0)
        }
        None => "view    no active view".to_owned(),
    });
    if let Some(server) = health.server() {
        lines.extend(server.proposed.as_ref().map(|view| {
            format!(
                "next    epoch {} with coordinator {}, not active yet",
                view.epoch.0, view.coordinator
            )
        }));
        if !server.reporters.is_empty() {
            let who = names(&server.reporters);
            lines.push(format!("reports {who} cannot reach the coordinator"));
        }
    }
    lines.join("\n") + "\n"
}

/// Formats the memory usage of the state and the access control status.
fn state_details(health: &Health, costliest: &[UserCost]) -> String {
    let Some(state) = health.newest_state() else { return String::new() };
    let parts = state.memory.parts().map(|(name, bytes)| format!("{name} {}", size(bytes)));
    let mut lines = vec![
        format!("memory  {}", parts.join(", ")),
        format!("access  control is {}", if state.access_is_on { "on" } else { "off" }),
    ];
    if !costliest.is_empty() {
        let all = costliest.iter().map(|cost| u128::from(cost.work)).sum::<u128>().max(1);
        let users = costliest.iter().map(|UserCost { user, work, bytes }| {
            format!("{user} (work {}%, memory {})", u128::from(*work) * 100 / all, size(*bytes))
        });
        lines.push(format!("usage   {}", users.collect::<Vec<_>>().join(", ")));
    }
    lines.join("\n") + "\n"
}

/// Formats a table of the nodes, with each node's own address and log position.
fn node_details(health: &Health) -> String {
    if health.found.nodes.is_empty() {
        return "no nodes are known\n".to_owned();
    }
    let head =
        ["node", "role", "address", "pid", "position", "applied", "lag", "heard ms", "error"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    for (node, json) in health.found.nodes.iter().zip(health.nodes_json()) {
        let mut row = vec![node.node.map_or_else(|| "-".to_owned(), |id| id.to_string())];
        let cells = ["role", "address", "pid", "position", "applied", "lag", "last_heard_ms"];
        row.extend(cells.map(|name| match &json[name] {
            Json::Null => "-".to_owned(),
            Json::String(text) => text.clone(),
            number => number.to_string(),
        }));
        row.push(node.status.as_ref().err().cloned().unwrap_or_default());
        rows.push(row);
    }
    table(&rows)
}

fn names(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use quorate_admin::ClusterStatus;
    use quorate_protocol::ids::{Epoch, Incarnation};
    use quorate_protocol::rpc::registry::ServerStatus;

    use super::*;

    fn health_of(server: Result<ServerStatus, ConnectError>) -> Health {
        Health::of(ClusterStatus {
            cluster: None,
            server: server
                .map(|status| ("127.0.0.1:4747".to_owned(), status))
                .map_err(NoServer::Unreachable),
            alone_in_list: Vec::new(),
            without_registry: Vec::new(),
            rejected: Vec::new(),
            nodes: Vec::new(),
            silent: Default::default(),
            is_outside: false,
        })
    }

    #[test]
    fn a_proposed_view_and_a_silent_member_are_labelled() {
        let view = |epoch| View {
            incarnation: Incarnation(0),
            epoch: Epoch(epoch),
            coordinator: NodeId(1),
            members: [NodeId(1)].into_iter().collect(),
        };
        let health = health_of(Ok(ServerStatus {
            active: Some(view(3)),
            proposed: Some(view(4)),
            ..ServerStatus::default()
        }));
        assert!(cluster_details(&health).contains("epoch 4 with coordinator n1, not active yet"));
        let summary = summary(&health, &machine_table::rows(&health));
        assert!(summary.starts_with("status  UNAVAILABLE: the coordinator, n1, does not answer\n"));
        assert!(summary.contains(RESTART), "{summary}");
        assert!(!summary.contains("epoch"), "{summary}");
        assert!(check_serves(&health).unwrap_err().is(Code::Unavailable));
    }

    #[test]
    fn a_silent_server_is_shown_with_the_reason() {
        let health = health_of(Err(ConnectError::Unavailable { why: "nobody listens".to_owned() }));
        assert!(summary(&health, &[]).contains("server  no server answers: nobody listens"));
    }
}
