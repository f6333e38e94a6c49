//! Clients that record every operation with its start and end, for the check in [`linear`].
//!
//! Most keys are used for a while and then never again. This ensures that no later write hides a lost write, and that
//! no key has too many operations for the check. A few keys are used all the time. Every written value is unique. If
//! the outcome of a change is unknown, the client either retries it with the same token, or records that it might have
//! happened at any time.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, Write as _};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_client::router::command::Txn;
use quorate_client::router::{ChangeOptions, ReadOptions};
use quorate_client::{Client, Error};
use quorate_harness::linear::{self, Action, Operation};
use quorate_harness::within;
use quorate_protocol::record::{Key, Value};
use quorate_protocol::seeded::SeededRng;
use tokio::task::JoinHandle;

use super::cluster::{Cluster, HEAL_TIMEOUT};

const CLIENTS: u64 = 3;
const WORKERS_EACH: u64 = 2;
/// The number of keys in use at a time, and the number of operations after which they are replaced.
const KEYS: u64 = 6;
const OPERATIONS_OF_KEYS: u64 = 240;
/// The number of keys that stay in use throughout. One in every `LASTING_ONE_OF` operations uses them.
const LASTING_KEYS: u64 = 12;
const LASTING_ONE_OF: u64 = 16;
/// The deadlines of operations.
const DEADLINES_MS: [u64; 3] = [150, 1_500, 10_000];
/// The number of parallel reads when all keys are read.
const READS_AT_ONCE: usize = 32;

/// The operations of all clients, and their results.
#[derive(Debug, Default)]
struct Journal {
    /// A logical clock that ticks at every start and end of an operation. All clients run on one thread, so it reflects
    /// the real order.
    clock: u64,
    begun: u64,
    operations: Vec<(Key, Operation)>,
    keys: BTreeSet<String>,
    /// The time at which each change was acknowledged.
    acknowledged: Vec<Instant>,
    reads: usize,
    /// Changes with an unknown outcome.
    unknown: usize,
    /// Operations that certainly had no effect.
    unavailable: usize,
}

impl Journal {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Writes a line for each operation, in the order of their ends: key, begin, end or `-`, and action.
    fn save(&self, path: &Path) -> io::Result<()> {
        let mut file = BufWriter::new(File::create(path)?);
        for (key, Operation { begun, ended, action }) in &self.operations {
            let ended = ended.map_or("-".to_owned(), |ended| ended.to_string());
            writeln!(file, "{key} {begun} {ended} {action:?}")?;
        }
        file.flush()
    }

    fn add(&mut self, key: &str, begun: u64, ended: Option<u64>, action: Action) {
        self.operations.push((Key::from(key), Operation { begun, ended, action }));
    }
}

/// Statistics of a load.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Figures {
    pub(crate) changes: usize,
    pub(crate) reads: usize,
    pub(crate) unknown: usize,
    pub(crate) unavailable: usize,
    /// The longest time without an acknowledged change.
    pub(crate) longest_gap: Duration,
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { changes, reads, unknown, unavailable, longest_gap } = self;
        write!(f, "{changes} changes and {reads} reads answered, {unknown} changes unknown, ")?;
        write!(
            f,
            "{unavailable} operations not done, longest gap {:.1} s",
            longest_gap.as_secs_f64()
        )
    }
}

/// A workload that runs until [`finish`](Self::finish) is called.
pub(crate) struct Load {
    worker: Worker,
    stop: Rc<Cell<bool>>,
    begun: Instant,
    workers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts writing, deleting and reading.
    pub(crate) async fn start(cluster: &Cluster, seed: u64) -> Self {
        let journal = Rc::default();
        let stop = Rc::new(Cell::new(false));
        let value_bytes = Rc::new(Cell::new(64));
        let worker = Worker { journal, client: cluster.client().await, value_bytes };
        let mut workers = Vec::new();
        for n in 0..CLIENTS {
            let client = cluster.client().await;
            for m in 0..WORKERS_EACH {
                let worker = Worker { client: client.clone(), ..worker.clone() };
                let stop = Rc::clone(&stop);
                let me = n * WORKERS_EACH + m;
                let rng = SeededRng::new(seed.wrapping_mul(64) + me);
                workers.push(tokio::task::spawn_local(worker.run(me, rng, stop)));
            }
        }
        Self { worker, stop, begun: Instant::now(), workers }
    }

