//! Incoming calls.

use quorate_coordinator::event::Query;
use quorate_protocol::entry::decode_batch;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::kv::{
    ChangeReply, KeepAliveReply, KvRequest, KvResponse, LEASE_KEYS_MAX, LEASES_MAX, LeaseInfo,
    LeasesReply, NodeStatus, Refused, Role,
};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::rpc::replica::{ReplicaRequest, ReplicaResponse};
use quorate_protocol::time::Moment;
use quorate_store::Store;

use super::message::CoordinatorEvent;
use super::{CallId, Driver, OWN_CALLS, Output, Request, Response, Work};
use crate::core::event::Event;

impl Driver {
    pub(super) fn request(&mut self, call: CallId, request: Request, deadline: Moment) {
        match request {
            Request::Replica(request) => self.take_replica(call, request, deadline),
            Request::Appoint(request) => self.take_appoint(call, *request),
            Request::Kv(request) => self.take_kv(call, request, deadline),
            Request::Bulk(request) => self.take_bulk(call, &request),
        }
    }

    pub(super) fn take_replica(&mut self, call: CallId, request: ReplicaRequest, deadline: Moment) {
        let is_own = call.0 >= OWN_CALLS;
        let event = match request {
            ReplicaRequest::Append { append } => {
                let frames = match decode_batch(append.prev, &append.batch) {
                    Ok(frames) => frames,
                    Err(error) if is_own => {
                        return self.out.push(Output::Fail(format!(
                            "a batch that was encoded here is damaged ({error}): this machine's \
                             memory may be faulty; test it, then start the node again"
                        )));
                    }
                    // Nothing of a damaged batch is used; the sender asks again.
                    Err(_) => return self.out.push(Output::Forget(call)),
                };
                Event::Append { call, append, frames, room: is_own || self.has_room() }
            }
            ReplicaRequest::Prepare { prepare } => Event::Prepare(call, prepare),
            ReplicaRequest::Pull { pull } => Event::Pull(call, pull),
            ReplicaRequest::CopyFrom { order } => Event::CopyFrom(call, order),
            ReplicaRequest::ReportNode { report } => {
                self.answer(call, Response::Replica(ReplicaResponse::ReportNode(())));
                return self.work.push_back(Work::Coordinator(CoordinatorEvent::Reported(report)));
            }
            ReplicaRequest::Confirm {} => return self.query(call, Query::Confirm, deadline),
        };
        self.work.push_back(Work::Node(event));
    }

    fn take_appoint(&mut self, call: CallId, request: AppointeeRequest) {
        let event = match request {
            AppointeeRequest::Survey {} => {
                let survey = AppointeeResponse::Survey(self.node.survey());
                return self.answer(call, Response::Appoint(survey));
            }
            AppointeeRequest::Appoint { appointment } => {
                Event::Appoint(call, Box::new(appointment))
            }
            AppointeeRequest::Announce { announcement } => {
                self.answer(call, Response::Appoint(AppointeeResponse::Announce(())));
                Event::Announce(Box::new(announcement))
            }
        };
        self.work.push_back(Work::Node(event));
    }

    fn take_kv(&mut self, call: CallId, request: KvRequest, deadline: Moment) {
        let response = match request {
            KvRequest::Read { read } => return self.read(call, read, deadline),
            KvRequest::Watch { watch } => return self.watch(call, watch, deadline),
            KvRequest::Change { change } => match self.redirect() {
                Some(refused) => KvResponse::Change(ChangeReply::Refused(refused)),
                None => {
                    let event = CoordinatorEvent::Change { call, change, deadline };
                    return self.work.push_back(Work::Coordinator(event));
                }
            },
            KvRequest::KeepAlive { lease, renew } => match self.redirect() {
                Some(refused) => KvResponse::KeepAlive(KeepAliveReply::Refused(refused)),
                None => return self.query(call, Query::KeepAlive { lease, renew }, deadline),
            },
            KvRequest::Leases { lease } => KvResponse::Leases(self.leases(lease)),
            KvRequest::Committed {} => KvResponse::Committed(self.committed()),
            KvRequest::Coordinator {} => KvResponse::Coordinator(self.coordinator_info()),
            KvRequest::Status {} => KvResponse::Status(Box::new(self.status())),
            // The shell fills them in.
            KvRequest::Metrics {} => KvResponse::Metrics(Box::default()),
        };
        self.answer(call, Response::Kv(response));
    }

