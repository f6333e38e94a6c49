//! Reads that any node answers.
//!
//! A *weak* read is answered from our own state, as soon as that has applied the revision asked for. A *nearby* read is
//! as strong as one at the coordinator: the coordinator confirms an entry and its fingerprint, and we answer once our
//! own state has applied that entry with the same fingerprint. Reads that arrive meanwhile share the next confirmation.
//!
//! Rights are checked against the state that answers. So nobody sees what was written after their right had ended.

use std::mem;

use quorate_coordinator::event::Query;
use quorate_protocol::access::Principal;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::rpc::kv::{Agreement, KvResponse, Level, Read, ReadReply, Refused};
use quorate_protocol::rpc::replica::{Confirmed, ReplicaRequest, ReplicaResponse};
use quorate_protocol::time::Moment;
use quorate_store::{Action, Shares, Store};

use super::{CallId, CallPurpose, Driver, Response, Work};
use crate::core::event::Event;

/// How many reads may wait here. Others are refused with `Busy`.
const WAITING_MAX: usize = 1 << 16;

/// A state is behind if it may be older than this many times `suspect_after`. A normal failover takes less.
const BEHIND_AFTER_SUSPECTS: u64 = 2;

/// A read that waits.
#[derive(Debug)]
pub(super) struct WaitingRead {
    pub(super) call: CallId,
    pub(super) who: Principal,
    pub(super) read: Read,
    pub(super) deadline: Moment,
}

/// Reads that wait together.
type Waiting = Vec<WaitingRead>;

/// The reads that wait.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Weak reads, until our own state has the revision.
    weak: Waiting,
    /// Nearby reads, until the next call to the coordinator.
    nearby: Waiting,
    /// Nearby reads whose call to the coordinator is in flight.
    asked: Option<(NodeId, Waiting)>,
    /// The number of the last call. Answers to earlier ones were confirmed before its reads arrived.
    last_ask: u64,
    /// Nearby reads, until our own state has applied the confirmed entry.
    pub(super) confirmed: Vec<(Confirmed, Waiting)>,
    /// What each user has cost with these reads.
    pub(super) shares: Shares,
}

impl Reads {
    /// How many reads wait.
    fn waiting(&self) -> usize {
        let asked = self.asked.as_ref().map_or(0, |(_, waiting)| waiting.len());
        let confirmed: usize = self.confirmed.iter().map(|(_, waiting)| waiting.len()).sum();
        self.weak.len() + self.nearby.len() + asked + confirmed
    }
}