    /// Replaces the client that does the final reads. The old client has been idle, so it knows only the initial
    /// machines.
    pub(crate) async fn reconnect(&mut self, cluster: &Cluster) {
        self.worker.client = cluster.client().await;
    }

    /// Sets the length of values.
    pub(crate) fn set_value_bytes(&self, bytes: usize) {
        self.worker.value_bytes.set(bytes);
    }

    /// The number of acknowledged changes.
    pub(crate) fn acknowledged(&self) -> usize {
        self.worker.journal.borrow().acknowledged.len()
    }

    /// Waits until `more` changes have been acknowledged.
    pub(crate) async fn progress(&self, more: usize) {
        let wanted = self.acknowledged() + more;
        within(HEAL_TIMEOUT, &format!("{more} more changes are acknowledged"), async || {
            let panicked = self.workers.iter().any(JoinHandle::is_finished);
            assert!(!panicked, "a client got an unexpected error");
            let now = self.acknowledged();
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted}")) }
        })
        .await;
    }

    /// Stops the load, reads all keys, saves the operations in `dir`, and checks that they are linearizable. Returns a
    /// sample of the keys with their values, and the statistics.
    pub(crate) async fn finish(mut self, dir: &Path) -> (BTreeMap<String, Option<Value>>, Figures) {
        self.stop.set(true);
        let ended = Instant::now();
        for worker in self.workers.drain(..) {
            tokio::time::timeout(HEAL_TIMEOUT, worker).await.expect("every change ends").unwrap();
        }
        let contents = self.worker.read_everything().await;
        let every = (contents.len() / 60).max(1);
        let mut journal = self.worker.journal.borrow_mut();
        journal.save(&dir.join("history")).unwrap();
        if let Err(why) = linear::check(std::mem::take(&mut journal.operations)) {
            panic!("not linearizable: {why}");
        }
        let times = std::iter::once(self.begun)
            .chain(journal.acknowledged.iter().copied().filter(|at| *at < ended))
            .chain([ended]);
        let times: Vec<_> = times.collect();
        let figures = Figures {
            changes: journal.acknowledged.len(),
            reads: journal.reads,
            unknown: journal.unknown,
            unavailable: journal.unavailable,
            longest_gap: times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default(),
        };
        (contents.into_iter().step_by(every).collect(), figures)
    }
}

/// One client of the load.
#[derive(Clone)]
struct Worker {
    journal: Rc<RefCell<Journal>>,
    client: Client,
    value_bytes: Rc<Cell<usize>>,
}

impl Worker {
    async fn run(self, me: u64, mut rng: SeededRng, stop: Rc<Cell<bool>>) {
        let mut n = 0;
        while !stop.get() {
            n += 1;
            let key = self.next_key(&mut rng);
            let deadline = *rng.pick(&DEADLINES_MS).expect("there are some");
            let deadline = Duration::from_millis(deadline);
            match rng.below(10) {
                0..4 => self.read(&key, deadline).await.map(drop).unwrap_or_default(),
                4..6 => self.change(&key, None, deadline, &mut rng).await,
                _ => self.change(&key, Some(format!("{me}.{n}")), deadline, &mut rng).await,
            }
        }
    }

    fn next_key(&self, rng: &mut SeededRng) -> String {
        let mut journal = self.journal.borrow_mut();
        journal.begun += 1;
        let key = match rng.below(LASTING_ONE_OF) {
            0 => format!("lasting-{}", rng.below(LASTING_KEYS)),
            _ => format!("k{}-{}", journal.begun / OPERATIONS_OF_KEYS, rng.below(KEYS)),
        };
        journal.keys.insert(key.clone());
        key
    }

