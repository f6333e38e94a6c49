//! Calls from clients. To a client, an observer looks like a cluster of one node, which is the coordinator.

use quorate_protocol::access::Author;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{
    ChangeReply, KvRequest, KvResponse, Level, NodeStatus, Refused, Role,
};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::rpc::source::{SourceRequest, SourceResponse};
use quorate_protocol::rpc::trace::TraceReply;
use quorate_protocol::time::{Millis, Moment};

use super::{CallFailed, Driver, Output, Purpose};
use crate::core::event::CallId;
use crate::reader::{Answers as _, status_of};

/// An observer counts as cut off after it has heard from no node for this long. It then refuses requests instead of
/// forwarding them, so that clients know that their requests were not executed.
const CUT_OFF_AFTER: Millis = Millis(5_000);

/// The timeout for a call to the coordinator. The client then retries, possibly over a new connection.
const COORDINATOR_TIMEOUT: Millis = Millis(3_000);

/// A client's call that waits for the coordinator.
#[derive(Debug)]
pub(super) struct Forwarded {
    to: NodeId,
    /// The response to send if the call certainly was not executed.
    refusal: KvResponse,
}

impl Forwarded {
    /// Returns the response to send if the call may have been executed.
    fn unknown(self) -> KvResponse {
        match self.refusal {
            KvResponse::Change(_) => KvResponse::Change(ChangeReply::Unknown),
            refusal => refusal,
        }
    }
}

impl Driver {
    pub(super) fn request(
        &mut self,
        call: CallId,
        author: Author,
        request: KvRequest,
        deadline: Moment,
    ) {
        let response = match request {
            KvRequest::Read { read, .. } if read.level != Level::Stale && self.is_cut_off() => {
                return self.reader().refuse_read(call, Refused::CutOff);
            }
            KvRequest::Read { read, .. } => {
                self.reader().read(call, author.who, read, deadline);
                return self.ask_coordinator();
            }
            KvRequest::Watch { watch, .. } => {
                return self.reader().watch(call, author.who, watch, deadline);
            }
            KvRequest::Change { .. }
            | KvRequest::KeepAlive { .. }
            | KvRequest::Leases { .. }
            | KvRequest::Pause { .. }
            | KvRequest::Committed {} => return self.forward(call, author, request, deadline),
            KvRequest::RevisionAt { time } => {
                KvResponse::RevisionAt(self.reader().revision_at(&author.who, time))
            }
            KvRequest::Cursors { .. } => KvResponse::Cursors(self.reader().cursors(&author.who)),
            KvRequest::Whoami { .. } => KvResponse::Whoami(self.reader().whoami(&author.who)),
            KvRequest::Quotas { keys, .. } => {
                KvResponse::Quotas(self.reader().quotas(&author.who, &keys))
            }
            KvRequest::Permissions { of } => {
                KvResponse::Permissions(self.reader().permissions(&author.who, &of))
            }
            KvRequest::Shard { .. } => KvResponse::Shard(self.reader().shard(&author.who)),
            KvRequest::ReadShards { .. } => KvResponse::ReadShards(Err(Refused::Behind)),
            KvRequest::ShardRecovery { .. } => KvResponse::ShardRecovery(Err(Refused::NotServing)),
            KvRequest::Settings {} => KvResponse::Settings(Box::new(self.settings().clone())),
            KvRequest::Coordinator {} => KvResponse::Coordinator(self.coordinator_info()),
            KvRequest::Status {} => KvResponse::Status(Box::new(self.status())),
            // The shell fills in the metrics.
            KvRequest::Metrics { .. } => KvResponse::Metrics(Box::default()),
            // The shell answers this call.
            KvRequest::Trace { .. } => KvResponse::Trace(TraceReply::Later),
        };
        self.out.answer(call, response);
    }

    /// Returns whether the observer is cut off from the cluster. An observer that reaches nodes but cannot follow them
    /// also counts as cut off, because its clients would never be able to read their own writes.
    fn is_cut_off(&self) -> bool {
        let is_silent = self.following.heard_at.is_none_or(|at| self.now >= at + CUT_OFF_AFTER);
        is_silent || self.following.needs_operator()
    }

    /// The coordinator and its address, as far as we know.
    pub(super) fn coordinator(&self) -> Option<(NodeId, &str)> {
        let node = self.news.view.as_ref()?.coordinator;
        Some((node, self.news.nodes.get(&node)?.for_clients()))
    }

