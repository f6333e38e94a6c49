//! `shard add`: adds an empty cluster to the shard map. The first shard then sends it the map and the users.

use std::time::Duration;

use quorate_admin::{Access, Operator};
use quorate_client::router::command::{Answer, ShardAnswer, ShardCommand, USERS_MAX};
use quorate_client::router::{Credentials, ReadOptions, Router, ShardId};
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::shard::{ADDRESSES_MAX, Site};
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use serde::Serialize;

use super::shards::{Report, Shard, Shards};
use quorate_cli_common::address::server_address;
use quorate_cli_common::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_common::exit::{Code, Failure};
use quorate_cli_common::output::CommandOutput;

const UNREACHABLE: &str = "start the new shard with `quorate serve` and its own --cluster list. \
    If you connect through a tunnel, also forward one of the new shard's ports. With TLS, its \
    certificates must come from this cluster's certificate authority";

/// The maximum size of the state of an empty cluster. An empty cluster can hold one record, for the state machine
/// version. Two records would exceed this size.
const VERSION_RECORD_BYTES_MAX: u64 = 400;

/// The result of adding a cluster to the map.
pub enum Entered {
    Added(ShardId),
    /// The cluster was already a shard, and its addresses were updated.
    Updated(ShardId),
    /// The cluster was already in the map.
    Known(ShardId),
}

#[derive(Serialize)]
struct AddedJson {
    shard: u32,
    added: bool,
}

pub(super) async fn add(
    target: &ClusterTarget,
    addresses: &[String],
    timeout: Duration,
) -> Result<CommandOutput, Failure> {
    let (id, is_new, note) = match enter(target, addresses, timeout).await? {
        Entered::Added(id) => {
            let note = format!(
                "added {id}, which owns no keys yet; move keys to it with `quorate shard move {} \
                 --prefix PREFIX` or `quorate shard balance`",
                id.0
            );
            (id, true, note)
        }
        Entered::Updated(id) => (id, false, format!("updated the addresses of {id}")),
        Entered::Known(id) => {
            return Err(Failure::refused(format!(
                "that cluster is already {id}; see `quorate shard list`"
            )));
        }
    };
    Ok(CommandOutput::done(note, AddedJson { shard: id.0, added: is_new }))
}

/// Adds the cluster at these addresses to the shards of `target`, or updates its addresses.
#[boxed(?Send)]
pub async fn enter(
    target: &ClusterTarget,
    addresses: &[String],
    timeout: Duration,
) -> Result<Entered, Failure> {
    let addresses = addresses.iter().map(|it| server_address(it)).collect::<Result<Vec<_>, _>>()?;
    let shards = Shards::open(target, timeout).await?;
    let first = shards.first().report().await?;
    let own = site(&shards.first().client).await?;
    // The new cluster has no users yet, so it would refuse a login.
    let credentials = Credentials { login: None, ..target.credentials.clone() };
    let other = ClusterTarget { credentials, ..ClusterTarget::plain(addresses, UNREACHABLE) };
    let client =
        other.connect(timeout).await.map_err(|it| it.hint_if(Code::Refused, UNREACHABLE))?;
    let new = site(&client).await?;
    let known = shards.map.shards.iter().find(|(_, site)| site.cluster == new.cluster);
    match known {
        Some((id, site)) if sorted(site.addresses.clone()) == new.addresses => {
            return Ok(Entered::Known(*id));
        }
        Some((id, _)) => {
            shards.first().send(ShardCommand::Add { own, new }).await?;
            return Ok(Entered::Updated(*id));
        }
        None if new.cluster == own.cluster => {
            return Err(Failure::refused(
                "these machines belong to the cluster that you are connected to",
            )
            .hint(UNREACHABLE));
        }
        None => {}
    }
    let id = shards.map.last.max(ShardId::FIRST).next();
    let candidate = Shard::new(id, &other.addresses, client.pinned(), timeout);
    let node = coordinator_status(&candidate).await?;
    check_empty(&node)?;
    if node.rules < first.node.rules {
        // Refuse an older state machine version, because such a shard would ignore newer features, such as quotas.
        let why = "that cluster has an older state machine version than the first shard";
        return Err(
            Failure::refused(why).hint("upgrade it, and run `quorate upgrade finish` there")
        );
    }
    let options = ReadOptions::default().timeout(timeout);
    if !Access::new(&shards.first().client).fit_one_copy(options).await? {
        return Err(Failure::refused(format!(
            "the users, roles and quotas are too many to copy to a new shard; the limit is \
             {USERS_MAX} records and 15 MiB"
        )));
    }
    // Copy the list of revoked certificates to the new shard. Each registry has its own list, and a shard trusts every
    // machine that is not on its list.
    for serial in first.node.revoked {
        Operator::new(&client).admin(AdminCommand::Revoke { serial }, timeout).await?;
    }
    let Answer::Shard(ShardAnswer::Added(id)) =
        shards.first().send(ShardCommand::Add { own, new }).await?
    else {
        return Err(Failure::new(Code::Unknown, "the response does not match the request"));
    };
    wait_joined(target, id, timeout).await?;
    Ok(Entered::Added(id))
}

