//! A host's files as the source of a recovery, and the keeper's changes to them.

use quorate_node::checkpoint;
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_protocol::command::{Item, Range};
use quorate_protocol::entry::decode_batch;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, DiskId, NodeId};
use quorate_protocol::rpc::recovery::{AppliedRevision, StateSummary};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::Millis;
use quorate_store::Store;

use super::Host;
use crate::check::history::Contents;
use crate::plan::{NEXT_VERSION, Plan};
use crate::snapshot::{load, snapshot_of};

/// A state that a recovery has read.
#[derive(Clone, Debug)]
pub(crate) struct Data {
    pub(crate) summary: StateSummary,
    state: State,
    /// For the checkers.
    pub(crate) contents: Contents,
}

#[derive(Clone, Debug)]
enum State {
    Snapshot(Vec<u8>),
    /// Each key, with the TTL of its lease.
    Backup(Vec<(Item, Option<Millis>)>),
}

impl Data {
    /// Saves the keys of a committed state, as `quorate backup` does.
    pub(crate) fn backup(cluster: ClusterId, store: &Store) -> Self {
        let with_ttl = |item: Item| {
            let lease_ttl = store.lease(item.lease).map(|lease| lease.ttl);
            (item, lease_ttl)
        };
        let mut summary =
            StateSummary { has_writes: true, last_write: None, ..store.summary(cluster) };
        summary.end.entry = EntryId::ZERO;
        let contents = Contents { cluster, base: store.applied(), log: Vec::new() };
        Self {
            summary,
            state: State::Backup(store.items(&Range::all()).map(with_ttl).collect()),
            contents,
        }
    }

    pub(crate) fn load(&self, plan: &Plan) -> Store {
        match &self.state {
            State::Snapshot(bytes) => load(bytes).expect("the state was read"),
            State::Backup(keys) => {
                let mut store = Store::with_limits(plan.session_limits);
                for (item, lease_ttl) in keys {
                    store.insert_saved(item.clone(), *lease_ttl);
                }
                store
            }
        }
    }

    /// Describes a committed state.
    pub(crate) fn of_state(cluster: ClusterId, store: &mut Store) -> Self {
        let contents = Contents { cluster, base: store.applied(), log: Vec::new() };
        Self {
            summary: store.summary(cluster),
            state: State::Snapshot(snapshot_of(store)),
            contents,
        }
    }
}

impl Host {
    /// Returns zero unless the node has registered.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.identity.map(|(cluster, _)| cluster).unwrap_or_default()
    }

    pub(crate) fn applied(&self) -> AppliedRevision {
        let store = self.process.as_ref().and_then(|it| it.driver.caught_up_store());
        store
            .map(|it| AppliedRevision { epoch: it.applied().epoch, revision: it.revision() })
            .unwrap_or_default()
    }

    /// Reads the checkpoint and the whole log. Returns `None` if they hold no usable state of a cluster.
    pub(crate) fn read(&self, plan: &Plan, applied: AppliedRevision) -> Option<Data> {
        let (cluster, _) = self.identity?;
        let loaded = self.checkpoint.as_deref().map(load).transpose();
        let is_damaged = loaded.is_err();
        let mut store =
            loaded.ok().flatten().unwrap_or_else(|| Store::with_limits(plan.session_limits));
        let base = store.applied();
        let committed = store.revision();
        let is_intact =
            checkpoint::replay(&mut store, self.disk.files(), self.disk_id, NEXT_VERSION).ok()?;
        if is_damaged && !is_intact {
            return None;
        }

        let files = DiskLog::inspect(self.disk.files(), self.log_options()).ok()?;
        let mut log = Vec::new();
        let mut last = base;
        while last != store.applied() {
            let frames = decode_batch(last, &files.read(last.index, 1 << 20).ok()?).ok()?;
            last = frames.last()?.entry.id;
            log.extend(frames.into_iter().map(|frame| frame.entry));
        }
        let summary =
            StateSummary { committed, is_intact, ..store.summary(cluster) }.knowing(applied);
        Some(Data {
            summary,
            state: State::Snapshot(snapshot_of(&mut store)),
            contents: Contents { cluster, base, log },
        })
    }

    /// Sets the data aside, and empties the disk. The process must have ended, after it had applied `applied`.
    pub(crate) fn retire(&mut self, plan: &Plan, applied: AppliedRevision, rng: &mut SeededRng) {
        let mut retired = std::mem::take(&mut self.retired);
        if self.identity.is_some() {
            retired.push((self.cluster(), self.read(plan, applied)));
        }
        self.wipe(rng);
        self.retired = retired;
    }

    /// Makes an empty host a founder with this state.
    pub(crate) fn install(
        &mut self,
        plan: &Plan,
        (disk_id, cluster, node): (DiskId, ClusterId, NodeId),
        snapshot: &[u8],
    ) {
        self.repair_disk();
        self.disk_id = disk_id;
        self.checkpoint = Some(snapshot.to_vec());
        let options = DiskOptions { segment_bytes: plan.disk.segment_bytes, ..self.log_options() };
        let (mut log, _) = DiskLog::open(self.disk.files(), options).expect("the disk is empty");
        let state = load(snapshot).expect("a first state loads");
        checkpoint::reconcile_log(&mut log, &state).expect("the disk is new");
        self.identity = Some((cluster, node));
    }
}
