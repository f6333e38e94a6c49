//! A simple model of a log, and random operations that every log must accept.

use bytes::{Bytes, BytesMut};
use proptest::prelude::*;
use quorate_faulty_disk::{TornDisk, TornFiles};
use quorate_node::log::disk::{DiskLog, DiskOptions};
use quorate_node::log::files::Files;
use quorate_node::log::recover::OpenReport;
use quorate_node::log::{LogOp, Meta, ReadError, Retention};
use quorate_protocol::command::{Command, Txn};
use quorate_protocol::entry::{Entry, Token, decode_batch};
use quorate_protocol::entry_id::{EntryId, Promise};
use quorate_protocol::ids::{ClientId, DiskId, Epoch, Index, NodeId, RequestNumber};

pub(crate) const DISK_ID: DiskId = DiskId(0xfeed);

/// Short segments, so that a log has many.
pub(crate) const OPTIONS: DiskOptions =
    DiskOptions { segment_bytes: 8192, ..DiskOptions::new(DISK_ID) };

/// Drops everything that may be dropped.
pub(crate) const NO_TAIL: Retention = Retention { tail_bytes: 0, bytes_max: u64::MAX };

pub(crate) fn open(disk: &TornDisk) -> (DiskLog<TornFiles>, OpenReport) {
    DiskLog::open(disk.files(), OPTIONS).unwrap()
}

/// The expected contents of a log. The model never drops entries.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Model {
    pub(crate) meta: Meta,
    pub(crate) base: EntryId,
    pub(crate) entries: Vec<(EntryId, Bytes)>,
    /// A log may have dropped entries up to here.
    pub(crate) dropped: Index,
    /// The highest epoch used so far.
    epoch: u64,
}

impl Model {
    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(self.base, |(entry_id, _)| *entry_id)
    }

    pub(crate) fn id_at(&self, index: u64) -> EntryId {
        self.entries
            .iter()
            .map(|(entry_id, _)| *entry_id)
            .find(|entry_id| entry_id.index.0 == index)
            .unwrap_or(self.base)
    }

    pub(crate) fn apply(&mut self, op: &LogOp) {
        match op {
            LogOp::Promise(promise) => self.meta.promised = *promise,
            LogOp::Append { prev, batch, .. } => {
                self.entries.retain(|(entry_id, _)| entry_id.index <= prev.index);
                for frame in decode_batch(*prev, batch).unwrap() {
                    let bytes = batch.slice(frame.start..frame.end);
                    self.entries.push((frame.entry.id, bytes));
                }
            }
            LogOp::Rebase(base) => self.restart(*base),
            LogOp::DurableApplied(applied) => self.meta.durable_applied = *applied,
            LogOp::Mark(lost_data) => self.meta.lost_data = *lost_data,
        }
    }

    fn restart(&mut self, base: EntryId) {
        self.base = base;
        self.entries.clear();
        self.meta.durable_applied = base;
        self.dropped = Index(0);
    }

    /// Describes how a log's entries differ from the model's, if they do. Ignores the metadata.
    pub(crate) fn entries_differ(&self, log: &DiskLog<impl Files>) -> Option<String> {
        let base = log.epochs().base();
        if log.epochs().last() != self.last() {
            return Some(format!("ends at {}, not {}", log.epochs().last(), self.last()));
        }
        if self.id_at(base.index.0) != base {
            return Some(format!("starts after {base}, which never existed"));
        }
        let frames = self.entries.iter().filter(|(entry_id, _)| entry_id.index > base.index);
        let wanted: Vec<&[u8]> = frames.clone().map(|(_, bytes)| &bytes[..]).collect();
        if let Some((entry_id, _)) = frames.clone().find(|(it, _)| !log.epochs().holds(*it)) {
            return Some(format!("does not hold {entry_id}"));
        }
        let found = match log.read(base.index, usize::MAX) {
            Ok(found) => found,
            Err(error) => return Some(error.to_string()),
        };
        (found != wanted.concat()).then(|| "has other entries".to_owned())
    }

    /// Describes how a log differs from the model, if it does.
    pub(crate) fn differs(&self, log: &DiskLog<impl Files>) -> Option<String> {
        if *log.meta() != self.meta {
            return Some(format!("says {:?}, not {:?}", log.meta(), self.meta));
        }
        let base = log.epochs().base().index;
        if base < self.base.index || base > self.base.index.max(self.dropped) {
            return Some(format!("starts after {base}; dropped through {}", self.dropped));
        }
        self.entries_differ(log)
    }

    pub(crate) fn check(&self, log: &DiskLog<impl Files>) {
        if let Some(difference) = self.differs(log) {
            panic!("the log {difference}");
        }
    }

    /// Checks that reads in pieces of `bytes_max` return all entries.
    pub(crate) fn check_reads(&self, log: &DiskLog<impl Files>, bytes_max: usize) {
        let mut at = log.epochs().base().index;
        if at > Index(0) {
            let error = log.read(Index(at.0 - 1), bytes_max).unwrap_err();
            assert!(matches!(error, ReadError::Dropped { .. }), "{error}");
        }
        while at < self.last().index {
            let batch = log.read(at, bytes_max).unwrap();
            let frames = decode_batch(self.id_at(at.0), &batch).unwrap();
            assert!(frames.len() == 1 || batch.len() <= bytes_max);
            for frame in &frames {
                at = at.next();
                assert_eq!(frame.entry.id, self.id_at(at.0));
            }
            assert!(!frames.is_empty(), "one entry at least");
        }
        assert!(log.read(at, bytes_max).unwrap().is_empty());
        assert!(log.read(Index(u64::MAX), bytes_max).unwrap().is_empty());
    }

    /// Returns an index up to which a log may be told to drop entries.
    pub(crate) fn drop_at(&self, back: u8) -> Index {
        let applied = self.meta.durable_applied.index.0;
        Index(applied.saturating_sub(u64::from(back) % 8).max(self.base.index.0))
    }
}

