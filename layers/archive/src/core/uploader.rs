//! Keeps the archive up to date, while the node of this machine is the coordinator.
//!
//! The uploader keeps no entries of its own. Once in each interval, it streams the new entries from the node's log to the
//! bucket. When it starts, after each error, and every minute, it looks at the archive to decide how to continue:
//!
//! * If the log has the archive's last entry, the next segment follows that entry.
//! * If the log has dropped that entry, or an object is lost or damaged, the uploader starts with a new snapshot.
//! * If the cluster has another entry or period in its place, or ends before it, the disks were rolled back. The archive then has
//!   the only copy of some writes. A record in the store stops all uploads and all deletions of this cluster.
//!
//! Later snapshots and the [`Checker`] run beside the segments, because they take long.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use futures::channel::mpsc;
use futures::future::{Either, join, select};
use futures::stream::StreamExt as _;
use quorate_protocol::entry::{Frame, count_frames, decode_frames, first_frames};
use quorate_protocol::ids::Index;
use quorate_protocol::rpc::bulk::{Applied, Page, ReadApplied, TransferOpened};
use quorate_protocol::rpc::source::Position;
use quorate_protocol::time::{Millis, Moment, Timestamp};

use super::archive::{Archive, unless_damaged};
use super::bucket::Bucket;
use super::checker::{Broken, Checker, Newest};
use super::error::{Error, Flaw, Point};
use super::format::{Head, Mark};
use super::host::{Event, Host, Job};
use super::name::{Name, Object, chain};

/// The number of bytes that one call reads from the log. The log writes nothing meanwhile.
const BATCH_BYTES: u32 = 256 << 10;

/// The pause after an error doubles between these bounds.
const RETRY_MIN: Millis = Millis(250);
const RETRY_MAX: Millis = Millis(16_000);

/// The node keeps its log for the archive only if it is asked this often.
const REMINDER_INTERVAL: Millis = Millis(10_000);

/// The timing of an uploader.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The time between two segments.
    pub interval: Millis,
    /// The period of retention.
    pub keep: Millis,
    /// The uploader looks at the archive this often, because objects can disappear without any write. A snapshot or a
    /// check that has failed is not repeated sooner either.
    pub check_interval: Millis,
    /// A snapshot is due when the segments since the last one are larger than it, and larger than this.
    pub bytes_min: u64,
    /// A snapshot is also due after this many segments, or after this time.
    pub segments_max: usize,
    pub age_max: Millis,
}

impl Schedule {
    #[must_use]
    pub fn new(interval: Millis, keep: Millis) -> Self {
        Self {
            interval,
            keep,
            check_interval: interval.times(60).min(Millis(60_000)),
            bytes_min: 16 << 20,
            segments_max: 3_600,
            age_max: keep.min(Millis(24 * 3_600_000)),
        }
    }
}

/// The end of the archive.
#[derive(Clone, Copy, Debug)]
struct Tail {
    end: Mark,
    settings_version: u64,
    /// When the uploader last looked at the archive. This is the wall clock, which jumps if a virtual machine is resumed.
    checked_at: Timestamp,
    /// Whether that look found a cluster that is no predecessor, and nothing was uploaded since. Even an idle cluster then
    /// uploads a segment, so that a test restore does not pass for its successor.
    is_contested: bool,
    /// The time and the length of the last snapshot.
    snapshot: (Timestamp, u64),
    /// The number and the total length of the segments since then.
    segments: (usize, u64),
}

/// The relation of the node's history to the end of the archive.
enum Comparison {
    Same,
    /// The log no longer has that entry.
    Dropped,
    RolledBack,
}

/// Copies one node's cluster to an archive.
#[derive(Debug)]
pub struct Uploader<'a, H, B> {
    host: &'a H,
    archive: &'a Archive<B>,
    schedule: Schedule,
    /// The entry after which the node should keep its log. `None` while the bucket fails, which must not fill the disk.
    kept: Cell<Option<Index>>,
    /// The earliest time for another snapshot. `None` while one is in progress.
    snapshot_after: Cell<Option<Moment>>,
    /// The checker's next task.
    unchecked: RefCell<Option<Newest>>,
    /// The checker's request for a snapshot.
    broken: RefCell<Option<Broken>>,
}

