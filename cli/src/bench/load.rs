//! Sends the requests: first writes all keys if needed, then runs the clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use quorate_client::router::command::{Operation, Put, Txn};
use quorate_client::router::{ChangeOptions, ReadOptions, Router};
use quorate_client::{Client, DEFAULT_TIMEOUT, Error, Transaction, Value};
use quorate_protocol::seeded::SeededRng;
use tokio::task::JoinSet;

use super::report::Measurements;
use super::{GRACE, PREFIX};
use crate::args::{Bench, Workload};

/// The number of concurrent requests during the initial write of all keys.
const ALL_KEYS_IN_FLIGHT: usize = 256;

/// Values are slices of one random text. This is the number of different offsets.
const OFFSETS: u32 = 4_096;

const LETTERS: &[u8; 62] = b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

/// The maximum delay of a Tokio timer. Tokio counts in milliseconds, and rounds the deadline up and the current time
/// down.
const TIMER_DELAY_MAX: Duration = Duration::from_millis(2);

/// A plan, with the clients and data to run it.
#[derive(Debug)]
pub(crate) struct Load {
    pub(crate) plan: Bench,
    /// Random letters and digits, so that values do not compress well.
    text: Vec<u8>,
    /// One client for each connection.
    pub(crate) clients: Vec<Router>,
}

impl Load {
    pub(crate) fn new(plan: Bench, client: Router) -> Self {
        let mut random = random();
        let text =
            (0..plan.value_bytes + OFFSETS).map(|_| LETTERS[below(&mut random, 62) as usize]);
        Self { text: text.collect(), plan, clients: vec![client] }
    }

    /// Writes every key once. Stops at the first error.
    pub(crate) async fn write_all(self: &Arc<Self>) -> Result<(), Error> {
        let write = |first| {
            let load = Arc::clone(self);
            async move {
                for key in (first..load.plan.keys).step_by(ALL_KEYS_IN_FLIGHT) {
                    load.write_first(key).await?;
                }
                Ok::<_, Error>(())
            }
        };
        let mut workers: JoinSet<_> = (0..).take(ALL_KEYS_IN_FLIGHT).map(write).collect();
        while let Some(ended) = workers.join_next().await {
            ended.expect("no worker panics")?;
        }
        Ok(())
    }

    /// Writes a key before the measurement.
    pub(crate) async fn write_first(&self, key: u32) -> Result<(), Error> {
        let timeout = self.plan.timeout.max(DEFAULT_TIMEOUT);
        self.write(self.client(key), key, key % OFFSETS, timeout).await
    }

    async fn write(
        &self,
        client: &Router,
        key: u32,
        offset: u32,
        timeout: Duration,
    ) -> Result<(), Error> {
        let value = self.text[offset as usize..][..self.plan.value_bytes as usize].to_vec();
        let options = ChangeOptions::default().timeout(timeout);
        let keys = (0..self.plan.batch).map(|at| key_name((key + at) % self.plan.keys));
        let value = Value::from(value);
        let puts: Vec<_> =
            keys.map(|key| Operation::Put(Put::of(key.into(), value.clone()))).collect();
        client.txn_with(Txn::of(puts), options).await.map(drop)
    }

    async fn read(&self, client: &Router, key: u32) -> Result<(), Error> {
        let consistency = self.plan.consistency;
        let options = ReadOptions::default()
            .level(consistency.level)
            .nearby(consistency.nearby)
            .max_age(consistency.max_age);
        client.query(Txn::get(key_name(key)), options.timeout(self.plan.timeout)).await.map(drop)
    }

