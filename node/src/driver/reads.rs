//! Passes reads and watches to the reader, and fetches the confirmations that it needs.

use quorate_coordinator::Core as Coordinator;
use quorate_coordinator::event::Query;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::NodeId;
use quorate_protocol::rpc::kv::{KvResponse, Level, Read, Refused};
use quorate_protocol::rpc::replica::{ReplicaRequest, ReplicaResponse};
use quorate_protocol::time::{Millis, Moment};

use super::{CallId, CallPurpose, Driver, Output, QueuedEvent, Response};
use crate::core::BEHIND_AFTER_SUSPECTS;
use crate::core::event::Event;
use crate::reader::{Answers, Reader, other_shard};

impl Answers for Vec<Output> {
    fn answer(&mut self, call: CallId, response: KvResponse) {
        self.push(Output::Answer { call, response: Response::Kv(response) });
    }
}

impl Driver {
    /// Whether the local state may be too stale for a watch to wait for its next change.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.is_too_old(self.node.staleness(self.now))
    }

    /// Whether the node has been without a majority for longer than a failover takes.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        self.node.lacks_majority(
            self.now,
            self.node.settings().suspect_after_ms.times(BEHIND_AFTER_SUSPECTS),
        )
    }

    /// Returns the coordinator, if this node's calls have not reached it for longer than a failover takes.
    #[must_use]
    pub fn unreachable_coordinator(&self) -> Option<NodeId> {
        let time = self.node.settings().suspect_after_ms.times(BEHIND_AFTER_SUSPECTS);
        let coordinator = self.node.view()?.coordinator;
        self.node.detector().is_unreachable_for(coordinator, time).then_some(coordinator)
    }

    fn is_too_old(&self, age: Option<Millis>) -> bool {
        let age_max = self.node.settings().suspect_after_ms.times(BEHIND_AFTER_SUSPECTS);
        age.is_none_or(|age| age > age_max)
    }

    /// Returns the number of watches that are waiting for changes.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.waiting.watches.len()
    }

    pub(super) fn reader(&mut self) -> Reader<'_> {
        let age = self.node.staleness(self.now).filter(|_| !self.lacks_shard_state());
        let serves = self.coordinator.as_ref().is_some_and(Coordinator::is_serving);
        Reader {
            now: self.now,
            me: self.me(),
            age,
            has_caught_up: self.store.is_some() && (serves || age.is_some()),
            is_behind: self.is_too_old(age),
            part_bytes: self.part_bytes,
            store: self.store.as_ref(),
            waiting: &mut self.waiting,
            out: &mut self.out,
        }
    }

    pub(super) fn read(&mut self, call: CallId, who: Principal, read: Read, deadline: Moment) {
        if let Some(refused) = self.displaced() {
            return self.reader().refuse_read(call, refused);
        }
        match (read.level, self.redirect()) {
            (Level::Stale, _) => self.reader().read(call, who, read, deadline),
            (Level::Linearizable, Some(_)) if read.nearby => {
                self.reader().read(call, who, read, deadline);
                self.ask_coordinator();
            }
            // These reads wait in the coordinator's core, which has its own limit.
            (_, redirect) => {
                let refused = read.validation_error().or(redirect);
                match refused.or_else(|| other_shard(self.store.as_ref(), read.shard)) {
                    Some(refused) => self.reader().refuse_read(call, refused),
                    None => self.query(call, Query::Read(who, read.txn), deadline),
                }
            }
        }
    }

    fn ask_coordinator(&mut self) {
        let coordinator = self.node.view().map(|view| view.coordinator);
        if let Some((coordinator, ask)) = self.reader().ask(coordinator) {
            let follower = self.node.replica().follows().map(|promise| (self.me(), promise));
            let then = CallPurpose::Confirmed(ask);
            self.call(coordinator, ReplicaRequest::Confirm { follower }, then);
        }
    }

    /// Handles the coordinator's confirmation of nearby reads, or its absence.
    pub(super) fn confirmed(&mut self, ask: u64, answer: Option<Response>) {
        let answer = match answer {
            Some(Response::Replica(ReplicaResponse::Confirm(answer))) => answer,
            _ => Err(Refused::NotServing),
        };
        if let Ok(confirmed) = &answer {
            // If the coordinator confirmed without a round, no append may have reported this entry as committed yet.
            self.work.push_back(QueuedEvent::Node(Event::Committed(confirmed.applied)));
        }
        self.reader().confirmed(ask, answer);
        self.ask_coordinator();
    }

    /// Called after the local state has applied more entries, or was replaced.
    pub(super) fn state_changed(&mut self) {
        self.reader().state_changed();
        self.ask_coordinator();
        self.answer_observers();
        self.after_state_change();
    }
}
