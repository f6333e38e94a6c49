//! Plans a recovery: chooses the state to keep, says what is lost, and describes the new cluster.
//!
//! This module is pure. `quorate recover` and the simulator collect the [`Findings`], and carry out the result.
//! [`first`] plans a cluster that replaces none.

pub mod first;

use std::collections::BTreeSet;

use quorate_protocol::copies::Copies;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, Epoch, Index, NodeId, Revision, ShardId};
use quorate_protocol::jump::{self, Jump};
use quorate_protocol::lineage::{Kinship, Lineage, Predecessor};
use quorate_protocol::rpc::recovery::{
    Founder, Founding, MachineSurvey, RegistrySummary, Retired, StateSummary,
};
use quorate_protocol::rpc::registry::SERVERS_MAX;
use quorate_protocol::settings::{REVOKED_MAX, Settings};
use quorate_protocol::shard::ShardIdentity;
use quorate_protocol::time::Timestamp;
use quorate_protocol::view::{NODES_MAX, Registration, node_beside};

/// A place that holds a state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoverySource {
    /// The argument of `--from` that selects this source.
    pub name: String,
    /// The disk id, if this is the live data of one of the machines.
    pub live: Option<DiskId>,
    pub state: StateSummary,
    pub settings: Option<Settings>,
    /// When a backup was made. A backup does not know the time of its last write.
    pub saved_at: Option<Timestamp>,
}

/// Everything that a recovery has found.
#[derive(Clone, Debug, Default)]
pub struct Findings {
    /// The machines that become the new cluster.
    pub machines: Vec<MachineSurvey>,
    pub sources: Vec<RecoverySource>,
    /// The clusters in the surveyed archives, readable or not, with their last revisions. The oldest is first. The new
    /// cluster takes their place there.
    pub archived: Vec<(ClusterId, Revision)>,
    /// The clusters that are writing to that archive from other machines.
    pub uploading: Vec<ClusterId>,
}

/// The reason why the machines must not be recovered as they are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// These processes belong to the cluster of a named machine.
    NotNamed(Vec<String>),
    /// These processes were named and have not answered, but another named one reaches them.
    Unreachable(Vec<String>),
    NoServer,
    NoNode,
    /// This cluster has data, and can become available with these machines.
    NotNeeded(ClusterId),
    /// This cluster runs on other machines, and uses the archive of these.
    ArchiveInUse(ClusterId),
}

/// The source that a recovery proposes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Choice {
    /// The source with this index has all writes of the others.
    Best(usize),
    /// No source has a write.
    Nothing,
    /// Each source lacks writes that another may have.
    Ambiguous,
}

impl RecoverySource {
    /// Returns the revision after which this source may lack writes of `other`, or `None` if it has them all.
    #[must_use]
    pub fn lacks(&self, other: &Self) -> Option<Revision> {
        let (own, theirs) = (self.state, other.state);
        match self.classify(other) {
            _ if !theirs.has_writes => None,
            _ if self.has_parted_from(other) => Some(Revision(0)),
            Kinship::Contained => None,
            Kinship::LostAfter(revision) => Some(revision),
            Kinship::Unrelated => {
                let mut earlier = other.settings.iter().flat_map(|it| &it.lineage.predecessors);
                let shared = earlier.find(|it| it.cluster == own.end.cluster);
                Some(shared.map_or(Revision(0), |it| it.revision.min(own.committed)))
            }
            Kinship::Same if theirs.end.revision > own.end.revision => Some(own.committed),
            Kinship::Same => {
                // A later epoch with fewer revisions has replaced uncommitted entries, or follows a rollback of disks.
                let has_entry = own.end.entry != EntryId::ZERO;
                let has_later_entry = has_entry && theirs.end.entry.epoch > own.end.entry.epoch;
                has_later_entry.then_some(own.committed.min(theirs.committed))
            }
        }
    }

    /// Returns whether corruption or a rollback of disks may have given the same revisions to different data. Nothing then says
    /// where the two histories have parted.
    fn has_parted_from(&self, other: &Self) -> bool {
        let (own, theirs) = (self.state, other.state);
        let is_same_entry = own.end.entry == theirs.end.entry && own.end.entry != EntryId::ZERO;
        match self.classify(other) {
            Kinship::Same if is_same_entry && own.fingerprint != theirs.fingerprint => true,
            Kinship::Same if own.is_rolled_back != theirs.is_rolled_back => true,
            Kinship::Same => theirs.end.revision <= own.end.revision && self.is_older_than(other),
            Kinship::Contained => theirs.is_rolled_back || self.is_older_than(other),
            Kinship::LostAfter(_) => theirs.is_rolled_back,
            Kinship::Unrelated => own.is_rolled_back,
        }
    }

