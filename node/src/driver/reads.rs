//! Reads that any node answers, and watches.
//!
//! A *weak* read is answered from our own state, as soon as that has applied the revision asked for. A *nearby* read is
//! as strong as one at the coordinator: the coordinator confirms an entry and its fingerprint, and we answer once our
//! own state has applied that entry with the same fingerprint. Reads that arrive meanwhile share the next confirmation.
//!
//! A *watch* waits for changes after a position. It only sees applied entries, and those are committed. If our
//! state is [behind](Driver::is_behind), no watch waits here: the changes may never come.

use std::mem;

use quorate_coordinator::event::Query;
use quorate_protocol::command::Txn;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::rpc::kv::{KvResponse, Level, Read, ReadReply, Refused, Watch, WatchReply};
use quorate_protocol::rpc::replica::{Confirmed, ReplicaRequest, ReplicaResponse};
use quorate_protocol::time::{Millis, Moment};

use super::{CallId, CallPurpose, Driver, Response};

/// How many reads, and how many watches, may wait here. Others are refused with `Busy`.
const WAITING_MAX: usize = 1 << 16;

/// A state is behind if it may be older than this many times `suspect_after`. A normal failover takes less.
const BEHIND_AFTER_SUSPECTS: u64 = 2;

/// Reads that wait together, each with its deadline.
type Waiting = Vec<(CallId, Txn, Moment)>;

