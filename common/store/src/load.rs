//! Builds a store from the parts of a snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_protocol::entry::{FRAME_HEADER_BYTES, split_header};
use quorate_protocol::ids::{ClientId, LeaseId, Revision};
use quorate_protocol::record::Key;

use crate::Store;
use crate::changes::{Change, Changes};
use crate::leases::Leases;
use crate::record::{ChangeSeq, EncodedRecord, Record};
use crate::records::SortedRecords;
use crate::sessions::{Session, Sessions};
use crate::shard::Shard;
use crate::snapshot::{Head, Part, SavedChange, SavedRecord};

/// The maximum length of a part. The longest possible part has one change, with two records of the largest size.
const PART_BYTES_MAX: usize = 64 << 20;

/// The reason why a snapshot cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("part {part}: {why}")]
pub struct BadSnapshot {
    /// The number of the part, from zero.
    part: usize,
    why: &'static str,
}

/// The [rank](rank_of) of the part that ends a snapshot.
const END_RANK: u8 = 6;

/// Returns the rank of a part. A snapshot has its parts in order of rank, because a part may refer to earlier ones.
fn rank_of<R>(part: &Part<R>) -> u8 {
    match part {
        Part::Head(_) => 0,
        Part::Shard(_) => 1,
        Part::Sessions(_) => 2,
        Part::Leases(_) => 3,
        Part::Changes(_) => 4,
        Part::Records(_) => 5,
        Part::End => END_RANK,
    }
}

/// A store that is being loaded.
#[derive(Debug, Default)]
pub struct Loading {
    head: Option<Box<Head>>,
    sessions: BTreeMap<ClientId, Arc<Session>>,
    leases: Leases,
    shard: Option<Box<Shard>>,
    changes: VecDeque<Change>,
    records: SortedRecords,
    parts: usize,
    /// The [rank](rank_of) of the last part.
    rank: u8,
    /// The start of a frame that has not been received completely.
    rest: Vec<u8>,
}

impl Loading {
    /// Consumes the next bytes of the snapshot, which may end in the middle of a part.
    ///
    /// # Errors
    /// Fails if the bytes are damaged. No part of the snapshot can be used then.
    pub fn take(&mut self, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.rest.extend_from_slice(bytes);
        let mut frames = std::mem::take(&mut self.rest);
        let mut at = 0;
        while let Some((header, behind)) = frames[at..].split_first_chunk::<FRAME_HEADER_BYTES>() {
            let (length, checksum) = split_header(*header);
            if length > PART_BYTES_MAX {
                return Err(BadSnapshot { part: self.parts, why: "it is too long" });
            }
            let Some(body) = behind.get(..length) else { break };
            if crc32c::crc32c(body) != checksum {
                return Err(BadSnapshot { part: self.parts, why: "it is damaged" });
            }
            self.take_part(body)?;
            at += FRAME_HEADER_BYTES + length;
        }
        frames.drain(..at);
        self.rest = frames;
        Ok(())
    }

    fn take_part(&mut self, body: &[u8]) -> Result<(), BadSnapshot> {
        let part = self.parts;
        let wrong = |why| Err(BadSnapshot { part, why });
        let Ok(decoded) = postcard::from_bytes(body) else { return wrong("it is damaged") };
        let rank = rank_of(&decoded);
        if self.rank == END_RANK || rank < self.rank || (rank == 0) != (part == 0) {
            return wrong("it is out of order");
        }
        self.rank = rank;
        match decoded {
            Part::Head(head) if head.first_change.0 > u64::MAX / 2 => {
                return wrong("its first change has an invalid sequence number");
            }
            Part::Head(head) => self.head = Some(head),
            Part::Sessions(pieces) => {
                for (client, piece) in pieces {
                    match self.sessions.get_mut(&client) {
                        Some(session) => Arc::make_mut(session).join(piece),
                        None => drop(self.sessions.insert(client, Arc::new(piece))),
                    }
                }
            }
            Part::Leases(leases) => {
                for (id, lease) in leases {
                    if id == LeaseId::NONE || self.leases.get(id).is_some() {
                        return wrong("it contains an invalid lease");
                    }
                    self.leases.adopt(id, lease);
                }
            }
            Part::Changes(changes) => {
                changes.into_iter().try_for_each(|it| self.take_change(it)).or_else(wrong)?;
            }
            Part::Records(records) => {
                records
                    .iter()
                    .try_for_each(|(key, it)| self.take_record(key, it))
                    .or_else(wrong)?;
            }
            Part::Shard(piece) => self.shard.get_or_insert_default().load(piece),
            Part::End => {}
        }
        self.parts += 1;
        Ok(())
    }