impl<'a, H: Host, B: Bucket> Uploader<'a, H, B> {
    pub fn new(host: &'a H, archive: &'a Archive<B>, schedule: Schedule) -> Self {
        let snapshot_after = Cell::new(Some(host.now()));
        Self {
            host,
            archive,
            schedule,
            kept: Cell::new(None),
            snapshot_after,
            unchecked: RefCell::default(),
            broken: RefCell::default(),
        }
    }

    /// Runs until it meets an error that needs an operator. It has reported that error too.
    pub async fn run(&self) -> Error {
        let (sender, opened) = mpsc::unbounded();
        let beside = join(self.keep_uploading_snapshots(opened), self.keep_checking());
        match select(pin!(self.keep_uploading(&sender)), pin!(beside)).await {
            Either::Left((error, _)) => error,
            Either::Right(((never, _), _)) => match never {},
        }
    }

    async fn keep_uploading(&self, snapshots: &mpsc::UnboundedSender<TransferOpened>) -> Error {
        let mut tail = None;
        let mut retry = RETRY_MIN;
        loop {
            let begun = self.host.now();
            let outcome = self.step(tail.take(), snapshots).await;
            self.kept.set(outcome.as_ref().ok().map(|it| it.end.index()));
            self.host.report(Event::Ended(Job::Segments, outcome.clone().map(drop)));
            let pause = match outcome {
                Ok(new) => {
                    tail = Some(new);
                    retry = RETRY_MIN;
                    Millis(self.schedule.interval.0.saturating_sub(self.host.now().since(begun).0))
                }
                Err(error @ (Error::RolledBack | Error::WrongKey | Error::NotEncrypted)) => {
                    return error;
                }
                Err(_) => {
                    retry = retry.times(2).min(RETRY_MAX);
                    Millis(retry.0 / 2)
                }
            };
            select(pin!(self.host.rest(pause)), pin!(self.keep_reminding())).await;
        }
    }

    async fn keep_reminding(&self) -> ! {
        loop {
            self.host.sleep(REMINDER_INTERVAL).await;
            // The next step reports any error.
            drop(self.position().await);
        }
    }

    /// Uploads everything that follows `tail`.
    async fn step(
        &self,
        tail: Option<Tail>,
        snapshots: &mpsc::UnboundedSender<TransferOpened>,
    ) -> Result<Tail, Error> {
        let mut tail = match tail.filter(|_| self.broken.borrow().is_none()) {
            Some(tail) => tail,
            None => self.resume(None).await?,
        };
        let unchecked = Millis(self.host.clock().0.abs_diff(tail.checked_at.0));
        if unchecked >= self.schedule.check_interval {
            tail = self.resume(Some(tail.end)).await?;
        }
        let mut asked_at = self.host.now();
        if self.is_behind(&tail, self.position().await?) {
            // The snapshot is opened first, so that the segments reach it before it is stored.
            let snapshot =
                if self.is_snapshot_due(&tail) { self.open_snapshot().await } else { None };
            asked_at = self.host.now();
            let uploaded = self.upload_segment(tail).await;
            match (snapshot, &uploaded) {
                (Some(opened), Ok(_)) => {
                    self.snapshot_after.set(None);
                    drop(snapshots.unbounded_send(opened));
                }
                (Some(opened), Err(_)) => self.host.close(opened.session).await,
                (None, _) => {}
            }
            tail = uploaded?;
        }
        self.host.report(Event::Current(asked_at));
        Ok(tail)
    }

    fn is_behind(&self, tail: &Tail, position: Position) -> bool {
        tail.is_contested
            || position.applied != tail.end.position.applied
            || self.host.settings().version > tail.settings_version
    }

