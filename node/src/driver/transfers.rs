//! Both ends of a snapshot transfer. The receiver drives the transfer: it requests the next page once it
//! has written the previous one. The snapshot is written to disk and loaded as it arrives, and then becomes the
//! receiver's checkpoint and state.

use std::collections::BTreeMap;

use quorate_protocol::entry_id::EntryId;
use quorate_protocol::ids::{DiskId, NodeId};
use quorate_protocol::rpc::ReplicaRefused;
use quorate_protocol::rpc::bulk::{
    BulkRequest, BulkResponse, OpenTransfer, Page, TransferError, TransferOpened,
};
use quorate_protocol::rpc::replica::{ReplicaRequest, TransferOrder};
use quorate_protocol::rpc::source::Position;
use quorate_protocol::time::{Millis, Moment};
use quorate_store::{Part, SnapshotId, Store};

use super::message::CoordinatorEvent;
use super::{CallId, CallPurpose, CheckpointStep, Driver, Output, QueuedEvent, Response};
use crate::core::event::Event;

/// The maximum number of concurrent outgoing snapshot transfers.
const OUTGOING_MAX: usize = 4;
/// The maximum number of concurrent transfers to observers. The remaining slots are reserved for members.
const OBSERVERS_COPYING_MAX: usize = 2;
/// The maximum number of finished transfers for which the log is retained. Transfers to observers are dropped first.
const ENDED_MAX: usize = 64;
/// A transfer is closed if its receiver requests nothing for this long.
const OUTGOING_IDLE_MAX: Millis = Millis(30_000);

/// The transport gives up on a slower link.
const LINK_BYTES_PER_MS_MIN: u64 = 2;

/// A snapshot transfer from this node to another.
#[derive(Debug)]
struct OutgoingTransfer {
    node: NodeId,
    snapshot: SnapshotId,
    applied: EntryId,
    /// The size of the store when the transfer began.
    store_bytes: u64,
    used_at: Moment,
    /// When the last page has crossed even the slowest link.
    arrives_by: Moment,
    /// The page that was sent last, with its number.
    last: Option<(u64, Page)>,
}

/// A snapshot transfer to this node.
#[derive(Debug, Default)]
struct IncomingTransfer {
    /// Incremented with each transfer. Replies for older numbers are ignored.
    number: u64,
    source: NodeId,
    address: String,
    disk_id: DiskId,
    /// Zero until the source has opened the transfer.
    session: u64,
    snapshot: EntryId,
    /// The number of the next page.
    page: u64,
    /// The last page has arrived.
    is_complete: bool,
}

/// All incoming and outgoing snapshot transfers.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    sessions: BTreeMap<u64, OutgoingTransfer>,
    next_session: u64,
    /// The last entry and the end time of each recently finished transfer. The receivers need the log from that entry
    /// on.
    ended: BTreeMap<NodeId, (EntryId, Moment)>,
    /// The entry after which the archive needs the log, and when it said so.
    pub(super) archived: Option<(EntryId, Moment)>,
    copying: Option<IncomingTransfer>,
    count: u64,
}

impl Transfers {
    pub(super) fn numbered_from(next_session: u64) -> Self {
        Self { next_session, ..Self::default() }
    }

    /// Returns the entry after which the log must be retained for the receivers of snapshots, and for the archive.
    pub(super) fn pinned(&self) -> Option<EntryId> {
        let open = self.sessions.values().map(|session| session.applied);
        open.chain(self.ended.values().chain(&self.archived).map(|(applied, _)| *applied)).min()
    }

    pub(super) fn is_copying(&self) -> bool {
        self.copying.is_some()
    }
}

// The sending side.
impl Driver {
    pub(super) fn take_bulk(&mut self, call: CallId, request: &BulkRequest) {
        let response = match *request {
            BulkRequest::Open { open } => BulkResponse::Open(self.open_transfer(open)),
            BulkRequest::Page { session, page } => BulkResponse::Page(self.page(session, page)),
            BulkRequest::Close { session } => {
                self.end_session(session);
                BulkResponse::Close(())
            }
            BulkRequest::Applied { read } => return self.read_applied(call, read),
        };
        self.answer(call, Response::Bulk(response));
    }

    fn end_session(&mut self, session: u64) {
        if let Some(OutgoingTransfer { node, applied, snapshot, .. }) =
            self.transfers.sessions.remove(&session)
        {
            // Keep one record per node, however many transfers it requests. The archive says itself what it needs.
            if Some(node) != self.node.node() {
                self.transfers.ended.insert(node, (applied, self.now));
            }
            self.close(snapshot);
        }
        while self.transfers.ended.len() > ENDED_MAX {
            self.transfers.ended.pop_last();
        }
    }

    fn session_of(&self, observer: NodeId) -> Option<u64> {
        let mut sessions = self.transfers.sessions.iter().filter(|(_, it)| it.node.is_observer());
        sessions.find(|(_, it)| it.node == observer).map(|(session, _)| *session)
    }

