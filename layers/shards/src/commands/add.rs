//! `shard add`: adds an empty cluster to the shard map. The first shard then sends it the map and the users.
//!
//! With `--replaces 1`, the cluster becomes the first shard instead, and the other shards send it the map and the users.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use quorate_admin::health::Health;
use quorate_admin::shards::{copy_settings, site_of};
use quorate_admin::{Access, NodeReport, Operator};
use quorate_client::router::command::{Answer, ShardAnswer, ShardCommand, USERS_MAX};
use quorate_client::router::{Credentials, ReadOptions, Router, ShardId};
use quorate_protocol::ids::Epoch;
use quorate_protocol::rpc::kv::NodeStatus;
use quorate_protocol::rpc::registry::AdminCommand;
use quorate_protocol::settings::Settings;
use quorate_protocol::units::counted;
use quorate_transport::boxed;
use serde::Serialize;

use super::shards::{POLL_INTERVAL, Report, Shard, Shards};
use quorate_cli_io::address::server_address;
use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{CommandOutput, confirm, print_message};

const UNREACHABLE: &str = "start the new shard with `quorate serve`, its own --cluster list and `quorate init`. \
    If you connect through a tunnel, also forward one of the new shard's ports. With TLS, its \
    certificates must come from this cluster's certificate authority";

const FIRST_LOST: &str = "if shard 1 is permanently lost, see `quorate shard add --replaces 1` in \
    docs/runbooks/shard-lost.md";

