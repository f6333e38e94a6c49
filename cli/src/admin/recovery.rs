//! `rebuild` and `abandon-data`: the disaster recovery commands. They can lose data, so they ask for confirmation.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use quorate_admin::health::{CHECK_NETWORK, Health};
use quorate_admin::{NoServer, NodeReport, Operator};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::{AdminCommand, ServerStatus};
use quorate_protocol::view::{Registration, node_beside};
use quorate_server::rebuild;

use crate::args::Rebuild;
use quorate_cli_common::address::server_address;
use quorate_cli_common::args::OperatorArgs;
use quorate_cli_common::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{confirm, print_message};

/// The recovery steps for when most machines have lost their disks, and with them the registry.
const REBUILD_STEPS: &str = "rebuild the registry:\n  1. Stop all machines.\n  2. Empty the `server` \
    directory in each data directory.\n  3. Start all machines with the same --cluster list of one, \
    three or five existing machines. The list may include new, empty machines.\n  4. Run `quorate \
    rebuild` with that list in --server.\nSee docs/runbooks/registry-lost.md";

/// The hint for a client without a direct route. Relaying does not work, because a server without a registry cannot
/// prove which cluster it belongs to.
const NEEDS_DIRECT_ROUTE: &str = "this client may see only part of the cluster, because it connects \
    through a tunnel or a load balancer; run this command on one of the machines, and list the \
    machines' own addresses in --server";

/// The warning that `rebuild` and `abandon-data` destroy the history, even if no write is lost.
const HISTORY_IS_LOST: &str = "The history is also LOST: the old values that `undo` needs, and all \
    changes and events that a watch, a cursor, a sink or the MQTT broker has not read yet.";

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Abandons the data of the lost majority, and restarts the cluster from the data of one node.
pub(crate) async fn abandon_data(yes: bool, args: &OperatorArgs) -> Result<Code, Failure> {
    let timeout = args.timeout;
    let client = ClusterTarget::with_login(&args.connect)?.connect(timeout).await?;
    let health = Health::diagnose(&client, timeout.min(STATUS_TIMEOUT)).await;
    if health.is_unknown() {
        let why = "nothing was changed: this client cannot tell whether the cluster is available";
        return Err(Failure::unavailable(why).hint(CHECK_NETWORK));
    }
    let (_, server) = health.found.server.clone()?;
    if health.outage().is_none() {
        return Err(Failure::refused(
            "nothing was changed: the cluster is available, so it has a quorum and needs no recovery. \
             To remove a lost machine, use `quorate machine remove`",
        ));
    }
    if server.is_leaderless() && health.found.is_outside {
        return Err(Failure::unavailable("the registry has no leader").hint(NEEDS_DIRECT_ROUTE));
    }
    if server.is_leaderless() {
        return Err(Failure::unavailable(format!(
            "the registry has no leader; start a majority of the machines. If their disks are \
             permanently lost, {REBUILD_STEPS}"
        )));
    }
    print_message(&what_is_lost(&server, &health.found.nodes));
    // A new or rebuilt registry has no view yet. It can still need this command, because it may be waiting for nodes
    // that are permanently lost.
    let waits = server.nodes.values().any(Registration::delays_first_view);
    if server.active.is_none() && !waits {
        return Ok(Code::Done);
    }
    let question = match is_abandoned(&server) {
        true => "Abandon the data of all nodes that are not running?",
        false => "Abandon the data of the lost majority and continue?",
    };
    confirm(yes, question)?;
    // Without a view, each failed appointment starts a new incarnation, so the number may have changed meanwhile.
    // Keep the old number if another operator has abandoned the data, because a second command would give up all of it.
    let operator = Operator::new(&client);
    let (_, now) = operator.status(timeout).await.server?;
    let has_no_view = now.active.is_none() && server.active.is_none();
    let is_same = has_no_view && is_abandoned(&now) == is_abandoned(&server);
    let incarnation = if is_same { now.incarnation } else { server.incarnation };
    operator.admin(AdminCommand::AbandonData { incarnation }, timeout).await?;
    print_message("done; run `quorate status` to see which node's data the cluster now uses");
    Ok(Code::Done)
}

