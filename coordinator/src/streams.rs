//! The in-order streams of appends to each member and learner.
//!
//! Each `Stream` tracks one receiver. This module decides what is sent: batches as they are
//! ordered, feeds from the log, notices of what is committed, read rounds and copy orders.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::replica::{Append, Appended, CopyOrder};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_protocol::view::Members;

use super::StepContext;
use super::effect::Effect;
use super::event::Sequence;
use super::recent::{Batch, Recent};
use super::stream::{Stream, StreamMode};

/// About how many bytes of the log one feed carries.
pub const FEED_BYTES_MAX: usize = 2 << 20;
/// How long to wait before a copy order is repeated. A node that is copying ignores it.
pub const COPY_ORDER_INTERVAL: Millis = Millis(2_000);

/// The order to copy our state; the shell fills in our address. `header` gives the current incarnation and promise.
pub(super) fn copy_order(header: &Append) -> CopyOrder {
    CopyOrder {
        incarnation: header.incarnation,
        promise: header.promise,
        source: header.promise.coordinator,
        address: String::new(),
        differs: false,
    }
}

/// All receivers.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    me: NodeId,
    pub(super) peers: BTreeMap<NodeId, Stream>,
    pub(super) recent: Recent,
    /// The last ordered entry. Every stream goes on until its receiver has it.
    pub(super) tail: EntryId,
    next_sequence: Sequence,
}

