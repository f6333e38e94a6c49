//! The stream of appends to one receiver.
//!
//! A stream is *probing* until the receiver is known to share our log up to some entry. Then it
//! *flows*: batches leave as they are made, several in flight, up to a window. A receiver that
//! falls behind the batches in memory is *fed* from the log, one chunk at a time. One that falls
//! behind the log itself must *copy* the state. A lost answer sends the stream back to probing.
//! Appends may then be sent twice, but the receiver skips what it holds.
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

/// How many appends may be in flight in one stream.
pub const APPENDS_IN_FLIGHT_MAX: u32 = 32;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum StreamMode {
    /// The receiver may share our log up to `prev`; one append asks.
    Probing { prev: EntryId, asked: bool },
    /// It shares our log up to `sent`, once everything in flight has arrived. While it is fed by
    /// the append `feeding`, nothing else is sent.
    Flowing { sent: EntryId, feeding: Option<Sequence> },
    /// It lacks entries that our log no longer has.
    Copying { ordered: Option<Moment> },
}

/// One receiver.
#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) mode: StreamMode,
    /// The last entry it durably acknowledged to this coordinator.
    pub(super) acked: EntryId,
    pub(super) in_flight: u32,
    /// Appends before this one belong to an earlier stream. Our log may have changed since, so
    /// their acknowledgements no longer prove anything.
    opened_at: Sequence,
    /// Answers to appends before this one do not show where the stream is now.
    valid_from: Sequence,
    /// Since when an acknowledgement is awaited. Other answers do not end the wait.
    pub(super) waiting_since: Option<Moment>,
    /// Since when the answer to a read round is awaited. The receiver first applies the round's entry, which can take long.
    pub(super) round_asked_at: Option<Moment>,
    /// When it last acknowledged an append.
    pub(super) last_ack: Option<Moment>,
    /// When it last said that it has no room. `None` once it has room again.
    pub(super) full_at: Option<Moment>,
    /// Why it last refused; `None` once it takes part again.
    pub(super) refused: Option<ReplicaRefused>,
    /// The `committed` of the last append, read rounds aside, and when that was sent.
    pub(super) committed_sent: EntryId,
    pub(super) sent_at: Moment,
}

impl Stream {
    /// A stream that begins with the append `opened_at`. `prev` is a guess at how much of our log
    /// the receiver has.
    pub(super) fn new(prev: EntryId, opened_at: Sequence) -> Self {
        Self {
            mode: StreamMode::Probing { prev, asked: false },
            acked: EntryId::ZERO,
            in_flight: 0,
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

    /// Allows the probe to be repeated, if no answer is awaited any more.
    pub(super) fn ask_again(&mut self) {
        if let StreamMode::Probing { asked, .. } = &mut self.mode
            && self.in_flight == 0
        {
            *asked = false;
        }
    }

    /// The receiver lacks entries that our log no longer has. A copy order that was already given stays valid.
    fn copy(&mut self) {
        if !matches!(self.mode, StreamMode::Copying { .. }) {
            self.mode = StreamMode::Copying { ordered: None };
        }
    }

    /// Whether the receiver has caught up, except for batches in flight.
    pub(super) fn flows(&self) -> bool {
        matches!(self.mode, StreamMode::Flowing { feeding: None, .. })
    }

    /// Whether the receiver has owed the answer to a round for this long.
    pub(super) fn delays_round(&self, now: Moment, time: Millis) -> bool {
        self.round_asked_at.is_some_and(|at| now >= at + time)
    }

    /// What to send now as append `next`: the entry that it follows, and its batch. `None` instead of a
    /// batch stands for entries that are no longer in memory.
    pub(super) fn next(
        &mut self,
        next: Sequence,
        tail: EntryId,
        recent: &Recent,
        log: &EpochIndex,
    ) -> Option<(EntryId, Option<Batch>)> {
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
            StreamMode::Flowing { sent, .. }
                if *sent == tail || self.in_flight >= APPENDS_IN_FLIGHT_MAX =>
            {
                None
            }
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

    /// An append of any kind was sent.
    pub(super) fn sent(&mut self, now: Moment) {
        self.in_flight += 1;
        self.waiting_since.get_or_insert(now);
    }

    /// The receiver answered append `sequence`, or did not; the next append will be `next`. Returns
    /// whether it acknowledged more than before.
    pub(super) fn answered(
        &mut self,
        step: &StepContext<'_>,
        sequence: Sequence,
        next: Sequence,
        tail: EntryId,
        answer: Option<&Appended>,
    ) -> bool {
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
            // This also applies while it copies: any current answer shows how far it is.
            Some(Appended::Gap { hint }) => self.gap(*hint, step.replica.log),
            _ => self.lost(tail),
        }
        false
    }

    /// The receiver durably holds our log up to `last`, and takes more entries now if it has `room`.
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
        if !room && !self.restart_unless_superseded(sequence, next) {
            // Its log is full. It is asked at a tick whether it has room again. It answers every
            // append, so it never looks stuck.
            self.full_at = Some(now);
            self.mode = StreamMode::Probing { prev: last, asked: true };
        } else if sequence >= self.valid_from {
            self.full_at = None;
            self.in_flight = self.in_flight.saturating_sub(1);
            match &mut self.mode {
                // A receiver that was to copy the state may have caught up without it.
                StreamMode::Probing { .. } | StreamMode::Copying { .. } => {
                    self.mode = StreamMode::Flowing { sent: last, feeding: None };
                }
                StreamMode::Flowing { sent, feeding } if *feeding == Some(sequence) => {
                    // Our log returned nothing. Ask again at a tick, not at once.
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

    /// Restarts the stream with append `next`, because the receiver did not take append `sequence`. Answers to appends
    /// still in flight are then ignored. Returns `true` if the stream had already restarted after `sequence`: this
    /// answer must be ignored, too.
    fn restart_unless_superseded(&mut self, sequence: Sequence, next: Sequence) -> bool {
        if sequence < self.valid_from {
            return true;
        }
        self.valid_from = next;
        self.in_flight = 0;
        false
    }

    /// The receiver lacks the entry that the append follows.
    fn gap(&mut self, hint: EntryId, log: &EpochIndex) {
        self.refused = None;
        if hint.index < log.base().index {
            return self.copy();
        }
        let prev = log.hint(hint);
        if prev.epoch > hint.epoch {
            // Our log starts in a later epoch than theirs ends, so no entry of ours can follow one
            // of theirs.
            return self.copy();
        }
        // If it has just refused the same probe, because it copies or is overloaded, ask again at a tick.
        let asked = matches!(self.mode, StreamMode::Probing { prev: before, .. } if before == prev);
        self.mode = StreamMode::Probing { prev, asked };
    }

    fn refused(&mut self, refused: ReplicaRefused, next: Sequence, tail: EntryId) {
        self.refused = Some(refused);
        if refused == ReplicaRefused::LostData {
            // It may have lost what it acknowledged. So neither that nor any late answer counts in
            // a quorum.
            self.acked = EntryId::ZERO;
            self.opened_at = next;
        }
        if matches!(refused, ReplicaRefused::OtherIncarnation { .. }) {
            self.copy();
        } else {
            // Not asked again before the next tick.
            self.mode = StreamMode::Probing { prev: tail, asked: true };
        }
    }

    /// The append may have arrived all the same.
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
