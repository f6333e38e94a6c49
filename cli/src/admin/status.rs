//! `quorate status`: the state of the cluster, as reported by all processes that answer.
//!
//! The command prints a summary and one line for each machine, and `-v` adds protocol details. The exit code follows
//! from the most severe finding.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_admin::health::{Health, Problem, ShardsHealth};
use quorate_admin::{NoServer, Usage};
use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_protocol::finding::{Finding, Severity};
use quorate_protocol::ids::NodeId;
use quorate_protocol::metrics::UserCost;
use quorate_protocol::rpc::kv::DeviceCounts;
use quorate_protocol::units::counted;
use quorate_protocol::view::View;
use serde_json::Value as Json;

use super::machine_table::{self, Row};
use super::{observers, shard_table};
use crate::args::Status;
use quorate_cli_io::args::Format;
use quorate_cli_io::connect::ClusterTarget;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{print_data, print_message, size, table};

/// The refresh interval of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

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
        let state = state_details(&health, &usage);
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
        Format::Text => text(health, shards, usage),
    })
}

pub(super) fn text(health: &Health, shards: Option<&ShardsHealth>, usage: &Usage) -> String {
    // Print nothing if no process responded, because the error message already says so.
    if !health.reached() {
        return String::new();
    }
    let machines = machine_table::rows(health);
    let mut lines = match health.is_of_observers() {
        true => observer_summary(health),
        false => summary(health, &machines),
    };
    lines.extend(shards.map(shard_table::summary));
    lines.extend(health.problems(shards).iter().map(problem_lines));
    let summary = lines.join("\n") + "\n";
    if health.is_of_observers() {
        return summary + &observers::text(health);
    }
    let table = machine_table::text(&machines);
    let shards = shards.map(shard_table::text).unwrap_or_default();
    let quotas = super::quotas::summary(usage);
    let gap = if quotas.is_empty() { "" } else { "\n" };
    format!("{summary}\n{table}{}{shards}{gap}{quotas}", observers::text(health))
}

/// Formats a problem, and only the codes of the findings that follow from it.
fn problem_lines(problem: &Problem) -> String {
    let cause = &problem.cause;
    let line = match problem.severity() {
        // The first line of the summary has the problem.
        Severity::Unavailable => format!("to do   {} [{}]", cause.remedy, cause.code),
        Severity::Advice | Severity::Warning => format!("warning {cause}"),
        Severity::Degraded | Severity::Unready => format!("problem {cause}"),
    };
    let codes = BTreeSet::from_iter(problem.effects.iter().map(|it| format!("[{}]", it.code)));
    match Vec::from_iter(codes).join(" ") {
        codes if codes.is_empty() => line,
        codes => {
            format!("{line}\n        `quorate doctor` explains what follows from this: {codes}")
        }
    }
}

/// Fails if the cluster is unavailable or degraded, so that the exit code works as a health check.
pub(crate) fn judge(health: &Health, shards: Option<&ShardsHealth>) -> Result<(), Failure> {
    if !health.reached()
        && let Err(why) = &health.found.server
    {
        return Err(why.clone().into());
    }
    match health.findings(shards).into_iter().next() {
        Some(Finding { severity: Severity::Unavailable, what, .. }) => {
            let hint = "run `quorate doctor` for a diagnosis and suggested fixes";
            Err(Failure::unavailable(what).hint(hint))
        }
        Some(worst) if worst.severity >= Severity::Degraded => {
            Err(Failure::new(Code::Degraded, worst.what))
        }
        _ => Ok(()),
    }
}

/// Formats the first lines: whether the cluster is available, and what it consists of.
fn summary(health: &Health, machines: &[Row]) -> Vec<String> {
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
    lines.extend(health.archive().map(|it| match it.lag {
        Some(lag) => format!("archive {}, at most {} behind", it.address, time::span(lag.0)),
        None => format!("archive {}, not known to be up to date", it.address),
    }));
    lines.extend(health.one_copy_risk().map(|risk| format!("risk    {risk}")));
    // During an outage, and without a leader, a finding says what the cluster is waiting for.
    let leader = health.server().filter(|it| !it.is_leaderless() && health.outage().is_none());
    lines.extend(
        leader.and_then(|it| it.waiting_for.as_ref()).map(|what| format!("waiting for {what}")),
    );
    lines
}

/// Formats the first lines for the case that only observers respond.
fn observer_summary(health: &Health) -> Vec<String> {
    let mut lines = observers::summary(health);
    lines.extend(health.devices().map(|it| format!("devices {}", describe_devices(it))));
    if let Err(why @ NoServer::OnlyObservers) = &health.found.server {
        lines.push(no_server(why));
    }
    lines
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
fn state_details(health: &Health, Usage { costliest, work: all, .. }: &Usage) -> String {
    let Some(state) = health.newest_state() else { return String::new() };
    let parts = state.memory.parts().map(|(name, bytes)| format!("{name} {}", size(bytes)));
    let mut lines = vec![
        format!("data    revision {}", state.revision),
        format!("memory  {}", parts.join(", ")),
        format!("access  control is {}", if state.access_is_on { "on" } else { "off" }),
    ];
    if !costliest.is_empty() {
        let all = u128::from(*all).max(1);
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
        row.push(node.status.as_ref().err().map(ToString::to_string).unwrap_or_default());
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
    use quorate_protocol::ids::Epoch;
    use quorate_protocol::rpc::registry::ServerStatus;

    use super::*;

    #[test]
    fn a_proposed_view_and_a_silent_member_are_labelled() {
        let view = |epoch| View {
            epoch: Epoch(epoch),
            coordinator: NodeId(1),
            members: [NodeId(1)].into_iter().collect(),
        };
        let server =
            ServerStatus { active: Some(view(3)), proposed: Some(view(4)), ..Default::default() };
        let server = Ok(("127.0.0.1:4747".to_owned(), server));
        let health = Health::of(ClusterStatus { server, ..ClusterStatus::default() });
        assert!(cluster_details(&health).contains("epoch 4 with coordinator n1, not active yet"));
        let text = text(&health, None, &Usage::default());
        assert!(text.starts_with("status  UNAVAILABLE: the coordinator, n1, does not answer\n"));
        assert!(text.contains("to do   start the machines") && !text.contains("epoch"), "{text}");
    }
}