/// Returns the status of the candidate's coordinator. If the candidate is already a shard, returns the node status that
/// shows this instead, because requesting a shard's full status can need a login.
async fn coordinator_status(candidate: &Shard) -> Result<NodeStatus, Failure> {
    let nodes = Operator::new(&candidate.client).status(STATUS_TIMEOUT).await.nodes;
    match nodes.into_iter().filter_map(|it| it.status.ok()).find(|it| it.shard.is_some()) {
        Some(node) => Ok(node),
        None => Ok(candidate.report().await?.node),
    }
}

fn check_empty(node: &NodeStatus) -> Result<(), Failure> {
    let version_bytes = if node.rules > 1 { VERSION_RECORD_BYTES_MAX } else { 0 };
    let why = match node.shard {
        Some(id) => format!("is {id} of another sharded cluster, or was removed from this one"),
        None if node.keys > 0 => format!("is not empty: it has {}", counted(node.keys, "key")),
        None if node.memory.leases > 0 => "is not empty: it has leases".to_owned(),
        None if node.memory.keys > version_bytes => {
            "is not empty: it has users, roles, cursors or devices".to_owned()
        }
        None => return Ok(()),
    };
    Err(Failure::refused(format!("that cluster {why}")).hint(
        "a new shard must start with empty data directories; copy existing keys with `quorate \
         export` and `quorate import`",
    ))
}

/// Returns a cluster's addresses according to its own registry. The address that the operator typed, such as
/// `localhost`, might be useless to other machines.
async fn site(client: &Router) -> Result<Site, Failure> {
    let (_, server) = Operator::new(client).status(STATUS_TIMEOUT).await.server?;
    let seats = server.servers.iter().map(|seat| seat.address.clone());
    let public = server.nodes.values().filter_map(|node| node.public_address.clone());
    let mut addresses: Vec<_> = seats.chain([server.address.clone()]).chain(public).collect();
    addresses.retain(|address| !address.is_empty());
    let mut addresses = sorted(addresses);
    addresses.truncate(ADDRESSES_MAX);
    Ok(Site { cluster: server.cluster, addresses })
}

fn sorted(mut addresses: Vec<String>) -> Vec<String> {
    addresses.sort();
    addresses.dedup();
    addresses
}

/// Waits until the new shard has the map and the other shards know about it, so that a move to it can start
/// immediately.
async fn wait_joined(
    target: &ClusterTarget,
    id: ShardId,
    timeout: Duration,
) -> Result<(), Failure> {
    let shards = Shards::open(target, timeout).await?;
    let report = shards.get(id)?.wait_for(Report::has_joined).await;
    if !report.is_ok_and(|report| report.has_joined()) {
        return Err(Failure::new(
            Code::Unknown,
            format!(
                "{id} is in the shard map, but has not joined yet. Shard 1 keeps trying, and \
                 logs why it fails; the machines of shard 1 must be able to reach the machines of \
                 {id}. To give up, run `quorate shard remove {}`",
                id.0
            ),
        ));
    }
    shards.wait_for_map(|map| map.shards.contains_key(&id)).await;
    Ok(())
}