    fn call_coordinator(&mut self, request: SourceRequest, purpose: Purpose, timeout: Millis) {
        let (_, address) = self.coordinator().expect("the caller has looked it up");
        self.out.push(Output::Call { address: address.to_owned(), request, purpose, timeout });
    }

    /// Forwards one attempt of a client's call to the coordinator, without retrying.
    fn forward(&mut self, call: CallId, author: Author, request: KvRequest, deadline: Moment) {
        let refusal = |why| request.refusal(why).expect("the coordinator may refuse it");
        let to = match self.coordinator() {
            _ if self.is_cut_off() => return self.out.answer(call, refusal(Refused::CutOff)),
            None => return self.out.answer(call, refusal(Refused::NotServing)),
            Some((to, _)) => to,
        };
        self.forwarded.insert(call, Forwarded { to, refusal: refusal(Refused::CutOff) });
        let timeout = deadline.since(self.now).min(COORDINATOR_TIMEOUT);
        let request = SourceRequest::Forward { author, request: Box::new(request) };
        self.call_coordinator(request, Purpose::Forward(call), timeout);
    }

    pub(super) fn forward_answered(
        &mut self,
        call: CallId,
        answer: Result<SourceResponse, CallFailed>,
    ) {
        let Some(forwarded) = self.forwarded.remove(&call) else { return };
        let response = match answer {
            Ok(SourceResponse::Forward(response)) => match response.refused() {
                // Do not pass on the coordinator hint, because the client may be unable to reach that address.
                Some(Refused::NotCoordinator { .. }) => forwarded.refusal,
                _ => return self.out.answer(call, *response),
            },
            Err(CallFailed::NotSent(_) | CallFailed::Rejected(_)) => forwarded.refusal,
            Ok(_) | Err(CallFailed::Unanswered(_)) => forwarded.unknown(),
        };
        self.following.check_in_soon();
        self.out.answer(call, response);
    }

    /// Fails the calls that were forwarded to a coordinator that has since been replaced. The old coordinator may never
    /// respond, so the clients should retry now.
    pub(super) fn coordinator_may_have_changed(&mut self) {
        let coordinator = self.coordinator().map(|(node, _)| node);
        for (call, forwarded) in self.forwarded.extract_if(.., |_, it| Some(it.to) != coordinator) {
            self.out.answer(call, forwarded.unknown());
        }
        self.ask_coordinator();
    }

    pub(super) fn ask_coordinator(&mut self) {
        let coordinator = self.coordinator().map(|(node, _)| node);
        if let Some((_, ask)) = self.reader().ask(coordinator) {
            self.call_coordinator(
                SourceRequest::Confirm {},
                Purpose::Confirm(ask),
                COORDINATOR_TIMEOUT,
            );
        }
    }

    pub(super) fn confirmed(&mut self, ask: u64, answer: Result<SourceResponse, CallFailed>) {
        let answer = match answer {
            Ok(SourceResponse::Confirm(Err(Refused::NotCoordinator { .. }))) => {
                Err(Refused::CutOff)
            }
            Ok(SourceResponse::Confirm(answer)) => answer,
            _ => Err(Refused::CutOff),
        };
        if answer.is_err() {
            self.following.check_in_soon();
        }
        self.reader().confirmed(ask, answer);
        self.ask_coordinator();
    }

    /// Returns this observer as the coordinator. The client substitutes the address at which it reached the observer.
    fn coordinator_info(&self) -> CoordinatorInfo {
        let me = (self.me, self.address.clone());
        CoordinatorInfo {
            coordinator: Some(me.clone()),
            epoch: self.news.view.as_ref().map(|view| view.epoch).unwrap_or_default(),
            // If this is set, a client that knows other addresses prefers those.
            electing: self.is_cut_off() || self.is_behind(),
            nodes: vec![me],
        }
    }

    #[must_use]
    pub fn status(&self) -> NodeStatus {
        NodeStatus {
            cluster: self.cluster(),
            node: Some(self.me),
            disk_id: self.disk_id,
            role: Role::Observer,
            view: self.news.view.clone(),
            position: self.store.applied(),
            applied: self.store.applied(),
            durable_applied: self.checkpoints.saved(),
            needs_snapshot: self.checkpoints.is_copying(),
            supported_version: self.supported_version,
            is_behind: self.is_behind(),
            observers: vec![self.report()],
            state_bytes_max: self.state_room(),
            ..status_of(Some(&self.store), self.settings(), self.state_bytes_max)
        }
    }
}
