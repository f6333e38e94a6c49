//! Runs the uploader in a machine.
//!
//! Every machine tests its key and its permissions when it starts, because it may become the coordinator. No error of
//! the archive stops a machine: it becomes a finding, and the machine tries again.
//!
//! * `address`, `args`: the options.
//! * `storage`: the real buckets.
//! * `findings`, `monitor`: the archive's part of the node's status.
//! * `host`: the uploader's calls to its node.

mod address;
mod args;
mod storage;
pub mod findings;
mod monitor;
mod host;

use std::sync::Arc;
use std::time::Duration;

use quorate_client::ConnectError;
use quorate_client::router::Router;
use quorate_machine::{ArchiveState, Assembly, Layer};
use quorate_protocol::rpc::recovery::ArchiveContents;
use quorate_protocol::time::Millis;
use quorate_transport::listen::own_node::Standing;
use quorate_transport::{KnownCluster, Link, OwnNode, Service};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

pub use self::address::Address;
use self::address::Scheme;
pub use self::args::{ArchiveArgs, KeyArgs};
use self::host::OwnMachine;
use self::monitor::Monitor;
use self::storage::LISTED_MAX;
pub use self::storage::Storage;
use crate::core::{Archive, ArchiveKey, Error, Job, Schedule, Uploader};

/// The pause after a failed check doubles between these bounds.
const RETRY_MIN: Duration = Duration::from_millis(500);
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The time between two listings of the archive, while the node has no cluster.
const LIST_INTERVAL: Duration = Duration::from_secs(5);

/// The pause before the key file is read again.
const REOPEN_INTERVAL: Duration = Duration::from_secs(10);

/// The time for which a planned stop waits for a last segment.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

const KEEP_MIN: Millis = Millis(3_600_000);

/// The layer that keeps an archive up to date.
#[derive(Debug)]
pub struct Archiver {
    address: Address,
    key: KeyArgs,
    schedule: Schedule,
    contents: watch::Sender<ArchiveContents>,
}

impl Archiver {
    /// Returns `None` if the options name no archive.
    pub fn of(args: &ArchiveArgs) -> Result<Option<Self>, &'static str> {
        let Some(address) = args.archive.as_deref().filter(|it| !it.is_empty()) else {
            return Ok(None);
        };
        let address: Address = address.parse()?;
        if address.cluster.is_some() {
            return Err("--archive ends with the folder of one cluster; leave out that last part");
        }
        let [interval, keep] =
            [args.archive_interval, args.archive_keep].map(|it| Millis(it.as_millis() as u64));
        if keep.0 / interval.0 > LISTED_MAX / 2 {
            return Err(
                "the archive would have over eight million objects; raise --archive-interval, or lower --archive-keep",
            );
        }
        // Only a test uploads more than once a second.
        if keep < KEEP_MIN && interval >= Millis(1_000) {
            return Err(
                "--archive-keep must be at least 1h; `m` means minutes, so give months in days, as in 180d",
            );
        }
        let contents =
            watch::Sender::new(ArchiveContents::Unknown("it has not answered yet".to_owned()));
        Ok(Some(Self {
            address,
            key: args.key.clone(),
            schedule: Schedule::new(interval, keep),
            contents,
        }))
    }
}

impl Layer for Archiver {
    fn archive(&self) -> Option<ArchiveState> {
        Some(ArchiveState {
            address: self.address.to_string(),
            contents: self.contents.subscribe(),
        })
    }

    fn start(self: Box<Self>, assembly: &mut Assembly<'_>) -> Result<(), quorate_machine::Error> {
        let monitor = Arc::new(Monitor::new(self.address.to_string(), self.schedule.interval));
        let flush = Arc::new(Notify::new());
        let for_status = Arc::clone(&monitor);
        assembly.node.add_status_hook(move |status| for_status.fill(status));
        let task = Task {
            options: *self,
            node: assembly.node.clone(),
            cluster: assembly.cluster.clone(),
            monitor: Arc::clone(&monitor),
            flush: Arc::clone(&flush),
        };
        assembly.before_stop(async move {
            let now = monitor.now();
            flush.notify_one();
            let _ = timeout(FLUSH_TIMEOUT, monitor.wait_until_current(now)).await;
        });
        let connect = assembly.connector();
        assembly.process.spawn("archive", move || async move {
            let ((), uploading) =
                tokio::join!(task.check_until_usable(), task.upload_as_coordinator(connect));
            match uploading? {}
        })
    }
}

