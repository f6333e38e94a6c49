//! Restores a state from a snapshot and the segments that follow it.
//!
//! A replay that meets a damaged object starts again without that object. An older snapshot or an overlapping segment
//! may replace it. Otherwise the replay ends before it.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use quorate_protocol::command::{Command, STATE_MACHINE_VERSION};
use quorate_protocol::entry::{Frame, decode_batch};
use quorate_protocol::ids::Revision;
use quorate_protocol::settings::Settings;
use quorate_protocol::time::Timestamp;
use quorate_store::{Loading, Store};

use super::archive::{Archive, Download, Folder, PIECES_AHEAD, unless_damaged};
use super::bucket::Bucket;
use super::error::{Damage, Error, Flaw, Point};
use super::forks;
use super::format::Mark;
use super::name::{Name, Object, chain};

/// The state to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    End,
    Time(Timestamp),
    Revision(Revision),
}

impl Until {
    fn includes(self, name: &Name) -> bool {
        match self {
            Self::End => true,
            Self::Time(time) => name.time <= time,
            Self::Revision(revision) => name.revision <= revision,
        }
    }

    /// Returns whether `store` is the wanted state, if its next entry has this time.
    fn is_reached(self, store: &Store, next: Timestamp) -> bool {
        match self {
            Self::End => false,
            Self::Time(time) => next > time,
            Self::Revision(revision) => store.revision() >= revision,
        }
    }
}

/// A state from the archive.
#[derive(Debug)]
pub struct Restored {
    pub store: Store,
    pub settings: Settings,
    /// The state has all entries up to this time.
    pub time: Timestamp,
    /// Whether no later entry could be read.
    pub is_end: bool,
    /// Whether the archive has later objects, which a gap makes unusable.
    pub is_before_gap: bool,
}

impl Restored {
    #[must_use]
    pub fn point(&self) -> Point {
        Point { revision: self.store.revision(), time: self.time }
    }
}

/// A range in which every state can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    pub first: Point,
    pub last: Point,
    /// Whether a gap follows.
    pub is_before_gap: bool,
}

/// The result of reading a whole folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    pub spans: Vec<Span>,
    /// The number of keys at the end of the last span.
    pub keys: usize,
}

/// Reads the folder of one cluster.
#[derive(Debug)]
pub struct Replay<'a, B> {
    archive: &'a Archive<B>,
    folder: &'a Folder,
    /// The objects that were found to be unusable so far.
    pub damage: Vec<Damage>,
}

/// Sees each snapshot, and the state after each entry. `Break` ends the replay.
type Visit<'a> = &'a mut dyn FnMut(&Store) -> ControlFlow<()>;

impl<B: Bucket> Archive<B> {
    /// Returns the folders whose cluster may have been the current one at `until`.
    pub async fn current(
        &self,
        mut folders: Vec<Folder>,
        until: Until,
    ) -> Result<Vec<Folder>, Error> {
        let first = |folder: &Folder| folder.objects().next().map(|it| it.name);
        let has_begun = |folder: &Folder| first(folder).is_some_and(|it| until.includes(&it));
        let (mut replaced, mut superseded) = (Vec::new(), Vec::new());
        let mut unreadable = Vec::new();
        for successor in folders.iter().filter(|_| folders.len() > 1) {
            let objects = [&successor.segments[..], &successor.snapshots].concat();
            let head = match self.newest_head(&objects).await {
                // The key may have changed with a recovery.
                Err(Error::WrongKey | Error::NotEncrypted | Error::OtherRelease) => None,
                Err(error) => {
                    unreadable.push((successor.cluster, error));
                    None
                }
                Ok(head) => head,
            };
            let Some((_, head)) = head else { continue };
            let lineage = head.settings.lineage;
            for earlier in folders.iter().filter(|it| lineage.succeeds(it.cluster)) {
                if !has_begun(successor) {
                    replaced.push(earlier.cluster);
                } else if lineage.has_replaced(earlier.cluster, earlier.last_revision())
                    && !has_outlived(earlier, successor)
                {
                    superseded.push(earlier.cluster);
                }
            }
        }
        // The folder of a predecessor may be in cold storage. Its successor lists all earlier clusters too.
        unreadable.retain(|(it, _)| !superseded.contains(it) && !replaced.contains(it));
        if let Some((_, error)) = unreadable.pop() {
            return Err(error);
        }
        let oldest = folders.first().and_then(first);
        folders.retain(|it| has_begun(it) && !superseded.contains(&it.cluster));
        if folders.is_empty() {
            return Err(oldest.map_or(Error::NoSnapshot, |it| Error::TooEarly(it.point())));
        }
        for folder in &mut folders {
            folder.is_replaced = replaced.contains(&folder.cluster);
        }
        Ok(folders)
    }
}

