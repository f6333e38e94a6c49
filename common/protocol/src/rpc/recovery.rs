//! Calls to the *keeper* of a process's data directory, which answers even without a registry or a quorum.
//!
//! Only `identify` is open to everybody. With TLS, the other calls need the certificate of root or of a machine.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::entry_id::EntryId;
use crate::finding::{Finding, kinds};
use crate::ids::{ClusterId, DiskId, Epoch, Fingerprint, Index, NodeId, Revision};
use crate::lineage::{Lineage, SavedPosition};
use crate::list;
use crate::rpc::bulk::Period;
use crate::rpc::registry::SERVERS_MAX;
use crate::settings::Settings;
use crate::shard::{ADDRESSES_MAX, Site};
use crate::time::{Millis, Timestamp};
use crate::view::{Directory, NODES_MAX, View};

/// The maximum size of the bytes in one `read` or `stage`.
pub const CHUNK_BYTES: usize = 1 << 20;

/// The maximum length of a list of files, or of retired data.
pub const FILES_MAX: usize = 1 << 16;

/// The calls that a keeper answers. An error is a sentence for the operator.
#[tarpc::service(derive = [Clone, Serialize, Deserialize])]
pub trait Recovery {
    /// Sent by a process that has met another cluster at one of its configured addresses.
    async fn identify() -> Box<Identity>;
    /// Sent by `quorate init` and `quorate recover`, like the calls below. Changes nothing.
    async fn survey() -> Result<Box<MachineSurvey>, String>;
    /// Lists the files of the node's or the observer's data with this [name](Disk::name), live or retired.
    async fn list(data: String) -> Result<FileList, String>;
    /// Reads one chunk of such a file.
    async fn read(data: String, file: String, offset: u64) -> Result<Bytes, String>;
    /// Makes the process stop acting for its cluster, set its data aside, and start again empty. Refused unless the
    /// process still has this disk.
    async fn retire(seen: Disk) -> Result<(), String>;
    /// Reserves the empty process for the new cluster `cluster`. From now on, it refuses the state and the founding of any
    /// cluster that has reserved it earlier. The reservation ends with the process.
    async fn reserve(seen: Disk, cluster: ClusterId) -> Result<(), String>;
    /// Stores the next chunk of the first state of the new cluster `cluster`.
    async fn stage(seen: Disk, cluster: ClusterId, offset: u64, bytes: Bytes)
    -> Result<(), String>;
    /// Makes the empty process start again as a founder of the new cluster, with the staged state.
    async fn found(seen: Disk, founding: Box<Founding>) -> Result<(), String>;
    /// Deletes the retired data with this name.
    async fn delete(data: String) -> Result<(), String>;
}

/// Identifies the contents of a data directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Zero if the process belongs to no cluster.
    pub cluster: ClusterId,
    /// The disk id of the node or the observer. Without one, that of the server.
    pub id: DiskId,
}

impl Disk {
    /// The name of this data. Its folder gets that name when it is retired.
    #[must_use]
    pub fn name(self) -> String {
        format!("{}-{}", self.cluster, self.id)
    }
}

/// The answer to `identify`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub disk: Disk,
    pub lineage: Lineage,
    /// The servers of the process's cluster, as far as it knows.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub servers: Vec<String>,
    /// The servers in the process's configuration.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub configured: Vec<String>,
    /// Whether this is a server with a registry that has had no leader, or in which no node has ever registered.
    pub is_unused: bool,
}

/// The names and lengths of files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileList(
    #[serde(deserialize_with = "list::at_most::<_, _, FILES_MAX>")] pub Vec<(String, u64)>,
);