struct Task {
    options: Archiver,
    node: OwnNode,
    cluster: KnownCluster,
    monitor: Arc<Monitor>,
    flush: Arc<Notify>,
}

impl Task {
    async fn check_until_usable(&self) {
        let mut pause = RETRY_MIN;
        while let Err(error) = self.check().await {
            self.monitor.note(None, Err(error));
            sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
        self.monitor.note(None, Ok(()));
        if self.options.address.scheme != Scheme::File {
            return;
        }
        // The same path may be another directory on each machine.
        loop {
            let id = async { Storage::open(&self.options.address).await?.id().await };
            self.monitor.set_directory(id.await.ok().flatten());
            sleep(self.options.schedule.check_interval.into()).await;
        }
    }

    async fn check(&self) -> Result<(), Error> {
        let archive = Archive::new(self.list().await?, self.key()?);
        archive.bucket.probe().await?;
        let mut standing = self.node.standing();
        // `quorate init` may come much later, and must not rely on an old listing.
        while timeout(LIST_INTERVAL, standing.wait_for(|it| it.node.is_some())).await.is_err() {
            self.list().await?;
        }
        archive.check_key(self.cluster.id()).await
    }

    /// Opens the archive, and publishes whether it has data.
    async fn list(&self) -> Result<Storage, Error> {
        let Archiver { address, contents, .. } = &self.options;
        let listed = async {
            let archive = Archive::new(Storage::open(address).await?, ArchiveKey::NONE);
            Ok::<_, Error>((archive.clusters().await?, archive.bucket))
        }
        .await;
        let found = match &listed {
            Ok((clusters, _)) if clusters.is_empty() => ArchiveContents::Empty,
            Ok(_) => ArchiveContents::Data,
            Err(error) => ArchiveContents::Unknown(error.to_string()),
        };
        contents.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
        Ok(listed?.1)
    }

    fn key(&self) -> Result<ArchiveKey, Error> {
        self.options.key.read().inspect(|key| self.monitor.set_key(key.id()))
    }

    async fn upload_as_coordinator(
        &self,
        connect: impl Fn() -> Result<Router, ConnectError>,
    ) -> Result<!, ConnectError> {
        let coordinates = |it: &Standing| {
            it.has_caught_up
                && it.view.as_ref().is_some_and(|view| Some(view.coordinator) == it.node)
        };
        let own_disk = |it: &Standing| Some((it.node?, it.nodes.get(&it.node?)?.disk_id));
        let mut standing = self.node.standing();
        loop {
            let found = standing.wait_for(|it| coordinates(it) && own_disk(it).is_some()).await;
            let (id, disk_id) =
                found.ok().and_then(|it| own_disk(&it)).expect("the sender lives, and has a node");
            let host = OwnMachine {
                cluster: self.cluster.id(),
                id,
                node: &self.node,
                link: Link::to_disk(
                    disk_id,
                    self.node.address(),
                    Service::Bulk,
                    self.cluster.clone(),
                ),
                client: connect()?.pinned(),
                monitor: &self.monitor,
                flush: &self.flush,
            };
            self.monitor.set_uploading(true);
            tokio::select! {
                never = self.upload(&host) => match never {},
                _ = standing.wait_for(|it| !coordinates(it)) => {}
            }
            self.monitor.set_uploading(false);
        }
    }

    async fn upload(&self, host: &OwnMachine<'_>) -> ! {
        loop {
            let opening = async {
                Ok(Archive::new(Storage::open(&self.options.address).await?, self.key()?))
            };
            match opening.await {
                Ok(archive) => {
                    if Uploader::new(host, &archive, self.options.schedule).run().await
                        == Error::RolledBack
                    {
                        std::future::pending::<!>().await;
                    }
                }
                Err(error) => self.monitor.note(Some(Job::Segments), Err(error)),
            }
            sleep(REOPEN_INTERVAL).await;
        }
    }
}
