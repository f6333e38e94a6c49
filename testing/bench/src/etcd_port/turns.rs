//! The benchmark rows that compare programs side by side. All clusters keep running, and the load goes to one cluster
//! at a time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, ENDPOINTS, Program, TIMEOUT};
use super::kubernetes;
use super::table::Table;
use super::watches::{WatchTarget, Watches};
use crate::data::Rng;
use crate::load::{Action, Load, Times};
use crate::sample::Spread;

const WATCHERS: usize = 1_000;

const WATCHED_KEY: &str = "watched";

#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    pub(super) name: &'static str,
    kind: Kind,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// Measures the cost of a request. The numbers are the connections, and the requests in flight on each.
    Many(Action, usize, usize),
    /// The latency of a single client.
    One(Action),
    /// The cost of an event.
    Events,
    /// The time from a put at one follower to its event at the other.
    OneEvent,
    Kubernetes,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) rounds: u32,
    pub(super) times: Times,
    /// The number of streams that the watchers share.
    pub(super) streams: usize,
}

/// The named results of one turn, which is one measurement of one program.
type Figures = Vec<(&'static str, f64)>;

impl Row {
    /// All rows, in the order in which they run. Gets run first, so that checkpoints caused by the puts do not affect
    /// them.
    pub(super) const ALL: &[Self] = &[
        Self { name: "get-1", kind: Kind::One(Action::Read) },
        Self { name: "get-64", kind: Kind::Many(Action::Read, 64, 1) },
        Self { name: "get-1000", kind: Kind::Many(Action::Read, 100, 10) },
        Self { name: "events", kind: Kind::Events },
        Self { name: "event-1", kind: Kind::OneEvent },
        Self { name: "put-1", kind: Kind::One(Action::Write) },
        Self { name: "put-64", kind: Kind::Many(Action::Write, 64, 1) },
        Self { name: "put-1000", kind: Kind::Many(Action::Write, 100, 10) },
        Self { name: "kubernetes", kind: Kind::Kubernetes },
    ];
}

pub(super) async fn measure(
    programs: &[Program],
    rows: &[&Row],
    plan: Plan,
    table: &mut Table,
) -> Result<()> {
    let mut clusters = Vec::new();
    for program in programs {
        clusters.push((program.name, program.start("turns").await.context(program.name)?));
    }
    for row in rows {
        for _ in 0..plan.rounds {
            for (name, cluster) in &mut clusters {
                if table.has_failed(row.name, name) {
                    continue;
                }
                match turn(cluster, row.kind, plan).await {
                    Ok(figures) => table.add(row.name, name, &figures),
                    Err(error) => table.fail(row.name, name, &error),
                }
            }
            clusters.reverse();
        }
        eprintln!("{} is done", row.name);
    }
    Ok(())
}

async fn turn(cluster: &mut Cluster, kind: Kind, plan: Plan) -> Result<Figures> {
    match kind {
        Kind::Many(action, connections, in_flight) => {
            let load = Load { connections, in_flight, ..Load::separate(action) };
            let measured = cluster.drive(load, 0, plan.times).await?;
            let us = us_each(measured.servers_cpu, measured.operations as f64);
            Ok(vec![("processor us per request", us), ("requests/s", measured.per_second())])
        }
        Kind::One(action) => latency(cluster, action, plan.times).await,
        Kind::Events => events(cluster, plan).await,
        Kind::OneEvent => one_event(cluster, plan.times).await,
        Kind::Kubernetes => {
            let cpu = cluster.processes.cpu();
            let (updates, took) = kubernetes::run(cluster, plan.times.window).await?;
            let us = us_each(cluster.processes.cpu().saturating_sub(cpu), updates as f64);
            let per_second = updates as f64 / took.as_secs_f64();
            Ok(vec![("processor us per update", us), ("updates/s", per_second)])
        }
    }
}

/// Measures latency averaged over the endpoints, since the leader's endpoint is faster than the others.
async fn latency(cluster: &mut Cluster, action: Action, times: Times) -> Result<Figures> {
    let load = Load { connections: 1, ..Load::separate(action) };
    let times = Times { warm: times.warm / 4, window: times.window / 2 };
    let mut median_us = 0.0;
    let mut p99_us = 0.0;
    for endpoint in 0..ENDPOINTS {
        let measured = cluster.drive(load, endpoint, times).await?;
        median_us += measured.us(0.5) / ENDPOINTS as f64;
        p99_us += measured.us(0.99) / ENDPOINTS as f64;
    }
    Ok(vec![("median us", median_us), ("p99 us", p99_us)])
}

/// Measures the cost of watch events. One client puts to the watched key, then waits until every watcher has received
/// the event. Without this wait, a program could benefit from falling behind and batching events. The processor time
/// includes the puts.
async fn events(cluster: &Cluster, plan: Plan) -> Result<Figures> {
    let targets = vec![WatchTarget { key: WATCHED_KEY.to_owned(), is_prefix: false }; WATCHERS];
    let mut watches = Watches::create(cluster, &targets, plan.streams).await?;
    ensure!(watches.created() == WATCHERS, "only {} watches were created", watches.created());
    let mut clients = Vec::new();
    for endpoint in 0..ENDPOINTS {
        clients.push(cluster.connect(endpoint).await?);
    }
    let mut rng = Rng(1);
    let mut puts = 0;
    let mut deliver = async |duration: Duration| {
        let cpu = cluster.processes.cpu();
        let began = Instant::now();
        let mut events = 0.0;
        while began.elapsed() < duration {
            let put =
                clients[puts % ENDPOINTS].put(WATCHED_KEY, cluster.data.value(&mut rng), None);
            timeout(TIMEOUT, put).await.context("a put took too long")??;
            puts += 1;
            watches.expect_events(puts * WATCHERS).await?;
            events += WATCHERS as f64;
        }
        let us = us_each(cluster.processes.cpu().saturating_sub(cpu), events);
        let per_second = events / began.elapsed().as_secs_f64();
        anyhow::Ok(vec![("processor us per event", us), ("events/s", per_second)])
    };
    deliver(plan.times.warm).await?;
    deliver(plan.times.window).await
}

async fn one_event(cluster: &Cluster, times: Times) -> Result<Figures> {
    let leader = cluster.leader().await?;
    let mut writer = cluster.connect(leader + 1).await?;
    let mut stream = cluster.connect(leader + 2).await?.watch(WATCHED_KEY, None).await?;
    let created = stream.message().await?;
    ensure!(created.is_some_and(|it| it.created()), "the watch was not created");
    let mut puts = Vec::new();
    let mut events = Vec::new();
    let began = Instant::now();
    while began.elapsed() < times.window {
        // An irregular pause, so that the puts do not follow the rhythm of the store's timers.
        sleep(Duration::from_millis(1 + puts.len() as u64 * 7 % 10)).await;
        let sent = Instant::now();
        let us = || sent.elapsed().as_secs_f64() * 1e6;
        let put = async { writer.put(WATCHED_KEY, "value", None).await.map(|_| us()) };
        let event = async { stream.message().await.map(|_| us()) };
        let both = timeout(TIMEOUT, async { tokio::try_join!(put, event) }).await;
        let (put, event) = both.context("an event took too long")??;
        puts.push(put);
        events.push(event);
    }
    let [put, event] = [puts, events].map(|all| Spread::of(all).map_or(f64::NAN, |it| it.median));
    Ok(vec![("median us of the put", put), ("of the event", event), ("event / put", event / put)])
}

fn us_each(cpu: Duration, count: f64) -> f64 {
    cpu.as_secs_f64() * 1e6 / count
}
