//! Builds a store from the parts of a snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_protocol::entry::{FRAME_HEADER_BYTES, split_header};
use quorate_protocol::ids::{ClientId, LeaseId, Revision};
use quorate_protocol::record::Key;

use crate::Store;
use crate::changes::{Change, Changes};
use crate::leases::Leases;
use crate::record::ChangeSeq;
use crate::record::Record;
use crate::records::Records;
use crate::sessions::{Session, Sessions};
use crate::shard::Shard;
use crate::snapshot::{Head, Part, SavedRecord};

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

/// A store that is being loaded.
#[derive(Debug, Default)]
pub struct Loading {
    head: Option<Box<Head>>,
    sessions: BTreeMap<ClientId, Arc<Session>>,
    leases: Leases,
    shard: Option<Box<Shard>>,
    changes: VecDeque<Change>,
    records: Vec<(Key, Arc<Record>)>,
    parts: usize,
    is_whole: bool,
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
        if self.is_whole || self.head.is_some() != (part > 0) {
            return wrong("it is out of order");
        }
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
                let first = self.head.as_ref().map_or(0, |head| head.first_change.0);
                for mut change in changes {
                    let here = ChangeSeq(first + self.changes.len() as u64);
                    if change.after.as_ref().is_some_and(|after| after.seq != here) {
                        return wrong("a record in its history is out of order");
                    }
                    if let Some(earlier) = self.change(change.earlier) {
                        change.before.clone_from(&earlier.after);
                    }
                    // A put that keeps the value shares it with the previous record. Restore that sharing, or the
                    // loaded state could use far more memory than the saved state did.
                    if let (Some(before), Some(after)) = (&change.before, &mut change.after)
                        && before.value == after.value
                    {
                        Arc::make_mut(after).value = before.value.clone();
                    }
                    let mut records = change.before.iter().chain(&change.after);
                    if !records.all(|record| record.matches_hash(&change.key)) {
                        return wrong("a record in its history does not match its hash");
                    }
                    self.changes.push_back(change);
                }
            }
            Part::Records(records) => {
                for (key, saved) in records {
                    if self.records.last().is_some_and(|(last, _)| *last >= key) {
                        return wrong("its keys are out of order");
                    }
                    let record = match saved {
                        SavedRecord::Whole(record) if self.change(record.seq).is_none() => record,
                        SavedRecord::Whole(_) => return wrong("a record contradicts the history"),
                        SavedRecord::InHistory(seq) => match self.change(seq) {
                            Some(Change { after: Some(record), .. }) => Arc::clone(record),
                            _ => return wrong("a record is missing from the history"),
                        },
                    };
                    if !record.matches_hash(&key) {
                        return wrong("a record does not match its hash");
                    }
                    self.leases.attach(&key, None, Some(&record));
                    self.records.push((key, record));
                }
            }
            Part::Shard(piece) => self.shard.get_or_insert_default().load(piece),
            Part::End => self.is_whole = true,
        }
        self.parts += 1;
        Ok(())
    }

    fn change(&self, seq: ChangeSeq) -> Option<&Change> {
        let first = self.head.as_ref()?.first_change;
        self.changes.get(usize::try_from(seq.0.checked_sub(first.0)?).ok()?)
    }

    /// Builds the store.
    ///
    /// # Errors
    /// Fails if parts are missing, or if the records do not match the snapshot's count and fingerprint.
    pub fn finish(self) -> Result<Store, BadSnapshot> {
        let part = self.parts;
        let Some(head) = self.head.filter(|_| self.is_whole && self.rest.is_empty()) else {
            return Err(BadSnapshot { part, why: "it is missing" });
        };
        let records: Records = self.records.into_iter().collect();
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
            incarnation: head.incarnation,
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