    fn is_snapshot_due(&self, tail: &Tail) -> bool {
        let Schedule { bytes_min, segments_max, age_max, .. } = self.schedule;
        let ((time, snapshot_bytes), (count, bytes)) = (tail.snapshot, tail.segments);
        let is_due = bytes > snapshot_bytes.max(bytes_min)
            || count >= segments_max
            || self.host.clock().since(time) >= age_max;
        is_due && self.snapshot_after.get().is_some_and(|after| self.host.now() >= after)
    }

    /// A node that is busy with transfers to other nodes may refuse. That must not hold up the segments.
    async fn open_snapshot(&self) -> Option<TransferOpened> {
        let opened = self.host.open().await;
        opened.map_err(|error| self.host.report(Event::Ended(Job::Snapshots, Err(error)))).ok()
    }

    /// Finds the end of the archive, and starts with a snapshot if no segment can follow it. `known` is the end of this
    /// uploader's last object.
    async fn resume(&self, known: Option<Mark>) -> Result<Tail, Error> {
        let checked_at = self.host.clock();
        let cluster = self.host.cluster();
        let broken = self.broken.take();
        let snapshots = self.archive.snapshots(cluster).await?;
        let base = self.archive.newest_head(&snapshots).await?;
        let from = base.as_ref().map_or(Index(0), |(snapshot, _)| snapshot.name.index);
        let mut segments = self.archive.segments(cluster, from).await?;
        let last = self.last_intact(&mut segments).await?;
        let last = base.iter().cloned().chain(last).max_by_key(|(object, _)| object.name);
        let is_listed = known.map(|it| it.index()) <= last.as_ref().map(|(it, _)| it.name.index);
        self.host.report(Event::Ended(Job::Listing, is_listed.then_some(()).ok_or(Error::Lost)));
        let confirmed = self.host.confirm().await?;
        if confirmed.is_stopped {
            return Err(Error::RolledBack);
        }
        let neighbours = self.check_neighbours(last.is_none()).await;
        let Some((last, head)) = last else {
            neighbours?;
            return self.start_again(None).await;
        };
        // A cluster that has a folder keeps uploading, because its own writes need a copy too.
        let is_contested = matches!(neighbours, Err(Error::OtherCluster(_)));
        self.host.report(Event::Ended(Job::Neighbours, neighbours));
        let comparison = match known {
            Some(known) if known == head.end => Comparison::Same,
            _ => self.compare(&head.end, confirmed.index).await?,
        };
        if matches!(comparison, Comparison::RolledBack) {
            self.host.stop().await?;
            return Err(Error::RolledBack);
        }
        let Some((base, _)) = base else { return self.start_again(None).await };
        let chain = chain(&segments, from);
        let reached = chain.last().unwrap_or(&base).name;
        if matches!(comparison, Comparison::Dropped) || reached.index < last.name.index {
            return self.start_again(Some(reached.point())).await;
        }
        // Another snapshot of the same state would contradict the same object.
        let would_repeat =
            |it: &Broken| it.damage.why == Flaw::OtherHistory && confirmed.index == from;
        if let Some(broken) = broken.filter(|it| it.base == base.name && !would_repeat(it)) {
            return self.start_again(broken.reached).await;
        }
        self.unchecked.replace(Some(Newest { base: base.name, segments }));
        Ok(Tail {
            end: head.end,
            settings_version: head.settings.version,
            checked_at,
            is_contested,
            snapshot: (base.name.time, base.bytes),
            segments: (chain.len(), chain.iter().map(|it| it.bytes).fold(0, u64::saturating_add)),
        })
    }

    /// Returns the last segment that is intact, and removes those after it from the list.
    async fn last_intact(
        &self,
        segments: &mut Vec<Object>,
    ) -> Result<Option<(Object, Head)>, Error> {
        while let Some(last) = segments.last() {
            if let Ok(head) = unless_damaged(self.archive.read_through(last).await)? {
                return Ok(Some((*last, head)));
            }
            segments.pop();
        }
        Ok(None)
    }

