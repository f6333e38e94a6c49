//! A node's traces and logs: spans for operations that take time, events for the steps of each request, and log lines
//! for the operator.
//!
//! Nine span names are fixed: order, append, fsync, commit, apply, read round, takeover, snapshot transfer and heartbeat.
//! Details are in the fields. The spans of calls are opened in `shell/mod.rs`, and those of the log and of heartbeats
//! on their own threads. Every span is a root, because the trace writer merges spans with a common root into one bar.
//!
//! If the process is not traced, nothing is stored here, and each span costs only the check of a flag.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_coordinator::Core as Coordinator;
use quorate_coordinator::effect::Effect as CoordinatorEffect;
use quorate_coordinator::event::{CallId, Event as CoordinatorEvent};
use quorate_protocol::entry::{Frame, TokenId, decode_frames};
use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{Epoch, NodeId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::kv::{Change, KvResponse};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::rpc::replica::Appended;
use quorate_transport::wire::trace_context;
use tracing::Span;

use super::meter::Meter;
use crate::core::effect::Effect;
use crate::core::event::Event;
use crate::driver::Probe;

/// The maximum number of open spans of each kind. At the limit, no new spans are opened.
const OPEN_SPANS_MAX: usize = 1 << 16;

/// A larger batch says nothing about the speed of a member.
const TIMED_BYTES_MAX: usize = 64 << 10;

/// The usual time after which a silent node is reported.
const SILENCE_NOTICED_AFTER: Duration = Duration::from_millis(500);

/// Observes the driver: writes log lines, measures, and keeps the open spans if the process is traced.
#[derive(Default)]
pub(super) struct Timeline {
    /// The recording to which the open spans belong.
    recording: u32,
    /// The spans from the arrival of a change until it is ordered.
    ordering: BTreeMap<TokenId, Span>,
    /// Changes that are not answered yet.
    unanswered: BTreeMap<CallId, TokenId>,
    /// The spans from when a batch is ordered until its last entry is committed.
    committing: VecDeque<(EntryId, Span)>,
    /// The nodes reported as silent in an epoch; `None` is the coordinator.
    silent: BTreeSet<(Epoch, Option<NodeId>)>,
    takeover: Option<Span>,
    copy: Option<Span>,
    apply: Option<Span>,
    /// Collects metrics, whether or not the process is traced.
    pub(super) meter: Meter,
}

impl Probe for Timeline {
    fn node(&mut self, event: &Event) {
        if let Event::Persisted(ticket) = event {
            self.meter.log_is_written(*ticket);
        }
        if let Event::Copied(outcome) = event {
            self.copy = None;
            if outcome.is_some() {
                tracing::info!("the state is copied: the snapshot transfer has finished");
            }
        }
    }

    fn node_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Copy(order) => {
                let from = order.source;
                tracing::info!(%from, "copying a state: the snapshot transfer has started");
                self.copy = Some(tracing::info_span!(parent: None, "snapshot transfer", %from));
            }
            Effect::DiscardState => {
                tracing::error!(
                    "state differs from the majority or is damaged; replacing it with a snapshot"
                );
            }
            Effect::Appointed(appointment) => {
                let view = &appointment.view;
                tracing::debug!(%view, "appointed");
                if is_traced() {
                    let epoch = view.epoch;
                    self.takeover = Some(tracing::info_span!(parent: None, "takeover", %epoch));
                }
            }
            // Reports are repeated while the node is silent. Log the first one only.
            Effect::AskServer(RegistryRequest::ReportCoordinator { report })
                if self.is_news(report.epoch, None) =>
            {
                let node = self.meter.coordinator();
                tracing::warn!(%node, epoch = report.epoch.0, vote = %report.vote, "the coordinator is silent");
            }
            Effect::ReportNode(_, report) if self.is_news(report.epoch, Some(report.silent)) => {
                tracing::warn!(node = %report.silent, "a node is silent");
            }
            _ => {}
        }
    }

    fn coordinator(&mut self, core: &Coordinator, event: &CoordinatorEvent) {
        self.meter.committed(core.committed());
        if let CoordinatorEvent::Appended {
            from, answer: Some(Appended::Held { last, .. }), ..
        } = event
        {
            self.meter.acknowledged(*from, *from == core.me(), *last);
        }
        if self.recording != trace_context::recording() {
            self.follow_recording(core);
        }
        if !is_traced() {
            return;
        }
        if let CoordinatorEvent::Change { call, change, .. } = event {
            self.change_arrived(*call, change);
        }
        self.committed(core.committed());
    }

    fn coordinator_effect(&mut self, core: &Coordinator, effect: &CoordinatorEffect) {
        if let CoordinatorEffect::Append { to, append, last, .. } = effect
            && *to == core.me()
            && !append.batch.is_empty()
        {
            self.meter.ordered(*last);
            if is_traced() {
                self.ordered(&append.batch, *last);
            }
        }
        match effect {
            CoordinatorEffect::Append { to, append, last, .. }
                if *to != core.me() && (1..=TIMED_BYTES_MAX).contains(&append.batch.len()) =>
            {
                self.meter.sent(*to, *last);
            }
            CoordinatorEffect::Reply { call, reply: KvResponse::Change(_) } if is_traced() => {
                self.answered(*call);
            }
            CoordinatorEffect::TransferFrom { to, order } if order.differs => {
                tracing::error!(node = %to, "outvoted a node; its state differs and will be replaced");
            }
            CoordinatorEffect::AskServer(RegistryRequest::ProposeMembers { proposal }) => {
                let evicts = (!proposal.evicted.is_empty())
                    .then(|| tracing::field::display(&proposal.evicted));
                tracing::info!(members = %proposal.members, evicts, "proposing other members");
            }
            CoordinatorEffect::AskServer(RegistryRequest::Resign { resignation }) => {
                tracing::warn!(
                    epoch = resignation.epoch.0,
                    reason = ?resignation.reason,
                    "resigning: the registry will appoint a coordinator"
                );
            }
            CoordinatorEffect::Serving { epoch, .. } => {
                self.takeover = None;
                tracing::info!(epoch = epoch.0, "serving: this node is the coordinator");
            }
            CoordinatorEffect::SteppedDown { epoch } => {
                self.stepped_down();
                tracing::info!(
                    epoch = epoch.0,
                    "stepped down: this node is no longer the coordinator"
                );
            }
            _ => {}
        }
    }

    fn before_batch(&mut self, after: EntryId) {
        self.meter.apply_begins();
        if is_traced() {
            self.apply = Some(tracing::debug_span!(parent: None, "apply", prev = %after));
        }
    }

    fn after_batch(&mut self, after: EntryId, through: EntryId) {
        self.meter.is_applied();
        self.apply = None;
        tracing::debug!(prev = %after, version = %through, "apply");
    }
}

