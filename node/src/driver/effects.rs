//! Performs the effects of the node core and the coordinator core, in order. Calls between the two cores go through the
//! same queue as calls from other machines.

use bytes::Bytes;
use quorate_coordinator::effect::Effect as CoordinatorEffect;
use quorate_coordinator::streams::FEED_BYTES_MAX;
use quorate_coordinator::takeover::PULL_BYTES_MAX;
use quorate_protocol::entry_id::Promise;
use quorate_protocol::ids::{Epoch, Index, NodeId};
use quorate_protocol::rpc::appoint::AppointeeResponse;
use quorate_protocol::rpc::bulk::Applied;
use quorate_protocol::rpc::replica::{
    Appended, Holds, Pulled, ReplicaRequest, ReplicaResponse, RoundReply,
};
use quorate_protocol::rpc::source::SourceResponse;

use super::applied::only_applied;
use super::message::CoordinatorEvent;
use super::{
    CallId, CallPurpose, CheckpointStep, Driver, LogJob, Output, Probe, QueuedEvent, ReadPurpose,
    Response,
};
use crate::core::effect::{Effect, RoundRequest};
use crate::core::event::Event;
use crate::log::LogOp;

impl Driver {
    /// Responds to a call, which may be one that this node made to itself.
    pub(super) fn answer(&mut self, call: CallId, response: Response) {
        match self.own_calls.remove(&call) {
            Some(then) => self.answered(then, Some(response)),
            None => self.out.push(Output::Answer { call, response }),
        }
    }

    /// Calls a node. The local coordinator treats this node like any other.
    pub(super) fn call(&mut self, to: NodeId, request: ReplicaRequest, then: CallPurpose) {
        if to != self.me() {
            return self.out.push(Output::Call { to, request, then });
        }
        let call = CallId(self.next_own_call);
        self.next_own_call += 1;
        self.own_calls.insert(call, then);
        // The deadline is arbitrary. Only `Confirm` uses a deadline, and a node never sends `Confirm` to itself.
        self.take_replica(call, request, self.now);
    }

    pub(super) fn step_node(&mut self, event: Event, probe: &mut impl Probe) {
        probe.node(&event);
        let mut effects = Vec::new();
        self.node.step(self.now, event, &mut effects);
        for effect in effects {
            probe.node_effect(&effect);
            self.do_for_node(effect);
        }
    }

    fn do_for_node(&mut self, effect: Effect) {
        match effect {
            Effect::Identify(cluster, node) => self.out.push(Output::Identify(cluster, node)),
            Effect::Persist { ticket, ops, frames } => {
                for op in &ops {
                    match op {
                        LogOp::Append { batch, .. } => {
                            self.checkpoints.log_bytes += batch.len() as u64;
                        }
                        LogOp::Rebase(_) => self.applying.written.clear(),
                        _ => {}
                    }
                }
                self.keep_until_applied(frames);
                self.out.push(Output::Log(LogJob::Write { ticket, ops }));
            }
            Effect::Apply(through) => self.applying.through = through,
            Effect::DiscardState => {
                self.drop_store();
                self.give_up_checkpoint();
                self.save(CheckpointStep::Discard);
            }
            Effect::Reply(call, reply) => self.answer(call, Response::Replica(reply)),
            Effect::ReplyToServer(call, answer) => {
                self.answer(call, Response::Appoint(AppointeeResponse::Appoint(answer)));
            }
            Effect::ReadLog(call, pull) => {
                let bytes_max = pull.bytes_max.min(PULL_BYTES_MAX) as usize;
                self.read_log(pull.after.index, bytes_max, ReadPurpose::Pull(call));
            }
            Effect::AnswerRound(round) => self.answer_round(round),
            Effect::Reopen => {
                self.reopen(
                    "a snapshot transfer has failed, and this node is needed as coordinator",
                );
            }
            Effect::Copy(order) => self.transfer_from(order),
            Effect::AbortTransfer => self.abort_transfer("another coordinator has taken over"),
            Effect::Appointed(appointment) => {
                self.watch_for_pauses();
                self.work
                    .push_back(QueuedEvent::Coordinator(CoordinatorEvent::Appointed(appointment)));
            }
            Effect::Leaving { node, leaving } => {
                let event = CoordinatorEvent::Leaving { node, leaving };
                self.work.push_back(QueuedEvent::Coordinator(event));
            }
            Effect::AskServer(request) => self.out.push(Output::AskServer(request)),
            Effect::ReportNode(to, report) => {
                self.call(to, ReplicaRequest::ReportNode { report }, CallPurpose::Nothing);
            }
            Effect::Peers(nodes) => self.out.push(Output::Peers(nodes)),
            Effect::Stop(why) => self.out.push(Output::Fail(why)),
        }
    }