/// The answer to `survey`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineSurvey {
    pub disk: Disk,
    /// The advertised address of the process's server, if it has one.
    pub server: Option<String>,
    /// The advertised address of the process's node, if it has one. An observer has neither.
    pub node: Option<String>,
    /// The servers that the process's server knows: from its registry, its retired data, or its `--cluster` list.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub listed: Vec<String>,
    pub registry: Option<RegistrySummary>,
    pub applied: AppliedRevision,
    /// The addresses and disks of the other processes of its cluster that the process can reach.
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub reaches: Vec<(String, DiskId)>,
    #[serde(deserialize_with = "list::at_most::<_, _, FILES_MAX>")]
    pub retired: Vec<Retired>,
    /// The address of the process's archive.
    pub archive: Option<String>,
    pub archive_contents: ArchiveContents,
    /// Whether the process has no live data, or only that of a `quorate init` whose registry has had no leader.
    pub is_empty: bool,
    /// Whether a process of an existing cluster has called the server, although that is empty.
    pub is_called: bool,
    /// Whether the server was started with `--alphanumeric`.
    pub alphanumeric: bool,
    /// The newest state machine version that the process supports.
    pub supported_version: u32,
    pub uptime: Millis,
    pub free_bytes: Option<u64>,
    pub time: Timestamp,
}

/// What a process has found in its archive before it belonged to a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ArchiveContents {
    /// The archive is empty, or there is none.
    #[default]
    Empty,
    Data,
    /// The archive could not be listed, for this reason.
    Unknown(String),
}

impl ArchiveContents {
    /// Describes what an empty process waits for, if an empty cluster could hide the data of this archive.
    #[must_use]
    pub fn waits_for(&self) -> Option<String> {
        match self {
            Self::Empty => None,
            Self::Data => Some(
                "the other machines or a recovery, because the archive has data. If the machines have lost their \
                 disks, run `quorate recover`. To start another cluster, give it another path"
                    .to_owned(),
            ),
            Self::Unknown(why) => {
                Some(format!("the archive, which may have the data of a cluster: {why}"))
            }
        }
    }
}

/// The revision that a running node has applied, and which is therefore committed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRevision {
    /// The epoch of the last applied entry, or a later one.
    pub epoch: Epoch,
    pub revision: Revision,
}

/// One server's copy of the registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrySummary {
    pub cluster: ClusterId,
    /// The disk id of this server.
    pub own: DiskId,
    /// The ballot and the step of the copy. A newer copy has higher numbers.
    pub step: (u64, u64),
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub members: Vec<DiskId>,
    pub newest: Epoch,
    pub active: Option<View>,
    pub nodes: Directory,
    pub settings: Settings,
}

/// Data that a process has set aside.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retired {
    pub name: String,
    /// Zero if the data belonged to no cluster.
    pub cluster: ClusterId,
    /// `None` if there is no state, or if it could not be read.
    pub state: Option<StateSummary>,
    pub is_unreadable: bool,
    pub settings: Option<Settings>,
    /// The result of [`compare`](Self::compare) at the time of a survey.
    pub lacking: Option<String>,
}

impl Retired {
    /// The maximum number of findings about the retired data of one process.
    pub const SHOWN_MAX: usize = 4;

    /// Describes what a cluster with this lineage and these periods may lack of the data. Returns `None` only if it is
    /// known to have all of it. Revisions do not prove that, because a rollback uses them twice.
    #[must_use]
    pub fn compare(&self, lineage: &Lineage, periods: &[Period]) -> Option<String> {
        if self.is_unreadable || self.state.is_some_and(|state| !state.is_intact) {
            return Some("is damaged, and may have writes that this cluster lacks".to_owned());
        }
        let StateSummary { end, period, .. } = self.state.filter(|state| state.has_writes)?;
        let own = periods.iter().rfind(|it| it.first.index <= end.entry.index).copied();
        let known = lineage.predecessors.iter().find(|it| it.cluster == end.cluster);
        match known.filter(|_| own.is_some() && own == period) {
            Some(known) if end.entry.index <= known.last.index => None,
            Some(known) if known.revision.0 > 1 && known.revision < end.revision => Some(format!(
                "has writes after revision {}, up to {}, which this cluster may lack",
                known.revision, end.revision
            )),
            _ => Some("may have writes that this cluster lacks".to_owned()),
        }
    }

