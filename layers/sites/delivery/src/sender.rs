//! The spool's side: decides when to publish how many lines, and when to delete them.
//!
//! One batch is under way at a time, and its size is the backpressure. It doubles while confirmations come quickly, and
//! halves when they slow down, so that many spools together keep only a short queue in the cluster's history.
//!
//! A batch moves the position key only if that key is as the spool has last seen it. After any failure, the spool reads
//! the key again. A batch with an unknown outcome is therefore applied at most once.

use std::io;

use quorate_protocol::command::{Compare, Operation, Publish, Put, Range, Relation, Target, Txn};
use quorate_protocol::ids::Revision;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::seeded::SeededRng;
use quorate_protocol::time::{Millis, Moment};

use crate::position::Position;

const BATCH_LINES_FIRST: usize = 16;
const BATCH_LINES_MAX: usize = 1_024;

/// The time that a batch may spend in queues, beyond twice the fastest confirmation, before batches become smaller.
const QUEUE_TIME_MAX: Millis = Millis(250);

/// The bounds of the average pause after which a spool without a receipt starts again.
const PAUSE_MIN: Millis = Millis(3_000);
const PAUSE_MAX: Millis = Millis(30_000);

/// The lines of a spool. They are numbered from 1.
pub trait Lines {
    /// The number of the last deleted line.
    fn deleted(&self) -> u64;

    /// The number of the newest line.
    fn newest(&self) -> u64;

    /// Returns the checksum of a line from [`deleted`](Self::deleted) to [`newest`](Self::newest), or `None` if the
    /// line is damaged.
    fn sum_of(&self, line: u64) -> io::Result<Option<u32>>;

    fn delete_through(&mut self, line: u64) -> io::Result<()>;
}

/// What allows a spool to delete lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmation {
    /// A database has them.
    Receipt,
    /// The cluster has published them.
    Position,
}

/// The spool's next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Read the position key and the receipt, and call [`Sender::read`].
    Read,
    /// Send a [`Sender::batch`] that starts at the oldest line. Then call [`Sender::published`] or [`Sender::failed`].
    Publish { lines_max: usize },
    /// Call [`Sender::read_receipt`] whenever the receipt changes.
    Wait { until: Moment },
    /// No line is waiting.
    Idle,
}

/// What a spool has found in its position key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// The spool's own position, with its last line.
    Ours(u64),
    /// The key is gone, but a copy of the spool has left a receipt, which would hide all lower ones of the same id. Store
    /// a new id, and call [`Sender::take_id`].
    NeedsId,
    Conflict(Conflict),
}

/// The other writer of a spool's position key. The spool keeps its lines until an operator deletes that key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conflict {
    Spool,
    Program,
    /// A spool with the same id, and other lines.
    Copy,
}

/// The state of one spool process.
#[derive(Debug)]
pub struct Sender {
    position_key: Key,
    id: String,
    confirmation: Confirmation,
    /// The condition that the position key is unchanged since it was last seen. `None` if the key must be read.
    expected: Option<Target>,
    batch_lines: usize,
    /// Whether this process has sent a batch, with any outcome.
    has_sent: bool,
    unconfirmed: Option<Unconfirmed>,
    fastest: Option<Millis>,
    pause: Millis,
    rng: SeededRng,
}

/// A batch that is published, and has no receipt yet.
#[derive(Clone, Copy, Debug)]
struct Unconfirmed {
    last: u64,
    /// When the spool first published its oldest line.
    since: Moment,
    is_repeated: bool,
    is_full: bool,
    repeat_at: Moment,
}

impl Sender {
    #[must_use]
    pub fn new(position_key: Key, id: String, confirmation: Confirmation, rng: SeededRng) -> Self {
        Self {
            position_key,
            id,
            confirmation,
            expected: None,
            batch_lines: BATCH_LINES_FIRST,
            has_sent: false,
            unconfirmed: None,
            fastest: None,
            pause: PAUSE_MIN,
            rng,
        }
    }

