//! Reads an archive for `recover`, `backup --from`, `history --from` and `verify`.

use std::fmt::Write as _;
use std::ops::ControlFlow;

use quorate_archive::core::{
    Archive, Damage, Error, Flaw, Folder, Inspection, Point, Replay, Restored, Span, Until,
};
use quorate_archive::layer::{Address, KeyArgs, Storage};
use quorate_cli_io::args::Format;
use quorate_cli_io::data::lines::change_lines;
use quorate_cli_io::data::time;
use quorate_cli_io::exit::{Code, Failure};
use quorate_cli_io::output::{json_line, print_data, print_message, progress, progress_bar};
use quorate_node::shell::offline::SavedState;
use quorate_protocol::command::{Range, WatchPosition, WatchScope};
use quorate_protocol::ids::{ClusterId, Revision};
use quorate_protocol::metrics::now_ms;
use quorate_protocol::rpc::recovery::StateSummary;
use quorate_protocol::time::{Millis, Timestamp};
use quorate_protocol::units::counted;
use quorate_store::Store;
use serde_json::json;

use crate::args::At;

/// The amount of history that is printed at once.
const PRINTED_BYTES_MAX: usize = 1 << 20;

const INSPECTIONS_MAX: usize = 3;

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// The bounds of the time without a segment after which a cluster counts as silent.
const SILENCE_MIN: Millis = Millis(2_000);
const SILENCE_MAX: Millis = Millis(12_000);

/// An archive, and the listing of its folders.
pub(crate) struct Reader {
    address: Address,
    archive: Archive<Storage>,
    folders: Vec<Folder>,
}

/// Resolves `--at`.
pub(crate) fn until(at: Option<At>) -> Result<Until, Failure> {
    Ok(match at {
        None => Until::End,
        Some(At::Revision(revision)) => Until::Revision(Revision(revision)),
        Some(At::Time(when)) => Until::Time(when.resolve()?),
    })
}

/// Returns the error for `--at` with a source that has only one state.
pub(crate) fn needs_archive() -> Failure {
    Failure::usage("--at needs an archive, because other sources have only their last state")
        .hint("add --from with the archive's address, such as s3://BUCKET/PATH")
}

fn shown(point: Point) -> String {
    format!("{} (revision {})", time::local(point.time), point.revision)
}

fn failure(address: &Address, error: &Error) -> Failure {
    progress("");
    let why = format!("{address}: {error}");
    match error {
        Error::Bucket(_) => Failure::unavailable(why),
        Error::TooEarly(first) => Failure::refused(format!("--at is too early: {address} begins at {}", shown(*first))),
        Error::Gap(last) => Failure::refused(format!("{address} lacks the writes after {}", shown(*last)))
            .hint(format!(
                "for the last state before that, use --at {}; `quorate verify {address}` lists the times that can be restored",
                last.revision
            )),
        Error::WrongClock => Failure::refused(why)
            .hint(format!("give --at a revision; `quorate history KEY --from {address}` shows those of a key")),
        Error::NoSnapshot => Failure::refused(why).hint("`quorate verify` with the archive's address lists all that can be restored"),
        _ => Failure::refused(why),
    }
}

/// Explains a revision that is probably a Unix time, in seconds or milliseconds.
fn failure_at(address: &Address, error: &Error, until: Until) -> Failure {
    let is_time = |ms: u64| ms.abs_diff(now_ms()) < YEAR_MS;
    match (error, until) {
        (
            Error::Gap(_) | Error::Skipped | Error::TooEarly(_),
            Until::Revision(Revision(number)),
        ) if is_time(number) || is_time(number.saturating_mul(1_000)) => {
            progress("");
            Failure::usage(format!("{address} has no revision {number}"))
                .hint("--at takes a bare number for a revision. Give a time as 2030-01-31T14:30:00Z, or as '10m ago'")
        }
        _ => failure(address, error),
    }
}

impl Reader {
    pub(crate) async fn open(address: &str, key: &KeyArgs) -> Result<Self, Failure> {
        let address: Address = address.parse().map_err(Failure::usage)?;
        let key = key.read().map_err(Failure::usage)?;
        let listing = async {
            progress(&format!("listing {address}"));
            let bucket = Storage::open(&address).await?;
            let progress =
                |done: u64, all: u64| progress_bar(done >> 20, all >> 20, "MiB of the archive");
            let archive = Archive { bucket, key, progress };
            Ok((archive.folders(address.cluster).await?, archive))
        };
        let (folders, archive) = listing.await.map_err(|error| failure(&address, &error))?;
        progress("");
        Ok(Self { address, archive, folders })
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.folders.is_empty()
    }

    /// Returns each cluster with its last revision.
    pub(crate) fn ends(&self) -> impl Iterator<Item = (ClusterId, Revision)> {
        self.folders.iter().map(|it| (it.cluster, it.last_revision()))
    }