    pub(super) fn open_for(&mut self, observer: NodeId) -> Result<(u64, Position), TransferError> {
        self.close_for(observer);
        let copying = self.transfers.sessions.values().filter(|it| it.node.is_observer()).count();
        if copying >= OBSERVERS_COPYING_MAX || !observer.is_observer() {
            return Err(TransferError::Busy);
        }
        let opened = self.open_transfer(OpenTransfer { node: observer })?;
        Ok((opened.session, opened.snapshot))
    }

    pub(super) fn page_for(
        &mut self,
        observer: NodeId,
        session: u64,
        page: u64,
    ) -> Result<Page, TransferError> {
        self.session_of(observer).filter(|own| *own == session).ok_or(TransferError::NoSession)?;
        self.page(session, page)
    }

    /// Keeps the transfer of an observer that has checked in, for as long as its last page may still be on its way.
    pub(super) fn keep_for(&mut self, observer: NodeId) {
        let session = self.transfers.sessions.values_mut().find(|it| it.node == observer);
        if let Some(session) = session.filter(|it| self.now < it.arrives_by) {
            session.used_at = self.now;
        }
    }

    pub(super) fn close_for(&mut self, observer: NodeId) {
        if let Some(session) = self.session_of(observer) {
            self.end_session(session);
        }
    }

    /// Drops the local state, and all outgoing transfers of it.
    pub(super) fn drop_store(&mut self) {
        self.store = None;
        self.transfers.sessions.clear();
    }

    pub(super) fn close(&mut self, snapshot: SnapshotId) {
        if let Some(store) = &mut self.store {
            store.close_snapshot(snapshot);
        }
    }

    fn open_transfer(&mut self, open: OpenTransfer) -> Result<TransferOpened, TransferError> {
        if !self.node.is_registered() {
            return Err(TransferError::Refused(ReplicaRefused::NotReady));
        }
        if self.transfers.sessions.len() >= OUTGOING_MAX {
            return Err(TransferError::Busy);
        }
        let store = self.store.as_mut().ok_or(TransferError::Damaged)?;
        let position = store.position();
        let snapshot = store.snapshot().ok_or(TransferError::Busy)?;
        self.transfers.next_session += 1;
        let session = self.transfers.next_session;
        self.transfers.sessions.insert(
            session,
            OutgoingTransfer {
                node: open.node,
                snapshot,
                applied: position.applied,
                store_bytes: self.store.as_ref().map_or(0, Store::bytes) as u64,
                used_at: self.now,
                arrives_by: self.now,
                last: None,
            },
        );
        Ok(TransferOpened { session, snapshot: position })
    }

    /// Returns the next page of a snapshot. The previous page may be requested again.
    fn page(&mut self, session: u64, page: u64) -> Result<Page, TransferError> {
        let session = self.transfers.sessions.get_mut(&session).ok_or(TransferError::NoSession)?;
        session.used_at = self.now;
        match &session.last {
            Some((last, sent)) if *last == page => return Ok(sent.clone()),
            last if page != last.as_ref().map_or(0, |(last, _)| last + 1) => {
                return Err(TransferError::NoSession);
            }
            _ => {}
        }
        let store = self.store.as_mut().ok_or(TransferError::Damaged)?;
        let mut parts = Vec::new();
        let mut is_last = false;
        while parts.len() < self.part_bytes && !is_last {
            let part =
                store.part(session.snapshot, self.part_bytes).ok_or(TransferError::NoSession)?;
            part.encode(&mut parts);
            is_last = part == Part::End;
        }
        if store.is_damaged() {
            return Err(TransferError::Damaged);
        }
        let made = Page { parts: parts.into(), is_last };
        session.arrives_by = self.now + Millis(made.parts.len() as u64 / LINK_BYTES_PER_MS_MIN);
        session.last = Some((page, made.clone()));
        // A page for the archive of this machine shows no progress of a member.
        if !session.node.is_observer() && Some(session.node) != self.node.node() {
            let node = session.node;
            self.transferring(node);
        }
        Ok(made)
    }

    pub(super) fn transferring(&mut self, node: NodeId) {
        self.work.push_back(QueuedEvent::Coordinator(CoordinatorEvent::Transferring { node }));
    }

    /// Handles a receiver's word that a slow page is still arriving.
    pub(super) fn is_receiving(&mut self, node: NodeId) {
        for session in self.transfers.sessions.values_mut().filter(|it| it.node == node) {
            session.used_at = self.now;
        }
        self.transferring(node);
    }

    /// Closes transfers whose receiver is gone, and forgets those that ended long ago.
    pub(super) fn expire_copies(&mut self) {
        let now = self.now;
        // An open snapshot keeps history from being freed. A slow receiver must not exhaust the memory that way. A store
        // that was too large already must still be copied.
        let room = self.state_room();
        let full = self.store.as_ref().filter(|it| it.bytes() as u64 / 5 > room / 4);
        let archive = self.node.node();
        let is_idle = |_: &u64, copy: &mut OutgoingTransfer| {
            let holds_memory = |store: &Store| {
                let has_grown = store.bytes() as u64 > copy.store_bytes.saturating_add(room / 4);
                Some(copy.node) == archive || (has_grown && store.needs_history(copy.snapshot))
            };
            now >= copy.used_at + OUTGOING_IDLE_MAX || full.is_some_and(holds_memory)
        };
        let idle: Vec<_> = self.transfers.sessions.extract_if(.., is_idle).collect();
        for (_, copy) in idle {
            self.close(copy.snapshot);
        }
        self.transfers.ended.retain(|_, (_, at)| now < *at + OUTGOING_IDLE_MAX);
        self.transfers.archived.take_if(|(_, at)| now >= *at + OUTGOING_IDLE_MAX);
    }
}