    /// Fails if the archive has a cluster that is not a predecessor: a successor, or an unrelated one. If this cluster
    /// `is_new` to the archive, it must also share a machine with a predecessor in it. Otherwise it may be a test
    /// restore, which a later recovery would take for the current cluster.
    async fn check_neighbours(&self, is_new: bool) -> Result<(), Error> {
        let (lineage, own) = (self.host.settings().lineage, self.host.machines());
        let mut others = self.archive.clusters().await?;
        others.retain(|it| *it != self.host.cluster());
        for other in others.iter().filter(|it| !lineage.succeeds(**it)) {
            if !self.archive.snapshots(*other).await?.is_empty() {
                return Err(Error::OtherCluster(*other));
            }
        }
        let mut outcome = Ok(());
        let predecessors = lineage.predecessors.iter().map(|it| it.cluster);
        for other in predecessors.filter(|it| is_new && others.contains(it)) {
            match self.archive.head_of(other).await? {
                Some(head) if head.machines.iter().any(|it| own.contains(it)) => return Ok(()),
                Some(_) => outcome = outcome.and(Err(Error::OtherMachines(other))),
                None => {}
            }
        }
        outcome
    }

    /// `confirmed` is the index of a majority read that began after the archive had `end`.
    async fn compare(&self, end: &Mark, confirmed: Index) -> Result<Comparison, Error> {
        if confirmed < end.index() {
            return Ok(Comparison::RolledBack);
        }
        let Applied { position: own, before, period, .. } = self.read(Some(end.index()), 1).await?;
        if own.applied.index < end.index() {
            return Err(lags());
        }
        if period.zip(end.period).is_some_and(|(own, archived)| own != archived) {
            return Ok(Comparison::RolledBack);
        }
        let found = self.entry_at(end.index()).await?;
        Ok(match found {
            Some((frame, hash)) if !end.ends_with(frame.entry.id, Some(hash)) => {
                Comparison::RolledBack
            }
            Some(_) if end.entry.is_some() => Comparison::Same,
            _ if before == Some((end.position.applied, end.position.fingerprint)) => {
                Comparison::Same
            }
            _ if own.applied < end.position.applied || own.revision < end.position.revision => {
                Comparison::RolledBack
            }
            _ => Comparison::Dropped,
        })
    }

    /// Uploads a snapshot as the base of new segments. `reached` is the last point that the archive can restore.
    async fn start_again(&self, reached: Option<Point>) -> Result<Tail, Error> {
        // The snapshot keeps the log that follows it.
        self.kept.set(None);
        let (name, tail) = self.upload_snapshot(self.host.open().await?).await?;
        if let Some(reached) = reached {
            self.host.report(Event::Gap(reached, name.point()));
        }
        self.kept.set(Some(name.index));
        Ok(tail)
    }

    async fn keep_uploading_snapshots(
        &self,
        mut snapshots: mpsc::UnboundedReceiver<TransferOpened>,
    ) -> ! {
        loop {
            let opened = snapshots.next().await.expect("the sender outlives this task");
            let uploaded = self.upload_snapshot(opened).await.map(drop);
            // The next look at the archive finds the snapshot, or finds that one is still due.
            self.snapshot_after.set(Some(self.host.now() + self.schedule.check_interval));
            self.host.report(Event::Ended(Job::Snapshots, uploaded));
        }
    }

    async fn keep_checking(&self) -> ! {
        let Schedule { interval, check_interval, keep, .. } = self.schedule;
        let mut checker = Checker::new(self.archive, keep);
        let mut pause = interval;
        loop {
            self.host.sleep(std::mem::replace(&mut pause, interval)).await;
            let Some(newest) = self.unchecked.take() else { continue };
            let outcome = checker.check(&newest).await.and_then(|broken| {
                let Some(broken) = broken else { return Ok(()) };
                let error = Error::Damaged(broken.damage.clone());
                self.broken.replace(Some(broken));
                Err(error)
            });
            if outcome.is_err() {
                self.unchecked.borrow_mut().get_or_insert(newest);
                // A bucket that damages everything must not get one snapshot after another.
                pause = check_interval;
            }
            self.host.report(Event::Ended(Job::Check, outcome));
        }
    }