    /// Describes each folder that is not among these.
    pub(crate) fn describe_others(&self, known: &[Folder]) -> Vec<String> {
        let others =
            self.folders.iter().filter(|it| known.iter().all(|known| known.cluster != it.cluster));
        let describe = |folder: &Folder| {
            let last = folder.objects().map(|it| it.name.time).max().unwrap_or_default();
            format!("{}, up to {}", self.name_of(folder), time::local(last))
        };
        others.map(describe).collect()
    }

    /// Returns whether a cluster in the archive had a node at one of these addresses.
    pub(crate) async fn has_any_machine(&self, nodes: &[String]) -> bool {
        for folder in self.folders.iter().rev() {
            let machines = self.archive.machines_of(folder.cluster).await.unwrap_or_default();
            if machines.iter().any(|it| nodes.contains(it)) {
                return true;
            }
        }
        false
    }

    /// Returns whether the command can go on without a folder that it cannot read, because a later cluster has replaced
    /// that one. Prints a warning if so.
    async fn may_skip(&self, folder: &Folder, error: &Error) -> bool {
        let is_replaced = self
            .current(Until::End)
            .await
            .is_ok_and(|all| all.iter().all(|it| it.cluster != folder.cluster));
        if is_replaced {
            print_message(&format!(
                "warning: skipping the replaced cluster {}: {error}",
                self.name_of(folder)
            ));
        }
        is_replaced
    }

    fn expect_folders(&self) -> Result<&[Folder], Failure> {
        match self.is_empty() {
            true => Err(Failure::refused(format!(
                "{} is empty; check the path, and whether `quorate status` reports uploads",
                self.address
            ))),
            false => Ok(&self.folders),
        }
    }

    /// Returns the argument of `--from` that selects a folder.
    pub(crate) fn name_of(&self, folder: &Folder) -> String {
        self.address.of(folder.cluster).to_string()
    }

    /// Returns the folders of the clusters that may have been the current one at `until`.
    pub(crate) async fn current(&self, until: Until) -> Result<Vec<Folder>, Failure> {
        let current = self.archive.current(self.expect_folders()?.to_vec(), until).await;
        progress("");
        current.map_err(|error| failure_at(&self.address, &error, until))
    }

    /// Like [`current`](Self::current), but the operator must choose between several.
    pub(crate) async fn only(&self, until: Until) -> Result<Folder, Failure> {
        <[Folder; 1]>::try_from(self.current(until).await?).map(|[it]| it).map_err(|all| {
            let names: Vec<_> = all.iter().map(|it| self.name_of(it)).collect();
            Failure::usage(format!(
                "several clusters have written to {}; choose one with --from",
                self.address
            ))
            .hint(format!(
                "{}\n`quorate verify {}` shows the times of each",
                names.join("\n"),
                self.address
            ))
        })
    }

    /// Returns whether a cluster is still uploading writes to its folder. If it has done so lately, that takes twice the
    /// usual time between its segments.
    pub(crate) async fn is_growing(&self, folder: &Folder) -> Result<bool, Failure> {
        let newest = async || {
            let found = self.archive.newest_segment(folder).await;
            found.map_err(|error| failure(&self.address, &error))
        };
        let Some(before) = newest().await? else { return Ok(false) };
        let recent = folder.segments.windows(2).rev().take(3);
        let usual = recent.map(|pair| pair[1].name.time.since(pair[0].name.time)).max();
        let silence = usual.map_or(SILENCE_MAX, |it| it.times(2).clamp(SILENCE_MIN, SILENCE_MAX));
        let left = silence.0.saturating_sub(Timestamp(now_ms()).since(before.time).0);
        progress("checking that no other machines write to the archive");
        tokio::time::sleep(Millis(left).into()).await;
        progress("");
        Ok(newest().await?.is_some_and(|after| after.revision > before.revision))
    }

    /// Replays a folder. The state is not intact if a gap makes later objects unusable. It has `damage` if the folder has
    /// two histories.
    pub(crate) async fn restore(
        &self,
        folder: &Folder,
        until: Until,
    ) -> Result<SavedState, Failure> {
        let address = self.address.of(folder.cluster);
        let mut replay = Replay::new(&self.archive, folder);
        let restored = replay.restore(until).await;
        progress("");
        replay.damage.iter().for_each(|it| print_message(&format!("warning: {it}")));
        let restored = restored.map_err(|error| failure_at(&address, &error, until))?;
        let end = shown(restored.point());
        if restored.is_before_gap && until == Until::End {
            print_message(&format!(
                "warning: {address} has a gap, so its writes after {end} cannot be read"
            ));
        } else if restored.is_end && matches!(until, Until::Time(_)) {
            print_message(&format!(
                "warning: {address} ends at {end}; any later writes were not uploaded"
            ));
        }
        let Restored { store, settings, is_before_gap, .. } = restored;
        let is_intact = !is_before_gap || until != Until::End;
        let summary = StateSummary { is_intact, ..store.summary(folder.cluster) };
        let damage =
            replay.damage.iter().find(|it| it.why == Flaw::OtherHistory).map(ToString::to_string);
        Ok(SavedState { store, summary, settings: Some(settings), damage })
    }

