//! The uploader's calls to the node of its machine, and to the cluster.

use std::time::Duration;

use quorate_client::router::{ChangeOptions, ReadOptions, Router};
use quorate_protocol::command::{Command, Get, Operation, Range, Txn};
use quorate_protocol::ids::{ClusterId, NodeId};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::bulk::{
    Applied, BulkRequest, BulkResponse, OpenTransfer, Page, ReadApplied, TransferOpened,
};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment, Timestamp};
use quorate_store::{is_rollback_record, rollback_record};
use quorate_transport::{Link, OwnNode};
use tokio::sync::Notify;

use super::monitor::Monitor;
use crate::core::{Confirmed, Error, Event, Host, Nonce};

const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct OwnMachine<'a> {
    pub(super) cluster: ClusterId,
    pub(super) id: NodeId,
    pub(super) node: &'a OwnNode,
    pub(super) link: Link<BulkRequest, BulkResponse>,
    /// Uses only this cluster, even if it is a shard.
    pub(super) client: Router,
    pub(super) monitor: &'a Monitor,
    /// Asks for a last segment before the machine stops.
    pub(super) flush: &'a Notify,
}

fn failed(why: impl std::fmt::Display) -> Error {
    Error::Node(why.to_string())
}

const MISMATCH: &str = "the response does not match the request";

impl OwnMachine<'_> {
    async fn call(&self, request: BulkRequest) -> Result<BulkResponse, Error> {
        self.link.call(request, TIMEOUT).await.map_err(failed)
    }
}

impl Host for OwnMachine<'_> {
    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn settings(&self) -> Settings {
        self.node.with_standing(|it| it.settings.clone())
    }

    fn machines(&self) -> Vec<String> {
        self.node.with_standing(|it| {
            it.nodes.values().filter(|it| !it.removed).map(|it| it.address.clone()).collect()
        })
    }

    async fn applied(&self, read: ReadApplied) -> Result<Applied, Error> {
        match self.call(BulkRequest::Applied { read }).await? {
            BulkResponse::Applied(applied) => applied.map_err(failed),
            _ => Err(failed(MISMATCH)),
        }
    }

    async fn open(&self) -> Result<TransferOpened, Error> {
        match self.call(BulkRequest::Open { open: OpenTransfer { node: self.id } }).await? {
            BulkResponse::Open(opened) => opened.map_err(failed),
            _ => Err(failed(MISMATCH)),
        }
    }

    async fn page(&self, session: u64, page: u64) -> Result<Page, Error> {
        match self.call(BulkRequest::Page { session, page }).await? {
            BulkResponse::Page(page) => page.map_err(failed),
            _ => Err(failed(MISMATCH)),
        }
    }

    async fn close(&self, session: u64) {
        // If this fails, the node closes the session after its timeout.
        drop(self.call(BulkRequest::Close { session }).await);
    }

    async fn confirm(&self) -> Result<Confirmed, Error> {
        let get = Get::system(Range::Key(rollback_record(self.cluster).0));
        let options = ReadOptions::default().timeout(TIMEOUT);
        let found =
            self.client.query(Txn::of([Operation::Get(get)]), options).await.map_err(failed)?;
        let is_stopped =
            found.result.item().is_some_and(|item| is_rollback_record(item, self.cluster));
        Ok(Confirmed { index: found.applied.index, is_stopped })
    }

    async fn stop(&self) -> Result<(), Error> {
        let (key, value) = rollback_record(self.cluster);
        let command = Command::Layer { txn: Txn::put(key, value), needs_room: false };
        let options = ChangeOptions::default().timeout(TIMEOUT);
        self.client.command(command, options).await.map(drop).map_err(failed)
    }

    async fn sleep(&self, time: Millis) {
        tokio::time::sleep(time.into()).await;
    }

    async fn rest(&self, time: Millis) {
        tokio::select! {
            () = self.sleep(time) => {}
            () = self.flush.notified() => {}
        }
    }

    fn now(&self) -> Moment {
        self.monitor.now()
    }

    fn clock(&self) -> Timestamp {
        Timestamp(now_ms())
    }

    fn nonce(&self) -> Nonce {
        let mut nonce = Nonce::default();
        getrandom::fill(&mut nonce).expect("the system gives out randomness");
        nonce
    }

    fn report(&self, event: Event) {
        self.monitor.report(event);
    }
}