/// The time within which every shard probes the first shard, even if its previous probe is still waiting for an answer.
const FIRST_CONTACT_TIME: Duration = Duration::from_secs(15);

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
                 --prefix PREFIX`",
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
    let shards = Shards::open(target, timeout).await?;
    let first =
        shards.first().report().await.map_err(|it| it.hint_if(Code::Unavailable, FIRST_LOST))?;
    let own = site_of(&shards.first().client, STATUS_TIMEOUT).await?;
    let (addresses, client) = connect_new(target, addresses, timeout).await?;
    let new = site_of(&client, STATUS_TIMEOUT).await?;
    check_no_trial(&shards.first().client).await?;
    let known = shards.map.shards.iter().find(|(_, site)| site.cluster == new.cluster);
    match known {
        Some((id, site)) if sorted(site.addresses.clone()) == new.addresses => {
            return Ok(Entered::Known(*id));
        }
        Some((id, _)) => {
            shards.check_no_displacer(target, None).await?;
            shards.first().send(ShardCommand::Add { own, id: *id, new }).await?;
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
    let id = first.status.map.last.max(ShardId::FIRST).next();
    let candidate = Shard::new(id, &addresses, client.pinned(), timeout);
    let node = coordinator_status(&candidate).await?;
    check_empty(&node)?;
    if node.state_machine_version < first.node.state_machine_version {
        // Refuse an older state machine version, because such a shard would ignore newer features.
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
    for shard in [shards.first(), &candidate] {
        wait_for_all_nodes(shard, timeout).await?;
    }
    copy_registry(shards.first(), &client, timeout).await?;
    let Answer::Shard(ShardAnswer::Added(id)) =
        shards.first().send(ShardCommand::Add { own, id, new }).await?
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
    let why = match node.shard {
        Some(id) => format!(
            "is {id} of another sharded cluster, or was removed from this one (if you have just recovered it, keep its data, \
             and run `quorate shard resume {}` with its address in --server)",
            id.0
        ),
        None if node.keys > 0 => format!("is not empty: it has {}", counted(node.keys, "key")),
        None if node.memory.leases > 0 => "is not empty: it has leases".to_owned(),
        None if !node.is_empty => {
            "is not empty: it has users, roles, cursors or devices".to_owned()
        }
        None => return Ok(()),
    };
    let refusal = Failure::refused(format!("that cluster {why}"));
    if node.shard.is_some() {
        return Err(refusal);
    }
    Err(refusal.hint(
        "a new shard must start with empty data directories; copy existing keys with `quorate \
         export` and `quorate import`",
    ))
}

/// Waits until every node of a cluster has all entries that are committed now. Any one of them may be the only survivor
/// of a disaster, and must then know which shards exist.
pub(super) async fn wait_for_all_nodes(shard: &Shard, timeout: Duration) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let committed = shard.report().await?.node.applied;
    loop {
        let nodes = Health::take(&shard.client, STATUS_TIMEOUT).await.found.nodes;
        let lacks = |it: &&NodeReport| !it.status.as_ref().is_ok_and(|it| it.position >= committed);
        let Some(behind) = nodes.iter().filter(|it| it.node.is_some()).find(lacks) else {
            return Ok(());
        };
        if Instant::now() >= deadline {
            return Err(Failure::unavailable(format!(
                "the node at {} of {} is down or behind, and every node must learn of a new shard; \
                 start it, or remove it with `quorate machine remove`",
                behind.address, shard.id
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Connects to a cluster that is not a shard yet. It has no users with passwords, so it would refuse a login.
async fn connect_new(
    target: &ClusterTarget,
    addresses: &[String],
    timeout: Duration,
) -> Result<(Vec<String>, Router), Failure> {
    let addresses = addresses.iter().map(|it| server_address(it)).collect::<Result<Vec<_>, _>>()?;
    let credentials = Credentials { login: None, ..target.credentials.clone() };
    let other = ClusterTarget { credentials, ..ClusterTarget::plain(addresses, UNREACHABLE) };
    let client =
        other.connect(timeout).await.map_err(|it| it.hint_if(Code::Refused, UNREACHABLE))?;
    check_no_trial(&client).await?;
    Ok((other.addresses, client))
}

/// Refuses a cluster that would found itself again if it lost its disk. It would then answer for the keys of all shards.
async fn check_no_trial(cluster: &Router) -> Result<(), Failure> {
    let trials = Operator::new(cluster).status(STATUS_TIMEOUT).await.trials;
    let Some(address) = trials.first() else { return Ok(()) };
    Err(Failure::refused(format!(
        "{address} has no --cluster list, so it would found a new cluster if it lost its disk"
    ))
    .hint(format!("first restart it with --cluster {address}")))
}

/// Copies the settings and the revoked certificates to a new shard.
async fn copy_registry(from: &Shard, to: &Router, timeout: Duration) -> Result<(), Failure> {
    let settings = copy_revocations(from, to, timeout).await?;
    Ok(copy_settings(&settings, to).await?)
}

/// Revokes in `to` every certificate that `from` has revoked, and returns the settings of `from`. A shard trusts every machine that
/// is not on its own list.
pub(super) async fn copy_revocations(
    from: &Shard,
    to: &Router,
    timeout: Duration,
) -> Result<Settings, Failure> {
    let settings = Operator::new(&from.client).settings(timeout).await?;
    let known = Operator::new(to).settings(timeout).await?.revoked;
    for serial in settings.revoked.iter().copied().filter(|it| !known.contains(it)) {
        Operator::new(to).admin(AdminCommand::Revoke { serial }, timeout).await?;
    }
    Ok(settings)
}

/// Points all other shards to a cluster that takes the place of the first shard.
pub(super) async fn replace_first(
    target: &ClusterTarget,
    addresses: &[String],
    gone: ShardId,
    yes: bool,
    timeout: Duration,
) -> Result<CommandOutput, Failure> {
    if gone != ShardId::FIRST {
        return Err(Failure::usage(format!(
            "only the first shard is replaced this way; add the cluster without --replaces, and \
             then run `quorate shard resume NEW --replaces {}`",
            gone.0
        )));
    }
    let hint = "set --server to the addresses of a shard other than the first";
    let shards = Shards::open(target, timeout).await.map_err(|it| it.hint(hint))?;
    shards.expect_sharded().map_err(|it| it.hint(hint))?;
    let (addresses, client) = connect_new(target, addresses, timeout).await?;
    let site = site_of(&client, STATUS_TIMEOUT).await?;
    shards.check_no_displacer(target, Some(site.cluster)).await?;
    let candidate = Shard::new(ShardId::FIRST, &addresses, client.pinned(), timeout);
    let survey = shards.survey_once().await;
    let others = || survey.reports.values().filter(|it| it.status.id != ShardId::FIRST);
    let is_known = |it: &Report| it.status.map.cluster_of(ShardId::FIRST) == Some(site.cluster);
    if !others().any(is_known) {
        if survey.reports.contains_key(&ShardId::FIRST) {
            return Err(Failure::refused("shard 1 is still running, so it cannot be replaced"));
        }
        check_empty(&coordinator_status(&candidate).await?)?;
        print_message(
            "That cluster will become shard 1, with the shard map and the users of the other \
             shards. The keys of the old shard 1 are LOST, unless a backup contains them. Its \
             machines must never run again.",
        );
        confirm(yes, "Continue?")?;
    }
    for report in others() {
        copy_registry(shards.get(report.status.id)?, &client, timeout).await?;
        let relocate =
            ShardCommand::Relocate { shard: ShardId::FIRST, site: site.clone(), epoch: Epoch(0) };
        shards.get(report.status.id)?.send(relocate).await?;
    }
    let deadline = Instant::now() + timeout.max(FIRST_CONTACT_TIME);
    while !coordinator_status(&candidate).await.is_ok_and(|it| it.shard.is_some()) {
        if Instant::now() >= deadline {
            let why = "no other shard has contacted the new shard 1 yet; check that their machines \
                can reach its machines, and repeat this command";
            return Err(Failure::new(Code::Unknown, why));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let mut note =
        "shard 1 is now at the new addresses; continue with `quorate shard resume 1`".to_owned();
    for silent in survey.silent.keys().filter(|id| **id != ShardId::FIRST) {
        let _ = write!(note, "\n{silent} did not answer; repeat this command if it comes back");
    }
    Ok(CommandOutput::done(note, AddedJson { shard: ShardId::FIRST.0, added: false }))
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
    // If the first shard is lost, one node of any other shard may have the only surviving map. Silent shards are
    // skipped, because the new shard may be their replacement.
    let silent = shards.survey_once().await.silent;
    let is_needed =
        |it: &&Shard| [ShardId::FIRST, id].contains(&it.id) || !silent.contains_key(&it.id);
    for shard in shards.iter().filter(is_needed) {
        wait_for_all_nodes(shard, timeout)
            .await
            .map_err(|it| it.hint(format!("{id} was added")))?;
    }
    Ok(())
}