    /// Reads every object, and prints the times that can be restored.
    pub(crate) async fn verify(&self, format: Format) -> Result<Code, Failure> {
        let (mut gaps, mut damaged) = (0, 0);
        for folder in self.expect_folders()? {
            let inspected = self.inspect(folder.clone()).await;
            if let Err(error) = &inspected
                && self.may_skip(folder, error).await
            {
                continue;
            }
            let (found, damage) =
                inspected.map_err(|error| failure(&self.address.of(folder.cluster), &error))?;
            progress("");
            gaps += found.spans.iter().filter(|it| it.is_before_gap).count()
                + usize::from(found.spans.is_empty());
            damaged += damage.len();
            let damage: Vec<_> = damage.iter().map(ToString::to_string).collect();
            print_data(report(&self.name_of(folder), &found, &damage, format))?;
        }
        match (gaps, damaged) {
            (0, 0) => Ok(Code::Done),
            (_, 0) => Err(Failure::new(Code::Degraded, format!("the archive has {}", counted(gaps, "gap")))),
            _ => Err(Failure::refused(format!("the archive has {}", counted(damaged, "damaged object"))).hint(
                "if no range reaches the present, move the damaged objects out of the archive, and write any key; the \
                 coordinator then continues with a new snapshot within five minutes",
            )),
        }
    }

    /// Reads all objects of a folder. Starts again if retention has deleted some of them meanwhile.
    async fn inspect(&self, mut folder: Folder) -> Result<(Inspection, Vec<Damage>), Error> {
        let mut attempts = 1..INSPECTIONS_MAX;
        loop {
            let mut replay = Replay::new(&self.archive, &folder);
            let found = replay.inspect(&mut |_| ControlFlow::Continue(())).await?;
            replay.check_snapshots(&found).await?;
            let has_missed = replay.damage.iter().any(|it| it.why == Flaw::Missing);
            if !has_missed || attempts.next().is_none() {
                return Ok((found, replay.damage));
            }
            folder = self.archive.folders(Some(folder.cluster)).await?.pop().unwrap_or(folder);
        }
    }

    /// Prints all changes to a range, the oldest first.
    pub(crate) async fn history(&self, range: &Range, format: Format) -> Result<(), Failure> {
        for folder in self.expect_folders()? {
            if self.folders.len() > 1 {
                print_message(&format!("cluster {}:", folder.cluster));
            }
            let mut at = WatchPosition::default();
            let mut printed = Ok(());
            let mut replay = Replay::new(&self.archive, folder);
            let mut visit = |store: &Store| {
                printed = print_changes(store, &mut at, range, format);
                if printed.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            };
            let found = replay.inspect(&mut visit).await;
            progress("");
            printed?;
            replay.damage.iter().for_each(|it| print_message(&format!("warning: {it}")));
            if let Err(error) = &found
                && self.may_skip(folder, error).await
            {
                continue;
            }
            let found = found.map_err(|error| failure(&self.address.of(folder.cluster), &error))?;
            if found.spans.is_empty() {
                return Err(failure(&self.address.of(folder.cluster), &Error::NoSnapshot));
            }
            for span in found.spans.iter().filter(|it| it.is_before_gap) {
                print_message(&format!(
                    "warning: the archive has a gap after {}, so changes may be missing",
                    shown(span.last)
                ));
            }
        }
        Ok(())
    }
}

/// Prints the changes after `at`, as far as the store's history has them.
fn print_changes(
    store: &Store,
    at: &mut WatchPosition,
    range: &Range,
    format: Format,
) -> Result<(), Failure> {
    while at.revision < store.revision() {
        *at = match store.changes_after(*at, (range, WatchScope::Changes), PRINTED_BYTES_MAX) {
            Ok((changes, next)) if changes.is_empty() => next,
            Ok((changes, next)) => {
                progress("");
                print_data(change_lines(&changes, format))?;
                next
            }
            Err(oldest) => WatchPosition { revision: oldest, changes: 0 },
        };
    }
    Ok(())
}

fn report(name: &str, found: &Inspection, damage: &[String], format: Format) -> String {
    if format == Format::Json {
        let point = |it: Point| json!({ "time_ms": it.time.0, "revision": it.revision.0 });
        let range = |it: &Span| json!({ "from": point(it.first), "to": point(it.last), "gap_follows": it.is_before_gap });
        let ranges: Vec<_> = found.spans.iter().map(range).collect();
        return json_line(
            json!({ "source": name, "keys": found.keys, "ranges": ranges, "damage": damage }),
        );
    }
    let mut text = format!("{name}: {}\n", counted(found.keys, "key"));
    for Span { first, last, is_before_gap } in &found.spans {
        let _ = writeln!(text, "  can restore {} to {}", shown(*first), shown(*last));
        if *is_before_gap {
            text.push_str("  GAP: the following writes are missing\n");
        }
    }
    if found.spans.is_empty() {
        text.push_str("  NOTHING can be restored: there is no readable snapshot\n");
    }
    for damage in damage {
        let _ = writeln!(text, "  DAMAGE: {damage}");
    }
    text
}