// The receiving side.
impl Driver {
    pub(super) fn transfer_from(&mut self, order: TransferOrder) {
        // Drop the old state first, because it may not fit into memory together with the new state.
        self.drop_store();
        self.give_up_checkpoint();
        self.state_changed();
        self.transfers.count += 1;
        let number = self.transfers.count;
        let Some(known) = self.node.nodes().get(&order.source) else {
            // The source's disk id is not known yet. The coordinator will order the transfer again.
            return self.copy_ended(None);
        };
        // Prefer the source's address from the order, which is more recent than the directory's. The disk id comes from
        // the directory.
        let is_named = !order.address.is_empty();
        let address = if is_named { order.address } else { known.address.clone() };
        let disk_id = known.disk_id;
        let copying = IncomingTransfer {
            number,
            source: order.source,
            address,
            disk_id,
            ..IncomingTransfer::default()
        };
        self.transfers.copying = Some(copying);
        let open = OpenTransfer { node: self.me() };
        self.ask_source(BulkRequest::Open { open }, CallPurpose::Copy(number));
    }

    fn ask_source(&mut self, request: BulkRequest, then: CallPurpose) {
        if let Some(IncomingTransfer { address, disk_id, .. }) = &self.transfers.copying {
            let address = address.clone();
            let disk_id = *disk_id;
            self.out.push(Output::CallBulk { address, disk_id, request, then });
        }
    }

    pub(super) fn page_arriving(&mut self) {
        if let Some(source) = self.transfers.copying.as_ref().map(|it| it.source) {
            self.call(source, ReplicaRequest::Receiving { node: self.me() }, CallPurpose::Nothing);
        }
    }

    /// Handles the source's response, or its absence.
    pub(super) fn copy_answered(&mut self, number: u64, answer: Option<Response>) {
        let copying = self.transfers.copying.as_mut().filter(|copying| copying.number == number);
        let Some(copying) = copying else { return };
        let Some(Response::Bulk(answer)) = answer else {
            return self.abort_transfer("the source node is not responding");
        };
        match answer {
            BulkResponse::Open(Ok(opened)) if copying.session == 0 => {
                copying.session = opened.session;
                copying.snapshot = opened.snapshot.applied;
                self.save(CheckpointStep::Begin);
            }
            BulkResponse::Page(Ok(Page { parts, is_last })) if copying.session != 0 => {
                copying.is_complete = is_last;
                copying.page += 1;
                self.save(CheckpointStep::Copied(parts));
            }
            BulkResponse::Open(Err(error)) | BulkResponse::Page(Err(error)) => {
                self.abort_transfer(&error.to_string());
            }
            _ => self.abort_transfer("the source node sent an invalid response"),
        }
    }

    /// Requests the next page or completes the transfer, once all parts so far are written.
    pub(super) fn continue_copy(&mut self) {
        let Some(copying) = &self.transfers.copying else { return };
        let session = copying.session;
        let then = CallPurpose::Copy(copying.number);
        if copying.is_complete {
            let end = CheckpointStep::End(copying.snapshot);
            self.save(end);
            self.ask_source(BulkRequest::Close { session }, CallPurpose::Nothing);
        } else {
            let page = copying.page;
            self.ask_source(BulkRequest::Page { session, page }, then);
        }
    }

    /// Aborts the incoming transfer, unless all of its data has arrived.
    pub(super) fn abort_transfer(&mut self, why: &str) {
        if let Some(copying) =
            self.transfers.copying.as_ref().filter(|copying| !copying.is_complete)
        {
            tracing::warn!(
                why,
                "aborted the snapshot transfer; the coordinator will order another"
            );
            let session = copying.session;
            self.ask_source(BulkRequest::Close { session }, CallPurpose::Nothing);
            self.transfers.copying = None;
            self.save(CheckpointStep::GiveUp);
            self.copy_ended(None);
        }
    }

    /// Handles the end of an incoming transfer. The snapshot is on disk and loaded, or `made` is `None` after a
    /// failure.
    pub(super) fn copy_saved(&mut self, made: Option<(EntryId, Store)>) {
        if self.transfers.copying.take().is_none() {
            return;
        }
        let outcome = made.map(|(snapshot, mut store)| {
            store.set_time(self.now);
            self.store = Some(store);
            self.applying = super::apply::Applying::default();
            snapshot
        });
        self.copy_ended(outcome);
    }

    fn copy_ended(&mut self, outcome: Option<EntryId>) {
        let done = outcome.is_some();
        self.work.push_back(QueuedEvent::Node(Event::Copied(outcome)));
        self.work.push_back(QueuedEvent::Coordinator(CoordinatorEvent::Copied { done }));
        self.state_changed();
    }
}