    /// Answers a read round with the fingerprint of the local state as of the round's entry.
    fn answer_round(&mut self, round: RoundRequest) {
        let RoundRequest { call, promise, number, at, last, room } = round;
        let fingerprint = self.store.as_ref().map(|store| store.fingerprint_at(at.index));
        let holds = match fingerprint {
            // A snapshot transfer will provide a state soon.
            None if self.transfers.is_copying() => Holds::Unknown,
            None => Holds::Nothing,
            Some(None) => Holds::Unknown,
            Some(Some(fingerprint)) => Holds::State(fingerprint),
        };
        let round = Some(RoundReply { epoch: promise.epoch, number, holds });
        let held = Appended::Held { last, round, room };
        self.answer(call, Response::Replica(ReplicaResponse::Append(held)));
    }

    pub(super) fn read_log(&mut self, after: Index, bytes_max: usize, then: ReadPurpose) {
        self.out.push(Output::Log(LogJob::Read { after, bytes_max, then }));
    }

    /// Handles a completed log read. `batch` is `None` if the entries could not be read.
    pub(super) fn log_read(&mut self, then: ReadPurpose, batch: Option<Bytes>) {
        match (then, batch) {
            (ReadPurpose::Pull(call), Some(batch)) => {
                let pulled = ReplicaResponse::Pull(Pulled::Entries { batch });
                self.answer(call, Response::Replica(pulled));
            }
            (ReadPurpose::Pull(call), None) => self.out.push(Output::Forget(call)),
            (ReadPurpose::Feed { to, sequence, epoch, mut append }, Some(batch)) => {
                append.batch = batch;
                let request = ReplicaRequest::Append { append: *append };
                self.call(to, request, CallPurpose::Appended(to, sequence, epoch));
            }
            (ReadPurpose::Feed { to: from, sequence, epoch, .. }, None) => {
                let event = CoordinatorEvent::Appended { from, sequence, epoch, answer: None };
                self.work.push_back(QueuedEvent::Coordinator(event));
            }
            (ReadPurpose::Follow { call, after, answer }, batch) => {
                self.read_for_observer(call, after, *answer, batch);
            }
            (ReadPurpose::Applied { call, after, answer }, batch) => {
                let entries = batch.map(|batch| only_applied(batch, after, &answer.position));
                self.answer_applied(call, Ok(Applied { entries, ..*answer }));
            }
            (ReadPurpose::Apply { after, through }, batch) => {
                self.read_to_apply(after, through, batch);
            }
        }
    }

    pub(super) fn step_coordinator(&mut self, event: CoordinatorEvent, probe: &mut impl Probe) {
        let Some(mut coordinator) = self.coordinator.take() else { return };
        probe.coordinator(&coordinator, &event);
        let mut effects = Vec::new();
        coordinator.step(self.now, event, &self.own_replica(), &mut effects);
        let epoch = coordinator.view().epoch;
        for effect in effects {
            probe.coordinator_effect(&coordinator, &effect);
            self.do_for_coordinator(epoch, effect);
        }
        self.coordinator = Some(coordinator);
    }

    fn do_for_coordinator(&mut self, epoch: Epoch, effect: CoordinatorEffect) {
        match effect {
            CoordinatorEffect::Prepare { to, prepare } => {
                let then = CallPurpose::Prepared(to, epoch);
                self.call(to, ReplicaRequest::Prepare { prepare }, then);
            }
            CoordinatorEffect::Append { to, sequence, append, .. } => {
                let then = CallPurpose::Appended(to, sequence, epoch);
                self.call(to, ReplicaRequest::Append { append }, then);
            }
            CoordinatorEffect::Feed { to, sequence, append } => {
                let after = append.prev.index;
                let append = Box::new(append);
                let then = ReadPurpose::Feed { to, sequence, epoch, append };
                self.read_log(after, FEED_BYTES_MAX, then);
            }
            CoordinatorEffect::Pull { from, pull } => {
                self.call(from, ReplicaRequest::Pull { pull }, CallPurpose::Pulled(from, epoch));
            }
            CoordinatorEffect::TransferFrom { to, mut order } => {
                if order.source == self.me() {
                    order.address.clone_from(&self.node.myself().address);
                }
                self.call(to, ReplicaRequest::TransferFrom { order }, CallPurpose::Nothing);
            }
            CoordinatorEffect::Activated(view) => {
                self.work.push_back(QueuedEvent::Node(Event::Activated(view)));
            }
            CoordinatorEffect::AskServer(mut request) => {
                self.add_observations(&mut request);
                self.out.push(Output::AskServer(request));
            }
            CoordinatorEffect::Reply { call, reply } => {
                self.answer(call, Response::Kv(reply));
            }
            CoordinatorEffect::Confirm { call, reply } => {
                let response = match self.observers.confirming.remove(&call) {
                    true => Response::Source(SourceResponse::Confirm(reply)),
                    false => Response::Replica(ReplicaResponse::Confirm(reply)),
                };
                self.answer(call, response);
            }
            CoordinatorEffect::DiscardState => {
                self.work.push_back(QueuedEvent::Node(Event::Damaged));
            }
            CoordinatorEffect::Serving { epoch, .. } => {
                self.commits_again(Promise { epoch, coordinator: self.me() }, true);
                self.report_pauses();
            }
            CoordinatorEffect::SteppedDown { .. } => {}
        }
    }
}
