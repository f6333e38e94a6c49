//! The in-order streams of appends to each member and learner.
//!
//! Each `Stream` tracks one receiver. This module decides what to send to each receiver: new batches, older entries
//! from the log (feeds), the commit position, read rounds, and orders to start a snapshot transfer.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::NodeId;
use quorate_protocol::invariant;
use quorate_protocol::rpc::replica::{Append, Appended, TransferOrder};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Millis;
use quorate_protocol::view::Members;

use super::StepContext;
use super::effect::Effect;
use super::event::Sequence;
use super::recent::{Batch, Recent};
use super::stream::{Stream, StreamMode};

/// The approximate number of bytes that one feed reads from the log.
pub const FEED_BYTES_MAX: usize = 2 << 20;
/// The delay before the order to start a snapshot transfer is repeated. A node ignores the repeated order if its
/// transfer is running.
pub const TRANSFER_ORDER_INTERVAL: Millis = Millis(2_000);

/// Returns an order to fetch a snapshot from this coordinator. The shell fills in the address. `header` provides the
/// current promise.
pub(super) fn transfer_order(header: &Append) -> TransferOrder {
    TransferOrder {
        promise: header.promise,
        source: header.promise.coordinator,
        address: String::new(),
        differs: false,
    }
}

/// The streams to all receivers.
#[derive(Clone, Debug)]
pub(super) struct Streams {
    me: NodeId,
    pub(super) peers: BTreeMap<NodeId, Stream>,
    pub(super) recent: Recent,
    /// The last ordered entry. Every stream continues until its receiver holds this entry.
    pub(super) tail: EntryId,
    pub(super) next_sequence: Sequence,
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

    /// Starts a new epoch after `tail`. Streams continue, and receivers that refused before are asked again.
    pub(super) fn begin_epoch(&mut self, tail: EntryId) {
        if self.tail != tail {
            // A pull has changed the local log, so the batches in memory are no longer its tail.
            self.reset();
        }
        self.tail = tail;
        for stream in self.peers.values_mut() {
            // Appends in flight stay valid.
            stream.refused = None;
            stream.waiting_since = None;
            stream.round_asked_at = None;
            stream.ask_again();
        }
    }

    /// Drops every stream and batch. Sequence numbers keep increasing, so that late responses are recognised.
    pub(super) fn reset(&mut self) {
        self.recent = Recent::default();
        self.peers.clear();
        self.tail = EntryId::ZERO;
    }

    /// Opens a stream to a node that has none. `guess` is the last entry that the node may hold.
    pub(super) fn open(&mut self, node: NodeId, guess: EntryId) {
        let next = self.next_sequence;
        self.peers.entry(node).or_insert_with(|| Stream::new(guess, next));
    }

    fn sequence(&mut self) -> Sequence {
        let sequence = self.next_sequence;
        self.next_sequence = Sequence(sequence.0 + 1);
        sequence
    }

    /// Adds a newly ordered batch, and sends it on every stream that is ready.
    pub(super) fn push(&mut self, step: &mut StepContext<'_>, header: &Append, batch: Batch) {
        if !batch.bytes.is_empty() {
            invariant!(
                batch.last.epoch == header.promise.epoch,
                "INV-1: {} is of another epoch",
                batch.last
            );
            invariant!(
                batch.last.index > self.tail.index,
                "INV-1: {} is created twice",
                batch.last
            );
            let prev = std::mem::replace(&mut self.tail, batch.last);
            self.recent.push(prev, batch);
            self.pump_all(step, header);
        }
    }

    /// Sends as much as each stream can accept. The local replica comes first, so that the log thread can work while
    /// the other appends are sent.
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