    fn is_older_than(&self, other: &Self) -> bool {
        let own = self.state.last_write.or(self.saved_at);
        own.is_some() && other.state.last_write > own
    }

    fn classify(&self, other: &Self) -> Kinship {
        let none = Lineage::default();
        let lineage = self.settings.as_ref().map_or(&none, |it| &it.lineage);
        lineage.classify(self.state.end.cluster, other.state.end)
    }
}

impl Findings {
    /// Checks that the machines may be recovered. `named` are the addresses that the operator has named, and `force` the
    /// clusters that may be given up although they could continue.
    pub fn check(&self, named: &[String], force: &[ClusterId]) -> Result<(), Obstacle> {
        let is_named = |id| self.machines.iter().any(|it| it.disk.id == id);
        let meant = self.addresses(named);
        let reached =
            self.machines.iter().flat_map(|it| &it.reaches).filter(|(_, id)| !is_named(*id));
        let hidden: BTreeSet<_> =
            reached.clone().map(|(at, _)| at).filter(|at| named.contains(at)).collect();
        if !hidden.is_empty() {
            return Err(Obstacle::Unreachable(hidden.into_iter().cloned().collect()));
        }
        let mut seen = BTreeSet::new();
        let others = reached.filter(|(_, id)| seen.insert(*id));
        // A listed machine that is silent may be running production, and a waiting one may be part of another recovery.
        let listed = self.machines.iter().flat_map(|it| &it.listed);
        let beside: BTreeSet<_> =
            listed.clone().chain(&meant).filter_map(|it| node_beside(it)).collect();
        let newest = self.registries().filter_map(|it| self.newest_registry(it.cluster));
        let nodes = newest
            .flat_map(|it| it.nodes.values())
            .filter(|it| !it.removed && !is_named(it.disk_id));
        let listed = listed.chain(nodes.map(|it| &it.address).filter(|it| !beside.contains(*it)));
        let others =
            others.map(|(address, _)| address).chain(listed.filter(|it| !meant.contains(*it)));
        let others: BTreeSet<_> = others.cloned().collect();
        if !others.is_empty() {
            return Err(Obstacle::NotNamed(Vec::from_iter(others)));
        }
        if self.machines.iter().all(|it| it.server.is_none()) {
            return Err(Obstacle::NoServer);
        }
        if self.machines.iter().all(|it| it.node.is_none()) {
            return Err(Obstacle::NoNode);
        }
        if let Some(cluster) = self.uploading.first() {
            return Err(Obstacle::ArchiveInUse(*cluster));
        }
        let has_writes = |cluster| {
            self.sources.iter().any(|it| it.state.end.cluster == cluster && it.state.has_writes)
        };
        let mut clusters = self.registries().map(|it| it.cluster).filter(|it| !force.contains(it));
        match clusters.find(|cluster| has_writes(*cluster) && self.could_continue(*cluster)) {
            Some(cluster) => Err(Obstacle::NotNeeded(cluster)),
            None => Ok(()),
        }
    }

    /// Returns the named addresses, and those that the machines have for themselves.
    fn addresses(&self, named: &[String]) -> BTreeSet<String> {
        let own = self.machines.iter().flat_map(|it| it.server.iter().chain(&it.node));
        own.chain(named).cloned().collect()
    }

    fn retired(&self) -> impl Iterator<Item = &Retired> {
        self.machines.iter().flat_map(|it| &it.retired)
    }

    fn registries(&self) -> impl Iterator<Item = &RegistrySummary> {
        self.machines.iter().filter_map(|it| it.registry.as_ref())
    }

    fn newest_registry(&self, cluster: ClusterId) -> Option<&RegistrySummary> {
        self.registries().filter(|it| it.cluster == cluster).max_by_key(|it| it.step)
    }

    #[must_use]
    pub fn has_archive(&self) -> bool {
        self.machines.iter().any(|it| it.archive.is_some())
    }

