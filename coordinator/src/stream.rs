//! The stream of appends to one receiver.
//!
//! A stream is *probing* until the receiver's log is known to match the coordinator's up to some entry. The stream is
//! then *flowing*: batches are sent as they are created, with a limited number in flight. A receiver that falls behind
//! the batches in memory is *fed* from the log, one chunk at a time. A receiver that falls behind the log itself must
//! *copy* the state (a snapshot transfer). A lost response returns the stream to probing. Appends may then be sent
//! twice, but the receiver skips entries that it already holds.
//!
//! [`streams`](super::streams) decides what is sent to which node, and when.

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::epoch_index::EpochIndex;
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::replica::Appended;
use quorate_protocol::time::{Millis, Moment};

use super::StepContext;
use super::event::Sequence;
use super::recent::{Batch, Recent};

/// The maximum number of appends in flight to another node.
pub const APPENDS_IN_FLIGHT_MAX: u32 = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamMode {
    /// The receiver's log may match the coordinator's up to `prev`. A single append checks this.
    Probing { prev: EntryId, asked: bool },
    /// The receiver's log matches the coordinator's up to `sent`, once all appends in flight have arrived. While the
    /// append `feeding` carries entries from the log on disk, nothing else is sent.
    Flowing { sent: EntryId, feeding: Option<Sequence> },
    /// The receiver lacks entries that the coordinator's log no longer has.
    Copying { ordered: Option<Moment> },
}

/// The replication state of one receiver.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) mode: StreamMode,
    /// The last entry that the receiver durably acknowledged to this coordinator.
    pub(super) acked: EntryId,
    /// The latest append that the receiver acknowledged.
    pub(super) followed: Sequence,
    pub(super) in_flight: u32,
    pub(super) in_flight_max: u32,
    /// The appends in flight that carry a read round, each with the round's number.
    rounds_in_flight: Vec<(Sequence, u64)>,
    /// The sequence number of this stream's first append. Acknowledgements of earlier appends are ignored, because the
    /// local log may have changed since those appends were sent.
    opened_at: Sequence,
    /// The sequence number at which the stream last restarted. Responses to earlier appends say nothing about the
    /// receiver's current position.
    valid_from: Sequence,
    /// When the stream started waiting for an acknowledgement. Other responses do not end the wait.
    pub(super) waiting_since: Option<Moment>,
    /// When the stream started waiting for the response to a read round. The receiver first applies the round's entry,
    /// which can take a long time.
    pub(super) round_asked_at: Option<Moment>,
    /// When the receiver last acknowledged an append.
    pub(super) last_ack: Option<Moment>,
    /// When the receiver last reported a full log. `None` once it has space again.
    pub(super) full_at: Option<Moment>,
    /// The reason for the receiver's last refusal. `None` once it participates again.
    pub(super) refused: Option<ReplicaRefused>,
    /// The commit position that was last sent to the receiver, not counting read rounds. `sent_at` is the time of that
    /// append.
    pub(super) committed_sent: EntryId,
    pub(super) sent_at: Moment,
}

impl Stream {
    /// Creates a stream whose first append is `opened_at`. `prev` is a guess at the last entry that the receiver holds.
    pub(super) fn new(prev: EntryId, opened_at: Sequence) -> Self {
        Self {
            mode: StreamMode::Probing { prev, asked: false },
            acked: EntryId::ZERO,
            followed: Sequence(0),
            in_flight: 0,
            in_flight_max: APPENDS_IN_FLIGHT_MAX,
            rounds_in_flight: Vec::new(),
            opened_at,
            valid_from: opened_at,
            waiting_since: None,
            round_asked_at: None,
            last_ack: None,
            full_at: None,
            refused: None,
            committed_sent: EntryId::ZERO,
            sent_at: Moment::default(),
        }
    }

    /// Allows the probe to be repeated, if no append is in flight.
    pub(super) fn ask_again(&mut self) {
        if let StreamMode::Probing { asked, .. } = &mut self.mode
            && self.in_flight == 0
        {
            *asked = false;
        }
    }

    /// Switches to a snapshot transfer, because the receiver lacks entries that the local log no longer has. A copy
    /// order that was already sent stays valid.
    fn copy(&mut self) {
        if !matches!(self.mode, StreamMode::Copying { .. }) {
            self.mode = StreamMode::Copying { ordered: None };
        }
    }

    /// Whether the receiver has caught up, except for batches in flight.
    pub(super) fn flows(&self) -> bool {
        matches!(self.mode, StreamMode::Flowing { feeding: None, .. })
    }

