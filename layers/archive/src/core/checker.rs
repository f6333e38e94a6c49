//! Reads back the objects that a restore of the newest state would use, and then runs retention.
//!
//! An object is read once, and again if its length or its time in the listing changes. A new coordinator starts afresh, so
//! it does not matter which machine has uploaded an object.

use std::collections::BTreeSet;

use futures::stream::{self, StreamExt as _};
use quorate_protocol::time::Millis;

use super::archive::{Archive, unless_damaged};
use super::bucket::Bucket;
use super::error::{Damage, Error, Flaw, Point};
use super::name::{Name, Object, chain};
use super::{forks, retention};

/// The number of segments that are read at once.
const READS_MAX: usize = 4;

/// A snapshot, and the segments that lead from it to the end of the archive.
#[derive(Debug)]
pub(super) struct Newest {
    pub(super) base: Name,
    pub(super) segments: Vec<Object>,
}

/// The reason why a new snapshot is needed.
#[derive(Debug)]
pub(super) struct Broken {
    pub(super) base: Name,
    pub(super) damage: Damage,
    /// The last point that can be restored from `base`. `None` if that snapshot itself is unusable.
    pub(super) reached: Option<Point>,
}

pub(super) struct Checker<'a, B> {
    archive: &'a Archive<B>,
    keep: Millis,
    /// The last snapshot that was read back.
    base: Option<Object>,
    is_retention_due: bool,
    /// The segments of the last check that were read back.
    intact: BTreeSet<Object>,
    /// The objects of the last check that has passed. An idle cluster does not search them for forks again.
    passed: Option<(Object, Vec<Object>)>,
}

impl<'a, B: Bucket> Checker<'a, B> {
    pub(super) fn new(archive: &'a Archive<B>, keep: Millis) -> Self {
        Self {
            archive,
            keep,
            base: None,
            is_retention_due: false,
            intact: BTreeSet::new(),
            passed: None,
        }
    }

    /// Returns `None` if the end of the archive can be restored.
    pub(super) async fn check(&mut self, newest: &Newest) -> Result<Option<Broken>, Error> {
        let Newest { base, ref segments } = *newest;
        let snapshots = self.archive.snapshots(base.cluster).await?;
        if let Some((snapshot, checked)) = &self.passed
            && snapshot.name == base
            && snapshots.contains(snapshot)
            && checked == segments
        {
            return Ok(None);
        }
        self.passed = None;
        let verified = match unless_damaged(self.check_base(newest, &snapshots).await)? {
            Ok(verified) => verified,
            Err(damage) => return Ok(Some(Broken { base, damage, reached: None })),
        };
        let mut damage = self.check_segments(segments).await?;
        let mut usable = segments.clone();
        usable.retain(|it| !it.is_among(&damage));
        let reached = chain(&usable, base.index).last().map_or(base, |it| it.name);
        if segments.last().is_some_and(|last| reached.index < last.name.index) {
            let damage = damage.pop().expect("all segments together reach the end");
            return Ok(Some(Broken { base, damage, reached: Some(reached.point()) }));
        }
        if self.is_retention_due {
            retention::run(self.archive, &snapshots, &verified, self.keep).await?;
            self.is_retention_due = false;
        }
        self.passed = Some((verified, segments.clone()));
        Ok(None)
    }

    async fn check_base(&mut self, newest: &Newest, snapshots: &[Object]) -> Result<Object, Error> {
        let listed = snapshots.iter().find(|it| it.name == newest.base);
        let base = *listed.ok_or_else(|| newest.base.damaged(Flaw::Missing))?;
        if self.base != Some(base) {
            self.archive.read_through(&base).await?;
            self.base = Some(base);
            self.is_retention_due = true;
        }
        if base.is_among(&forks::find(self.archive, &[base], &newest.segments).await?) {
            return Err(base.name.damaged(Flaw::OtherHistory));
        }
        Ok(base)
    }

    async fn check_segments(&mut self, segments: &[Object]) -> Result<Vec<Damage>, Error> {
        let Self { archive, intact, .. } = self;
        intact.retain(|it| segments.binary_search(it).is_ok());
        let new: Vec<_> = segments.iter().filter(|it| !intact.contains(it)).collect();
        let reads = stream::iter(new).map(async |it| archive.read_through(it).await.map(|_| *it));
        let mut reads = reads.buffered(READS_MAX);
        let mut found = Vec::new();
        while let Some(read) = reads.next().await {
            match unless_damaged(read)? {
                Ok(segment) => drop(intact.insert(segment)),
                Err(damage) => found.push(damage),
            }
        }
        let intact = Vec::from_iter(intact.iter().copied());
        found.extend(forks::find(archive, &intact, &intact).await?);
        Ok(found)
    }
}
