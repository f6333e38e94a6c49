//! The interface between an uploader and its machine.

use quorate_protocol::ids::{ClusterId, Index};
use quorate_protocol::rpc::bulk::{Applied, Page, ReadApplied, TransferOpened};
use quorate_protocol::settings::Settings;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::error::{Error, Point};
use super::format::Nonce;
use super::name::Name;

/// The result of a majority read.
#[derive(Clone, Copy, Debug)]
pub struct Confirmed {
    /// No node had applied a later entry when the read began.
    pub index: Index,
    /// Whether the store has the record of a rollback.
    pub is_stopped: bool,
}

/// The parts of the uploader's work, which fail independently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    Segments,
    Snapshots,
    /// Looks for the last upload in the listing.
    Listing,
    /// Reads objects back, and deletes old ones.
    Check,
    /// Looks at the folders of other clusters.
    Neighbours,
}

/// What an uploader reports to its host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The archive has everything that the node had applied at this moment.
    Current(Moment),
    /// One attempt of a job has ended.
    Ended(Job, Result<(), Error>),
    /// A snapshot of this length was stored.
    Snapshot(Name, u64),
    /// The states between these points cannot be restored.
    Gap(Point, Point),
}

/// The machine around an uploader. Every call ends within a bounded time.
#[expect(async_fn_in_trait, reason = "the archive runs on one thread")]
pub trait Host {
    fn cluster(&self) -> ClusterId;
    fn settings(&self) -> Settings;
    /// Returns the addresses of the nodes.
    fn machines(&self) -> Vec<String>;

    /// These four are the node's calls of the same names, in [`Bulk`](quorate_protocol::rpc::bulk::Bulk).
    async fn applied(&self, read: ReadApplied) -> Result<Applied, Error>;
    async fn open(&self) -> Result<TransferOpened, Error>;
    async fn page(&self, session: u64, page: u64) -> Result<Page, Error>;
    async fn close(&self, session: u64);

    /// Reads the [record of a rollback](quorate_store::rollback_record) with a majority.
    async fn confirm(&self) -> Result<Confirmed, Error>;
    /// Writes that record.
    async fn stop(&self) -> Result<(), Error>;

    async fn sleep(&self, time: Millis);
    /// Waits between two segments. May return early, for a last segment before the machine stops.
    async fn rest(&self, time: Millis) {
        self.sleep(time).await;
    }
    fn now(&self) -> Moment;
    fn clock(&self) -> Timestamp;
    fn nonce(&self) -> Nonce;
    fn report(&self, event: Event);
}