impl Driver {
    /// Whether our state may be too old to wait for its next change.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        let age_max = self.node.settings().suspect_after_ms.times(BEHIND_AFTER_SUSPECTS);
        self.node.staleness(self.now).is_none_or(|age| age > age_max)
    }

    pub(super) fn read(&mut self, call: CallId, who: Principal, read: Read, deadline: Moment) {
        let changes =
            (!read.txn.is_read()).then(|| "a read changes nothing; send it as a change".to_owned());
        if let Some(why) = changes.or_else(|| read.txn.flaw()) {
            return self.refuse_read(call, Refused::Invalid { why });
        }
        // Majority reads wait at the coordinator's core, which has a limit of its own.
        if read.level != Level::Majority && self.reads.waiting() >= WAITING_MAX {
            return self.refuse_read(call, Refused::Busy);
        }
        match (read.level, self.redirect()) {
            (Level::Weak, _) => self.read_weakly(WaitingRead { call, who, read, deadline }),
            (Level::Majority | Level::Nearby, None) => {
                self.query(call, Query::Read(who, read.txn), deadline);
            }
            (Level::Majority, Some(refused)) => self.refuse_read(call, refused),
            (Level::Nearby, Some(_)) => {
                self.reads.nearby.push(WaitingRead { call, who, read, deadline });
                self.ask_coordinator();
            }
        }
    }

    pub(super) fn refuse_read(&mut self, call: CallId, refused: Refused) {
        self.answer(call, Response::Kv(KvResponse::Read(ReadReply::Refused(refused))));
    }

    fn read_weakly(&mut self, waiting: WaitingRead) {
        match &self.store {
            None => self.refuse_read(waiting.call, Refused::Damaged),
            // After a start the state is that of the last checkpoint, and may be empty.
            Some(_) if self.node.staleness(self.now).is_none() => {
                self.refuse_read(waiting.call, Refused::Behind);
            }
            Some(store) if store.revision() < waiting.read.at_least => {
                // It may wait for long, which only a user may.
                match store.authorize(&waiting.who, Action::Inquire) {
                    Ok(()) => self.reads.weak.push(waiting),
                    Err(denial) => self.refuse_read(waiting.call, denial.into()),
                }
            }
            Some(_) => self.answer_read(&waiting, Agreement::default()),
        }
    }

    /// Answers from our own state, as it is.
    fn answer_read(&mut self, waiting: &WaitingRead, agreement: Agreement) {
        let WaitingRead { call, who, read, .. } = waiting;
        let Some(store) = &self.store else { return self.refuse_read(*call, Refused::Damaged) };
        let reply = match self.reads.shares.read(store, who, &read.txn, self.now) {
            Ok(answer) => {
                let age =
                    if read.level == Level::Weak { self.node.staleness(self.now) } else { None };
                let heard_ms_ago = age.map(|age| age.0);
                let (applied, by) = (store.applied(), self.me());
                ReadReply::Served { answer, applied, by, heard_ms_ago, agreement }
            }
            Err(refused) => ReadReply::Refused(refused),
        };
        self.answer(*call, Response::Kv(KvResponse::Read(reply)));
    }

    /// Asks the coordinator for a confirmation, if reads wait for one and no call is in flight.
    fn ask_coordinator(&mut self) {
        let coordinator = self.node.view().map(|view| view.coordinator);
        // A coordinator that was replaced may hang, and its call would hold up all reads until it times out.
        let superseded = self.reads.asked.take_if(|(asked, _)| Some(*asked) != coordinator);
        self.reads.nearby.extend(superseded.into_iter().flat_map(|(_, waiting)| waiting));
        if self.reads.asked.is_some() || self.reads.nearby.is_empty() {
            return;
        }
        let waiting = mem::take(&mut self.reads.nearby);
        match coordinator {
            Some(coordinator) if coordinator != self.me() => {
                self.reads.asked = Some((coordinator, waiting));
                self.reads.last_ask += 1;
                let then = CallPurpose::Confirmed(self.reads.last_ask);
                let follower = self.node.replica().follows().map(|promise| (self.me(), promise));
                self.call(coordinator, ReplicaRequest::Confirm { follower }, then);
            }
            _ => self.refuse_reads(waiting, &Refused::NotServing),
        }
    }

    fn refuse_reads(&mut self, waiting: Waiting, refused: &Refused) {
        for WaitingRead { call, .. } in waiting {
            self.refuse_read(call, refused.clone());
        }
    }

    /// The coordinator has confirmed reads, or has not.
    pub(super) fn confirmed(&mut self, ask: u64, answer: Option<Response>) {
        let is_current = ask == self.reads.last_ask;
        let Some((_, waiting)) = self.reads.asked.take_if(|_| is_current) else { return };
        match answer {
            Some(Response::Replica(ReplicaResponse::Confirm(Ok(confirmed)))) => {
                // Without a round, no append may have said so yet.
                self.work.push_back(Work::Node(Event::Committed(confirmed.applied)));
                self.reads.confirmed.push((confirmed, waiting));
                self.answer_confirmed();
            }
            Some(Response::Replica(ReplicaResponse::Confirm(Err(refused)))) => {
                self.refuse_reads(waiting, &refused);
            }
            _ => self.refuse_reads(waiting, &Refused::NotServing),
        }
        self.ask_coordinator();
    }

    /// Answers the confirmed reads whose entry our own state has applied.
    fn answer_confirmed(&mut self) {
        for (confirmed, waiting) in mem::take(&mut self.reads.confirmed) {
            let Some(store) = &self.store else {
                self.refuse_reads(waiting, &Refused::Damaged);
                continue;
            };
            if store.applied().index < confirmed.applied.index {
                self.reads.confirmed.push((confirmed, waiting));
                continue;
            }
            match store.fingerprint_at(confirmed.applied.index) {
                // Our state is far ahead, and no longer knows its fingerprint at that entry.
                None => self.reads.nearby.extend(waiting),
                Some(ours) if ours == confirmed.fingerprint => {
                    for read in &waiting {
                        self.answer_read(read, confirmed.agreement.clone());
                    }
                }
                // Our state differs. The next round of the coordinator notices that, and has it replaced.
                Some(_) => self.refuse_reads(waiting, &Refused::Damaged),
            }
        }
    }

    /// Our state has applied more, or was replaced.
    pub(super) fn state_changed(&mut self) {
        let revision = self.store.as_ref().map_or(Revision(u64::MAX), Store::revision);
        let is_due = |waiting: &mut WaitingRead| waiting.read.at_least <= revision;
        for waiting in self.reads.weak.extract_if(.., is_due).collect::<Vec<_>>() {
            self.answer_read(&waiting, Agreement::default());
        }
        self.answer_confirmed();
        self.ask_coordinator();
        self.wake_watchers();
    }

    /// Refuses reads whose deadline has passed.
    pub(super) fn expire_reads(&mut self) {
        let now = self.now;
        let reads = &mut self.reads;
        let mut late = Vec::new();
        let confirmed = reads.confirmed.iter_mut().map(|(_, waiting)| waiting);
        for waiting in confirmed.chain([&mut reads.weak, &mut reads.nearby]) {
            late.extend(waiting.extract_if(.., |it| now >= it.deadline).map(|it| it.call));
        }
        // While our state lags, every confirmation adds an item.
        reads.confirmed.retain(|(_, waiting)| !waiting.is_empty());
        for call in late {
            self.refuse_read(call, Refused::NotServing);
        }
    }
}