    /// Reads one balance from each of the key groups `a` and `b`, and transfers 1 between the two. A missing key has
    /// the balance 0.
    async fn transfer(&self, client: &Router, random: &mut SeededRng) -> Result<(), Error> {
        let keys = self.plan.keys.div_ceil(2);
        let [a, b] = &["a", "b"].map(|side| format!("{PREFIX}{side}/{:08}", below(random, keys)));
        let amount = if below(random, 2) == 0 { 1 } else { -1 };
        let run = |transaction: Transaction| async move {
            tokio::try_join!(add(&transaction, a, -amount), add(&transaction, b, amount)).map(drop)
        };
        let client = Client::from(client.clone()).with_timeout(self.plan.timeout);
        let ended = tokio::time::timeout(self.plan.timeout, client.transaction(run)).await;
        ended.map_err(|_| Error::Unavailable { why: "the transfer timed out".to_owned() })?
    }

    /// Returns the connection for a benchmark client or key with this number. Connections are assigned round-robin.
    fn client(&self, number: u32) -> &Router {
        &self.clients[number as usize % self.clients.len()]
    }
}

/// One run of all clients.
#[derive(Debug)]
pub(crate) struct LoadRun {
    pub(crate) load: Arc<Load>,
    /// The start of the warm-up.
    first: Instant,
    /// The number of open-loop requests that the clients have started.
    taken: AtomicU64,
    tally: Mutex<Measurements>,
}

impl LoadRun {
    pub(crate) fn begin(load: Arc<Load>) -> Arc<Self> {
        let first = Instant::now();
        let begin = first + load.plan.warmup;
        let tally = Mutex::new(Measurements::new(begin, begin + load.plan.duration));
        Arc::new(Self { load, first, taken: AtomicU64::new(0), tally })
    }

    /// Starts all clients. They stop when the run ends.
    pub(crate) fn clients(self: &Arc<Self>) -> JoinSet<()> {
        (0..self.load.plan.clients).map(|number| Arc::clone(self).run_client(number)).collect()
    }

    pub(crate) fn tally(&self) -> MutexGuard<'_, Measurements> {
        self.tally.lock().expect("no holder panics")
    }

    /// Waits until the next request may start. Returns the instant from which its latency is measured, or `None` when
    /// the run is over.
    ///
    /// In an open loop, request `n` is due `n / rate` seconds after the first, even if earlier ones are unanswered. If
    /// all clients are busy then, its latency counts from when it was due. So if the cluster stalls for a second, all
    /// requests due in that second are slow, not just those in flight. This avoids coordinated omission.
    async fn next_start(&self) -> Option<Instant> {
        let Some(rate) = self.load.plan.rate else {
            let now = Instant::now();
            return (now < self.tally().end).then_some(now);
        };
        let number = self.taken.fetch_add(1, Ordering::Relaxed);
        let due = self.first + Duration::from_secs_f64(number as f64 / f64::from(rate));
        let continues = || {
            let end = self.tally().end;
            due < end && Instant::now() < end + GRACE
        };
        if continues() {
            // Wake up early rather than late, because a late start counts as latency.
            tokio::time::sleep_until((due - TIMER_DELAY_MAX).into()).await;
        }
        let measured_from = self.first + self.load.plan.warmup;
        continues().then(|| {
            let start = due.min(Instant::now());
            // A request that is due during the measurement is counted in it, even if it starts slightly early.
            if due < measured_from { start } else { start.max(measured_from) }
        })
    }

    async fn run_client(self: Arc<Self>, number: u32) {
        let load = &self.load;
        let client = load.client(number);
        let mut random = random();
        while let Some(start) = self.next_start().await {
            let reads = below(&mut random, 100) < u32::from(load.plan.reads_percent());
            let key = choose_key(&mut random, load.plan.workload, load.plan.keys);
            let count = if reads { 1 } else { load.plan.batch };
            self.tally().unanswered += u64::from(count);
            let outcome = match reads {
                true => load.read(client, key).await,
                false if load.plan.workload == Workload::Transfer => {
                    load.transfer(client, &mut random).await
                }
                false => {
                    let offset = below(&mut random, OFFSETS);
                    load.write(client, key, offset, load.plan.timeout).await
                }
            };
            let ended = Instant::now();
            let mut tally = self.tally();
            (0..count).for_each(|_| tally.count(reads, start, ended, outcome.as_ref().err()));
        }
    }
}

