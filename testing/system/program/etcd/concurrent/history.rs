//! The history that the clients record. Keys are stored as numbers, and values in an abbreviated form.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_etcd::pb;

/// The number of keys, `a/0` to `d/3`. There are few, so that the clients contend for them.
pub(super) const KEYS: u8 = 16;
pub(super) const KEYS_OF_PREFIX: u8 = 4;

pub(super) type Revision = i64;

/// The records of some keys, at one revision.
pub(super) type State = BTreeMap<u8, Record>;

#[derive(Clone, Debug, Default)]
pub(super) struct History {
    /// The writes that changed something, each with the revision in its answer.
    pub(super) acknowledged: Vec<(Revision, Write)>,
    /// The writes without an answer.
    pub(super) unknown: Vec<Write>,
    /// The state at each revision that had no acknowledged write when the compactor reached it.
    pub(super) gaps: BTreeMap<Revision, State>,
    pub(super) reads: Vec<Read>,
    pub(super) watches: Vec<Watch>,
}

/// The operations of one revision, in the order of their keys.
pub(super) type Write = Vec<Operation>;

#[derive(Clone, Debug)]
pub(super) enum Operation {
    Put { key: u8, value: Value, lease: i64 },
    Delete(Range<u8>),
}

/// A value, which consists of a unique tag repeated up to the given length.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Value {
    pub(super) tag: u64,
    pub(super) bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) value: Value,
    pub(super) created: Revision,
    pub(super) modified: Revision,
    pub(super) version: i64,
    pub(super) lease: i64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) revision: Revision,
    pub(super) key: u8,
    /// The new record, or `None` for a deletion.
    pub(super) record: Option<Record>,
    pub(super) previous: Option<Record>,
}

/// A serializable read. Starting a watch at the current revision is recorded as a read of no keys.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub(super) keys: Range<u8>,
    pub(super) revision: Revision,
    pub(super) found: State,
    /// The newest revision that the machine had returned or acknowledged before this read.
    pub(super) shown: Revision,
    /// The newest revision that the machine's current process had returned or acknowledged before this read.
    pub(super) shown_since_start: Revision,
}

/// A watch as its user sees it, across all streams on which it was resumed.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch {
    pub(super) keys: Range<u8>,
    /// The first revision that the watch requests. For a watch that starts at the current revision, this is zero until
    /// a machine reports that revision.
    pub(super) start: Revision,
    pub(super) no_puts: bool,
    pub(super) no_deletes: bool,
    pub(super) wants_previous: bool,
    pub(super) wants_progress: bool,
    pub(super) accepts_fragments: bool,
    pub(super) seen: Vec<Seen>,
}

#[derive(Clone, Debug)]
pub(super) enum Seen {
    /// The watch resumes from this revision on a new stream.
    Resumed(Revision),
    /// One response, or all fragments of one.
    Events(Vec<Event>),
    Notice(Revision),
    /// A compaction has requested this revision. A real watch is not notified of that, but the checks need it.
    Compaction(Revision),
    /// The watch was cancelled, with this compact revision.
    Compacted(Revision),
}

/// A kind of violation that a check can find.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// A revision is explained by no write and no lease, or two writes have the same revision.
    Unexplained,
    Twice,
    Missing,
    OutOfOrder,
    /// An event that did not happen, or that the watch did not ask for.
    Invented,
    /// The events of a revision came in two responses that were not fragments.
    Split,
    WrongPrevious,
    /// An event is missing, possibly because a compaction removed it before the watch delivered it.
    CompactedEvent,
    /// A previous value is missing, and a compaction may have dropped it.
    CompactedPrevious,
    /// A progress notification has a lower revision than an event that was already sent, or than the start of the
    /// watch.
    NoticeBehind,
    /// A progress notification covers an event that was not sent.
    NoticeAhead,
    /// A watch was cancelled as compacted, but it needed nothing below a compacted revision.
    NotCompacted,
    /// A read does not show the state at its revision.
    WrongRead,
    /// A read returned an older revision than the same process had already returned or acknowledged.
    BackInTime,
    /// A read returned an older revision than the machine had returned or acknowledged before it was killed.
    BackAfterRestart,
}

pub(super) fn key_name(key: u8) -> Vec<u8> {
    vec![b'a' + key / KEYS_OF_PREFIX, b'/', b'0' + key % KEYS_OF_PREFIX]
}

/// The `key` and `range_end` of a request.
pub(super) fn bounds(keys: &Range<u8>) -> (Vec<u8>, Vec<u8>) {
    let first = key_name(keys.start);
    match keys.end - keys.start {
        1 => (first, Vec::new()),
        KEYS => (vec![0], vec![0]),
        KEYS_OF_PREFIX if keys.start.is_multiple_of(KEYS_OF_PREFIX) => {
            (first[..2].to_vec(), vec![first[0], b'/' + 1])
        }
        _ => (first, key_name(keys.end)),
    }
}

fn key_number(name: &[u8]) -> u8 {
    (0..KEYS).find(|key| key_name(*key) == name).expect("only these keys are written")
}

pub(super) fn state_of(found: &[pb::KeyValue]) -> State {
    found.iter().map(|kv| (key_number(&kv.key), Record::of(kv))).collect()
}

impl Value {
    pub(super) fn encode(self) -> Vec<u8> {
        self.tag.to_be_bytes().repeat(self.bytes / 8)
    }

    /// Decodes a value. A corrupted value gets the tag zero, which no put uses.
    fn decode(bytes: &[u8]) -> Self {
        let tag = bytes.first_chunk().filter(|_| bytes[8..] == bytes[..bytes.len() - 8]);
        Self { tag: tag.map_or(0, |tag| u64::from_be_bytes(*tag)), bytes: bytes.len() }
    }
}

impl Record {
    fn of(kv: &pb::KeyValue) -> Self {
        Self {
            value: Value::decode(&kv.value),
            created: kv.create_revision,
            modified: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        }
    }
}

impl Event {
    pub(super) fn of(event: &pb::Event) -> Self {
        let kv = event.kv.as_ref().expect("an event has a key");
        Self {
            revision: kv.mod_revision,
            key: key_number(&kv.key),
            record: (event.r#type() == pb::event::EventType::Put).then(|| Record::of(kv)),
            previous: event.prev_kv.as_ref().map(Record::of),
        }
    }

    /// Returns the event's position in the order of all events.
    pub(super) fn place(&self) -> (Revision, u8) {
        (self.revision, self.key)
    }
}

impl Watch {
    pub(super) fn wants(&self, event: &Event) -> bool {
        let is_filtered = if event.record.is_some() { self.no_puts } else { self.no_deletes };
        self.keys.contains(&event.key) && event.revision >= self.start && !is_filtered
    }
}
