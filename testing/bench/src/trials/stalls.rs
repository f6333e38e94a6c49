//! The slowest write in a long run at half load.
//!
//! Each minute, a closed loop of 64 clients finds the maximum write rate, and half of that is then written at a fixed
//! rate. The maximum is measured again each minute, because the speed of a virtual machine varies.
//!
//! Some stalls are not the store's fault. So the disk is measured alone first, and stalls of disk and processors are
//! recorded during the run. Redis runs in alternate minutes, for comparison.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::data::{Data, Filling, fill};
use crate::limit::{Syncs, disk_alone};
use crate::load::{Action, Load, Measured, Times, drive};
use crate::machine_stalls::{MachineStalls, Monitor};
use crate::results::Sample;
use crate::rows::{sample, warm_up};
use crate::store::Store;
use crate::stores::quorate::Quorate;
use crate::stores::redis::Redis;
use crate::testbed::Testbed;
use crate::trials::Sizes;

/// How long one fixed rate is kept.
const PART: Duration = Duration::from_secs(60);

/// How long the disk is measured alone, relative to the whole run.
const DISK_SHARE: f64 = 0.2;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Stalls {
    pub(crate) minutes: f64,
    /// The disk alone. Older results lack it.
    #[serde(default)]
    pub(crate) disk: Option<Syncs>,
    /// The minutes of the run. Older results lack them.
    #[serde(default)]
    pub(crate) parts: Vec<Part>,
    /// The whole run.
    pub(crate) sample: Sample,
    /// Redis, unless it is missing or was skipped.
    #[serde(default)]
    pub(crate) beside: Option<OtherDisk>,
}

/// The same for another store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OtherDisk {
    pub(crate) store: String,
    pub(crate) parts: Vec<Part>,
    pub(crate) sample: Sample,
}

/// A minute at one fixed rate, or less at the end.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Part {
    /// The maximum rate, from the closed loop before it.
    pub(crate) closed_per_second: f64,
    pub(crate) worst_us: f64,
    /// How long the slowest write waited for a free connection. Older results lack it.
    #[serde(default)]
    pub(crate) unsent_us: Option<f64>,
    pub(crate) hangs: MachineStalls,
}

pub(crate) async fn measure(
    testbed: &Testbed,
    data: &Arc<Data>,
    times: Times,
    sizes: &Sizes,
) -> Result<Stalls> {
    let minutes = sizes.stall_minutes;
    let window = Duration::from_secs_f64(minutes * 60.0);
    let disk = Some(disk_alone(testbed, window.mul_f64(DISK_SHARE))?);
    let mut quorate = Run::<Quorate>::start(testbed, data, times).await?;
    let mut redis = None;
    if !sizes.stalls_alone {
        let started = Run::<Redis>::start(testbed, data, times).await;
        redis = started.inspect_err(|error| eprintln!("stalls  without redis: {error:#}")).ok();
    }
    let mut left = window;
    while !left.is_zero() {
        let window = left.min(PART);
        left -= window;
        quorate.run_part(testbed, data, times, window).await?;
        if let Some(redis) = &mut redis {
            redis.run_part(testbed, data, times, window).await?;
        }
    }
    let beside = redis.map(Run::end).transpose()?.map(|(parts, sample)| {
        let store = sample.store.clone();
        OtherDisk { store, parts, sample }
    });
    let (parts, sample) = quorate.end()?;
    Ok(Stalls { minutes, disk, parts, sample, beside })
}

/// A running store, and its results so far.
struct Run<S> {
    store: S,
    parts: Vec<Part>,
    all: Option<Measured>,
}

impl<S: Store> Run<S> {
    async fn start(testbed: &Testbed, data: &Arc<Data>, times: Times) -> Result<Self> {
        let mut store = S::start(testbed).await?;
        fill(&store, data, Filling::Separate).await?;
        warm_up(&mut store, data, times.warm).await?;
        Ok(Self { store, parts: Vec::new(), all: None })
    }

    /// Finds the current maximum rate, and writes at half of it for one window.
    async fn run_part(
        &mut self,
        testbed: &Testbed,
        data: &Arc<Data>,
        times: Times,
        window: Duration,
    ) -> Result<()> {
        let (store, load) = (&mut self.store, Load::separate(Action::Write));
        let closed_per_second = drive(store, data, load, times).await?.per_second();
        let paced = Load { per_second: Some((closed_per_second / 2.0) as u32), ..load };
        let monitor = Monitor::start(testbed.scratch())?;
        let measured = drive(store, data, paced, Times { window, ..times }).await?;
        let hangs = monitor.finish(&measured.slowest.time)?;
        let unsent_us = Some(measured.slowest.unsent.as_secs_f64() * 1e6);
        let part = Part { closed_per_second, worst_us: measured.us(1.0), unsent_us, hangs };
        eprintln!("stalls  {}: {part:?}", S::NAME);
        self.parts.push(part);
        match &mut self.all {
            None => self.all = Some(measured),
            Some(all) => all.add(measured)?,
        }
        Ok(())
    }

    fn end(self) -> Result<(Vec<Part>, Sample)> {
        let all = self.all.context("the run was too short")?;
        Ok((self.parts, sample(S::NAME, super::STALLS, 1, all)))
    }
}