    fn take_change(&mut self, saved: SavedChange<EncodedRecord<'_>>) -> Result<(), &'static str> {
        let SavedChange { revision, origin, key, before, after, earlier, is_event, is_move } =
            saved;
        // No hash covers a change's revision, and the history is searched by it.
        if self.changes.back().is_some_and(|last| last.revision > revision) {
            return Err("the revisions in its history are out of order");
        }
        let load = |saved: Option<EncodedRecord<'_>>, before| match saved
            .map(|saved| Record::load(&key, &saved, before))
        {
            Some(record) if !record.matches_hash() => {
                Err("a record in its history does not match its hash")
            }
            record => Ok(record),
        };
        let before = match self.change(earlier) {
            Some(earlier) if earlier.key() == key.as_bytes() => earlier.after.clone(),
            Some(_) => return Err("a change follows a change of another key"),
            None => load(before, None)?,
        };
        let after = load(after, before.as_ref())?;
        let here = ChangeSeq(self.first_change().0 + self.changes.len() as u64);
        if after.as_ref().is_some_and(|after| after.metadata().seq != here) {
            return Err("a record in its history is out of order");
        }
        if before.is_none() && after.is_none() {
            return Err("a change in its history has no record");
        }
        let change = Change { revision, origin, before, after, earlier, is_event, is_move };
        self.changes.push_back(change);
        Ok(())
    }

    fn take_record(
        &mut self,
        key: &Key,
        saved: &SavedRecord<EncodedRecord<'_>>,
    ) -> Result<(), &'static str> {
        if self.records.last_key().is_some_and(|last| last >= key.as_bytes()) {
            return Err("its keys are out of order");
        }
        let record = match saved {
            SavedRecord::Whole(saved) => {
                let record = Record::load(key, saved, None);
                // The hash does not cover `seq`. The next snapshot would skip a record that seems newer than itself.
                if record.metadata().seq >= self.first_change() {
                    return Err("a record contradicts the history");
                }
                if !record.matches_hash() {
                    return Err("a record does not match its hash");
                }
                record
            }
            SavedRecord::InHistory(seq) => match self.change(*seq) {
                Some(Change { after: Some(it), .. }) if it.key() == key.as_bytes() => it.clone(),
                _ => return Err("a record is missing from the history"),
            },
        };
        self.leases.attach(key, None, Some(&record));
        self.records.push(record);
        Ok(())
    }

    fn first_change(&self) -> ChangeSeq {
        self.head.as_ref().map_or(ChangeSeq(0), |head| head.first_change)
    }

    fn change(&self, seq: ChangeSeq) -> Option<&Change> {
        self.changes.get(usize::try_from(seq.0.checked_sub(self.first_change().0)?).ok()?)
    }

    /// Builds the store.
    ///
    /// # Errors
    /// Fails if parts are missing, or if the records do not match the snapshot's count and fingerprint.
    pub fn finish(self) -> Result<Store, BadSnapshot> {
        let part = self.parts;
        let Some(head) = self.head.filter(|_| self.rank == END_RANK && self.rest.is_empty()) else {
            return Err(BadSnapshot { part, why: "it is missing" });
        };
        let records = self.records.finish();
        let fingerprint =
            records.fingerprint().0.wrapping_add(self.shard.as_deref().map_or(0, Shard::hash));
        if fingerprint != head.fingerprint.0 || records.len() as u64 != head.keys {
            return Err(BadSnapshot {
                part,
                why: "the records do not match the stored fingerprint",
            });
        }
        Ok(Store {
            applied: head.applied,
            founded_at: head.founded_at,
            periods: head.periods,
            revision: head.revision,
            records,
            changes: Changes::load(
                self.changes,
                head.first_change,
                (head.oldest, head.oldest_time),
            ),
            watched: Revision(u64::MAX),
            leases: self.leases,
            sessions: Sessions::load(head.session_limits, self.sessions, head.forgotten),
            shard: self.shard,
            access_changed: head.revision,
            owners_changed: head.revision,
            fingerprints: VecDeque::from([head.fingerprint]),
            ..Store::new()
        })
    }
}