impl Timeline {
    /// Called when a recording has begun or ended.
    fn follow_recording(&mut self, core: &Coordinator) {
        self.recording = trace_context::recording();
        self.ordering.clear();
        self.unanswered.clear();
        self.committing.clear();
        if core.is_serving() {
            tracing::debug!("coordinating");
        }
    }

    /// Whether this silent node has not been logged yet in this epoch.
    fn is_news(&mut self, epoch: Epoch, silent: Option<NodeId>) -> bool {
        // To a node that has just been frozen itself, all others seem silent.
        if Instant::now()
            .checked_sub(SILENCE_NOTICED_AFTER)
            .is_some_and(|at| self.meter.was_stopped_since(at))
        {
            return false;
        }
        self.silent.retain(|(reported, _)| *reported >= epoch);
        self.silent.insert((epoch, silent))
    }

    /// A client's change has arrived.
    fn change_arrived(&mut self, call: CallId, change: &Change) {
        if self.unanswered.len() < OPEN_SPANS_MAX {
            let id = change.token.id();
            let key = change.command.first_key();
            let key = key.as_ref().map(Key::to_string).unwrap_or_default();
            let span = tracing::debug_span!(parent: None, "order", request = %id, key);
            self.ordering.insert(id, span);
            self.unanswered.insert(call, id);
        }
    }

    /// A change was answered, whether it was ordered here or not.
    fn answered(&mut self, call: CallId) {
        if let Some(id) = self.unanswered.remove(&call) {
            self.ordering.remove(&id);
        }
    }

    /// Records that a batch was ordered and is about to be appended to the local replica.
    fn ordered(&mut self, batch: &Bytes, last: EntryId) {
        let mut entries = 0;
        for Frame { entry, .. } in decode_frames(batch).flatten() {
            entries += 1;
            let Some(id) = entry.token.map(|token| token.id()) else { continue };
            self.ordering.remove(&id);
            let key = entry.command.first_key();
            let entry_id = entry.id;
            let key = key.as_ref().map(Key::to_string).unwrap_or_default();
            tracing::debug!(request = %id, key, version = %entry_id, "order");
        }
        if self.committing.len() < OPEN_SPANS_MAX {
            let span = tracing::debug_span!(parent: None, "commit", version = %last, entries);
            self.committing.push_back((last, span));
        }
    }

    /// Closes the spans of the batches that are committed up to `through`.
    fn committed(&mut self, through: EntryId) {
        let done = self.committing.iter().take_while(|(last, _)| *last <= through).count();
        if done > 0 {
            self.committing.drain(..done);
            tracing::debug!(version = %through, "commit");
        }
    }

    /// Closes the spans in flight, because a node that is no longer the coordinator will not see them finish.
    fn stepped_down(&mut self) {
        self.meter.stepped_down();
        self.takeover = None;
        self.committing.clear();
    }
}

fn is_traced() -> bool {
    trace_context::recording() != 0
}