    /// Reads from a majority. Failed reads are not recorded.
    async fn read(&self, key: &str, deadline: Duration) -> Result<Option<Value>, Error> {
        let begun = self.journal.borrow_mut().tick();
        let options = ReadOptions::default().timeout(deadline);
        let reading = self.client.router().query(Txn::get(key), options).await;
        let mut journal = self.journal.borrow_mut();
        let Ok(reading) = reading else {
            journal.unavailable += 1;
            return Err(reading.expect_err("it is not Ok"));
        };
        journal.reads += 1;
        let ended = Some(journal.tick());
        journal.add(
            key,
            begun,
            ended,
            Action::Read(reading.value().map(|value| name_of(key, value))),
        );
        Ok(reading.value().cloned())
    }

    /// Writes the value that `value_of` builds from `name`, or deletes the key if `name` is `None`.
    async fn change(
        &self,
        key: &str,
        name: Option<String>,
        deadline: Duration,
        rng: &mut SeededRng,
    ) {
        let begun = self.journal.borrow_mut().tick();
        let value = name.as_deref().map(|name| value_of(name, self.value_bytes.get()));
        let mut options = ChangeOptions::default().timeout(deadline);
        let changed = loop {
            let changed = match value.clone() {
                Some(value) => {
                    self.client.router().txn_with(Txn::put(key, value), options.clone()).await
                }
                None => self.client.router().txn_with(Txn::delete(key), options.clone()).await,
            };
            match changed {
                Err(Error::Unknown { token, .. }) if rng.below(2) == 0 => {
                    options = options.again(token);
                }
                changed => break changed,
            }
        };
        let wrote = name.map_or(Action::Deleted, |name| Action::Wrote(name.as_str().into()));
        let mut journal = self.journal.borrow_mut();
        match changed {
            Ok(changed) => {
                let found = value.is_some() || changed.result.deleted() > 0;
                let action = if found { wrote } else { Action::Missing };
                let ended = Some(journal.tick());
                journal.add(key, begun, ended, action);
                journal.acknowledged.push(Instant::now());
            }
            Err(Error::Unknown { .. } | Error::Expired { .. }) => {
                journal.unknown += 1;
                journal.add(key, begun, None, wrote);
            }
            Err(Error::Unavailable { .. }) => journal.unavailable += 1,
            Err(error) => panic!("{key}: {error}"),
        }
    }

    /// Reads all keys from a majority.
    async fn read_everything(&self) -> BTreeMap<String, Option<Value>> {
        let keys: Rc<Vec<String>> = Rc::new(self.journal.borrow().keys.iter().cloned().collect());
        assert!(!keys.is_empty());
        let reads = (0..READS_AT_ONCE).map(|n| {
            let worker = self.clone();
            let keys = Rc::clone(&keys);
            tokio::task::spawn_local(async move {
                let mut held = Vec::new();
                for key in keys.iter().skip(n).step_by(READS_AT_ONCE) {
                    held.push((key.clone(), worker.read(key, HEAL_TIMEOUT).await.unwrap()));
                }
                held
            })
        });
        let mut contents = BTreeMap::new();
        for read in reads.collect::<Vec<_>>() {
            contents.extend(read.await.unwrap());
        }
        contents
    }
}

/// Builds a value of about `bytes` bytes by repeating `name`. The linearizability check compares only the names.
fn value_of(name: &str, bytes: usize) -> Value {
    let name = format!("{name} ");
    name.repeat((bytes / name.len()).max(1)).into()
}

/// The inverse of [`value_of`]. Panics if the value is damaged.
fn name_of(key: &str, value: &Value) -> Value {
    let bytes = value.as_bytes();
    let length = bytes.iter().position(|byte| *byte == b' ').map_or(0, |at| at + 1);
    let is_whole = length > 1 && bytes.chunks(length).all(|chunk| chunk == &bytes[..length]);
    assert!(is_whole, "{key} has a value that was never written: {value:?}");
    bytes[..length - 1].to_vec().into()
}