    /// Sends an append that follows `prev`. If `batch` is `None`, the shell reads the entries from the local log.
    pub(super) fn send(
        &mut self,
        step: &mut StepContext<'_>,
        to: NodeId,
        header: &Append,
        prev: EntryId,
        batch: Option<Batch>,
    ) {
        let is_applied = header.committed <= step.replica.applied;
        invariant!(
            is_applied || to == self.me,
            "INV-11: {to} could apply {} first",
            header.committed
        );
        // A takeover appends pulled entries to the local log before the stream to the local replica exists.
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

    /// Handles a node's response to an append, or its absence. Returns whether the node acknowledged more than before.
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

    /// Returns the last entry that the local log has acknowledged.
    pub(super) fn own_acked(&self) -> EntryId {
        self.peers.get(&self.me).map_or(EntryId::ZERO, |stream| stream.acked)
    }

    /// Handles a tick: retries after lost responses, tells idle receivers what is committed, and sends copy orders.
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
                    if ordered.is_none_or(|at| step.now >= at + TRANSFER_ORDER_INTERVAL)
                        && node != me
                    {
                        *ordered = Some(step.now);
                        step.effects
                            .push(Effect::TransferFrom { to: node, order: transfer_order(header) });
                    }
                    if stream.in_flight == 0 {
                        // Send an empty append. The hint in its response shows whether the snapshot transfer has
                        // finished.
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

    /// Sends an empty append to each member that has not responded to a read round for `interval`. A member that is
    /// still applying a slow entry acknowledges the append immediately. So it is not evicted, and it confirms keepalives.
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

    /// Sends an append without entries, which only reports the last committed entry.
    fn send_notice(
        &mut self,
        step: &mut StepContext<'_>,
        node: NodeId,
        prev: EntryId,
        header: &Append,
    ) {
        self.send(step, node, header, prev, Some(Batch::empty(prev)));
    }

    /// Immediately tells the local replica which entries are committed.
    pub(super) fn notify_own_replica(&mut self, step: &mut StepContext<'_>, header: &Append) {
        let me = self.me;
        let Some(stream) = self.peers.get(&me) else { return };
        if stream.committed_sent < header.committed {
            // The local replica responds to every append, so this append need not wait for those in flight.
            let prev = stream.acked;
            self.send_notice(step, me, prev, header);
        }
    }

    /// Immediately tells the other nodes that the whole log is committed. While entries are still in flight, the next
    /// append will carry the commit position, so a busy cluster sends no extra messages.
    pub(super) fn notify_others(&mut self, step: &mut StepContext<'_>, header: &Append) {
        let tail = self.tail;
        if header.committed != tail {
            return;
        }
        let is_due = |stream: &Stream| {
            stream.mode == StreamMode::Flowing { sent: tail, feeding: None }
                && stream.committed_sent < tail
                && stream.has_room()
        };
        let due = self.peers.iter().filter(|(_, stream)| is_due(stream));
        for node in due.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.send_notice(step, node, tail, header);
        }
    }

    /// Opens the stream to the local replica. This stream needs no probe, because the local log is the coordinator's
    /// own log.
    pub(super) fn open_own(&mut self, last: EntryId) {
        let next = self.next_sequence;
        let stream = self.peers.entry(self.me).or_insert_with(|| Stream::new(last, next));
        // The limit on unlogged batches bounds this stream. With a lower limit, a short stall of the local disk would keep
        // committed entries from the local state.
        stream.in_flight_max = u32::MAX;
        if !matches!(stream.mode, StreamMode::Flowing { .. }) {
            stream.mode = StreamMode::Flowing { sent: last, feeding: None };
        }
    }

    /// Sends a read round to one member, if its stream [takes](Stream::takes_round) it. The append's `prev` is the round's
    /// committed entry, and the member must hold exactly that entry.
    pub(super) fn send_round(
        &mut self,
        step: &mut StepContext<'_>,
        node: NodeId,
        header: &Append,
        round: u64,
    ) {
        let sequence = self.sequence();
        let Some(stream) = self.peers.get_mut(&node) else { return };
        // The answer to an older round may have ended the wait, although this round is in flight.
        stream.round_asked_at.get_or_insert(step.now);
        if !stream.takes_round(round) {
            return;
        }
        stream.sent_round(step.now, sequence, round);
        let last = header.committed;
        let append = Append { prev: last, round: Some(round), ..header.clone() };
        step.effects.push(Effect::Append { to: node, sequence, append, last });
    }

    /// A write quorum of `members` still followed this coordinator when the returned append was sent. Once the barrier is
    /// committed, that append is of the current epoch. The local replica always counts, so the caller must check its promise.
    pub(super) fn followed_by_quorum(&self, members: &Members) -> Sequence {
        let of = |node| match self.peers.get(&node) {
            _ if node == self.me => self.next_sequence,
            stream => stream.map_or(Sequence(0), |stream| stream.followed),
        };
        let mut followed: Vec<Sequence> = members.iter().map(of).collect();
        followed.sort_unstable_by(|a, b| b.cmp(a));
        followed[members.write_quorum() - 1]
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