/// The reads and watches that wait.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Weak reads, until our own state has the revision.
    weak: Vec<(CallId, Read, Moment)>,
    /// Nearby reads, until the next call to the coordinator.
    nearby: Waiting,
    /// Nearby reads whose call to the coordinator is in flight.
    asked: Option<(NodeId, Waiting)>,
    /// The number of the last call. Answers to earlier ones were confirmed before its reads arrived.
    last_ask: u64,
    /// Nearby reads, until our own state has applied the confirmed entry.
    pub(super) confirmed: Vec<(Confirmed, Waiting)>,
    watches: Vec<(CallId, Watch, Moment)>,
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
    /// How many watches wait for changes.
    #[must_use]
    pub fn watchers(&self) -> usize {
        self.reads.watches.len()
    }

    /// Whether our state may be too old to wait for its next change.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        let age_max = self.node.settings().suspect_after_ms.times(BEHIND_AFTER_SUSPECTS);
        self.node.staleness(self.now).is_none_or(|age| age > age_max)
    }

    pub(super) fn read(&mut self, call: CallId, read: Read, deadline: Moment) {
        if !read.txn.is_read() {
            let why = "a read changes nothing; send it as a change".to_owned();
            return self.refuse_read(call, Refused::Invalid { why });
        }
        // Majority reads wait at the coordinator's core, which has a limit of its own.
        if read.level != Level::Majority && self.reads.waiting() >= WAITING_MAX {
            return self.refuse_read(call, Refused::Busy);
        }
        match read.level {
            Level::Weak => self.read_weakly(call, read, deadline),
            Level::Majority => match self.redirect() {
                Some(refused) => self.refuse_read(call, refused),
                None => self.query(call, Query::Read(read.txn), deadline),
            },
            Level::Nearby if self.redirect().is_none() => {
                self.query(call, Query::Read(read.txn), deadline);
            }
            Level::Nearby => {
                self.reads.nearby.push((call, read.txn, deadline));
                self.ask_coordinator();
            }
        }
    }

    pub(super) fn refuse_read(&mut self, call: CallId, refused: Refused) {
        self.answer(call, Response::Kv(KvResponse::Read(ReadReply::Refused(refused))));
    }

    fn read_weakly(&mut self, call: CallId, read: Read, deadline: Moment) {
        match &self.store {
            None => self.refuse_read(call, Refused::Damaged),
            // After a start the state is that of the last checkpoint, and may be empty.
            Some(_) if self.node.staleness(self.now).is_none() => {
                self.refuse_read(call, Refused::Behind);
            }
            Some(store) if store.revision() < read.at_least => {
                self.reads.weak.push((call, read, deadline));
            }
            Some(_) => self.answer_read(call, &read.txn, true),
        }
    }

    /// Answers from our own state, as it is.
    fn answer_read(&mut self, call: CallId, txn: &Txn, is_weak: bool) {
        let Some(store) = &self.store else { return self.refuse_read(call, Refused::Damaged) };
        if store.is_busy() {
            return self.refuse_read(call, Refused::Busy);
        }
        let answer = store.read(txn);
        if store.is_damaged() {
            return self.refuse_read(call, Refused::Damaged);
        }
        let (applied, by) = (store.applied(), self.me());
        let heard_ms_ago =
            if is_weak { self.node.staleness(self.now).map(|ago| ago.0) } else { None };
        let found = ReadReply::Served { answer, applied, by, heard_ms_ago };
        self.answer(call, Response::Kv(KvResponse::Read(found)));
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
                self.call(coordinator, ReplicaRequest::Confirm {}, then);
            }
            _ => self.refuse_reads(waiting, &Refused::NotServing),
        }
    }

    fn refuse_reads(&mut self, waiting: Waiting, refused: &Refused) {
        for (call, _, _) in waiting {
            self.refuse_read(call, refused.clone());
        }
    }

    /// The coordinator has confirmed reads, or has not.
    pub(super) fn confirmed(&mut self, ask: u64, answer: Option<Response>) {
        let is_current = ask == self.reads.last_ask;
        let Some((_, waiting)) = self.reads.asked.take_if(|_| is_current) else { return };
        match answer {
            Some(Response::Replica(ReplicaResponse::Confirm(Ok(confirmed)))) => {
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
                    for (call, txn, _) in waiting {
                        self.answer_read(call, &txn, false);
                    }
                }
                // Our state differs. The next round of the coordinator notices that, and has it replaced.
                Some(_) => self.refuse_reads(waiting, &Refused::Damaged),
            }
        }
    }

    pub(super) fn watch(&mut self, call: CallId, watch: Watch, deadline: Moment) {
        if self.reads.watches.len() >= WAITING_MAX {
            return self.answer_watch(call, WatchReply::Refused(Refused::Busy));
        }
        // An empty answer must arrive before the caller's timeout.
        let patience = Millis(deadline.since(self.now).0 * 4 / 5);
        self.reads.watches.push((call, watch, self.now + patience));
        self.answer_watches(self.reads.watches.len() - 1);
    }

    fn answer_watch(&mut self, call: CallId, reply: WatchReply) {
        self.answer(call, Response::Kv(KvResponse::Watch(reply)));
    }

    /// Answers the watches from this position on, if there is anything new for them.
    fn answer_watches(&mut self, from: usize) {
        for (call, mut watch, deadline) in self.reads.watches.split_off(from) {
            match self.changes(&mut watch) {
                Some(reply) => self.answer_watch(call, reply),
                None => self.reads.watches.push((call, watch, deadline)),
            }
        }
    }

    /// The reply to a watch, if there is anything new for it. Advances its position.
    fn changes(&self, watch: &mut Watch) -> Option<WatchReply> {
        let Some(store) = &self.store else { return Some(WatchReply::Refused(Refused::Damaged)) };
        // Otherwise wait: nothing is new, or the client has seen a newer revision on another node.
        if store.revision() > watch.after.revision {
            if store.is_busy() {
                return Some(WatchReply::Refused(Refused::Busy));
            }
            // A watcher that has part of a revision may wait for the rest. Answer it even if no change follows.
            let has_part = watch.after.changes > 0;
            let changes = store.changes_after(watch.after, &watch.range, self.part_bytes);
            if store.is_damaged() {
                return Some(WatchReply::Refused(Refused::Damaged));
            }
            match changes {
                Ok((mut changes, up_to)) => {
                    watch.after = up_to;
                    // A long search ends early. Then the watcher continues from there.
                    if !changes.is_empty() || has_part || store.revision() > up_to.revision {
                        if !watch.previous {
                            changes.iter_mut().for_each(|change| change.previous = None);
                        }
                        return Some(WatchReply::Changes { changes, up_to });
                    }
                }
                Err(oldest) => return Some(WatchReply::Compacted { oldest }),
            }
        }
        None
    }

    /// Our state has applied more, or was replaced.
    pub(super) fn state_changed(&mut self) {
        let revision =
            self.store.as_ref().map_or(Revision(u64::MAX), quorate_store::Store::revision);
        let is_due = |(_, read, _): &mut (CallId, Read, Moment)| read.at_least <= revision;
        for (call, read, _) in self.reads.weak.extract_if(.., is_due).collect::<Vec<_>>() {
            self.answer_read(call, &read.txn, true);
        }
        self.answer_confirmed();
        self.ask_coordinator();
        self.answer_watches(0);
    }

    /// Refuses reads whose deadline has passed, and answers idle watches with their position.
    pub(super) fn expire_reads(&mut self) {
        let now = self.now;
        let reads = &mut self.reads;
        let mut late = Vec::new();
        late.extend(reads.weak.extract_if(.., |(_, _, deadline)| now >= *deadline).map(|it| it.0));
        let confirmed = reads.confirmed.iter_mut().map(|(_, waiting)| waiting);
        for waiting in confirmed.chain([&mut reads.nearby]) {
            late.extend(waiting.extract_if(.., |(_, _, end)| now >= *end).map(|it| it.0));
        }
        // While our state lags, every confirmation adds an item.
        reads.confirmed.retain(|(_, waiting)| !waiting.is_empty());
        for call in late {
            self.refuse_read(call, Refused::NotServing);
        }
        if !self.reads.watches.is_empty() && self.is_behind() {
            for (call, ..) in mem::take(&mut self.reads.watches) {
                self.answer_watch(call, WatchReply::Refused(Refused::Behind));
            }
        }
        let is_late = |(_, _, deadline): &mut (CallId, Watch, Moment)| now >= *deadline;
        for (call, watch, _) in self.reads.watches.extract_if(.., is_late).collect::<Vec<_>>() {
            let (changes, up_to) = (Vec::new(), watch.after);
            self.answer_watch(call, WatchReply::Changes { changes, up_to });
        }
    }
}