    /// Whether another append may be in flight.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight < self.in_flight_max
    }

    /// Whether to send the read round `number`. A receiver holds back its responses to rounds while it applies a long entry.
    /// No round is therefore in flight twice, and rounds leave half of the room to entries.
    pub(super) fn takes_round(&self, number: u64) -> bool {
        self.rounds_in_flight.len() < self.in_flight_max as usize / 2
            && self.rounds_in_flight.iter().all(|(_, it)| *it != number)
    }

    /// Whether the receiver's response to a read round has been outstanding for at least `time`.
    pub(super) fn delays_round(&self, now: Moment, time: Millis) -> bool {
        self.round_asked_at.is_some_and(|at| now >= at + time)
    }

    /// Returns what to send now as append `next`: the preceding entry, and the batch. The batch is `None` if its
    /// entries are no longer in memory.
    pub(super) fn next(
        &mut self,
        next: Sequence,
        tail: EntryId,
        recent: &Recent,
        log: &EpochIndex,
    ) -> Option<(EntryId, Option<Batch>)> {
        let has_room = self.has_room();
        match &mut self.mode {
            StreamMode::Probing { asked: true, .. }
            | StreamMode::Flowing { feeding: Some(_), .. }
            | StreamMode::Copying { .. } => None,
            StreamMode::Probing { prev, .. } if prev.index < log.base().index => {
                self.copy();
                None
            }
            StreamMode::Probing { prev, asked } => {
                *asked = true;
                Some((*prev, Some(Batch::empty(*prev))))
            }
            StreamMode::Flowing { sent, .. } if *sent == tail || !has_room => None,
            StreamMode::Flowing { sent, feeding } => {
                let from = *sent;
                if let Some(batch) = recent.after(from) {
                    *sent = batch.last;
                    return Some((from, Some(batch)));
                }
                if self.in_flight > 0 {
                    return None;
                }
                if from.index < log.base().index {
                    self.copy();
                    return None;
                }
                *feeding = Some(next);
                Some((from, None))
            }
        }
    }

    /// Records that more bytes have reached the receiver, so that it is slow but not stuck. A receiver that copies the state
    /// cannot acknowledge anything meanwhile, and is better evicted.
    pub(super) fn progressed(&mut self, now: Moment) {
        if !matches!(self.mode, StreamMode::Copying { .. }) {
            self.waiting_since = self.waiting_since.map(|_| now);
        }
    }

    /// Records that an append of any kind was sent.
    pub(super) fn sent(&mut self, now: Moment) {
        self.in_flight += 1;
        self.waiting_since.get_or_insert(now);
    }

    /// Records that append `sequence` was sent with the read round `number`.
    pub(super) fn sent_round(&mut self, now: Moment, sequence: Sequence, number: u64) {
        self.sent(now);
        self.rounds_in_flight.push((sequence, number));
    }

    /// Handles the response to append `sequence`, or its absence. `next` is the sequence number of the next append.
    /// Returns whether the receiver acknowledged more than before.
    pub(super) fn answered(
        &mut self,
        step: &StepContext<'_>,
        sequence: Sequence,
        next: Sequence,
        tail: EntryId,
        answer: Option<&Appended>,
    ) -> bool {
        self.rounds_in_flight.retain(|(it, _)| *it != sequence);
        if !matches!(answer, None | Some(Appended::Held { round: None, .. })) {
            self.round_asked_at = None;
        }
        if let Some(&Appended::Held { last, room, .. }) = answer {
            return self.acknowledged(step.now, sequence, next, last, room);
        }
        if self.restart_unless_superseded(sequence, next) {
            return false;
        }
        match answer {
            Some(Appended::Refused(refused)) => self.refused(*refused, next, tail),
            // This also applies during a snapshot transfer, because any current response shows the receiver's position.
            Some(Appended::Gap { hint }) => self.gap(*hint, step.replica.log),
            _ => self.lost(tail),
        }
        false
    }

    /// Records that the receiver durably holds the log up to `last`. `room` says whether it can accept more entries
    /// now.
    fn acknowledged(
        &mut self,
        now: Moment,
        sequence: Sequence,
        next: Sequence,
        last: EntryId,
        room: bool,
    ) -> bool {
        if sequence < self.opened_at {
            return false;
        }
        self.refused = None;
        self.last_ack = Some(now);
        self.followed = self.followed.max(sequence);
        if !room && !self.restart_unless_superseded(sequence, next) {
            // The receiver's log is full. Probe again on a later tick to see whether it has space. The receiver still
            // responds to every append, so it does not appear to be stuck.
            self.full_at = Some(now);
            self.mode = StreamMode::Probing { prev: last, asked: true };
        } else if sequence >= self.valid_from {
            self.full_at = None;
            self.in_flight = self.in_flight.saturating_sub(1);
            match &mut self.mode {
                // A receiver that was told to fetch a snapshot may have caught up without one.
                StreamMode::Probing { .. } | StreamMode::Copying { .. } => {
                    self.mode = StreamMode::Flowing { sent: last, feeding: None };
                }
                StreamMode::Flowing { sent, feeding } if *feeding == Some(sequence) => {
                    // The local log returned no entries. Retry on a later tick, not immediately.
                    let stalled = *sent == last;
                    *feeding = None;
                    *sent = last;
                    if stalled {
                        self.mode = StreamMode::Probing { prev: last, asked: true };
                    }
                }
                StreamMode::Flowing { .. } => {}
            }
        }
        self.waiting_since = (self.in_flight > 0).then_some(now);
        let news = last > self.acked;
        self.acked = self.acked.max(last);
        news
    }

    /// Restarts the stream at append `next`, because the receiver did not accept append `sequence`. Responses to the
    /// appends in flight are ignored from then on. If the stream has already restarted since `sequence`, does nothing
    /// and returns `true`, and the caller must ignore the response.
    fn restart_unless_superseded(&mut self, sequence: Sequence, next: Sequence) -> bool {
        if sequence < self.valid_from {
            return true;
        }
        self.valid_from = next;
        self.in_flight = 0;
        self.rounds_in_flight.clear();
        false
    }

    /// Handles a receiver that lacks the entry preceding the append.
    fn gap(&mut self, hint: EntryId, log: &EpochIndex) {
        self.refused = None;
        if hint.index < log.base().index {
            return self.copy();
        }
        let prev = log.hint(hint);
        if prev.epoch > hint.epoch {
            // The local log starts in a later epoch than the receiver's last entry. The two logs have no entry in
            // common, so the receiver needs a snapshot.
            return self.copy();
        }
        // If the receiver has just refused the same probe, wait for a later tick before probing again. The receiver may
        // be fetching a snapshot, or be overloaded.
        let asked = matches!(self.mode, StreamMode::Probing { prev: before, .. } if before == prev);
        self.mode = StreamMode::Probing { prev, asked };
    }

    fn refused(&mut self, refused: ReplicaRefused, next: Sequence, tail: EntryId) {
        self.refused = Some(refused);
        if refused == ReplicaRefused::LostData {
            // The receiver may have lost entries that it acknowledged, so neither those acknowledgements nor any late
            // response count towards a quorum.
            self.acked = EntryId::ZERO;
            self.opened_at = next;
        }
        // Do not probe again before the next tick.
        self.mode = StreamMode::Probing { prev: tail, asked: true };
    }

    /// Handles a lost response. The append may still have arrived.
    fn lost(&mut self, tail: EntryId) {
        // Ask again at the next tick. `waiting_since` stays, because nothing was acknowledged.
        let prev = match self.mode {
            StreamMode::Copying { .. } => return,
            StreamMode::Probing { prev, .. } => prev,
            StreamMode::Flowing { .. } if self.acked > EntryId::ZERO => self.acked,
            StreamMode::Flowing { .. } => tail,
        };
        self.mode = StreamMode::Probing { prev, asked: true };
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn id(index: u32) -> EntryId {
        EntryId::new(1, index.into())
    }

    /// Returns a stream that has sent the entries up to `id(count)`, one per append, and has no response yet.
    fn with_in_flight(count: u32) -> Stream {
        let mut stream = Stream::new(id(0), Sequence(1));
        stream.mode = StreamMode::Flowing { sent: id(count), feeding: None };
        for _ in 0..count {
            stream.sent(Moment(0));
        }
        stream
    }

    fn acknowledge(stream: &mut Stream, now: Moment, index: u32) {
        assert!(stream.acknowledged(now, Sequence(index.into()), Sequence(99), id(index), true));
    }

    #[test]
    fn the_appends_in_flight_are_limited() {
        let mut stream = with_in_flight(APPENDS_IN_FLIGHT_MAX);
        let tail = id(APPENDS_IN_FLIGHT_MAX + 1);
        let mut recent = Recent::default();
        recent.push(id(APPENDS_IN_FLIGHT_MAX), Batch { bytes: Bytes::new(), last: tail });
        let log = EpochIndex::empty(id(0));
        assert!(stream.next(Sequence(99), tail, &recent, &log).is_none());
        acknowledge(&mut stream, Moment(0), 1);
        assert!(stream.next(Sequence(99), tail, &recent, &log).is_some());
    }

    #[test]
    fn a_feed_waits_for_the_appends_in_flight() {
        let mut stream = with_in_flight(1);
        let recent = Recent::default();
        let log = EpochIndex::empty(id(0));
        assert!(stream.next(Sequence(2), id(5), &recent, &log).is_none());
        acknowledge(&mut stream, Moment(0), 1);
        assert!(matches!(stream.next(Sequence(2), id(5), &recent, &log), Some((_, None))));
    }

    /// Otherwise a member that fails after its first acknowledgement might never be evicted.
    #[test]
    fn the_wait_for_a_receiver_ends_only_with_its_last_acknowledgement() {
        let mut stream = with_in_flight(2);
        acknowledge(&mut stream, Moment(5), 1);
        assert_eq!(stream.waiting_since, Some(Moment(5)));
        acknowledge(&mut stream, Moment(7), 2);
        assert_eq!(stream.waiting_since, None);
    }
}
