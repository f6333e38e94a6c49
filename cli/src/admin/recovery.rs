//! `rebuild` and `abandon-data`: the ways out of a disaster. They can lose data, so they ask for confirmation.

use std::fmt::Write as _;
use std::time::Duration;

use quorate_admin::health::{CHECK_NETWORK, Health};
use quorate_admin::{NoServer, Operator};
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::{AdminCommand, ServerStatus};
use quorate_protocol::view::{Members, node_beside};
use quorate_server::rebuild;

use crate::args::Rebuild;
use quorate_cli_common::address::server_address;
use quorate_cli_common::args::OperatorArgs;
use quorate_cli_common::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::{confirm, print_message};

/// What to do if the disks of most machines are lost, and with them the registry.
const REBUILD_STEPS: &str = "stop all machines, empty the directory `server` in each \
    data directory, start them all with the same --cluster list of one, three or five machines that \
    are there (new, empty ones may be among them), and run `quorate rebuild` with that list in --server";

/// A server without a registry cannot prove which cluster it belongs to, so no relay leads to it.
const NEEDS_DIRECT_ROUTE: &str = "this client may see only a part of the cluster, through a tunnel or \
    a load balancer; run this command on one of the machines, with their own addresses in --server";

/// What both commands destroy, even if no write is lost.
const HISTORY_IS_LOST: &str = "The history is LOST too: old values for `undo`, and all changes and events \
    that a watch, a cursor, a sink or the MQTT broker has not read yet.";

/// Gives up the data of the lost majority, and continues with that of one node.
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
            "nothing was changed: the cluster is available, so it has a majority and needs no recovery. \
             To drop a machine that is gone, use `quorate machine remove`",
        ));
    }
    if server.is_leaderless() && health.found.is_outside {
        return Err(Failure::unavailable("none of the servers leads").hint(NEEDS_DIRECT_ROUTE));
    }
    if server.is_leaderless() {
        return Err(Failure::unavailable(format!(
            "none of the servers leads: start a majority of the machines. If their disks are lost \
             for good, {REBUILD_STEPS}"
        )));
    }
    print_message(&what_is_lost(&server));
    // A new or rebuilt registry has no view yet, but may wait for nodes that never come.
    let waits = server.nodes.values().any(|known| known.counted || known.lost_data);
    if server.active.is_none() && !waits {
        return Ok(Code::Done);
    }
    confirm(yes, "Continue without the majority?")?;
    Operator::new(&client)
        .admin(AdminCommand::AbandonData { incarnation: server.incarnation }, timeout)
        .await?;
    print_message("done; `quorate status` shows which node the cluster continues with");
    Ok(Code::Done)
}

/// Makes a new registry from the nodes that are left.
pub(crate) async fn rebuild(args: Rebuild) -> Result<Code, Failure> {
    let OperatorArgs { timeout, connect } = args.operator;
    let target = ClusterTarget::with_login(&connect)?;
    check_servers(&target, timeout).await?;
    let servers = &target.addresses;
    let machines = if args.machines.is_empty() { servers } else { &args.machines };
    node_statuses(&target, machines, timeout).await?;
    // Ask again: now that all have restarted, none of them coordinates, and their data no longer changes.
    let statuses = node_statuses(&target, machines, timeout).await?;
    let cluster = statuses.iter().find_map(|(_, status)| status.cluster);
    let cluster = cluster.ok_or_else(|| Failure::usage("these nodes belong to no cluster"))?;
    print_message(&format!("cluster {cluster}:"));
    for (address, status) in &statuses {
        let Some((theirs, node)) = status.cluster.zip(status.node) else {
            print_message(&format!(
                "  the node at {address} is new and empty; data that only its old disk had is lost"
            ));
            continue;
        };
        if theirs != cluster {
            return Err(Failure::usage(format!(
                "the node at {address} is of cluster {theirs}, and others here are of {cluster}; name \
                 the machines of one cluster"
            )));
        }
        let is_whole = rebuild::holds(status) == status.position;
        let damaged = if is_whole { "" } else { ", but lost data, so it is not relied on" };
        print_message(&format!(
            "  {node} at {address} has a log up to {}{damaged}",
            status.position
        ));
    }
    print_message(
        "The new registry starts from the node with the most data, and the others copy what they lack. \
         Writes that only other nodes had, or lost disks, are lost. The old servers must never run \
         again. Settings return to their defaults. Users, roles and revoked certificates are kept.",
    );
    print_message(HISTORY_IS_LOST);
    confirm(args.yes, "Make a new registry?")?;
    // The servers that know of a cluster come last. As soon as none does, a server next to a new, empty node creates an
    // empty registry, unless it has the command by then.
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
    print_message("done; `quorate status` shows when it serves");
    Ok(Code::Done)
}

/// Refuses if a registry works, or if a server of the `--cluster` lists is not in `target`. Each of them needs the
/// command: an empty server without it would create another, empty cluster.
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
                "the server at {address} has a registry that works: there is nothing to rebuild"
            )));
        }
        let all = &server.servers;
        if all.len() > target.addresses.len() && status.is_outside {
            let why = "a rebuild needs an address for each machine";
            return Err(Failure::usage(why).hint(NEEDS_DIRECT_ROUTE));
        }
        if all.len() > target.addresses.len() || all.iter().any(|it| !it.heard) {
            let all: Vec<_> = all.iter().map(|it| it.address.as_str()).collect();
            return Err(Failure::usage(format!(
                "the server at {address} waits for {}: all must run and be named in --server. If some \
                 are gone for good, {REBUILD_STEPS}",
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
    // No server knows the cluster's id now, so each node is asked as an address of its own.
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
        let status = status.map_err(|why| {
            Failure::unavailable(format!(
                "the node at {address} does not answer ({why}); start it, or name the other machines \
                 and lose what it alone holds"
            ))
        })?;
        if status.cluster.is_some() && !rebuild::has_restarted(&status) {
            return Err(Failure::usage(format!(
                "the node at {address} has not restarted since the registry was lost: {REBUILD_STEPS}"
            )));
        }
        statuses.push((address, status));
    }
    Ok(statuses)
}

/// Describes which data `abandon-data` keeps and loses.
fn what_is_lost(server: &ServerStatus) -> String {
    let members: Members = match &server.active {
        Some(view) => view.members.clone(),
        None => server.nodes.keys().copied().collect(),
    };
    let mut text = format!(
        "Cluster {}, incarnation {}.\n\
         One node begins a new incarnation with its own data: of the running nodes, the one with the \
         most data; if none runs, the next one that starts. All others copy that data, and drop \
         everything else. The members:\n",
        server.cluster, server.incarnation
    );
    for node in members.iter() {
        let Some(known) = server.nodes.get(&node) else { continue };
        let lost_data = if known.lost_data { ", damaged" } else { "" };
        let _ = writeln!(
            text,
            "  {node} at {}{lost_data}, last known to hold everything up to {}",
            known.address, known.floor
        );
    }
    let _ = write!(
        text,
        "Acknowledged writes that this node lacks are LOST: all writes, if it is new or empty. A \
         write with an unknown outcome may turn out to be applied.\n{HISTORY_IS_LOST}\n\
         So start the node with the most data before you go on. If {} of the members can still be \
         started, start them instead of going on: nothing is lost then.",
        members.takeover_quorum()
    );
    text
}