    async fn upload_snapshot(&self, opened: TransferOpened) -> Result<(Name, Tail), Error> {
        let TransferOpened { session, snapshot } = opened;
        let uploaded = async {
            let (name, head) = self.describe(None, snapshot).await?;
            let mut next_page = Some(0);
            let next = async || {
                let Some(number) = next_page else { return Ok(None) };
                let Page { parts, is_last } = self.host.page(session, number).await?;
                next_page = (!is_last).then_some(number + 1);
                Ok(Some(parts))
            };
            let bytes = self.archive.write((name, &head), self.host.nonce(), next).await?;
            self.host.report(Event::Snapshot(name, bytes));
            self.unchecked.replace(Some(Newest { base: name, segments: Vec::new() }));
            let tail = Tail {
                end: head.end,
                settings_version: head.settings.version,
                checked_at: self.host.clock(),
                is_contested: false,
                snapshot: (name.time, bytes),
                segments: (0, 0),
            };
            Ok((name, tail))
        }
        .await;
        self.host.close(session).await;
        uploaded
    }

    async fn upload_segment(&self, tail: Tail) -> Result<Tail, Error> {
        let position = self.position().await?;
        let (mut after, last) = (tail.end.index(), position.applied.index);
        if last < after {
            return Err(lags());
        }
        let (name, head) = self.describe(Some(tail.end), position).await?;
        let next = async || {
            if after == last {
                return Ok(None);
            }
            let entries = self.read(Some(after), BATCH_BYTES).await?.entries;
            let mut batch = entries.filter(|it| !it.is_empty()).ok_or_else(|| {
                Error::Node("its log no longer has the entries that the archive needs".to_owned())
            })?;
            batch.truncate(first_frames(&batch, last.0 - after.0).len());
            after = Index(after.0 + count_frames(&batch) as u64);
            Ok(Some(batch))
        };
        let bytes = self.archive.write((name, &head), self.host.nonce(), next).await?;
        let segments = (tail.segments.0 + 1, tail.segments.1.saturating_add(bytes));
        Ok(Tail {
            end: head.end,
            settings_version: head.settings.version,
            segments,
            is_contested: false,
            ..tail
        })
    }

    /// Returns the name and the head of an object that ends at `position`.
    async fn describe(
        &self,
        previous: Option<Mark>,
        position: Position,
    ) -> Result<(Name, Head), Error> {
        let last = self.entry_at(position.applied.index).await?;
        let name = Name {
            cluster: self.host.cluster(),
            index: position.applied.index,
            revision: position.revision,
            time: last
                .iter()
                .map(|(frame, _)| frame.entry.time)
                .fold(self.host.clock(), Timestamp::max),
            after: previous.map(|it| it.index()),
        };
        let period = self.read(Some(position.applied.index), 1).await?.period;
        let end = Mark { position, entry: last.map(|(_, hash)| hash), period };
        Ok((
            name,
            Head { previous, end, settings: self.host.settings(), machines: self.host.machines() },
        ))
    }

    /// Returns an applied entry with its hash, unless the log has dropped it.
    async fn entry_at(&self, index: Index) -> Result<Option<(Frame, u64)>, Error> {
        let batch =
            self.read(index.0.checked_sub(1).map(Index), 1).await?.entries.unwrap_or_default();
        let frame =
            decode_frames(&batch).next().transpose().map_err(|it| Error::Node(it.to_string()))?;
        Ok(frame.map(|frame| {
            let hash = Mark::hash(&batch[..frame.end]);
            (frame, hash)
        }))
    }

    async fn position(&self) -> Result<Position, Error> {
        Ok(self.read(None, 0).await?.position)
    }

    async fn read(&self, after: Option<Index>, bytes_max: u32) -> Result<Applied, Error> {
        self.host.applied(ReadApplied { after, bytes_max, keep_after: self.kept.get() }).await
    }
}

fn lags() -> Error {
    Error::Node("it is behind the archive".to_owned())
}
