//! Probes of the other shards. A probe shows whether a shard can be reached, and whether either side has fallen out of
//! step with the other.

use quorate_client::Error;
use quorate_protocol::command::ShardCommand;
use quorate_protocol::ids::ShardId;
use quorate_protocol::rpc::shard_recovery::{RecoveryQuery, RecoveryReply, ShardStatus};
use quorate_protocol::shard::Site;

use super::host::Host;
use crate::recovery::mismatch;

/// Acts on the status of the shard `other`, which is `None` if that cluster does not know that it is a shard.
pub(super) async fn reconcile(
    host: &impl Host,
    own: &ShardStatus,
    other: ShardId,
    theirs: Option<&ShardStatus>,
) -> Result<(), Error> {
    if own.is_retired {
        return Ok(());
    }
    if let Some(theirs) = theirs.filter(|theirs| is_replaced(own, theirs)) {
        // A late copy of an old map may have put this cluster's predecessor back into its own map.
        let cluster = host.own_site().await.map(|(site, _)| site.cluster);
        if cluster.is_some() && cluster == theirs.map.cluster_of(own.id) {
            return Ok(());
        }
        // These machines were declared permanently lost, and another shard now serves their keys.
        if !own.is_suspended {
            host.send(own.id, ShardCommand::Suspend { id: own.id }).await?;
        }
        return Ok(());
    }
    if other != ShardId::FIRST {
        return Ok(());
    }
    let lacks_copy = |first: &ShardStatus| {
        let is_behind = first.map.version < own.map.version || first.users_at < own.users_at;
        first.is_suspended && is_behind
    };
    match theirs {
        Some(first) if !lacks_copy(first) => report_site(host, own.id, first).await,
        _ => {
            let RecoveryReply::Users(users) =
                host.ask(RecoveryQuery::Users { after: None }).await?
            else {
                return Err(mismatch());
            };
            let copy = ShardCommand::Sync { you: other, map: own.map.clone(), users: Some(users) };
            host.send(other, copy).await.map(drop)
        }
    }
}

/// Returns whether the other shard's map no longer has this cluster as a shard.
fn is_replaced(own: &ShardStatus, theirs: &ShardStatus) -> bool {
    let has_other_cluster = theirs.map.cluster_of(own.id).is_some_and(|cluster| {
        theirs.map.version > own.map.version && Some(cluster) != own.map.cluster_of(own.id)
    });
    theirs.map.has_removed(own.id) || has_other_cluster
}

/// Returns whether two shards serve the keys of different sharded clusters. Maps that have any cluster in common are
/// versions of one map.
#[must_use]
pub fn is_rival(own: &ShardStatus, theirs: &ShardStatus) -> bool {
    let serves = |it: &ShardStatus| !it.is_suspended && !it.is_retired;
    let is_common = |site: &Site| theirs.map.shards.values().any(|it| it.cluster == site.cluster);
    serves(own) && serves(theirs) && !own.map.shards.values().any(is_common)
}

/// Tells the first shard about this shard's machines, if its map lists others.
pub(super) async fn report_site(
    host: &impl Host,
    shard: ShardId,
    first: &ShardStatus,
) -> Result<(), Error> {
    let Some(mapped) = first.map.shards.get(&shard) else {
        return Ok(());
    };
    let is_same = |site: &Site| {
        let is_mapped = |address| mapped.addresses.contains(address);
        site.addresses.len() == mapped.addresses.len() && site.addresses.iter().all(is_mapped)
    };
    if let Some((site, epoch)) = host.own_site().await.filter(|(site, _)| !is_same(site)) {
        host.send(ShardId::FIRST, ShardCommand::Relocate { shard, site, epoch }).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt as _;
    use quorate_protocol::command::Answer;
    use quorate_protocol::entry_id::EntryId;
    use quorate_protocol::ids::{ClusterId, Epoch};
    use quorate_protocol::shard::ShardMap;
    use quorate_protocol::time::{Millis, Moment};

    use super::*;

    struct Shard {
        cluster: ClusterId,
        is_suspended: Cell<bool>,
    }

    impl Host for Shard {
        async fn send(&self, _: ShardId, command: ShardCommand) -> Result<Answer, Error> {
            self.is_suspended.set(matches!(command, ShardCommand::Suspend { .. }));
            Ok(Answer::Done)
        }

        async fn own_site(&self) -> Option<(Site, Epoch)> {
            Some((Site { cluster: self.cluster, addresses: Vec::new() }, Epoch(1)))
        }

        async fn ask(&self, _: RecoveryQuery) -> Result<RecoveryReply, Error> {
            unreachable!()
        }

        async fn probe(&self, _: ShardId) -> Result<Option<ShardStatus>, Error> {
            unreachable!()
        }

        fn note_status(&self, _: &ShardStatus) {}

        fn note_failure(&self, _: &'static str, _: &Error) {}

        async fn sleep(&self, _: Millis) {}

        fn now(&self) -> Moment {
            Moment(0)
        }
    }

    #[test]
    fn a_newer_map_suspends_a_predecessor_but_not_a_successor_with_an_old_map() {
        let id = ShardId(2);
        let [old, new] = [1, 2].map(|number| {
            let site = Site { cluster: ClusterId(number.into()), addresses: Vec::new() };
            let (version, shards) = (EntryId::new(1, number), [(id, site)].into());
            let map = ShardMap { version, shards, last: id, ..ShardMap::default() };
            ShardStatus { id, map, ..ShardStatus::default() }
        });
        for (cluster, is_suspended) in [(ClusterId(1), true), (ClusterId(2), false)] {
            let shard = Shard { cluster, is_suspended: Cell::new(false) };
            reconcile(&shard, &old, ShardId::FIRST, Some(&new)).now_or_never().unwrap().unwrap();
            assert_eq!(shard.is_suspended.get(), is_suspended);
        }
    }
}