/// Creates a new registry from the surviving nodes.
pub(crate) async fn rebuild(args: Rebuild) -> Result<Code, Failure> {
    let OperatorArgs { timeout, connect } = args.operator;
    let target = ClusterTarget::with_login(&connect)?;
    check_servers(&target, timeout).await?;
    let servers = &target.addresses;
    let machines = if args.machines.is_empty() { servers } else { &args.machines };
    node_statuses(&target, machines, timeout).await?;
    // Query the nodes again. Now that all have restarted, none is a coordinator, so their data no longer changes.
    let statuses = node_statuses(&target, machines, timeout).await?;
    let cluster = statuses.iter().find_map(|(_, status)| status.cluster);
    let cluster = cluster.ok_or_else(|| {
        Failure::usage(
            "none of these nodes belongs to a cluster, so there is no data to rebuild the registry \
             from; check the addresses",
        )
    })?;
    let abandons = rebuild::abandons_data(cluster, &statuses);
    print_message(&format!("cluster {cluster}:"));
    for (address, status) in &statuses {
        let Some((theirs, node)) = status.cluster.zip(status.node) else {
            print_message(&format!(
                "  the node at {address} is new and empty; any data that was stored only on its old disk is lost"
            ));
            continue;
        };
        if theirs != cluster {
            return Err(Failure::usage(format!(
                "the node at {address} belongs to cluster {theirs}, but other nodes belong to cluster \
                 {cluster}; list only the machines of one cluster"
            )));
        }
        let damaged = match rebuild::holds(status) == status.position {
            true => "",
            false if abandons => ", but has lost data",
            false => ", but has lost data, so the rebuild does not rely on it",
        };
        print_message(&format!(
            "  {node} at {address} has log entries up to {}{damaged}",
            status.position
        ));
    }
    print_message(
        "The new registry starts from the node with the most data, and the other nodes copy what they \
         are missing. Writes that were stored only on unlisted nodes or on lost disks are lost. The \
         old servers must never run again. Settings are reset to their defaults. Users, roles and \
         certificate revocations are kept.",
    );
    if abandons {
        print_message(
            "Some acknowledged writes exist only on nodes that have lost other data, and may be LOST. \
             The cluster therefore restarts as a new incarnation, as it does after `abandon-data`.",
        );
    }
    print_message(HISTORY_IS_LOST);
    confirm(args.yes, "Rebuild the registry?")?;
    // The order matters. Servers whose node knows the cluster id must receive the command last, because they keep the
    // other servers from creating a new cluster. Otherwise, a server next to a new, empty node could create an empty
    // registry before the command reaches it.
    let knows_cluster = |server: &&String| {
        let node = node_beside(server);
        let of_cluster = statuses.iter().filter(|(_, status)| status.cluster.is_some());
        of_cluster.map(|(address, _)| address).any(|address| Some(address) == node.as_ref())
    };
    let (last, first): (Vec<_>, Vec<_>) = servers.iter().partition(knows_cluster);
    for server in first.into_iter().chain(last) {
        let command = rebuild::command(cluster, &statuses);
        Operator::new(&target.client_of(std::slice::from_ref(server))?)
            .admin(command, timeout)
            .await?;
    }
    wait_until_stored(&target, timeout).await?;
    print_message("done; run `quorate status` to see when the cluster is available");
    Ok(Code::Done)
}

/// Waits until a majority of the servers has the new registry on disk. Until then, it exists only in their memory.
async fn wait_until_stored(target: &ClusterTarget, timeout: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    loop {
        // Only a leader responds to this request, and only once its state is durable.
        let client = target.client_of(&target.addresses)?;
        let left = deadline.saturating_duration_since(Instant::now()).max(RETRY_INTERVAL);
        match Operator::new(&client).settings(left).await {
            Ok(_) => return Ok(()),
            Err(_) if Instant::now() < deadline => tokio::time::sleep(RETRY_INTERVAL).await,
            Err(why) => {
                let why = format!("the servers have not confirmed the new registry: {why}");
                let fix = "if `quorate status` still shows no leader, run this command again";
                return Err(Failure::unavailable(why).hint(fix));
            }
        }
    }
}

/// Fails if a registry is working, or if `target` lacks a server from the `--cluster` lists. Every server must receive
/// the command, or an empty server would create a second, empty cluster.
async fn check_servers(target: &ClusterTarget, timeout: Duration) -> Result<(), Failure> {
    for address in &target.addresses {
        let client = target.client_of(std::slice::from_ref(address))?;
        let status = Operator::new(&client).status(timeout).await;
        let (_, server) = status.server.map_err(|why| match why {
            NoServer::Unreachable(error) => target.explain(error),
            why => why.into(),
        })?;
        if !server.is_leaderless() {
            return Err(Failure::usage(format!(
                "the server at {address} has a working registry, so there is nothing to rebuild"
            )));
        }
        let all = &server.servers;
        if all.len() > target.addresses.len() && status.is_outside {
            let why = "a rebuild needs the address of every machine in --server";
            return Err(Failure::usage(why).hint(NEEDS_DIRECT_ROUTE));
        }
        if all.len() > target.addresses.len() || all.iter().any(|it| !it.heard) {
            let all: Vec<_> = all.iter().map(|it| it.address.as_str()).collect();
            return Err(Failure::usage(format!(
                "the server at {address} is waiting for {}; all machines must be running and listed in \
                 --server. If some are permanently lost, {REBUILD_STEPS}",
                all.join(", ")
            )));
        }
    }
    Ok(())
}

