//! A workload in which one client increments a counter, and others check every result against the acknowledged writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_client::router::command::Range;
use quorate_client::{Revision, Value};
use quorate_harness::{TIMEOUT, wait_until};
use quorate_ledger::{Ledger, Options, Strength};

use super::parties::Parties;

const KEY: &str = "counter";

pub(crate) const STRONG: Options = Options::strong(TIMEOUT);

#[derive(Default)]
struct Counter {
    sent: AtomicU64,
    acknowledged: AtomicU64,
    stops: AtomicBool,
}

/// A running workload in which no request may fail.
pub(crate) struct Load {
    counter: Arc<Counter>,
    thread: JoinHandle<()>,
}

impl Load {
    pub(crate) fn start(parties: &Parties) -> Self {
        let counter = Arc::<Counter>::default();
        let ledgers = [(); 3].map(|()| parties.ledger());
        let shared = counter.clone();
        let thread = std::thread::spawn(move || {
            let [writer, reader, watcher] = ledgers;
            block_on(async {
                tokio::join!(write(writer, &shared), read(reader, &shared), watch(watcher, &shared))
            });
        });
        let load = Self { counter, thread };
        load.expect_progress();
        load
    }

    /// Waits for some more writes.
    #[track_caller]
    pub(crate) fn expect_progress(&self) {
        let wanted = self.counter.acknowledged.load(SeqCst) + 10;
        wait_until("writes continue", || {
            assert!(!self.thread.is_finished(), "the load has failed");
            self.counter.acknowledged.load(SeqCst) >= wanted
        });
    }

    pub(crate) fn finish(self) {
        self.expect_progress();
        self.counter.stops.store(true, SeqCst);
        self.thread.join().unwrap();
    }
}

pub(crate) fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

fn number(value: Option<&Value>) -> u64 {
    value.map_or(0, |value| value.as_str().unwrap().parse().unwrap())
}

/// Increments the counter until stopped. A final write to `counter-end` tells the watcher to stop.
async fn write(client: Ledger, counter: &Counter) {
    while !counter.stops.load(SeqCst) {
        let next = counter.sent.fetch_add(1, SeqCst) + 1;
        client.write(KEY, next.to_string(), STRONG).await.unwrap();
        counter.acknowledged.store(next, SeqCst);
    }
    client.write("counter-end", "", STRONG).await.unwrap();
}

async fn read(client: Ledger, counter: &Counter) {
    let mut seen = 0;
    for level in [Strength::Strong, Strength::Weak]
        .into_iter()
        .cycle()
        .take_while(|_| !counter.stops.load(SeqCst))
    {
        let floor = if level == Strength::Weak {
            seen
        } else {
            seen.max(counter.acknowledged.load(SeqCst))
        };
        let reading = client.read(KEY, Options { strength: level, ..STRONG }).await.unwrap();
        seen = number(reading.as_ref().map(|item| &item.value));
        assert!(
            (floor..=counter.sent.load(SeqCst)).contains(&seen),
            "{level:?} read {seen} after {floor}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn watch(client: Ledger, counter: &Counter) {
    let mut changes = client.changes(Range::prefix(&KEY.into()), Revision(1));
    let mut last = 0;
    loop {
        for change in tokio::time::timeout(TIMEOUT, changes.next()).await.unwrap().unwrap() {
            if change.key != KEY.into() {
                return assert_eq!(last, counter.acknowledged.load(SeqCst));
            }
            last += 1;
            assert_eq!(number(change.item.as_ref().map(|item| &item.value)), last);
        }
    }
}

/// Writes with sixteen clients at once, so that the blocks have several requests.
pub(crate) fn crowd(ledger: &Ledger, rounds: usize) {
    let client = async |_| {
        for _ in 0..rounds {
            ledger.write("crowd", "v", STRONG).await.unwrap();
        }
    };
    block_on(futures::future::join_all((0..16).map(client)));
}
