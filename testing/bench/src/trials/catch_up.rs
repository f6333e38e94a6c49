//! Measures how long a restarted node takes to catch up, and how much this slows down the other nodes.
//!
//! The trial kills a node other than the coordinator, and waits until the view excludes that node. After the node has
//! missed a given number of writes, the trial restarts it under the same load. The node has caught up when it is a
//! member again and its log has reached the position that the coordinator had when the node rejoined.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use serde::Serialize;
use tokio::time::sleep;

use crate::data::{Data, Filling, fill};
use crate::load::{Action, Load, RunningLoad, Times};
use crate::store::Store;
use crate::stores::quorate::Quorate;
use crate::testbed::Testbed;

/// The timeout for evicting the killed node, and for its catch-up.
const TIMEOUT: Duration = Duration::from_secs(180);

/// The minimum write rate. The trial fails if the cluster is slower.
const WRITES_PER_SECOND_MIN: u64 = 2_000;

/// The interval between requests for the cluster's status.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The results. Rates are in writes per second.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct CatchUp {
    pub(crate) missed_writes: u64,
    /// The number of entries missing from the node's log when it restarted.
    pub(crate) missed_entries: u64,
    /// The time from the node's restart until it became a member. `back_seconds` is the time until it had caught up.
    pub(crate) member_seconds: f64,
    pub(crate) back_seconds: f64,
    /// Whether the node needed a snapshot transfer, as opposed to catching up from the log.
    pub(crate) was_copied: bool,
    pub(crate) with_three: f64,
    pub(crate) with_two: f64,
    pub(crate) meanwhile: f64,
    pub(crate) after: f64,
    /// The longest time without a response while the node was catching up.
    pub(crate) silence_ms: f64,
    pub(crate) errors: u64,
}

impl CatchUp {
    /// The write rate during catch-up, as a share of the rate with two nodes.
    pub(crate) fn kept(&self) -> f64 {
        self.meanwhile / self.with_two
    }
}

pub(crate) async fn measure(
    testbed: &Testbed,
    data: &Arc<Data>,
    times: Times,
    missed_writes: u64,
) -> Result<CatchUp> {
    let mut store = Quorate::start(testbed).await?;
    fill(&store, data, Filling::Separate).await?;
    let leader = store.leader().await?;
    let follower = (0..3).find(|node| *node != leader).context("there is no other node")?;
    let observer = store.observer()?;
    let mut load = RunningLoad::start(&store, data, Load::shared(Action::Write)).await?;
    sleep(times.warm).await;
    let start = load.begin_window(store.processes())?;
    sleep(times.window).await;
    let three = load.finish_window(store.processes(), &start, false).await?;

    let position = store.node_status(&observer, follower).await?.position;
    store.processes().kill(follower)?;
    let killed = Instant::now();
    while store.node_status(&observer, follower).await.is_ok_and(|now| now.is_member) {
        if killed.elapsed() > TIMEOUT {
            bail!("it is still a member {} s after it was killed", TIMEOUT.as_secs());
        }
        sleep(POLL_INTERVAL).await;
    }
    let start = load.begin_window(store.processes())?;
    let from = load.answered();
    let began = Instant::now();
    while load.answered() < from + missed_writes {
        if began.elapsed() > Duration::from_secs(10 + missed_writes / WRITES_PER_SECOND_MIN) {
            bail!("only {} writes with two nodes", load.answered() - from);
        }
        sleep(Duration::from_millis(5)).await;
    }
    let two = load.finish_window(store.processes(), &start, false).await?;

    let logged = store.processes().output(follower).len();
    let start = load.begin_window(store.processes())?;
    let now = store.node_status(&observer, follower).await?;
    let missed_entries = now.coordinator_position - position;
    let started = Instant::now();
    store.processes().restart(follower)?;
    let (member, back) = wait_until_caught_up(&store, follower, started).await?;
    let meanwhile = load.finish_window(store.processes(), &start, false).await?;
    let was_copied = store.processes().output(follower)[logged..].contains("copying a state");

    let start = load.begin_window(store.processes())?;
    sleep(times.window).await;
    let after = load.finish_window(store.processes(), &start, true).await?;
    store.processes().check()?;
    Ok(CatchUp {
        missed_writes,
        missed_entries,
        member_seconds: member.as_secs_f64(),
        back_seconds: back.as_secs_f64(),
        was_copied,
        with_three: three.per_second(),
        with_two: two.per_second(),
        meanwhile: meanwhile.per_second(),
        after: after.per_second(),
        silence_ms: meanwhile.silence.as_secs_f64() * 1_000.0,
        errors: [three, two, meanwhile, after].iter().map(|measured| measured.errors).sum(),
    })
}

/// Returns how long a node took to become a member, and to catch up.
async fn wait_until_caught_up(
    store: &Quorate,
    node: usize,
    started: Instant,
) -> Result<(Duration, Duration)> {
    let observer = store.observer()?;
    let mut member = None;
    loop {
        // The status may be unavailable for a moment.
        if let Ok(now) = store.node_status(&observer, node).await {
            if !now.is_member {
                member = None;
            } else if member.is_none() {
                member = Some((started.elapsed(), now.coordinator_position));
            }
            if let Some((member, needed)) = member
                && now.position >= needed
            {
                return Ok((member, started.elapsed()));
            }
        }
        if started.elapsed() > TIMEOUT {
            let is_member = member.is_some();
            bail!("not caught up after {} s; a member: {is_member}", TIMEOUT.as_secs());
        }
        sleep(POLL_INTERVAL).await;
    }
}