impl Streams {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            peers: BTreeMap::new(),
            recent: Recent::default(),
            tail: EntryId::ZERO,
            next_sequence: Sequence(1),
        }
    }

    /// A new epoch begins behind `tail`. Streams go on, and receivers that refused before are asked again.
    pub(super) fn begin_epoch(&mut self, tail: EntryId) {
        if self.tail != tail {
            // A pull has changed our log, so the batches in memory are no longer the end of it.
            self.reset();
        }
        self.tail = tail;
        for stream in self.peers.values_mut() {
            // What is in flight stays valid.
            stream.refused = None;
            stream.waiting_since = None;
            stream.round_asked_at = None;
            stream.ask_again();
        }
    }

    /// Forgets every stream and batch. Sequence numbers continue, so that late answers are recognised.
    pub(super) fn reset(&mut self) {
        self.recent = Recent::default();
        self.peers.clear();
        self.tail = EntryId::ZERO;
    }

    /// Opens a stream to a node that has none. `guess` is how much of our log it may have.
    pub(super) fn open(&mut self, node: NodeId, guess: EntryId) {
        let next = self.next_sequence;
        self.peers.entry(node).or_insert_with(|| Stream::new(guess, next));
    }

    fn sequence(&mut self) -> Sequence {
        let sequence = self.next_sequence;
        self.next_sequence = Sequence(sequence.0 + 1);
        sequence
    }

    /// Takes a batch that was just ordered and sends it on every stream that is free.
    pub(super) fn push(&mut self, step: &mut StepContext<'_>, header: &Append, batch: Batch) {
        if !batch.bytes.is_empty() {
            let prev = std::mem::replace(&mut self.tail, batch.last);
            self.recent.push(prev, batch);
            self.pump_all(step, header);
        }
    }

    /// Sends whatever each stream is free to take. Our own replica comes first, so that the log
    /// thread works while the rest is sent.
    pub(super) fn pump_all(&mut self, step: &mut StepContext<'_>, header: &Append) {
        let others = self.peers.keys().copied().filter(|node| *node != self.me);
        for node in [self.me].into_iter().chain(others).collect::<Vec<_>>() {
            self.pump(step, node, header);
        }
    }

    fn pump(&mut self, step: &mut StepContext<'_>, node: NodeId, header: &Append) {
        while let Some(stream) = self.peers.get_mut(&node)
            && let Some((prev, batch)) =
                stream.next(self.next_sequence, self.tail, &self.recent, step.replica.log)
        {
            self.send(step, node, header, prev, batch);
        }
    }

    /// Sends an append that follows `prev`. Without a batch the shell reads one from our own log.
    pub(super) fn send(
        &mut self,
        step: &mut StepContext<'_>,
        to: NodeId,
        header: &Append,
        prev: EntryId,
        batch: Option<Batch>,
    ) {
        // A takeover appends what it pulls to our own log before that has a stream.
        if let Some(stream) = self.peers.get_mut(&to) {
            stream.sent(step.now);
            stream.committed_sent = header.committed;
            stream.sent_at = step.now;
        }
        let sequence = self.sequence();
        let mut append = Append { prev, ..header.clone() };
        step.effects.push(match batch {
            Some(Batch { bytes, last }) => {
                append.batch = bytes;
                Effect::Append { to, sequence, append, last }
            }
            None => Effect::Feed { to, sequence, append },
        });
    }

    /// A node answered an append, or did not. Returns whether it acknowledged more than before.
    pub(super) fn answered(
        &mut self,
        step: &StepContext<'_>,
        node: NodeId,
        sequence: Sequence,
        answer: Option<&Appended>,
    ) -> bool {
        let next = self.next_sequence;
        let tail = self.tail;
        let stream = self.peers.get_mut(&node);
        stream.is_some_and(|stream| stream.answered(step, sequence, next, tail, answer))
    }

    /// The last entry that our own log has acknowledged.
    pub(super) fn own_acked(&self) -> EntryId {
        self.peers.get(&self.me).map_or(EntryId::ZERO, |stream| stream.acked)
    }

    /// Time has passed: asks again if an answer was lost, tells idle receivers what is
    /// committed, and gives copy orders.
    pub(super) fn tick(
        &mut self,
        step: &mut StepContext<'_>,
        settings: &Settings,
        header: &Append,
    ) {
        let tail = self.tail;
        let idle_after = settings.heartbeat_ms;
        self.ping_delayed(step, settings.suspect_after_ms, header);
        for node in self.peers.keys().copied().collect::<Vec<_>>() {
            let me = self.me;
            let Some(stream) = self.peers.get_mut(&node) else { continue };
            stream.ask_again();
            match &mut stream.mode {
                StreamMode::Copying { ordered } => {
                    if ordered.is_none_or(|at| step.now >= at + COPY_ORDER_INTERVAL) && node != me {
                        *ordered = Some(step.now);
                        step.effects.push(Effect::CopyFrom { to: node, order: copy_order(header) });
                    }
                    if stream.in_flight == 0 {
                        // The answer's hint shows when the copy is done.
                        self.send_notice(step, node, tail, header);
                    }
                    continue;
                }
                StreamMode::Flowing { sent, feeding: None } => {
                    let idle = stream.in_flight == 0;
                    let news = stream.committed_sent < header.committed;
                    let is_notice_due = news || step.now >= stream.sent_at + idle_after;
                    if idle && *sent == tail && is_notice_due {
                        self.send_notice(step, node, tail, header);
                    }
                    continue;
                }
                StreamMode::Probing { .. } | StreamMode::Flowing { .. } => {}
            }
            self.pump(step, node, header);
        }
    }

    /// Sends a notice to each member that has not answered a round for `interval`. A member that is still applying a long
    /// entry acknowledges that at once, and so is not evicted.
    fn ping_delayed(&mut self, step: &mut StepContext<'_>, interval: Millis, header: &Append) {
        let is_due = |stream: &Stream| {
            stream.delays_round(step.now, interval)
                && step.now >= stream.sent_at + interval
                && stream.acked > EntryId::ZERO
                && !matches!(stream.mode, StreamMode::Copying { .. })
        };
        let due = self.peers.iter().filter(|(_, stream)| is_due(stream));
        for (node, held) in due.map(|(node, stream)| (*node, stream.acked)).collect::<Vec<_>>() {
            self.send_notice(step, node, held, header);
        }
    }

    /// Sends an append without entries, which says only what is committed.
    fn send_notice(
        &mut self,
        step: &mut StepContext<'_>,
        node: NodeId,
        prev: EntryId,
        header: &Append,
    ) {
        self.send(step, node, header, prev, Some(Batch::empty(prev)));
    }

    /// Tells our own replica what is committed, at once.
    pub(super) fn notify_own_replica(&mut self, step: &mut StepContext<'_>, header: &Append) {
        let me = self.me;
        let Some(stream) = self.peers.get(&me) else { return };
        if stream.committed_sent < header.committed {
            // Our own replica answers every append, so this one need not wait for those in flight.
            let prev = stream.acked;
            self.send_notice(step, me, prev, header);
        }
    }

    /// Opens the stream to our own replica. It needs no probe, because its log is the one that we
    /// replicate.
    pub(super) fn open_own(&mut self, last: EntryId) {
        let next = self.next_sequence;
        let stream = self.peers.entry(self.me).or_insert_with(|| Stream::new(last, next));
        if matches!(stream.mode, StreamMode::Probing { .. }) {
            stream.mode = StreamMode::Flowing { sent: last, feeding: None };
        }
    }

    /// Sends a read round to one member. Its `prev` is the round's committed entry, which the
    /// member must hold exactly.
    pub(super) fn send_round(
        &mut self,
        step: &mut StepContext<'_>,
        node: NodeId,
        header: &Append,
        round: u64,
    ) {
        let sequence = self.sequence();
        let Some(stream) = self.peers.get_mut(&node) else { return };
        stream.sent(step.now);
        stream.round_asked_at.get_or_insert(step.now);
        let last = header.committed;
        let append = Append { prev: last, round: Some(round), ..header.clone() };
        step.effects.push(Effect::Append { to: node, sequence, append, last });
    }

    /// The last entry that a write quorum of `members` has acknowledged.
    pub(super) fn held_by_quorum(&self, members: &Members) -> EntryId {
        let mut acked: Vec<EntryId> = members
            .iter()
            .map(|node| self.peers.get(&node).map_or(EntryId::ZERO, |stream| stream.acked))
            .collect();
        acked.sort_unstable_by(|a, b| b.cmp(a));
        acked.get(members.write_quorum() - 1).copied().unwrap_or(EntryId::ZERO)
    }
}