    /// Returns whether one of the machines may be writing to this cluster's folder in the archive.
    #[must_use]
    pub fn may_upload(&self, cluster: ClusterId) -> bool {
        let mut live = self.sources.iter().filter(|it| it.live.is_some());
        self.could_continue(cluster)
            && live.any(|it| it.state.end.cluster == cluster && !it.state.is_rolled_back)
    }

    /// Returns whether one of the machines has all data of this node.
    fn has_node(&self, known: &Registration) -> bool {
        let is_whole =
            |it: &RecoverySource| it.state.is_intact && it.state.end.entry >= known.floor;
        !known.lost_data
            && self.sources.iter().any(|it| it.live == Some(known.disk_id) && is_whole(it))
    }

    /// Returns whether the machines can elect a registry leader, and then a coordinator.
    fn could_continue(&self, cluster: ClusterId) -> bool {
        let Some(RegistrySummary { members, active: Some(view), nodes, settings, .. }) =
            self.newest_registry(cluster)
        else {
            return false;
        };
        let servers = self.registries().filter(|it| members.contains(&it.own)).count();
        let present =
            view.members.filter(|node| nodes.get(&node).is_some_and(|it| self.has_node(it)));
        // An empty node can hold a copy too.
        let running = self.machines.iter().filter(|it| it.node.is_some()).count();
        servers > members.len() / 2
            && present.len() >= view.members.takeover_quorum()
            && running >= Copies::new(nodes, settings).needed(&view.members)
    }

    /// Proposes the source to keep.
    #[must_use]
    pub fn choose(&self) -> Choice {
        let has_all = |source: &RecoverySource| {
            self.sources.iter().all(|other| source.lacks(other).is_none())
        };
        let with_writes = || self.sources.iter().enumerate().filter(|(_, it)| it.state.has_writes);
        let candidates = with_writes().filter(|(_, source)| has_all(source));
        match candidates
            .max_by_key(|(_, it)| (it.state.end.revision, it.state.end.entry, it.live.is_some()))
        {
            Some((index, _)) => Choice::Best(index),
            None if with_writes().next().is_none() => Choice::Nothing,
            None => Choice::Ambiguous,
        }
    }

    /// Returns whether `kept` provably has every acknowledged write of its cluster: every node has answered intact.
    #[must_use]
    pub fn loses_nothing(&self, kept: &RecoverySource) -> bool {
        let Some(registry) = self.newest_registry(kept.state.end.cluster) else { return false };
        // A minority of the servers may not know of nodes that were added later.
        let servers = self.registries().filter(|it| registry.members.contains(&it.own)).count();
        servers > registry.members.len() / 2
            && !kept.state.is_rolled_back
            && registry.nodes.values().filter(|it| !it.is_expected()).all(|it| self.has_node(it))
            && self.sources.iter().all(|other| kept.lacks(other).is_none())
    }

    /// Returns every copy of any settings, with its cluster.
    fn all_settings(&self) -> impl Iterator<Item = (ClusterId, &Settings)> {
        let of_sources = self
            .sources
            .iter()
            .filter_map(|it| Some((it.state.end.cluster, it.settings.as_ref()?)));
        let retired = self.retired().filter_map(|it| Some((it.cluster, it.settings.as_ref()?)));
        self.registries().map(|it| (it.cluster, &it.settings)).chain(of_sources).chain(retired)
    }

    /// Returns the shards to which the machines belong, or did so before they lost or retired their data.
    #[must_use]
    pub fn shards(&self) -> BTreeSet<ShardId> {
        let is_live = |cluster| self.machines.iter().any(|it| it.disk.cluster == cluster);
        let is_waiting = self.machines.iter().all(|it| it.disk.cluster == ClusterId::default());
        let own = self.all_settings().filter(|(cluster, _)| is_waiting || is_live(*cluster));
        own.filter_map(|(_, it)| Some(it.shard?.id)).collect()
    }