async fn add(transaction: &Transaction, key: &str, amount: i64) -> Result<(), Error> {
    let value = transaction.read(key).await?;
    let balance = value.and_then(|value| value.as_str().ok()?.parse::<i64>().ok());
    transaction.write(key, balance.unwrap_or(0).wrapping_add(amount).to_string());
    Ok(())
}

fn key_name(key: u32) -> String {
    format!("{PREFIX}{key:08}")
}

fn random() -> SeededRng {
    SeededRng::new(getrandom::u64().expect("the system gives out randomness"))
}

fn below(random: &mut SeededRng, end: u32) -> u32 {
    u32::try_from(random.below(u64::from(end))).expect("below a u32")
}

/// Chooses a key uniformly or, for the Zipf workload, chooses key `n` about `1 / (n + 1)` times as often as the first.
fn choose_key(random: &mut SeededRng, workload: Workload, keys: u32) -> u32 {
    if workload != Workload::Zipf {
        return below(random, keys);
    }
    let fraction = f64::from(below(random, u32::MAX)) / f64::from(u32::MAX);
    (((f64::from(keys) + 1.0).powf(fraction) - 1.0) as u32).min(keys - 1)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    #[test]
    fn zipf_prefers_the_first_keys() {
        let mut random = SeededRng::new(1);
        let mut draw = |keys| choose_key(&mut random, Workload::Zipf, keys);
        let below_root = (0..10_000).filter(|_| draw(10_000) < 100).count();
        assert!((4_800..5_200).contains(&below_root), "{below_root}");
        assert!((0..100).all(|_| draw(1) == 0));
    }

    /// A run in an open loop, without a warm-up.
    fn paced(rate: &str, duration: &str) -> Arc<LoadRun> {
        let args = ["quorate", "bench", "--rate", rate, "--duration", duration, "--warmup", "0"];
        let Command::Bench(plan) = Cli::parse_from(args).command else { panic!("a bench") };
        let client = Router::open(["127.0.0.1:1"], Default::default()).unwrap();
        LoadRun::begin(Arc::new(Load::new(plan, client)))
    }

    #[tokio::test]
    async fn every_due_request_is_started_once_and_times_do_not_drift() {
        // A third of a millisecond is not a whole number of nanoseconds.
        let run = paced("3000", "100ms");
        // After the run ends, all requests are overdue, so each is measured from exactly its due time.
        std::thread::sleep(Duration::from_millis(100));
        let client = || async {
            let mut starts = Vec::new();
            while let Some(start) = run.next_start().await {
                starts.push(start - run.first);
            }
            starts
        };
        let (one, other) = tokio::join!(client(), client());
        let mut starts = [one, other].concat();
        starts.sort();
        assert_eq!(starts.len(), 300);
        for (number, start) in (0..).zip(starts) {
            let due = Duration::from_secs(number) / 3_000;
            assert!(start.abs_diff(due) <= Duration::from_nanos(1), "request {number}: {start:?}");
        }
    }

    #[tokio::test]
    async fn nothing_is_started_after_a_stop() {
        let run = paced("1000", "1h");
        assert!(run.next_start().await.is_some());
        run.tally().end = run.first;
        assert_eq!(run.next_start().await, None);
    }

    #[tokio::test]
    async fn latency_counts_from_when_a_request_was_due() {
        let run = paced("100", "60ms");
        let after = |ms| run.first + Duration::from_millis(ms);
        assert_eq!(run.next_start().await, Some(run.first));
        // The second request waits for its due time, and starts at most slightly early.
        let second = run.next_start().await.unwrap();
        assert!(after(8) <= second && second <= after(10), "{:?}", second - run.first);
        // Stall until after the run ends, which delays the remaining four requests.
        std::thread::sleep(Duration::from_millis(70));
        for due in [20, 30, 40, 50] {
            assert_eq!(run.next_start().await, Some(after(due)));
        }
        assert_eq!(run.next_start().await, None);
    }
}
