//! Reads that any node or observer answers.
//!
//! A *stale* read is answered from the local state, as soon as that state has applied the requested revision. A *nearby*
//! read is linearizable, like a read at the coordinator: the coordinator confirms an entry and its fingerprint, and the
//! read is answered once the local state has applied that entry with the same fingerprint. Reads that arrive in the
//! meantime share the next confirmation.
//!
//! Permissions are checked against the state that answers the read, so no user sees data that was written after their
//! permission was revoked.

use std::mem;

use quorate_protocol::access::Principal;
use quorate_protocol::ids::{NodeId, Revision};
use quorate_protocol::rpc::kv::{Agreement, KvResponse, Level, Read, ReadReply, Refused};
use quorate_protocol::rpc::replica::Confirmed;
use quorate_protocol::time::Moment;
use quorate_store::{Action, Store};

use super::{Reader, other_shard};
use crate::core::event::CallId;

/// The maximum number of waiting reads. Further reads are refused with `Busy`.
const WAITING_MAX: usize = 1 << 16;

/// A read that is waiting for the local state or for a confirmation.
#[derive(Debug)]
pub(crate) struct WaitingRead {
    pub(crate) call: CallId,
    pub(crate) who: Principal,
    pub(crate) read: Read,
    pub(crate) deadline: Moment,
}

/// Reads that wait together.
type Group = Vec<WaitingRead>;

/// All waiting reads, grouped by what they wait for.
#[derive(Debug, Default)]
pub(crate) struct Reads {
    /// Stale reads that wait for the local state to reach their revision.
    stale: Group,
    /// Nearby reads that wait for the next call to the coordinator.
    nearby: Group,
    /// Nearby reads whose call to the coordinator is in flight.
    asked: Option<(NodeId, Group)>,
    /// The number of the latest call to the coordinator. Responses to earlier calls are ignored, because their
    /// confirmations may predate the reads that are now waiting.
    last_ask: u64,
    /// Nearby reads that wait for the local state to apply the confirmed entry.
    pub(crate) confirmed: Vec<(Confirmed, Group)>,
}

impl Reads {
    /// Returns the number of waiting reads.
    fn waiting(&self) -> usize {
        let asked = self.asked.as_ref().map_or(0, |(_, waiting)| waiting.len());
        let confirmed: usize = self.confirmed.iter().map(|(_, waiting)| waiting.len()).sum();
        self.stale.len() + self.nearby.len() + asked + confirmed
    }
}