    fn leases(&self, lease: Option<LeaseId>) -> LeasesReply {
        let (None, Some(store)) = (self.redirect(), &self.store) else {
            return LeasesReply::Refused(self.redirect().unwrap_or(Refused::NotServing));
        };
        let Some(lease) = lease else {
            let all = store.leases().take(LEASES_MAX);
            let all = all.map(|(lease, _, ttl)| LeaseInfo { lease, ttl, keys: Vec::new() });
            return LeasesReply::Leases(all.collect());
        };
        let found = store.lease(lease).map(|(_, ttl, keys)| {
            let keys = keys.take(LEASE_KEYS_MAX).cloned().collect();
            LeaseInfo { lease, ttl, keys }
        });
        LeasesReply::Leases(found.into_iter().collect())
    }

    /// Asks our own coordinator for something that a majority must confirm.
    pub(super) fn query(&mut self, call: CallId, query: Query, deadline: Moment) {
        let event = CoordinatorEvent::Query { call, query, deadline };
        self.work.push_back(Work::Coordinator(event));
    }

    fn committed(&self) -> Result<Index, Refused> {
        match &self.coordinator {
            Some(coordinator) if coordinator.is_serving() => Ok(coordinator.committed().index),
            _ => Err(self.redirect().unwrap_or(Refused::NotServing)),
        }
    }

    /// The refusal that sends clients to the coordinator; `None` if this node coordinates or is about to.
    pub(super) fn redirect(&self) -> Option<Refused> {
        let coordinator = self.coordinator.as_ref();
        if coordinator.is_some_and(|it| it.is_serving() || it.is_taking_over()) {
            return None;
        }
        let known = self.node.view().map(|view| view.coordinator);
        let other = known.filter(|node| Some(*node) != self.node.node());
        let hint =
            other.and_then(|node| Some((node, self.node.nodes().get(&node)?.address.clone())));
        Some(Refused::NotCoordinator { hint })
    }

    /// Where clients should go, when the server is away.
    fn coordinator_info(&self) -> CoordinatorInfo {
        let nodes = self.node.nodes();
        let coordinator = self.node.view().map(|view| view.coordinator);
        let suspects = |node| self.node.detector().suspects(self.now, node, self.node.settings());
        let electing = coordinator.is_some_and(suspects);
        CoordinatorInfo {
            coordinator: coordinator
                .and_then(|node| Some((node, nodes.get(&node)?.address.clone()))),
            epoch: self.node.replica().promised().epoch,
            electing,
            nodes: nodes.iter().map(|(node, known)| (*node, known.address.clone())).collect(),
        }
    }

    fn role(&self) -> Role {
        let coordinator = self.coordinator.as_ref();
        let is_member = self.node.view().is_some_and(|view| view.members.contains(self.me()));
        if !self.node.is_registered() {
            Role::Joining
        } else if coordinator.is_some_and(quorate_coordinator::Core::is_serving) {
            Role::Coordinator
        } else if coordinator.is_some_and(quorate_coordinator::Core::is_taking_over) {
            Role::TakingOver
        } else if is_member {
            Role::Member
        } else {
            Role::Learner
        }
    }

    /// The status of this node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let (replica, store) = (self.node.replica(), self.store.as_ref());
        let myself = self.node.myself();
        NodeStatus {
            cluster: myself.identity.map(|(cluster, _)| cluster),
            node: self.node.node(),
            disk_id: myself.disk_id,
            incarnation: replica.incarnation(),
            role: self.role(),
            view: self.node.view().cloned(),
            promised: replica.promised(),
            position: replica.position(),
            applied: replica.applied(),
            revision: store.map(Store::revision).unwrap_or_default(),
            durable_applied: replica.durable_applied(),
            lost_data: replica.lost_data(),
            needs_copy: !replica.has_state(),
            suspects: self.node.detector().suspected(self.now, self.node.settings()),
            keys: store.map_or(0, Store::keys) as u64,
            state_bytes: store.map_or(0, Store::bytes) as u64,
            live_bytes: store.map_or(0, Store::live_bytes) as u64,
            state_bytes_max: self.state_room(),
            log_bytes: self.log_bytes,
            pid: std::process::id(),
            certificate_valid_s: None,
            etcd_port: None,
        }
    }
}