    /// Returns the settings of the new cluster. `shard` is the identity in the kept state, and `named` are the addresses
    /// that the operator has named.
    #[must_use]
    pub fn settings(
        &self,
        kept: Option<&RecoverySource>,
        shard: Option<ShardIdentity>,
        named: &[String],
    ) -> Settings {
        let is_wanted = |cluster| match kept {
            Some(kept) => cluster == kept.state.end.cluster && cluster != ClusterId::default(),
            None => true,
        };
        let wanted =
            self.all_settings().filter(|(cluster, _)| is_wanted(*cluster)).map(|(_, it)| it);
        let newest =
            wanted.chain(kept.and_then(|it| it.settings.as_ref())).max_by_key(|it| it.version);
        let mut settings = newest.cloned().unwrap_or_default();
        let revoked: BTreeSet<_> =
            self.all_settings().flat_map(|(_, it)| &it.revoked).copied().collect();
        settings.revoked = revoked.into_iter().take(REVOKED_MAX).collect();
        settings.shard = shard.or(settings.shard);
        settings.version += 1;
        settings.lineage = self.lineage(kept, &settings.lineage, named);
        settings
    }

    fn lineage(
        &self,
        kept: Option<&RecoverySource>,
        inherited: &Lineage,
        named: &[String],
    ) -> Lineage {
        let mut lineage = Lineage::default();
        if let Some(kept) = kept {
            let StateSummary { end, committed, .. } = kept.state;
            let revision = if self.loses_nothing(kept) { end.revision } else { committed };
            // After a rollback, a saved position may belong to either history.
            let parted = self
                .sources
                .iter()
                .filter(|it| it.state.is_rolled_back || kept.has_parted_from(it));
            for source in parted {
                lineage.add(Predecessor {
                    cluster: source.state.end.cluster,
                    ..Predecessor::default()
                });
            }
            lineage.add(Predecessor {
                cluster: end.cluster,
                revision,
                last: end.entry,
                seen: Revision(0),
            });
            inherited.predecessors.iter().for_each(|it| lineage.add(*it));
        }
        let live = self
            .machines
            .iter()
            .map(|it| it.disk.cluster)
            .chain(self.registries().map(|it| it.cluster));
        let unread = live.chain(self.retired().map(|it| it.cluster)).map(|it| (it, Revision(0)));
        // The revisions of a cluster that was rolled back say nothing about its archive.
        let read = self.sources.iter().map(|RecoverySource { state, .. }| {
            (state.end.cluster, if state.is_rolled_back { Revision(0) } else { state.end.revision })
        });
        let earlier = self.all_settings().flat_map(|(_, it)| &it.lineage.predecessors);
        let earlier = earlier.map(|it| (it.cluster, it.seen));
        let archived = self.archived.iter().rev().copied();
        for (cluster, seen) in unread.chain(read).chain(earlier).chain(archived) {
            lineage.add(Predecessor { cluster, seen, ..Predecessor::default() });
        }
        lineage.machines = self.addresses(named).into_iter().take(NODES_MAX).collect();
        lineage
    }

    /// Returns the revision of the new cluster, and its first entry. The entry's index jumps like the revision, so that
    /// it exceeds the indexes of lost entries too.
    #[must_use]
    pub fn start(&self, now: Timestamp) -> (Jump, EntryId) {
        let ends = || self.sources.iter().map(|it| it.state.end);
        let known = ends().flat_map(|end| [end.revision.0, end.entry.index.0]);
        let applied = self.machines.iter().map(|it| it.applied.revision.0);
        let jump = jump::past(Revision(known.chain(applied).max().unwrap_or(1)), now);
        let epochs = ends().map(|end| end.entry.epoch).chain(self.registries().map(|it| it.newest));
        let epoch = epochs.max().unwrap_or(Epoch(0)).next();
        (jump, EntryId { epoch, index: Index(jump.revision.0) })
    }
}

/// Describes the new cluster on these empty machines. `random` gives fresh ids.
pub fn founding(
    machines: &[MachineSurvey],
    (settings, first): (Settings, EntryId),
    mut random: impl FnMut() -> u128,
) -> Founding {
    let mut last_node = NodeId(0);
    let mut founders = Vec::new();
    for machine in machines {
        let server = machine.server.clone().map(|address| (address, DiskId(random())));
        let node = machine.node.clone().map(|address| {
            last_node = last_node.next();
            (address, DiskId(random()), last_node)
        });
        founders.push(Founder { waits_as: machine.disk.id, server, node });
    }
    let mut servers: Vec<_> = machines.iter().filter_map(|it| it.server.clone()).collect();
    for listed in machines.iter().flat_map(|it| &it.listed) {
        if !servers.contains(listed) && servers.len() < SERVERS_MAX {
            servers.push(listed.clone());
        }
    }
    Founding { cluster: ClusterId(random()), first, settings, founders, servers }
}

#[cfg(test)]
mod tests;
