//! The properties of an archive.

use std::ops::ControlFlow;
use std::rc::Rc;

use quorate_archive::core::{Error, Folder, Replay, Restored, Until};
use quorate_protocol::ids::Revision;
use quorate_protocol::rpc::bulk::Position;
use quorate_protocol::time::{Millis, Timestamp};

use super::cluster::{Step, leases};
use super::world::World;
use crate::check::Violation;
use crate::rng::RngExt;

pub(super) fn holds(
    checker: &'static str,
    is_true: bool,
    what: impl FnOnce() -> String,
) -> Result<(), Violation> {
    if is_true { Ok(()) } else { Err(Violation { checker, what: what() }) }
}

async fn folder(world: &Rc<World>) -> Folder {
    let folders = world.archive(false).folders(None).await;
    folders.expect("a checker's requests succeed").pop().unwrap_or_default()
}

/// Restores a state. It must be the cluster's state at `until`, unless the reader says that the archive ends before.
pub(super) async fn restore(
    world: &Rc<World>,
    until: Until,
) -> Result<Result<Restored, Error>, Violation> {
    let restored = Replay::new(&world.archive(false), &folder(world).await).restore(until).await;
    world.count(if restored.is_ok() { "restored" } else { "not restorable" });
    let Ok(Restored { store, is_end, .. }) = &restored else { return Ok(restored) };
    let index = store.applied().index.0 as usize;
    let is_right = |history: &Vec<Step>| {
        let Some(step) = history.get(index - 1) else { return false };
        let is_wanted = match until {
            Until::End => true,
            Until::Revision(revision) => step.position.revision == revision,
            Until::Time(time) => {
                step.entry.time <= time
                    && (*is_end || history.get(index).is_some_and(|next| next.entry.time > time))
            }
        };
        is_wanted && step.position == store.position() && step.leases == leases(store)
    };
    let cluster = world.cluster.borrow();
    holds("state", [&cluster.history, &cluster.lost].into_iter().any(is_right), || {
        format!("{until:?} gives {:?}, which the cluster did not have then", store.position())
    })?;
    Ok(restored)
}

pub(super) async fn some_state(world: &Rc<World>) -> Result<(), Violation> {
    let last = world.cluster.borrow().last();
    let until = world.draw(|rng| match rng.below(4) {
        0 => Until::End,
        1 => Until::Revision(Revision(rng.between(1, last.0))),
        _ => Until::Time(Timestamp(rng.below(world.time().0))),
    });
    restore(world, until).await.map(drop)
}

pub(super) async fn delete_damaged(world: &Rc<World>) {
    let (archive, folder) = (world.archive(false), folder(world).await);
    let mut replay = Replay::new(&archive, &folder);
    let found =
        replay.inspect(&mut |_| ControlFlow::Continue(())).await.expect("only objects are damaged");
    replay.check_snapshots(&found).await.expect("only objects are damaged");
    for damage in replay.damage {
        world.count("damage found");
        world.log(|| damage.to_string());
        world.objects.borrow_mut().stored.remove(&damage.path);
    }
}

/// After the faults, the archive must have the cluster's last state and settings.
pub(super) async fn current(world: &Rc<World>) -> Result<(), Violation> {
    let restored =
        restore(world, Until::End).await?.map(|it| (it.store.position(), it.settings.version));
    let cluster = world.cluster.borrow();
    let wanted =
        (cluster.history.last().expect("there was an election").position, cluster.settings.version);
    holds("liveness", restored == Ok(wanted), || {
        format!("the archive has {restored:?}, and not {wanted:?}")
    })
}

/// Uploads stop only after a rollback. If the archive had the state `before`, it must still end with that state.
pub(super) async fn protected(
    world: &Rc<World>,
    before: Option<Position>,
) -> Result<(), Violation> {
    let (is_stopped, was_rolled_back) =
        (world.cluster.borrow().is_stopped, world.cluster.borrow().was_rolled_back());
    holds("rollback", is_stopped && was_rolled_back, || {
        format!("stopped: {is_stopped}, rolled back: {was_rolled_back}")
    })?;
    let now = restore(world, Until::End).await?.ok().map(|it| it.store.position());
    holds("rollback", before.is_none() || now == before, || {
        format!("the archive had {before:?}, and has {now:?}")
    })
}

/// Without damage, the archive has no gap. It covers the period of retention, and not much more.
pub(super) async fn retention(world: &Rc<World>, keep: Millis) -> Result<(), Violation> {
    let (archive, folder) = (world.archive(false), folder(world).await);
    let found = Replay::new(&archive, &folder).inspect(&mut |_| ControlFlow::Continue(())).await;
    let spans = found.expect("nothing is damaged").spans;
    let newest =
        folder.snapshots.iter().map(|it| it.modified).max().expect("the archive is current");
    let is_old = |modified| newest.since(modified) >= keep;
    let has_deleted = world.figures.borrow().events.contains_key("deletion");
    let last = spans.last().expect("the archive is current");
    // An object that a request has stored late may follow the deletion of its neighbours.
    let first = folder
        .snapshots
        .iter()
        .find(|it| it.name.point() == last.first)
        .expect("a span begins with a snapshot");
    let covers = is_old(first.modified) || (!has_deleted && spans.len() == 1);
    holds("retention", covers, || format!("{spans:?} do not cover {keep} before {newest:?}"))?;
    let old = folder.snapshots.iter().filter(|it| is_old(it.modified)).count();
    holds("retention", old <= OLD_SNAPSHOTS_MAX, || {
        format!("{old} snapshots are older than {keep}")
    })
}

/// One old snapshot is needed. An uploader that stops after a snapshot leaves the deletions to the next snapshot.
const OLD_SNAPSHOTS_MAX: usize = 4;
