//! The entries that each cluster of a run has applied, and the check of a recovery's promises.
//!
//! A cluster has exactly one history. A recovery founds another cluster, whose indexes are above all earlier ones, so an
//! index identifies its history. The check of a recovery verifies that:
//!
//! * The first state is what the predecessor's entries, and then the source's uncommitted ones, produce.
//! * The list of predecessors calls no revision contained that the first state lacks.
//! * If the plan says that no write is lost, none is. A proposed source has all committed writes of the others.
//! * The first revision is above all earlier ones.

use quorate_protocol::command::Range;
use quorate_protocol::entry::Entry;
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{ClusterId, Index, Revision};
use quorate_protocol::lineage::{Kinship, SavedPosition};
use quorate_protocol::rpc::recovery::Founding;
use quorate_store::{ApplyResult, Store};

use crate::snapshot::{load, snapshot_of};

#[derive(Debug)]
pub(crate) struct History {
    pub(crate) cluster: ClusterId,
    /// The last entry of the first state. Zero in a trial.
    pub(crate) first: EntryId,
    /// A snapshot of the first state.
    start: Vec<u8>,
    /// The origin of the first state, unless it is empty.
    pub(crate) fork: Option<Fork>,
    /// All entries that have led to the first state, in any predecessor.
    pub(super) inherited: Vec<(Entry, ApplyResult)>,
    pub(crate) entries: Vec<Entry>,
}

/// The place of a source in the history of its cluster.
#[derive(Clone, Debug)]
pub(crate) struct Fork {
    /// The number of that history.
    pub(crate) parent: usize,
    /// The number of its entries that the source has.
    pub(crate) common: usize,
    /// The source's further entries, which no node has applied.
    pub(crate) tail: Vec<Entry>,
}

/// The contents of a source, as the simulator has seen them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contents {
    pub(crate) cluster: ClusterId,
    /// The last entry of the source's checkpoint.
    pub(crate) base: EntryId,
    /// The entries of its log that follow.
    pub(crate) log: Vec<Entry>,
}

/// A recovery, and what it has told the operator.
pub(crate) struct Recovered<'a> {
    pub(crate) founding: &'a Founding,
    /// A snapshot of the first state.
    pub(crate) start: Vec<u8>,
    pub(crate) kept: Option<&'a Contents>,
    /// The sources that the kept one is said to cover, because the recovery has proposed it.
    pub(crate) covered: Vec<&'a Contents>,
    pub(crate) loses_nothing: bool,
}

pub(crate) fn apply(store: &mut Store, entry: Entry) -> ApplyResult {
    let mut result = store.apply(entry);
    loop {
        match result {
            Some(result) => return result,
            None => result = store.apply_more(),
        }
    }
}

impl History {
    pub(super) fn new(cluster: ClusterId, mut empty: Store) -> Self {
        let start = snapshot_of(&mut empty);
        Self {
            cluster,
            first: empty.applied(),
            start,
            fork: None,
            inherited: Vec::new(),
            entries: Vec::new(),
        }
    }

    /// Returns the state after this many entries.
    pub(crate) fn state_after(&self, entries: usize) -> Store {
        let mut store = load(&self.start).expect("a first state loads");
        for entry in &self.entries[..entries] {
            apply(&mut store, entry.clone());
        }
        store
    }

    pub(super) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.first, |entry| entry.id)
    }

    /// Returns the number of entries up to this index.
    pub(super) fn count_through(&self, index: Index) -> usize {
        index.0.saturating_sub(self.first.index.0) as usize
    }

    /// Returns the positions of the first state and of each entry.
    fn positions(&self) -> Vec<SavedPosition> {
        let mut store = self.state_after(0);
        let mut positions = vec![store.summary(self.cluster).end];
        for entry in &self.entries {
            apply(&mut store, entry.clone());
            positions.push(SavedPosition {
                cluster: self.cluster,
                revision: store.revision(),
                entry: entry.id,
            });
        }
        positions
    }
}

/// Returns `None` if the source has no state of its cluster.
fn locate(histories: &[History], source: &Contents) -> Option<Fork> {
    let parent = histories.iter().position(|it| it.cluster == source.cluster)?;
    let history = &histories[parent];
    if source.base.index < history.first.index {
        return None;
    }
    let base = history.count_through(source.base.index);
    let same = source.log.iter().zip(&history.entries[base..]).take_while(|(a, b)| a == b).count();
    Some(Fork { parent, common: base + same, tail: source.log[same..].to_vec() })
}

/// Checks a recovery, and returns the history of the new cluster.
pub(super) fn successor(
    histories: &[History],
    recovered: Recovered<'_>,
) -> Result<History, String> {
    let Founding { cluster, first, settings, .. } = recovered.founding;
    let positions: Vec<_> = histories.iter().map(History::positions).collect();
    if let Some(old) = positions.iter().flatten().find(|it| it.revision.0 >= first.index.0) {
        return Err(format!("a cluster starts at {first}, after {old:?}"));
    }
    let fork = recovered.kept.and_then(|source| locate(histories, source));
    let mut inherited = Vec::new();
    if let Some(Fork { parent, common, tail }) = &fork {
        let kept = positions[*parent][*common].revision;
        for lost in positions[*parent].iter().filter(|it| it.revision > kept) {
            let kinship = settings.lineage.classify(*cluster, *lost);
            if recovered.loses_nothing || !matches!(kinship, Kinship::LostAfter(it) if it <= kept) {
                return Err(format!(
                    "{lost:?} is lost, but counts as {kinship:?}, or the plan denies it"
                ));
            }
        }
        let revision_of =
            |it: Fork| (it.parent == *parent).then(|| positions[it.parent][it.common].revision);
        let covered = recovered.covered.iter().filter_map(|it| revision_of(locate(histories, it)?));
        if let Some(better) = covered.max().filter(|it: &Revision| *it > kept) {
            return Err(format!("the proposed source has {kept}, and another one {better}"));
        }

        let parent = &histories[*parent];
        let mut store = parent.state_after(0);
        inherited.clone_from(&parent.inherited);
        let entries = parent.entries[..*common].iter().chain(tail);
        inherited.extend(entries.map(|entry| (entry.clone(), apply(&mut store, entry.clone()))));
        compare(&store, &load(&recovered.start)?)?;
    }
    let start = recovered.start;
    Ok(History { cluster: *cluster, first: *first, start, fork, inherited, entries: Vec::new() })
}

fn compare(expected: &Store, found: &Store) -> Result<(), String> {
    let keys = |store: &Store| {
        Vec::from_iter(
            store.items(&Range::all()).map(|it| (it.key, it.value, it.created, it.modified)),
        )
    };
    // A shard takes its last slice back, which the shard simulation checks.
    if expected.shard_id().is_some() || keys(expected) == keys(found) {
        return Ok(());
    }
    Err(format!("a cluster starts with {:?}, not with {:?}", keys(found), keys(expected)))
}
