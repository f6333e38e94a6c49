//! A simulation of the archive. It runs the real uploader, retention and reader of `quorate_archive`.
//!
//! The cluster is a model: one history of committed entries, which three nodes apply to real stores at their own pace. The
//! bucket fails, hangs and damages objects, old uploaders continue beside new ones, logs are cut, and all disks are rolled back.
//!
//! * `cluster`: the history and the nodes.
//! * `bucket`: the objects and their faults.
//! * `world`: the calls of the archive's code to both.
//! * `check`: the properties.

mod cluster;
mod bucket;
mod world;
mod check;

use std::cell::Cell;
use std::rc::Rc;

use futures::future::{AbortHandle, abortable};
use quorate_archive::core::{Schedule, Until, Uploader};
use quorate_protocol::time::{Millis, Moment};

use self::cluster::NODES;
use self::world::{Machine, World};
use crate::check::Violation;
use crate::figures::Figures;
use crate::rng::RngExt;
use crate::world::Outcome;

const TICK: Millis = Millis(500);

/// The time in which an uploader gets over every earlier fault.
const SETTLE: Millis = Millis(150_000);

/// The most requests with which an uploader may look at an archive that has not changed.
const REQUESTS_OF_LOOK_MAX: u64 = 8;

/// The faults after which every state of the period of retention must still be restorable.
const HARMLESS: &[&str] =
    &["failover", "overlap", "outage", "hang", "slow", "errors", "settings", "idle", "clock-jump"];
const HARMFUL: &[&str] = &["cut-log", "lose", "truncate", "flip", "swap"];

struct Run {
    world: Rc<World>,
    schedule: Schedule,
    /// The running uploaders, and when each stops.
    uploaders: Vec<(AbortHandle, Option<Moment>)>,
    idle_until: Moment,
    /// Whether the archive may have gaps.
    is_harmed: bool,
    /// Whether an object was lost or damaged.
    is_damaged: bool,
    /// The last state of the archive before a rollback that has lost some of its entries.
    protected: Option<quorate_protocol::rpc::bulk::Position>,
}

/// Runs one seed.
pub(crate) fn run(seed: u64, is_traced: bool) -> Outcome {
    let world = Rc::new(World::new(seed, is_traced));
    let schedule = world.draw(|rng| Schedule {
        check_interval: Millis(rng.between(3_000, 30_000)),
        bytes_min: rng.one_of(&[0, 4_000, 1 << 30]),
        segments_max: rng.one_of(&[3, 20, 3_600]),
        ..Schedule::new(Millis(rng.between(300, 5_000)), Millis(rng.between(10_000, 200_000)))
    });
    let mut run = Run {
        world: Rc::clone(&world),
        schedule,
        uploaders: Vec::new(),
        idle_until: Moment(0),
        is_harmed: false,
        is_damaged: false,
        protected: None,
    };
    let outcome = Rc::new(Cell::new(None));
    let result = Rc::clone(&outcome);
    world.executor.spawn(async move { result.set(Some(run.run().await)) });
    let violation = loop {
        match outcome.take() {
            Some(ended) => break ended.err(),
            None if world.executor.has_ready_task() => world.executor.poll_next(),
            None => world.executor.fire_timer(),
        }
    };
    world.executor.clear();
    let figures =
        Figures { seeds: 1, entries: world.cluster.borrow().last().0, ..world.figures.take() };
    Outcome { figures, violation, trace: world.trace.borrow_mut().take() }
}

impl Run {
    async fn run(&mut self) -> Result<(), Violation> {
        let world = Rc::clone(&self.world);
        let (ticks, mut faults) = world.draw(|rng| (rng.between(100, 500), HARMLESS.to_vec()));
        match world.draw(|rng| rng.below(4)) {
            0 => {}
            1 => faults.push("rollback"),
            2 => faults.extend(HARMFUL),
            _ => faults.extend(HARMFUL.iter().chain(&["rollback"])),
        }
        self.fail_over(None);
        for _ in 0..ticks {
            world.executor.sleep(TICK).await;
            let now = world.executor.now();
            self.uploaders
                .extract_if(.., |(_, until)| until.is_some_and(|it| it <= now))
                .for_each(|it| it.0.abort());
            if now >= self.idle_until {
                (0..world.draw(|rng| rng.below(4))).for_each(|_| world.commit());
            }
            if world.draw(|rng| rng.percent(5)) {
                self.inject(world.draw(|rng| rng.one_of(&faults))).await?;
            }
            if world.draw(|rng| rng.percent(2)) {
                check::some_state(&world).await?;
            }
        }
        self.finish().await
    }

