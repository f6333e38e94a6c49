//! The surroundings of the coordinator in a script: its own log and state, and unanswered appends.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use quorate_golden_scripts::{Args, ScriptResult, list};
use quorate_protocol::command::STATE_MACHINE_VERSION_MIN;
use quorate_protocol::entry::{Entry, decode_frames};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::epoch_index::EpochIndex;
use quorate_protocol::ids::{Epoch, Index, NodeId};
use quorate_protocol::time::Timestamp;
use quorate_protocol::view::Members;
use quorate_store::Store;

use crate::effect::Effect;
use crate::event::{EntryApplied, OwnReplica, Sequence};
use crate::streams::FEED_BYTES_MAX;

/// An append that the script has not answered yet.
#[derive(Clone, Copy)]
pub(super) struct Sent {
    pub(super) sequence: Sequence,
    pub(super) epoch: Epoch,
    /// The last entry of the append. For an empty append, the entry that it follows.
    pub(super) last: EntryId,
    pub(super) committed: EntryId,
    pub(super) round: Option<u64>,
}

pub(super) struct World {
    pub(super) me: NodeId,
    base: EntryId,
    log: Vec<Entry>,
    committed: EntryId,
    /// The coordinator's own state.
    pub(super) store: Store,
    pub(super) promised: Promise,
    pub(super) state_bytes_max: u64,
    pub(super) room: bool,
    pub(super) time: Timestamp,
    pub(super) supported_version: u32,
    /// The nodes that run the release before the one with `supported_version`.
    pub(super) older: Members,
    /// The size limit of the last pull.
    pub(super) pull_bytes_max: usize,
    sent: BTreeMap<NodeId, VecDeque<Sent>>,
}

impl World {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            base: EntryId::ZERO,
            log: Vec::new(),
            committed: EntryId::ZERO,
            store: Store::new(),
            promised: Promise::default(),
            state_bytes_max: u64::MAX,
            room: true,
            time: Timestamp(0),
            supported_version: STATE_MACHINE_VERSION_MIN,
            older: Members::default(),
            pull_bytes_max: 0,
            sent: BTreeMap::new(),
        }
    }

    pub(super) fn with(me: NodeId, args: &mut Args<'_>) -> ScriptResult<Self> {
        let mut world = Self::new(me);
        world.base = args.key("base")?.unwrap_or_default();
        world.store = state_at(args.key("applied")?.unwrap_or(world.base));
        let log: Vec<EntryId> = args.key_as("log", list)?.unwrap_or_default();
        world.log = log.into_iter().map(Entry::barrier).collect();
        Ok(world)
    }

    pub(super) fn last(&self) -> EntryId {
        self.log.last().map_or(self.base, |entry| entry.id)
    }

    pub(super) fn oldest(&mut self, node: NodeId) -> Option<Sent> {
        self.sent.get_mut(&node)?.pop_front()
    }

    /// Takes the oldest unanswered append that carries a round, or that carries none.
    pub(super) fn oldest_of_kind(&mut self, node: NodeId, is_round: bool) -> Option<Sent> {
        let sent = self.sent.get_mut(&node)?;
        let at = sent.iter().position(|sent| sent.round.is_some() == is_round)?;
        sent.remove(at)
    }

    /// Returns the data that the coordinator reads from its own replica.
    pub(super) fn replica<'a>(&'a self, log: &'a EpochIndex) -> OwnReplica<'a> {
        OwnReplica {
            store: Some(&self.store),
            applied: self.store.applied(),
            log,
            promised: self.promised,
            has_room: self.room,
            state_bytes_max: self.state_bytes_max,
            supported_version: self.supported_version,
            time: self.time,
        }
    }

    /// Returns the index of the entries in the local log.
    pub(super) fn epochs(&self) -> EpochIndex {
        let mut epochs = EpochIndex::empty(self.base);
        self.log.iter().for_each(|entry| epochs.extend(entry.id));
        epochs
    }

    /// Performs the local replica's immediate actions, and records the calls that the script has to answer.
    pub(super) fn carry_out(&mut self, effect: Effect) {
        let (to, sequence, append, last) = match effect {
            Effect::Append { to, sequence, append, last } => (to, sequence, append, last),
            Effect::Feed { to, sequence, append } => {
                let last = self.last_fed(append.prev);
                (to, sequence, append, last)
            }
            Effect::Pull { pull, .. } => {
                self.pull_bytes_max = pull.bytes_max as usize;
                return;
            }
            Effect::Prepare { to, prepare } if to == self.me => {
                self.promised = prepare.promise;
                return;
            }
            _ => return,
        };
        if to == self.me {
            if !append.batch.is_empty() {
                self.log.retain(|entry| entry.id.index <= append.prev.index);
                self.log.extend(decode_frames(&append.batch).map(|frame| frame.unwrap().entry));
            }
            self.committed = append.committed;
        }
        self.sent.entry(to).or_default().push_back(Sent {
            sequence,
            epoch: append.promise.epoch,
            last,
            committed: append.committed,
            round: append.round,
        });
    }

    /// Returns the last entry that a feed after `prev` reads from the local log.
    fn last_fed(&self, prev: EntryId) -> EntryId {
        let mut bytes = BytesMut::new();
        for entry in self.log.iter().filter(|entry| entry.id.index > prev.index) {
            entry.encode(&mut bytes);
            if bytes.len() >= FEED_BYTES_MAX {
                return entry.id;
            }
        }
        self.last()
    }

    /// Whether the local state has committed entries left to apply.
    pub(super) fn lags(&self) -> bool {
        self.committed > self.store.applied()
    }

    /// Applies the log up to `through`, by default as far as it is committed.
    pub(super) fn apply(&mut self, through: Option<EntryId>) -> (EntryId, Vec<EntryApplied>) {
        let through = through.unwrap_or(self.committed);
        let mut replies = Vec::new();
        for entry in &self.log {
            let entry_id = entry.id;
            if entry_id.index > self.store.applied().index && entry_id <= through {
                let reply = self.store.apply(entry.clone()).unwrap().reply();
                replies.push(EntryApplied { entry_id, reply, cost: self.store.entry_cost() });
            }
        }
        (self.store.applied(), replies)
    }

    /// Simulates a local replica that refused all entries after `last`.
    pub(super) fn truncate(&mut self, last: EntryId) {
        self.log.retain(|entry| entry.id <= last);
    }

    /// Simulates a checkpoint, after which the local log starts after `base`.
    pub(super) fn drop_through(&mut self, base: EntryId) {
        self.log.retain(|entry| entry.id > base);
        self.base = base;
    }

    pub(super) fn copied(&mut self, snapshot: EntryId) {
        self.log.clear();
        self.base = snapshot;
        self.store = state_at(snapshot);
    }
}

/// Returns an empty state that has applied all entries up to `entry_id`.
fn state_at(entry_id: EntryId) -> Store {
    let mut store = Store::new();
    for index in 1..=entry_id.index.0 {
        let entry_id = EntryId { epoch: entry_id.epoch, index: Index(index) };
        store.apply(Entry::barrier(entry_id));
    }
    store
}

/// Returns a batch of entries that change nothing.
pub(super) fn batch(first: EntryId, last: EntryId) -> Bytes {
    let mut bytes = BytesMut::new();
    for index in first.index.0..=last.index.0 {
        let entry_id = EntryId { epoch: last.epoch, index: Index(index) };
        Entry::barrier(entry_id).encode(&mut bytes);
    }
    bytes.freeze()
}