    pub fn next(&mut self, lines: &impl Lines, now: Moment) -> Next {
        // A full spool may have dropped the batch.
        self.unconfirmed.take_if(|batch| batch.last <= lines.deleted());
        match self.unconfirmed {
            _ if self.expected.is_none() => Next::Read,
            _ if lines.deleted() == lines.newest() => Next::Idle,
            Some(batch) if now < batch.repeat_at => Next::Wait { until: batch.repeat_at },
            Some(_) => Next::Publish { lines_max: 1 },
            None => Next::Publish { lines_max: self.batch_lines },
        }
    }

    /// Returns whether the spool has had to publish its oldest line again.
    #[must_use]
    pub fn is_overdue(&self) -> bool {
        self.unconfirmed.is_some_and(|batch| batch.is_repeated)
    }

    /// Makes the next step a read.
    pub fn forget_position(&mut self) {
        self.expected = None;
    }

    /// Takes the values of the position key and of the receipt. A spool without a sink reads no receipt.
    pub fn read(
        &mut self,
        lines: &mut impl Lines,
        [position, receipt]: [Option<Value>; 2],
        now: Moment,
    ) -> io::Result<Found> {
        let conflict = receipt.map_or(Ok(None), |it| self.read_receipt(lines, &it, now))?;
        let value = match (position, conflict) {
            (None, Some(_)) => return Ok(Found::NeedsId),
            (Some(_), Some(conflict)) => return Ok(Found::Conflict(conflict)),
            (None, None) => {
                self.expected = Some(Target::Created(Revision(0)));
                return Ok(Found::Ours(0));
            }
            (Some(value), None) => value,
        };
        let position = match Position::parse(&value) {
            None => return Ok(Found::Conflict(Conflict::Program)),
            Some(other) if other.id != self.id => return Ok(Found::Conflict(Conflict::Spool)),
            Some(other) if !has(lines, &other)? => return Ok(Found::Conflict(Conflict::Copy)),
            Some(position) => position,
        };
        if position.last > lines.deleted() && self.unconfirmed.is_none() {
            if self.has_sent || self.confirmation == Confirmation::Position {
                // The response to this batch was lost, or went to an earlier process.
                self.published(lines, &position, (now, now))?;
            } else {
                // The receipt may have expired, and this process may end before a pause does. So start again at once.
                self.batch_lines = 1;
            }
        }
        self.expected = Some(Target::Value(value));
        Ok(Found::Ours(position.last))
    }

    pub fn take_id(&mut self, id: String) {
        self.id = id;
        self.unconfirmed = None;
    }

    /// Returns the transaction that publishes the lines up to `last`, and its position. `events` is empty for a single
    /// line that the cluster has refused.
    ///
    /// # Panics
    /// Panics unless the next step is to publish.
    #[must_use]
    pub fn batch(&self, events: Vec<Publish>, (last, sum): (u64, u32)) -> (Txn, Position) {
        let position = Position { id: self.id.clone(), last, sum, events: Some(events.len()) };
        let key = self.position_key.clone();
        let put = Operation::Put(Put::of(key.clone(), position.to_string().into()));
        let target = self.expected.clone().expect("the position key was read");
        let compare = Compare { range: Range::Key(key), relation: Relation::Equal, target };
        let then = events.into_iter().map(Operation::Publish).chain([put]).collect();
        (Txn { compares: vec![compare], then, otherwise: Vec::new() }, position)
    }

    /// Records that the cluster has applied a batch that was sent at `sent_at`.
    pub fn published(
        &mut self,
        lines: &mut impl Lines,
        position: &Position,
        (sent_at, now): (Moment, Moment),
    ) -> io::Result<()> {
        self.expected = Some(Target::Value(position.to_string().into()));
        self.has_sent = true;
        let before = self.unconfirmed;
        if before.is_some() {
            self.batch_lines = 1;
            self.pause = self.pause.times(2).min(PAUSE_MAX);
        }
        // The pause is random, so that spools that have lost their batches together do not return together.
        let pause = Millis(self.pause.0 / 2 + self.rng.below(self.pause.0));
        self.unconfirmed = Some(Unconfirmed {
            last: position.last,
            since: before.map_or(sent_at, |batch| batch.since),
            is_repeated: before.is_some(),
            is_full: position.events.is_some_and(|events| events >= self.batch_lines),
            repeat_at: now + pause,
        });
        match self.confirmation {
            Confirmation::Position => self.confirm(lines, position.last, now),
            Confirmation::Receipt => Ok(()),
        }
    }