/// Returns whether a cluster has still uploaded after its successor began, which is then probably a test. Both the
/// machines' clocks and the bucket's must say so, because a clock can be wrong, and a copy of the bucket has new times.
fn has_outlived(earlier: &Folder, successor: &Folder) -> bool {
    let first = successor.snapshots.first();
    first.is_some_and(|first| {
        earlier.objects().any(|it| it.name.time > first.name.time && it.modified > first.modified)
    })
}

impl<'a, B: Bucket> Replay<'a, B> {
    pub fn new(archive: &'a Archive<B>, folder: &'a Folder) -> Self {
        Self { archive, folder, damage: Vec::new() }
    }

    /// Restores one state. A time after the last upload gives the end of the archive.
    pub async fn restore(&mut self, until: Until) -> Result<Restored, Error> {
        self.archive.newest_head(&self.folder.snapshots).await?;
        self.find_forks(&self.folder.segments).await?;
        let (base, restored) = loop {
            let mut usable = self.folder.snapshots.iter().filter(|it| self.is_usable(it));
            let Some(snapshot) = usable.clone().rfind(|it| until.includes(&it.name)) else {
                return Err(usable
                    .next()
                    .map_or(Error::NoSnapshot, |it| Error::TooEarly(it.name.point())));
            };
            self.find_forks(&[*snapshot]).await?;
            if self.is_usable(snapshot)
                && let Some(restored) =
                    self.replay(snapshot, until, &mut |_| ControlFlow::Continue(())).await?
            {
                break (snapshot.name.index, restored);
            }
        };
        let may_lack_entries =
            restored.is_before_gap || (restored.is_end && self.folder.is_replaced);
        let is_out_of_order = |it: &Object| match until.includes(&it.name) {
            true => it.name.index > restored.store.applied().index,
            // If the bucket had the segment before that time, only the segment's own time is wrong.
            false => {
                it.name.index < base && !until.includes(&Name { time: it.modified, ..it.name })
            }
        };
        match until {
            Until::Time(_) if may_lack_entries => Err(Error::Gap(restored.point())),
            Until::Time(_) if self.folder.segments.iter().any(is_out_of_order) => {
                Err(Error::WrongClock)
            }
            Until::Revision(wanted) => match restored.store.revision().cmp(&wanted) {
                Ordering::Less => Err(Error::Gap(restored.point())),
                Ordering::Equal => Ok(restored),
                Ordering::Greater => Err(Error::Skipped),
            },
            _ => Ok(restored),
        }
    }

    /// Replays all entries. `visit` may see the same state again after a damaged object.
    pub async fn inspect(&mut self, visit: Visit<'_>) -> Result<Inspection, Error> {
        self.archive.newest_head(&self.folder.snapshots).await?;
        self.find_forks(&self.folder.segments).await?;
        self.find_forks(&self.folder.snapshots).await?;
        let mut found = Inspection::default();
        let mut reached = None;
        let snapshots = &self.folder.snapshots;
        while let Some(snapshot) =
            snapshots.iter().find(|it| Some(it.name.index) > reached && self.is_usable(it))
        {
            let Some(restored) = self.replay(snapshot, Until::End, visit).await? else { continue };
            let is_before_gap = restored.is_before_gap;
            found.spans.push(Span {
                first: snapshot.name.point(),
                last: restored.point(),
                is_before_gap,
            });
            found.keys = restored.store.keys();
            reached = Some(restored.store.applied().index);
            if !restored.is_end {
                break;
            }
        }
        Ok(found)
    }

    /// Loads the snapshots that an [inspection](Self::inspect) has passed.
    pub async fn check_snapshots(&mut self, inspection: &Inspection) -> Result<(), Error> {
        for snapshot in &self.folder.snapshots {
            let was_read = inspection.spans.iter().any(|it| it.first == snapshot.name.point());
            if !was_read && self.is_usable(snapshot) {
                let mut download = self.archive.download(vec![*snapshot], PIECES_AHEAD);
                self.damage.extend(unless_damaged(load(&mut download, snapshot).await)?.err());
            }
        }
        Ok(())
    }