    async fn inject(&mut self, fault: &'static str) -> Result<(), Violation> {
        let world = Rc::clone(&self.world);
        *world.figures.borrow_mut().faults.entry(fault).or_default() += 1;
        world.log(|| format!("fault: {fault}"));
        let until = world.executor.now() + Millis(world.draw(|rng| rng.between(1_000, 25_000)));
        self.is_harmed |= HARMFUL.contains(&fault);
        self.is_damaged |= HARMFUL.contains(&fault) && fault != "cut-log";
        match fault {
            "failover" => self.fail_over(None),
            "overlap" => self.fail_over(Some(until)),
            "settings" => world.cluster.borrow_mut().settings.version += 1,
            "idle" => self.idle_until = until,
            "clock-jump" => world.clock_ahead.update(|ms| if ms == 0 { 1 << 35 } else { 0 }),
            "cut-log" => world.draw(|rng| world.cluster.borrow_mut().cut_logs(rng)),
            "rollback" if !world.cluster.borrow().was_rolled_back() => self.roll_back().await?,
            "rollback" => {}
            _ => world.draw(|rng| world.objects.borrow_mut().inject(fault, until, rng)),
        }
        Ok(())
    }

    /// Starts an uploader on another node. The old one continues until `overlap`.
    fn fail_over(&mut self, overlap: Option<Moment>) {
        for (uploader, until) in &mut self.uploaders {
            *until = until.or(overlap);
            if overlap.is_none() {
                uploader.abort();
            }
        }
        let node = self.world.draw(|rng| rng.below(NODES as u64)) as usize;
        self.world.elect(node);
        let (machine, schedule) = (Machine { world: Rc::clone(&self.world), node }, self.schedule);
        let (task, handle) = abortable(async move {
            Uploader::new(&machine, &machine.world.archive(true), schedule).run().await
        });
        self.world.executor.spawn(async move { drop(task.await) });
        self.uploaders.push((handle, None));
    }

    async fn roll_back(&mut self) -> Result<(), Violation> {
        let world = Rc::clone(&self.world);
        self.uploaders.drain(..).for_each(|(uploader, _)| uploader.abort());
        // Restoring disks takes longer than any request.
        world.executor.sleep(Millis(60_000)).await;
        let archived = check::restore(&world, Until::End).await?.ok().map(|it| it.store.position());
        let kept = world.draw(|rng| world.cluster.borrow_mut().roll_back(rng));
        world.log(|| format!("rolled back to {kept}"));
        if world.draw(|rng| rng.percent(50)) {
            // The cluster overtakes the archive before any uploader sees it.
            world.elect(0);
            (0..220).for_each(|_| world.commit());
        }
        self.protected = archived.filter(|it| it.applied.index > kept);
        self.fail_over(None);
        if world.draw(|rng| rng.percent(50)) {
            self.is_harmed = true;
            world.draw(|rng| world.cluster.borrow_mut().cut_logs(rng));
        }
        Ok(())
    }

    /// Ends the faults, follows the advice of `quorate verify`, and checks the archive.
    async fn finish(&mut self) -> Result<(), Violation> {
        let world = Rc::clone(&self.world);
        world.executor.sleep(SETTLE).await;
        self.uploaders.iter().filter(|it| it.1.is_some()).for_each(|it| it.0.abort());
        // The uploader must find all other damage by itself. A flipped bit does not show in a listing.
        let has_flipped = world.figures.borrow().faults.contains_key("flip");
        if has_flipped || world.cluster.borrow().was_rolled_back() {
            world.log(|| "the operator deletes damaged objects".to_owned());
            check::delete_damaged(&world).await;
            world.executor.sleep(self.schedule.check_interval).await;
        }
        world.commit();
        world.executor.sleep(SETTLE).await;
        let uploads = world.objects.borrow().uploads;
        let requests = world.objects.borrow().requests;
        world.executor.sleep(SETTLE).await;
        check::holds("idle", world.objects.borrow().uploads == uploads, || {
            "an idle cluster uploads objects".to_owned()
        })?;
        let requests = world.objects.borrow().requests - requests;
        let looks = SETTLE.0 / self.schedule.check_interval.0 + 1;
        check::holds("idle", requests <= looks * REQUESTS_OF_LOOK_MAX, || {
            format!("an idle cluster makes {requests} requests for {looks} looks at its archive")
        })?;
        for _ in 0..5 {
            check::some_state(&world).await?;
        }
        let protected = self.protected.filter(|_| !self.is_damaged);
        if world.cluster.borrow().is_stopped || protected.is_some() {
            return check::protected(&world, protected).await;
        }
        check::current(&world).await?;
        if self.is_harmed {
            return Ok(());
        }
        check::retention(&world, self.schedule.keep).await?;
        world.log(|| "the bucket is emptied, and an hour passes without a write".to_owned());
        world.objects.borrow_mut().stored.clear();
        world.clock_ahead.update(|ms| ms + 3_600_000);
        world.executor.sleep(SETTLE).await;
        check::current(&world).await
    }
}