    /// Records that a batch of this many lines has failed, or that its outcome is unknown. The next one is smaller,
    /// because the network might be slow or one line might be invalid.
    pub fn failed(&mut self, lines: usize) {
        self.has_sent = true;
        self.batch_lines = lines.div_ceil(2);
        self.forget_position();
    }

    /// Deletes the lines that a receipt confirms.
    pub fn read_receipt(
        &mut self,
        lines: &mut impl Lines,
        value: &Value,
        now: Moment,
    ) -> io::Result<Option<Conflict>> {
        match Position::parse(value).filter(|receipt| receipt.id == self.id) {
            Some(receipt) if !has(lines, &receipt)? => return Ok(Some(Conflict::Copy)),
            Some(receipt) => self.confirm(lines, receipt.last, now)?,
            None => {}
        }
        Ok(None)
    }

    fn confirm(&mut self, lines: &mut impl Lines, last: u64, now: Moment) -> io::Result<()> {
        if last > lines.deleted() {
            lines.delete_through(last)?;
        }
        let Some(batch) = self.unconfirmed.take_if(|batch| batch.last <= last) else {
            return Ok(());
        };
        let took = now.since(batch.since);
        // A single line that takes longer than before shows a slower path, not a queue.
        let fastest = self.fastest.filter(|_| self.batch_lines > 1).map_or(took, |it| it.min(took));
        self.fastest = Some(fastest);
        self.pause = took.times(3).clamp(PAUSE_MIN, PAUSE_MAX);
        if took.0 > fastest.times(2).0.saturating_add(QUEUE_TIME_MAX.0) {
            self.batch_lines = self.batch_lines.div_ceil(2);
        } else if batch.is_full {
            self.batch_lines = (self.batch_lines * 2).min(BATCH_LINES_MAX);
        }
        Ok(())
    }
}

/// Returns whether a position matches these lines. A line that is deleted or damaged cannot be checked, and counts as a
/// match.
fn has(lines: &impl Lines, position: &Position) -> io::Result<bool> {
    if position.last < lines.deleted() || position.last > lines.newest() {
        return Ok(position.last < lines.deleted());
    }
    Ok(lines.sum_of(position.last)?.is_none_or(|sum| sum == position.sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten lines, of which this many are deleted.
    struct Ten(u64);

    impl Lines for Ten {
        fn deleted(&self) -> u64 {
            self.0
        }

        fn newest(&self) -> u64 {
            10
        }

        fn sum_of(&self, _: u64) -> io::Result<Option<u32>> {
            Ok(Some(0))
        }

        fn delete_through(&mut self, line: u64) -> io::Result<()> {
            self.0 = line;
            Ok(())
        }
    }

    #[test]
    fn a_spool_waits_for_a_receipt_only_if_this_process_has_sent_the_batch() {
        let position = Position { id: "a".to_owned(), last: 5, sum: 0, events: Some(5) };
        let values = [Some(position.to_string().into()), None];
        let (mut lines, now) = (Ten(0), Moment(0));
        let mut sender =
            Sender::new("k.spool".into(), position.id, Confirmation::Receipt, SeededRng::new(1));
        sender.read(&mut lines, values.clone(), now).unwrap();
        assert_eq!(sender.next(&lines, now), Next::Publish { lines_max: 1 });
        assert!(!sender.is_overdue());

        sender.failed(1);
        sender.read(&mut lines, values, now).unwrap();
        assert!(matches!(sender.next(&lines, now), Next::Wait { .. }));
    }
}
