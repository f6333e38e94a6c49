//! The load generator: workers with one request in flight each, in a closed loop or at a fixed rate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use hdrhistogram::Histogram;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::data::{Data, Rng, VALUE_BYTES};
use crate::pace::{RateLimit, nanos};
use crate::processes::{Processes, machine_cpu, own_cpu};
use crate::store::{Connection, Store};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of operations in a load. This is only a safeguard that no load comes close to.
const OPERATIONS_MAX: u64 = 40_000_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Write,
    Read,
}

/// The kind of requests to send, and the number of connections to use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Load {
    pub(crate) action: Action,
    pub(crate) connections: usize,
    /// Requests in flight on each connection.
    pub(crate) in_flight: usize,
    /// The fixed request rate. `None` selects a closed loop, in which each worker sends its next request after
    /// receiving a response.
    pub(crate) per_second: Option<u32>,
    /// Seeds the choice of keys and values.
    pub(crate) seed: u64,
}

/// The durations of a load's warm-up and of the measurement window that follows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Times {
    pub(crate) warm: Duration,
    pub(crate) window: Duration,
}

impl Load {
    /// 64 connections with one request in flight on each.
    pub(crate) fn separate(action: Action) -> Self {
        Self { action, connections: 64, in_flight: 1, per_second: None, seed: 1 }
    }

    /// One connection with 256 requests in flight.
    pub(crate) fn shared(action: Action) -> Self {
        Self { action, connections: 1, in_flight: 256, per_second: None, seed: 1 }
    }
}

/// The results of a load in one window.
#[derive(Debug)]
pub(crate) struct Measured {
    pub(crate) operations: u64,
    pub(crate) errors: u64,
    pub(crate) first_error: Option<String>,
    pub(crate) window: Duration,
    /// Latencies, measured from when a request was sent or, at a fixed rate, from when it was due.
    pub(crate) latency_ns: Histogram<u64>,
    /// The delays of the load generator's timer. Recorded only for a fixed-rate load.
    pub(crate) late_ns: Histogram<u64>,
    /// The longest time without any response.
    pub(crate) silence: Duration,
    pub(crate) servers_cpu: Duration,
    pub(crate) generator_cpu: Duration,
    /// The remaining processor time: kernel threads, unrelated processes, and steal time.
    pub(crate) others_cpu: Duration,
}

impl Measured {
    pub(crate) fn per_second(&self) -> f64 {
        self.operations as f64 / self.window.as_secs_f64()
    }

    /// Adds the results of a later window.
    pub(crate) fn add(&mut self, later: Self) -> Result<()> {
        self.operations += later.operations;
        self.errors += later.errors;
        self.first_error = self.first_error.take().or(later.first_error);
        self.window += later.window;
        self.latency_ns.add(&later.latency_ns)?;
        self.late_ns.add(&later.late_ns)?;
        self.silence = self.silence.max(later.silence);
        self.servers_cpu += later.servers_cpu;
        self.generator_cpu += later.generator_cpu;
        self.others_cpu += later.others_cpu;
        Ok(())
    }

    /// A latency quantile in microseconds.
    pub(crate) fn us(&self, quantile: f64) -> f64 {
        self.latency_ns.value_at_quantile(quantile) as f64 / 1_000.0
    }
}

/// A load that runs until its last window ends.
pub(crate) struct RunningLoad {
    shared: Arc<Shared>,
    workers: JoinSet<()>,
    /// The task that wakes the workers at a fixed rate.
    pacer: Option<AbortHandle>,
}

/// The start of a window.
pub(crate) struct WindowStart {
    at: Instant,
    /// The processor time used so far by the servers, the load generator, and the whole machine.
    cpu: [Duration; 3],
}

/// State shared by the workers of a load.
struct Shared {
    data: Arc<Data>,
    action: Action,
    /// When the load ended.
    ended: OnceLock<Instant>,
    started: AtomicU64,
    answered: AtomicU64,
    pace: Option<RateLimit>,
    counts: Mutex<Counts>,
}

struct Counts {
    /// The start and end of the measurement window. In a closed loop, a request counts if its response arrives in the
    /// window. At a fixed rate, a request counts if it was due in the window.
    from: Option<Instant>,
    to: Option<Instant>,
    latency_ns: Histogram<u64>,
    late_ns: Histogram<u64>,
    errors: u64,
    first_error: Option<String>,
    last_answer: Instant,
    silence: Duration,
}

/// An empty histogram of nanoseconds, up to a minute, with three significant digits.
pub(crate) fn histogram() -> Result<Histogram<u64>> {
    Ok(Histogram::new_with_bounds(1, 60_000_000_000, 3)?)
}