    /// Returns the finding for the retired data with this name, at this process.
    #[must_use]
    pub fn finding(address: &str, name: &str, lacking: Option<&str>) -> Finding {
        let source = format!("{address}/retired/{name}");
        let delete = "quorate recover --delete-retired";
        match lacking {
            None => kinds::RETIRED_DATA
                .found(format!("retired/{name} is no longer needed, unless keys were lost since its recovery"))
                .remedy(format!("delete it with `{delete} {address}`")),
            Some(what) => kinds::RETIRED_WRITES.found(format!("retired/{name} {what}")).remedy(format!(
                "save it with `quorate backup FILE --from {source}`, and only then delete it with `{delete} {source}`; \
                 see docs/runbooks/recover.md"
            )),
        }
    }
}

/// A description of a state that includes every entry of its log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateSummary {
    pub end: SavedPosition,
    /// The last revision that is known to be committed.
    pub committed: Revision,
    pub keys: u64,
    pub fingerprint: Fingerprint,
    /// Whether a client has ever changed anything.
    pub has_writes: bool,
    pub last_write: Option<Timestamp>,
    /// Whether the node has all data that it has ever stored, as far as it knows.
    pub is_intact: bool,
    /// Whether the cluster has continued from rolled back disks. It has then used some revisions twice.
    pub is_rolled_back: bool,
    /// The period of the last entry, which tells two histories with the same entry ids apart.
    pub period: Option<Period>,
}

impl StateSummary {
    /// Adds what the node with these files has applied. A node applies entries before it writes them, so a log that ends
    /// in an earlier epoch may still have a dead coordinator's entries in their place.
    #[must_use]
    pub fn knowing(self, applied: AppliedRevision) -> Self {
        if self.end.entry.epoch < applied.epoch {
            return self;
        }
        Self { committed: applied.revision.min(self.end.revision).max(self.committed), ..self }
    }
}

/// The first configuration of a cluster that `quorate init` or `quorate recover` founds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founding {
    pub cluster: ClusterId,
    /// The last entry of the first state. Its epoch is that of the first view, and its index is also the first revision.
    pub first: EntryId,
    pub settings: Settings,
    #[serde(deserialize_with = "list::at_most::<_, _, NODES_MAX>")]
    pub founders: Vec<Founder>,
    /// The addresses of all servers, including those that join later.
    #[serde(deserialize_with = "list::at_most::<_, _, SERVERS_MAX>")]
    pub servers: Vec<String>,
}

impl Founding {
    /// The last entry of the first state after `quorate init`. After a recovery, its index is far higher.
    pub const FIRST_ENTRY: EntryId = EntryId { epoch: Epoch(1), index: Index(1) };

    /// Returns the new cluster's entry for a shard map.
    #[must_use]
    pub fn site(&self) -> Site {
        Site {
            cluster: self.cluster,
            addresses: self.servers.iter().take(ADDRESSES_MAX).cloned().collect(),
        }
    }
}

/// A process that takes part in a founding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Founder {
    /// The process's disk id while it waits.
    pub waits_as: DiskId,
    /// The address and the new disk id of its server.
    pub server: Option<(String, DiskId)>,
    /// The address, the new disk id and the id of its node.
    pub node: Option<(String, DiskId, NodeId)>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lineage::Predecessor;

    #[test]
    fn retired_data_is_contained_only_if_its_history_is_the_same() {
        let period = |index, time| Period { first: EntryId::new(2, index), time: Timestamp(time) };
        let (cluster, revision) = (ClusterId(1), Revision(50));
        let mut lineage = Lineage::default();
        lineage.add(Predecessor { cluster, revision, last: EntryId::new(2, 70), seen: revision });
        // The third state has lower numbers than the kept one, but was written before a rollback.
        for (index, own, is_contained) in [
            (70, period(40, 9), true),
            (30, period(1, 5), true),
            (60, period(1, 5), false),
            (71, period(40, 9), false),
        ] {
            let end =
                SavedPosition { cluster, revision: Revision(20), entry: EntryId::new(2, index) };
            let state = StateSummary {
                end,
                has_writes: true,
                is_intact: true,
                period: Some(own),
                ..StateSummary::default()
            };
            let retired = Retired { state: Some(state), ..Retired::default() };
            let lacking = retired.compare(&lineage, &[period(1, 5), period(40, 9)]);
            assert_eq!(lacking.is_none(), is_contained, "{index}");
        }
    }
}