    fn is_usable(&self, object: &Object) -> bool {
        !object.is_among(&self.damage)
    }

    async fn find_forks(&mut self, objects: &[Object]) -> Result<(), Error> {
        for damage in forks::find(self.archive, objects, &self.folder.segments).await? {
            if !self.damage.contains(&damage) {
                self.damage.push(damage);
            }
        }
        Ok(())
    }

    /// Replays from one snapshot. Returns `None` if it has found another damaged object.
    async fn replay(
        &mut self,
        snapshot: &Object,
        until: Until,
        visit: Visit<'_>,
    ) -> Result<Option<Restored>, Error> {
        let usable = self.folder.segments.iter().filter(|it| self.is_usable(it));
        let segments = chain(&Vec::from_iter(usable.copied()), snapshot.name.index);
        let objects = [&[*snapshot], &segments[..]].concat();
        let mut download = self.archive.download(objects, PIECES_AHEAD);
        let run = async {
            let (mut restored, mut mark) = load(&mut download, snapshot).await?;
            let mut flow = visit(&restored.store);
            for segment in &segments {
                if flow.is_break() {
                    break;
                }
                flow =
                    apply(&mut download, segment, (&mut restored, &mut mark), until, visit).await?;
            }
            restored.is_end = flow.is_continue();
            restored.is_before_gap =
                restored.is_end && self.folder.objects().any(|it| it.name.index > mark.index());
            Ok(restored)
        };
        Ok(unless_damaged(run.await)?.map_err(|damage| self.damage.push(damage)).ok())
    }
}

async fn load(download: &mut Download<'_>, snapshot: &Object) -> Result<(Restored, Mark), Error> {
    let (head, mut blocks) = download.open(snapshot).await?;
    check_version(head.end.position.state_machine_version)?;
    let invalid = |_| snapshot.name.damaged(Flaw::Corrupt);
    let mut loading = Loading::default();
    while let Some(parts) = blocks.next().await? {
        loading.take(&parts).map_err(invalid)?;
    }
    let store = loading.finish().map_err(invalid)?;
    check_position(&store, &head.end, snapshot)?;
    let time = snapshot.name.time;
    Ok((
        Restored { store, settings: head.settings, time, is_end: false, is_before_gap: false },
        head.end,
    ))
}

/// Applies the entries of a segment that follow `mark`, and moves the mark to the end of the segment.
async fn apply(
    download: &mut Download<'_>,
    segment: &Object,
    (restored, mark): (&mut Restored, &mut Mark),
    until: Until,
    visit: Visit<'_>,
) -> Result<ControlFlow<()>, Error> {
    let (head, mut blocks) = download.open(segment).await?;
    let previous = head.previous.expect("the head fits the name of a segment");
    if previous.index() == mark.index() && !mark.agrees_with(&previous) {
        return Err(segment.name.damaged(Flaw::OtherHistory));
    }
    let store = &mut restored.store;
    let mut last = previous.position.applied;
    while let Some(batch) = blocks.next().await? {
        let frames = decode_batch(last, &batch).map_err(|_| segment.name.damaged(Flaw::Corrupt))?;
        for Frame { entry, start, end } in frames {
            last = entry.id;
            if last.index == mark.index()
                && !mark.ends_with(last, Some(Mark::hash(&batch[start..end])))
            {
                return Err(segment.name.damaged(Flaw::OtherHistory));
            }
            if last.index <= mark.index() {
                continue;
            }
            if until.is_reached(store, entry.time) {
                return Ok(ControlFlow::Break(()));
            }
            if let Command::RaiseVersion { to } = entry.command {
                check_version(to)?;
            }
            restored.time = restored.time.max(entry.time);
            store.replay(entry);
            if visit(store).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        store.free_history();
    }
    check_position(store, &head.end, segment)?;
    *mark = head.end;
    if head.settings.version > restored.settings.version {
        restored.settings = head.settings;
    }
    Ok(ControlFlow::Continue(()))
}

fn check_position(store: &Store, end: &Mark, object: &Object) -> Result<(), Error> {
    match store.position() == end.position && !store.is_damaged() {
        true => Ok(()),
        false => Err(object.name.damaged(Flaw::OtherFingerprint)),
    }
}

fn check_version(version: u32) -> Result<(), Error> {
    if version <= STATE_MACHINE_VERSION { Ok(()) } else { Err(Error::OtherRelease) }
}