/// Runs a load: a warm-up, and one measured window.
pub(crate) async fn drive<S: Store>(
    store: &mut S,
    data: &Arc<Data>,
    load: Load,
    times: Times,
) -> Result<Measured> {
    let mut running = RunningLoad::start(store, data, load).await?;
    sleep(times.warm).await;
    let start = running.begin_window(store.processes())?;
    sleep(times.window).await;
    let measured = running.finish_window(store.processes(), &start, true).await?;
    store.processes().check()?;
    Ok(measured)
}

impl RunningLoad {
    /// Connects, and starts the workers.
    pub(crate) async fn start<S: Store>(store: &S, data: &Arc<Data>, load: Load) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..load.connections {
            connections.push(store.connect().await.context("connecting")?);
        }
        Self::start_on(&connections, data, load)
    }

    /// Starts the workers on connections that are already open.
    pub(crate) fn start_on<C: Connection>(
        connections: &[C],
        data: &Arc<Data>,
        load: Load,
    ) -> Result<Self> {
        let count = connections.len() * load.in_flight;
        let now = Instant::now();
        let shared = Arc::new(Shared {
            data: data.clone(),
            action: load.action,
            ended: OnceLock::new(),
            started: AtomicU64::new(0),
            answered: AtomicU64::new(0),
            pace: load.per_second.map(|rate| RateLimit::new(rate, count)),
            counts: Mutex::new(Counts {
                from: None,
                to: None,
                latency_ns: histogram()?,
                late_ns: histogram()?,
                errors: 0,
                first_error: None,
                last_answer: now,
                silence: Duration::ZERO,
            }),
        });
        let mut workers = JoinSet::new();
        for at in 0..count {
            let rng = Rng((load.seed + at as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
            let connection = connections[at / load.in_flight].clone();
            workers.spawn(shared.clone().work(connection, rng));
        }
        let pacer =
            load.per_second.map(|_| tokio::spawn(shared.clone().keep_pace()).abort_handle());
        Ok(Self { shared, workers, pacer })
    }

    /// The number of successful requests so far.
    pub(crate) fn answered(&self) -> u64 {
        self.shared.answered.load(Ordering::Relaxed)
    }

    pub(crate) fn begin_window(&self, servers: &Processes) -> Result<WindowStart> {
        let mut counts = self.shared.counts()?;
        let cpu = [servers.cpu(), own_cpu(), machine_cpu()];
        let at = Instant::now();
        counts.latency_ns.reset();
        counts.late_ns.reset();
        counts.from = Some(at);
        counts.to = None;
        counts.last_answer = at;
        counts.silence = Duration::ZERO;
        Ok(WindowStart { at, cpu })
    }

    /// Starts a window directly after the previous window. The new window also counts requests that were due earlier
    /// and are still unanswered, because those requests might be the slowest.
    pub(crate) fn begin_next_window(&self, servers: &Processes) -> Result<WindowStart> {
        let from = self.shared.counts()?.from;
        let start = self.begin_window(servers)?;
        self.shared.counts()?.from = from.or(Some(start.at));
        Ok(start)
    }

    /// Returns the results of a window. If `is_last` is set, also stops the load and waits for the requests in flight.
    pub(crate) async fn finish_window(
        &mut self,
        servers: &Processes,
        start: &WindowStart,
        is_last: bool,
    ) -> Result<Measured> {
        let now = Instant::now();
        let window = now - start.at;
        let cpu = [servers.cpu(), own_cpu(), machine_cpu()];
        // Saturating, because a restarted process counts from zero again.
        let [servers_cpu, generator_cpu, machine] =
            [0, 1, 2].map(|at| cpu[at].saturating_sub(start.cpu[at]));
        self.shared.counts()?.close(now);
        if is_last {
            self.end().await;
        }
        let mut counts = self.shared.counts()?;
        let latency_ns = std::mem::replace(&mut counts.latency_ns, histogram()?);
        if latency_ns.is_empty() {
            let why = counts.first_error.as_deref().unwrap_or("no errors either");
            bail!("no request succeeded: {why}");
        }
        Ok(Measured {
            operations: latency_ns.len(),
            errors: std::mem::take(&mut counts.errors),
            first_error: counts.first_error.take(),
            window,
            latency_ns,
            late_ns: std::mem::replace(&mut counts.late_ns, histogram()?),
            silence: counts.silence,
            servers_cpu,
            generator_cpu,
            others_cpu: machine.saturating_sub(servers_cpu + generator_cpu),
        })
    }

    async fn end(&mut self) {
        // Setting the end time fails only if it is already set.
        let _ = self.shared.ended.set(Instant::now());
        if let Some(pace) = &self.shared.pace {
            pace.wake_all();
        }
        let drain = async { while self.workers.join_next().await.is_some() {} };
        if timeout(REQUEST_TIMEOUT * 3, drain).await.is_err() {
            self.workers.abort_all();
        }
    }
}

impl Drop for RunningLoad {
    fn drop(&mut self) {
        if let Some(pacer) = &self.pacer {
            pacer.abort();
        }
    }
}

impl Counts {
    fn close(&mut self, now: Instant) {
        self.silence = self.silence.max(now - self.last_answer);
        self.to = Some(now);
    }

    fn is_in_window(&self, at: Instant) -> bool {
        self.from.is_some_and(|from| at >= from) && self.to.is_none_or(|to| at < to)
    }
}

impl Shared {
    fn counts(&self) -> Result<std::sync::MutexGuard<'_, Counts>> {
        self.counts.lock().map_err(|_| anyhow!("a worker panicked"))
    }

    async fn work<C: Connection>(self: Arc<Self>, mut connection: C, mut rng: Rng) {
        while let Some(due) = self.wait_for_turn().await {
            let key = self.data.key(&mut rng);
            let value = self.data.value(&mut rng);
            let sent = Instant::now();
            let outcome = timeout(REQUEST_TIMEOUT, async {
                match self.action {
                    Action::Write => connection.write(key, value).await,
                    Action::Read => connection.read(key).await.and_then(check_length),
                }
            });
            let outcome = outcome.await.unwrap_or_else(|_| bail!("no answer in time"));
            self.count(due, sent, &outcome);
            if outcome.is_err() {
                // Do not spin if requests fail immediately.
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    /// Waits until the next request is due, and returns its due time. In a closed loop, requests have no due time and
    /// the result is `Some(None)`.
    ///
    /// Returns `None` once the load has ended. At a fixed rate, requests that were due before the end are still sent,
    /// for at most [`REQUEST_TIMEOUT`] after it.
    async fn wait_for_turn(&self) -> Option<Option<Instant>> {
        if self.started.fetch_add(1, Ordering::Relaxed) >= OPERATIONS_MAX {
            return None;
        }
        let Some(pace) = &self.pace else {
            return self.ended.get().is_none().then_some(None);
        };
        let request = pace.take();
        let due = pace.due(request);
        while Instant::now() < due && self.ended.get().is_none() {
            pace.wait(request).await;
        }
        match self.ended.get() {
            Some(ended) if due >= *ended => None,
            Some(ended) if ended.elapsed() > REQUEST_TIMEOUT => {
                let error = anyhow!("never sent: earlier requests took too long");
                self.count(Some(due), due, &Err(error));
                None
            }
            _ => Some(Some(due)),
        }
    }

    async fn keep_pace(self: Arc<Self>) {
        let Some(pace) = &self.pace else { return };
        let record_delay = |late: Duration| {
            if let Ok(mut counts) = self.counts()
                && counts.is_in_window(Instant::now())
            {
                counts.late_ns.saturating_record(nanos(late));
            }
        };
        if let Err(error) = pace.run(record_delay).await
            && let Ok(mut counts) = self.counts()
        {
            counts.errors += 1;
            counts.first_error.get_or_insert_with(|| format!("the timer: {error:#}"));
        }
    }

    fn count(&self, due: Option<Instant>, sent: Instant, outcome: &Result<()>) {
        let Ok(mut counts) = self.counts() else { return };
        let now = Instant::now();
        match outcome {
            Ok(()) => {
                self.answered.fetch_add(1, Ordering::Relaxed);
                if counts.is_in_window(due.unwrap_or(now)) {
                    let from = due.unwrap_or(sent);
                    counts.latency_ns.saturating_record(nanos(now - from));
                }
                if counts.is_in_window(now) {
                    counts.silence = counts.silence.max(now - counts.last_answer);
                }
                counts.last_answer = now;
            }
            // Errors count outside the window too.
            Err(error) => {
                counts.errors += 1;
                counts.first_error.get_or_insert_with(|| format!("{error:#}"));
            }
        }
    }
}

/// Fails if a read returned no value, or one of a wrong length.
fn check_length(bytes: usize) -> Result<()> {
    if bytes == VALUE_BYTES { Ok(()) } else { bail!("a value of {bytes} bytes was read") }
}