impl Reader<'_> {
    /// Handles a stale read or a nearby read. After a nearby read, the caller must call [`ask`](Self::ask) to request
    /// the coordinator's confirmation.
    pub(crate) fn read(&mut self, call: CallId, who: Principal, read: Read, deadline: Moment) {
        let waiting = WaitingRead { call, who, read, deadline };
        if let Some(refused) = waiting.read.validation_error() {
            self.refuse_read(call, refused);
        } else if self.waiting.reads.waiting() >= WAITING_MAX {
            self.refuse_read(call, Refused::Busy);
        } else if waiting.read.level == Level::Stale {
            self.read_stale(waiting);
        } else {
            self.waiting.reads.nearby.push(waiting);
        }
    }

    pub(crate) fn refuse_read(&mut self, call: CallId, refused: Refused) {
        self.out.answer(call, KvResponse::Read(ReadReply::Refused(refused)));
    }

    fn read_stale(&mut self, waiting: WaitingRead) {
        match self.store {
            None => self.refuse_read(waiting.call, Refused::Damaged),
            // After startup, the state comes from the last checkpoint, and may be empty.
            Some(_) if self.age.is_none() => {
                self.refuse_read(waiting.call, Refused::Behind);
            }
            // Wait for the revision only if this shard owns the keys. Otherwise the requested revision may be from
            // another shard.
            Some(store)
                if store.revision() < waiting.read.at_least
                    && store.admits_stale(&waiting.read.txn).is_ok() =>
            {
                // Only authenticated users are allowed to queue a read, because it can wait for a long time.
                match store.authorize(&waiting.who, Action::Inquire) {
                    Ok(()) => self.waiting.reads.stale.push(waiting),
                    Err(denial) => self.refuse_read(waiting.call, denial.into()),
                }
            }
            Some(_) => self.answer_read(&waiting, Agreement::default()),
        }
    }

    /// Answers a read from the current local state.
    fn answer_read(&mut self, waiting: &WaitingRead, agreement: Agreement) {
        let WaitingRead { call, who, read, .. } = waiting;
        let Some(store) = self.store else { return self.refuse_read(*call, Refused::Damaged) };
        if let Some(refused) = other_shard(Some(store), read.shard) {
            return self.refuse_read(*call, refused);
        }
        let reply = match self.waiting.shares.read(store, who, (&read.txn, read.level), self.now) {
            Ok(answer) => {
                let age = if read.level == Level::Stale { self.age } else { None };
                let prepared = &self.waiting.prepared;
                let heard_ms_ago =
                    age.map(|age| age.max(prepared.staleness(self.now, store, &read.txn)).0);
                let applied = store.applied();
                let by = self.me;
                ReadReply::Served { answer, applied, by, heard_ms_ago, agreement }
            }
            Err(refused) => ReadReply::Refused(refused),
        };
        self.out.answer(*call, KvResponse::Read(reply));
    }

    /// Decides whether to ask the coordinator for a confirmation now. If reads are waiting and no call is in flight,
    /// returns the coordinator's id and the number of the new call.
    #[must_use]
    pub(crate) fn ask(&mut self, coordinator: Option<NodeId>) -> Option<(NodeId, u64)> {
        // If the coordinator has changed, requeue the reads. The old coordinator may never respond, which would block
        // all reads until the call times out.
        let superseded = self.waiting.reads.asked.take_if(|(asked, _)| Some(*asked) != coordinator);
        self.waiting.reads.nearby.extend(superseded.into_iter().flat_map(|(_, waiting)| waiting));
        if self.waiting.reads.asked.is_some() || self.waiting.reads.nearby.is_empty() {
            return None;
        }
        let waiting = mem::take(&mut self.waiting.reads.nearby);
        let Some(coordinator) = coordinator.filter(|it| *it != self.me) else {
            self.refuse_reads(waiting, &Refused::NotServing);
            return None;
        };
        let reads = &mut self.waiting.reads;
        reads.asked = Some((coordinator, waiting));
        reads.last_ask += 1;
        Some((coordinator, reads.last_ask))
    }

    fn refuse_reads(&mut self, waiting: Group, refused: &Refused) {
        for WaitingRead { call, .. } in waiting {
            self.refuse_read(call, refused.clone());
        }
    }

    /// Handles the coordinator's confirmation of reads, or its refusal.
    pub(crate) fn confirmed(&mut self, ask: u64, answer: Result<Confirmed, Refused>) {
        let reads = &mut self.waiting.reads;
        let is_current = ask == reads.last_ask;
        let Some((_, waiting)) = reads.asked.take_if(|_| is_current) else { return };
        match answer {
            Ok(confirmed) => {
                reads.confirmed.push((confirmed, waiting));
                self.answer_confirmed();
            }
            Err(refused) => self.refuse_reads(waiting, &refused),
        }
    }

    /// Answers the confirmed reads whose entry the local state has applied.
    fn answer_confirmed(&mut self) {
        for (confirmed, waiting) in mem::take(&mut self.waiting.reads.confirmed) {
            let Some(store) = self.store else {
                self.refuse_reads(waiting, &Refused::Damaged);
                continue;
            };
            if store.applied() < confirmed.applied {
                self.waiting.reads.confirmed.push((confirmed, waiting));
                continue;
            }
            match store.fingerprint_at(confirmed.applied.index) {
                // The local state is far ahead, and no longer knows its fingerprint at that entry.
                None => self.waiting.reads.nearby.extend(waiting),
                Some(ours) if ours == confirmed.fingerprint => {
                    for read in &waiting {
                        self.answer_read(read, confirmed.agreement.clone());
                    }
                }
                // The local state differs. The coordinator's next round detects that, and has the state replaced.
                Some(_) => self.refuse_reads(waiting, &Refused::Damaged),
            }
        }
    }

    /// Answers the reads that have waited for the state.
    pub(super) fn wake_reads(&mut self) {
        let revision = self.store.map_or(Revision(u64::MAX), Store::revision);
        let is_due = |waiting: &mut WaitingRead| waiting.read.at_least <= revision;
        for waiting in self.waiting.reads.stale.extract_if(.., is_due).collect::<Vec<_>>() {
            self.answer_read(&waiting, Agreement::default());
        }
        self.answer_confirmed();
    }

    /// Refuses reads whose deadline has passed.
    pub(super) fn expire_reads(&mut self) {
        let now = self.now;
        let reads = &mut self.waiting.reads;
        let mut late = Vec::new();
        let confirmed = reads.confirmed.iter_mut().map(|(_, waiting)| waiting);
        for waiting in confirmed.chain([&mut reads.stale, &mut reads.nearby]) {
            late.extend(waiting.extract_if(.., |it| now >= it.deadline).map(|it| it.call));
        }
        // Drop empty groups, because every confirmation adds a group while the local state lags.
        reads.confirmed.retain(|(_, waiting)| !waiting.is_empty());
        for call in late {
            self.refuse_read(call, Refused::NotServing);
        }
    }
}