/// The status of the nodes on these machines. All must have restarted since the registry was lost.
async fn node_statuses(
    target: &ClusterTarget,
    machines: &[String],
    timeout: Duration,
) -> Result<Vec<(String, NodeStatus)>, Failure> {
    // No server knows the cluster id now, so use a separate client for each node's address.
    let status_of = async |address: &String| {
        let client = target.client_of(std::slice::from_ref(address))?;
        Ok::<_, Failure>(Operator::new(&client).status_of(address, timeout).await)
    };
    let mut statuses = Vec::new();
    for machine in machines {
        let machine = server_address(machine)?;
        // The address may be that of a node, or that of a server with its node at the next port.
        let (address, status) = match status_of(&machine).await? {
            Ok(status) => (machine, Ok(status)),
            Err(_) => {
                let node = node_beside(&machine).unwrap_or_default();
                let status = status_of(&node).await?;
                (node, status)
            }
        };
        // Fail instead of skipping the machine. It may be a witness, but its server does not report that, and a node
        // that is only down must never be skipped.
        let status = status.map_err(|why| {
            Failure::unavailable(format!(
                "the node at {address} does not answer ({why}).\nIf that machine is a witness, it has \
                 no node: keep it in --server, and list the machines that store data as arguments: \
                 `quorate rebuild --server {} ADDR...`.\nOtherwise, start the node. If you leave it out \
                 of the arguments instead, any data that only this node has is lost",
                target.addresses.join(",")
            ))
        })?;
        if status.cluster.is_some() && !rebuild::has_restarted(&status) {
            return Err(Failure::usage(format!(
                "the node at {address} has not been restarted since the registry was lost. Follow all \
                 steps to {REBUILD_STEPS}"
            )));
        }
        statuses.push((address, status));
    }
    Ok(statuses)
}

/// Whether `abandon-data` has already run, and no node has started the new history yet.
fn is_abandoned(server: &ServerStatus) -> bool {
    let is_awaited = |known: &Registration| known.floor == Registration::SOME_DATA;
    server.active.is_none() && server.nodes.values().any(is_awaited)
}

/// Describes which data `abandon-data` keeps and loses.
fn what_is_lost(server: &ServerStatus, reports: &[NodeReport]) -> String {
    if is_abandoned(server) {
        return format!(
            "Cluster {} has already abandoned its data, and is waiting for a node that has some. If \
             you continue, it stops waiting. An empty node can then start the new history, and ALL \
             writes are LOST. See docs/runbooks/data-lost.md",
            server.cluster
        );
    }
    let mut text = format!(
        "Cluster {}, incarnation {}.\nThe cluster restarts as a new incarnation from the data of one \
         node: the running node with the most data or, if no running node has data, the next one that \
         starts. All other nodes copy that data and discard their own. The nodes are:\n",
        server.cluster, server.incarnation
    );
    for (node, known) in server.nodes.iter() {
        let report = reports.iter().find(|report| report.node == Some(*node));
        let data = match report.and_then(|report| report.status.as_ref().ok()) {
            _ if known.removed => "is being removed, so its data is not used".to_owned(),
            Some(status) => describe_data(status, server),
            None if server.nodes.is_replaced(*node) => "has lost its disk".to_owned(),
            None if known.floor == EntryId::ZERO => "does not answer, and may have data".to_owned(),
            None => format!("does not answer, and had log entries up to {} or later", known.floor),
        };
        let _ = writeln!(text, "  {node} at {} {data}", known.address);
    }
    let _ = write!(
        text,
        "Acknowledged writes that the chosen node does not have are LOST; if no node has data \
         any more, all writes are lost. A write with an unknown outcome may turn out to have been \
         applied.\n{HISTORY_IS_LOST}\nStart the node with the most data before you continue. If you \
         can still start the nodes that `quorate status` is waiting for, with their original disks, do \
         that instead, and no data is lost. See docs/runbooks/data-lost.md"
    );
    text
}

/// Describes the data of a running node.
fn describe_data(status: &NodeStatus, server: &ServerStatus) -> String {
    if status.position == EntryId::ZERO {
        return "is running, and has no data".to_owned();
    }
    let caveat = if status.incarnation < server.incarnation {
        ", from before an earlier recovery"
    } else if status.lost_data {
        ", but has lost data"
    } else {
        ""
    };
    format!("is running, and has log entries up to {}{caveat}", status.position)
}
