//! Incoming calls.

use quorate_coordinator::Core as Coordinator;
use quorate_coordinator::event::{KeepAlive, Query};
use quorate_protocol::access::{Author, Principal};
use quorate_protocol::command::Range;
use quorate_protocol::entry::decode_batch;
use quorate_protocol::ids::{Index, LeaseId};
use quorate_protocol::record::Key;
use quorate_protocol::rpc::appoint::{AppointeeRequest, AppointeeResponse};
use quorate_protocol::rpc::kv::{
    ChangeReply, KeepAliveReply, KvRequest, KvResponse, LEASE_KEYS_MAX, LEASES_MAX, LeaseInfo,
    LeasesReply, NodeStatus, Refused, Role, WatchReply,
};
use quorate_protocol::rpc::registry::CoordinatorInfo;
use quorate_protocol::rpc::replica::{ReplicaRequest, ReplicaResponse};
use quorate_protocol::rpc::trace::TraceReply;
use quorate_protocol::time::Moment;
use quorate_store::{Action, Lease, Store};

use super::message::CoordinatorEvent;
use super::{CallId, Driver, OWN_CALLS, Output, QueuedEvent, Request, Response};
use crate::core::event::Event;
use crate::reader::status_of;

impl Driver {
    pub(super) fn request(&mut self, call: CallId, request: Request, deadline: Moment) {
        match request {
            Request::Replica(request) => self.take_replica(call, request, deadline),
            Request::Appoint(request) => self.take_appoint(call, *request),
            Request::Kv(author, request) => self.take_kv(call, author, request, deadline),
            Request::Bulk(request) => self.take_bulk(call, &request),
            Request::Source(request) => self.take_source(call, request),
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
                            "a batch that this node encoded is damaged ({error}), so this \
                             machine's memory may be faulty; test the memory, then restart the \
                             node"
                        )));
                    }
                    // Discard a corrupt batch entirely. The sender will retry.
                    Err(_) => return self.out.push(Output::Forget(call)),
                };
                Event::Append { call, append, frames, room: is_own || self.has_room() }
            }
            ReplicaRequest::Prepare { prepare } => Event::Prepare(call, prepare),
            ReplicaRequest::Pull { pull } => Event::Pull(call, pull),
            ReplicaRequest::TransferFrom { order } => Event::TransferFrom(call, order),
            ReplicaRequest::ReportNode { report } => {
                self.answer(call, Response::Replica(ReplicaResponse::ReportNode(())));
                return self
                    .work
                    .push_back(QueuedEvent::Coordinator(CoordinatorEvent::Reported(report)));
            }
            ReplicaRequest::Receiving { node } => {
                self.answer(call, Response::Replica(ReplicaResponse::Receiving(())));
                return self.is_receiving(node);
            }
            ReplicaRequest::Confirm { follower } => {
                if let Some(refused) = self.displaced() {
                    return self
                        .answer(call, Response::Replica(ReplicaResponse::Confirm(Err(refused))));
                }
                return self.query(call, Query::Confirm(follower), deadline);
            }
        };
        self.work.push_back(QueuedEvent::Node(event));
    }

    fn take_appoint(&mut self, call: CallId, request: AppointeeRequest) {
        let event = match request {
            AppointeeRequest::Survey {} => {
                let survey = AppointeeResponse::Survey(self.node.survey(self.now));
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
        self.work.push_back(QueuedEvent::Node(event));
    }

    fn take_kv(&mut self, call: CallId, author: Author, request: KvRequest, deadline: Moment) {
        let response = match request {
            KvRequest::Read { read, .. } => return self.read(call, author.who, read, deadline),
            KvRequest::Watch { watch, .. } => match self.displaced() {
                Some(refused) => KvResponse::Watch(WatchReply::Refused(refused)),
                None => return self.reader().watch(call, author.who, watch, deadline),
            },
            KvRequest::Change { change, .. } => {
                let refused = self.redirect().or_else(|| {
                    self.exceeds_ration(&author, &change.command).then_some(Refused::Busy)
                });
                match refused.or_else(|| self.before_change(&author, &change)) {
                    Some(refused) => KvResponse::Change(ChangeReply::Refused(refused)),
                    None => {
                        let event = CoordinatorEvent::Change { call, author, change, deadline };
                        if let Some(event) = self.write_gate.pass(event) {
                            self.work.push_back(QueuedEvent::Coordinator(event));
                        }
                        return;
                    }
                }
            }
            KvRequest::KeepAlive { lease, key, renew, .. } => {
                match self.displaced().or_else(|| self.redirect()) {
                    Some(refused) => KvResponse::KeepAlive(KeepAliveReply::Refused(refused)),
                    None => {
                        let query =
                            Query::KeepAlive(KeepAlive { who: author.who, lease, key, renew });
                        return self.query(call, query, deadline);
                    }
                }
            }
            KvRequest::Leases { lease, .. } => {
                let leases = self.leases(&author.who, lease);
                KvResponse::Leases(leases.map_or_else(LeasesReply::Refused, LeasesReply::Leases))
            }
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
            KvRequest::Shard { .. } => KvResponse::Shard(self.shard_status(&author.who)),
            // The shell passes a client's call to the shards layer.
            KvRequest::ReadShards { .. } => KvResponse::ReadShards(Err(Refused::Behind)),
            KvRequest::Pause { time, .. } => KvResponse::Pause(self.pause_writes(&author, time)),
            KvRequest::ShardRecovery { query } => {
                return self.on_recovery_query(call, &author.who, query);
            }
            KvRequest::Settings {} => KvResponse::Settings(Box::new(self.node.settings().clone())),
            KvRequest::Committed {} => KvResponse::Committed(self.committed(&author.who)),
            KvRequest::Coordinator {} => KvResponse::Coordinator(self.coordinator_info()),
            KvRequest::Status {} => KvResponse::Status(Box::new(self.status())),
            // The shell fills in the metrics.
            KvRequest::Metrics { .. } => KvResponse::Metrics(Box::default()),
            // The shell answers this call.
            KvRequest::Trace { .. } => KvResponse::Trace(TraceReply::Later),
        };
        self.answer(call, Response::Kv(response));
    }

    /// Returns the coordinator and its state, if this node is the active coordinator and `who` is authorized.
    pub(super) fn serving(&self, who: &Principal) -> Result<(&Coordinator, &Store), Refused> {
        let coordinator = self.coordinator.as_ref().filter(|it| it.is_serving());
        let serving = coordinator.zip(self.store.as_ref());
        let (coordinator, store) =
            serving.ok_or_else(|| self.redirect().unwrap_or(Refused::NotServing))?;
        store.authorize(who, Action::Inquire)?;
        Ok((coordinator, store))
    }

    /// Returns one lease with its keys, or all of the caller's leases in order of expiry, except the TTLs of keys. The
    /// result can be large, so its cost is charged to the user, as for a read.
    fn leases(
        &mut self,
        who: &Principal,
        lease: Option<LeaseId>,
    ) -> Result<Vec<LeaseInfo>, Refused> {
        self.serving(who)?;
        let store = self.store.as_ref().ok_or(Refused::NotServing)?;
        self.waiting.shares.admit(store, who, self.now)?;
        let mut found = Self::find_leases(store, who, lease);
        found.sort_by_cached_key(|it| self.coordinator.as_ref()?.expiry_of(it.lease));
        let attached = lease.and_then(|lease| store.lease(lease)).map_or(0, |it| it.keys.len());
        let bytes = found.iter().flat_map(|it| &it.keys).map(Key::len).sum();
        let size = (found.len() + attached.min(LEASE_KEYS_MAX), bytes);
        self.waiting.shares.charge_list(store, who, size, self.now);
        Ok(found)
    }

    fn find_leases(store: &Store, who: &Principal, lease: Option<LeaseId>) -> Vec<LeaseInfo> {
        let is_administrator = store.authorize(who, Action::Administer).is_ok();
        let Some(lease) = lease else {
            let info = |(lease, found): (LeaseId, &Lease)| LeaseInfo {
                lease,
                ttl: found.ttl,
                owner: None,
                keys: Vec::new(),
            };
            return match who.name().filter(|_| !is_administrator) {
                Some(user) => store.leases_of(user).take(LEASES_MAX).map(info).collect(),
                None => store.renewable_leases(LeaseId::NONE).take(LEASES_MAX).map(info).collect(),
            };
        };
        let Some(found) = store.lease(lease) else { return Vec::new() };
        let may_use = store.authorize(who, Action::UseLease(lease)).is_ok();
        let may_read = |key: &&Key| {
            is_administrator
                || store.authorize(who, Action::Read(&Range::Key((*key).clone()))).is_ok()
        };
        // System keys come last.
        let keys = found.keys.iter().take_while(|key| !key.is_system()).take(if may_use {
            LEASE_KEYS_MAX
        } else {
            0
        });
        let owner = found.owner.clone().filter(|_| may_use);
        vec![LeaseInfo {
            lease,
            ttl: found.ttl,
            owner,
            keys: keys.filter(may_read).cloned().collect(),
        }]
    }

    /// Sends the local coordinator a query that a majority must confirm.
    pub(super) fn query(&mut self, call: CallId, query: Query, deadline: Moment) {
        let event = CoordinatorEvent::Query { call, query, deadline };
        self.work.push_back(QueuedEvent::Coordinator(event));
    }

    fn committed(&self, who: &Principal) -> Result<Index, Refused> {
        self.serving(who).map(|(coordinator, _)| coordinator.committed().index)
    }

    /// Returns the refusal that redirects clients to the coordinator, or `None` if this node is the coordinator or is
    /// taking over.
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

    /// Returns where clients can find the coordinator, for use when the server is unreachable.
    pub(super) fn coordinator_info(&self) -> CoordinatorInfo {
        let nodes = self.node.nodes();
        let coordinator = self.node.view().map(|view| view.coordinator);
        let suspects = |node| self.node.detector().suspects(self.now, node, self.node.settings());
        let electing = coordinator.is_some_and(suspects);
        CoordinatorInfo {
            coordinator: coordinator
                .and_then(|node| Some((node, nodes.get(&node)?.address.clone()))),
            // A newer promise may be for another coordinator, and would make this one look current.
            epoch: self.node.view().map(|view| view.epoch).unwrap_or_default(),
            electing,
            nodes: nodes.iter().map(|(node, known)| (*node, known.address.clone())).collect(),
        }
    }

    fn role(&self) -> Role {
        let coordinator = self.coordinator.as_ref();
        let is_member = self.node.view().is_some_and(|view| view.members.contains(self.me()));
        if !self.node.is_registered() {
            Role::Joining
        } else if coordinator.is_some_and(Coordinator::is_serving) {
            Role::Coordinator
        } else if coordinator.is_some_and(Coordinator::is_taking_over) {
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
        let replica = self.node.replica();
        let store = self.store.as_ref();
        let myself = self.node.myself();
        NodeStatus {
            cluster: myself.identity.map(|(cluster, _)| cluster),
            node: self.node.node(),
            disk_id: myself.disk_id,
            role: self.role(),
            view: self.node.view().cloned(),
            promised: replica.promised(),
            position: replica.position(),
            applied: replica.applied(),
            durable_applied: replica.durable_applied(),
            purged: self.checkpoints.purged(),
            lost_data: replica.lost_data(),
            needs_snapshot: !replica.has_state(),
            suspects: self.node.detector().suspected(self.now, self.node.settings()),
            supported_version: self.supported_version,
            log_bytes: self.log_bytes,
            is_behind: self.is_behind(),
            observers: self.observers.reports(self.now),
            ..status_of(store, self.node.settings(), self.state_room())
        }
    }
}
