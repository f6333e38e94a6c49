//! Puts the clusters that `quorate recover` has founded into the shard map, in the place of their predecessors.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use quorate_admin::shards::{current_status, site_of};
use quorate_cli_io::connect::{ClusterTarget, STATUS_TIMEOUT};
use quorate_cli_io::exit::Failure;
use quorate_cli_io::output::print_message;
use quorate_client::router::{ChangeOptions, Router, ShardId};
use quorate_protocol::lineage::Lineage;
use quorate_protocol::shard::Site;
use quorate_transport::dial::keeper::identify_all;

use super::shards::Shards;
use crate::recovery::resume::succession;

/// The cluster that is a shard now.
struct Current {
    site: Site,
    lineage: Lineage,
    client: Router,
}

/// Tells all shards of every recovered shard. Skips shards that do not answer, which the caller's survey reports.
pub(super) async fn admit_successors(
    target: &ClusterTarget,
    shards: &Shards,
    timeout: Duration,
) -> Result<(), Failure> {
    let finds = shards
        .map
        .shards
        .iter()
        .map(async |(id, site)| Some((*id, find(target, shards, *id, site).await?)));
    let all: BTreeMap<_, _> = join_all(finds).await.into_iter().flatten().collect();
    if all.values().all(|it| it.lineage.predecessors.is_empty()) {
        return Ok(());
    }
    for (id, holder) in &all {
        let Ok(Some(status)) = current_status(&holder.client, STATUS_TIMEOUT).await else {
            continue;
        };
        for (shard, new) in &all {
            let Some(command) = succession(&status, *shard, &new.site, &new.lineage) else {
                continue;
            };
            let old = &status.map.shards[shard];
            if holder.client.open_site(old)?.connection().committed(STATUS_TIMEOUT).await.is_ok() {
                return Err(Failure::refused(format!(
                    "cluster {} was recovered from {shard}, but the old {shard} is still available; stop one of them",
                    new.site.cluster
                )));
            }
            let options = ChangeOptions::default().timeout(timeout);
            if let Err(error) = holder.client.command(command.into(), options).await {
                // The first shard may have sent its new map meanwhile.
                let now = current_status(&holder.client, STATUS_TIMEOUT).await.ok().flatten();
                if now.and_then(|it| it.map.cluster_of(*shard)) != Some(new.site.cluster) {
                    return Err(error.into());
                }
            }
            print_message(&format!("{id} now knows the recovered {shard}"));
        }
    }
    Ok(())
}

/// Finds the cluster of a site, or its successor, at the site's addresses or at those that the operator gave.
async fn find(
    target: &ClusterTarget,
    shards: &Shards,
    id: ShardId,
    site: &Site,
) -> Option<Current> {
    let found =
        identify_all(site.addresses.iter().chain(&target.addresses), &target.credentials).await;
    let any = &shards.get(id).ok()?.client;
    let Some((address, successor)) = found.iter().find(|(_, it)| it.lineage.succeeds(site.cluster))
    else {
        let own = found.into_iter().find(|(_, it)| it.disk.cluster == site.cluster);
        let lineage = own.map(|(_, it)| it.lineage).unwrap_or_default();
        return Some(Current { site: site.clone(), lineage, client: any.clone() });
    };
    let client = any
        .open_site(&Site { cluster: successor.disk.cluster, addresses: vec![address.clone()] })
        .ok()?;
    let site = site_of(&client, STATUS_TIMEOUT).await.ok()?;
    Some(Current { site, lineage: successor.lineage.clone(), client })
}