/// A change that is valid for any log, regardless of its contents.
#[derive(Clone, Debug)]
pub(crate) enum Op {
    Append { cut: u8, entries: Vec<(bool, u16)> },
    Promise,
    Applied { back: u8 },
    Mark(bool),
    Rebase { on: u8 },
}

impl Op {
    /// Applies this change to the model, and returns the equivalent log operation.
    pub(crate) fn on(&self, model: &mut Model) -> LogOp {
        let applied = model.meta.durable_applied;
        let op = match self {
            Self::Append { cut, entries } => append(model, *cut, entries),
            Self::Promise => {
                let epoch = Epoch(model.meta.promised.epoch.0 + 1);
                LogOp::Promise(Promise { epoch, coordinator: NodeId(3) })
            }
            Self::Applied { back } => {
                let index = model.last().index.0.saturating_sub(u64::from(*back) % 4);
                let entry_id = model.id_at(index);
                LogOp::DurableApplied(if entry_id > applied { entry_id } else { applied })
            }
            Self::Mark(lost_data) => LogOp::Mark(*lost_data),
            Self::Rebase { on } => {
                model.epoch += 1;
                LogOp::Rebase(EntryId::new(model.epoch, model.last().index.0 + u64::from(*on)))
            }
        };
        model.apply(&op);
        op
    }
}

fn append(model: &mut Model, cut: u8, entries: &[(bool, u16)]) -> LogOp {
    let kept = model.meta.durable_applied.index.0.max(model.base.index.0);
    let behind = model.last().index.0 - kept;
    // Most appends truncate nothing.
    let cut = if cut < 200 { 0 } else { u64::from(cut) % (behind + 1) };
    let prev = model.id_at(model.last().index.0 - cut);
    let mut at = prev;
    let mut batch = BytesMut::new();
    for (nth, (up, bytes)) in entries.iter().enumerate() {
        // An entry is never replaced by one of the same epoch.
        if *up || at.epoch == Epoch(0) || (nth == 0 && cut > 0) {
            model.epoch += 1;
            at.epoch = Epoch(model.epoch);
        }
        at.index = at.index.next();
        entry(at, usize::from(*bytes)).encode(&mut batch);
    }
    LogOp::Append { prev, batch: batch.freeze(), last: at }
}

pub(crate) fn entry(entry_id: EntryId, bytes: usize) -> Entry {
    let seed = entry_id.index.0.wrapping_mul(31).wrapping_add(entry_id.epoch.0);
    let value: Vec<u8> =
        (0..bytes).map(|nth| (seed.wrapping_add(nth as u64) % 251) as u8).collect();
    let client = ClientId(9);
    let request = RequestNumber(seed);
    let start_index = Index(0);
    Entry {
        token: Some(Token { client, request, done: request, start_index }),
        ..Entry::of(entry_id, Command::Txn(Txn::put("key", value)))
    }
}

pub(crate) fn ops() -> impl Strategy<Value = Vec<Op>> {
    let bytes = prop_oneof![4 => 0u16..100, 2 => 0u16..3000, 1 => 0u16..12_000];
    let entries = prop::collection::vec((prop::bool::weighted(0.1), bytes), 0..5);
    let op = prop_oneof![
        12 => (any::<u8>(), entries).prop_map(|(cut, entries)| Op::Append { cut, entries }),
        2 => Just(Op::Promise),
        4 => any::<u8>().prop_map(|back| Op::Applied { back }),
        1 => any::<bool>().prop_map(Op::Mark),
        1 => (0u8..20).prop_map(|on| Op::Rebase { on }),
    ];
    prop::collection::vec(op, 1..4)
}

/// Returns appends of entries of `bytes` bytes each. `durable_applied` advances periodically.
pub(crate) fn plain_writes(count: u64, bytes: u16) -> Vec<Vec<Op>> {
    let write = |nth: u64| {
        let mut ops = vec![Op::Append { cut: 0, entries: vec![(nth == 0, bytes), (false, 10)] }];
        if nth % 4 == 3 {
            ops.push(Op::Applied { back: 2 });
        }
        ops
    };
    (0..count).map(write).collect()
}
