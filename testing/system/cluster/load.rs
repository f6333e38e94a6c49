//! Clients that check every response against a journal.
//!
//! Each key has one writer. The writer retries a change with the same token until the outcome is known, and only then
//! makes the next change. The changes of a key are therefore totally ordered. A read must return either the last change
//! that completed before the read started, or a later change that started before the read ended. It must also not
//! return an older change than an earlier read did. For one key with one writer, these rules are equivalent to
//! linearizability.
//!
//! Half of the changes overwrite and delete a few keys. The others write each key once, so that no later write can hide
//! a loss.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_client::router::command::Txn;
use quorate_client::router::{ChangeOptions, Committed, ReadOptions};
use quorate_client::{Client, Error, Revision, Token};
use quorate_harness::SHORT_TIMEOUT;
use quorate_protocol::record::Value;
use tokio::task::JoinHandle;

/// The number of acknowledged changes that counts as progress.
pub(crate) const SOME: usize = 40;

const WRITERS: usize = 4;
const READERS: usize = 2;
/// The number of keys that each writer overwrites.
const KEYS_EACH: usize = 6;
/// The number of parallel reads when all keys are checked.
const CHECKS_AT_ONCE: usize = 32;
/// The approximate number of keys in a sample.
const SAMPLE: usize = 60;

/// One change of one key.
#[derive(Clone, Debug)]
struct Op {
    /// The new value. `None` for a delete.
    value: Option<Value>,
    outcome: Outcome,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// In flight or unknown.
    Open,
    Applied(Revision),
    /// Certainly not applied.
    Never,
}

/// The changes of one key. A *place* identifies a state of the key: place 0 is the state before the first change, and
/// place `n` is the state after `ops[n - 1]`.
#[derive(Clone, Debug, Default)]
struct History {
    ops: Vec<Op>,
    /// The newest position in `ops` that a finished read has seen. Later reads must not see an older position.
    seen: usize,
}

impl History {
    /// Returns the oldest position in the key's history that a read starting now is allowed to see.
    fn floor(&self) -> usize {
        let applied = self.ops.iter().rposition(|op| matches!(op.outcome, Outcome::Applied(_)));
        applied.map_or(0, |at| at + 1).max(self.seen)
    }

    /// Returns the position in the key's history that matches a finished read. `floor` is the oldest position that the
    /// read was allowed to see.
    fn place(&self, floor: usize, reading: &Reading) -> Option<usize> {
        let fits = |place: usize| {
            let Some(at) = place.checked_sub(1) else { return reading.value.is_none() };
            let op = &self.ops[at];
            let is_possible = match op.outcome {
                Outcome::Applied(revision) => {
                    reading.value.is_none() || revision == reading.revision
                }
                Outcome::Open => true,
                Outcome::Never => false,
            };
            is_possible && op.value == reading.value
        };
        (floor..=self.ops.len()).find(|place| fits(*place))
    }

    /// Returns the current value. The result is valid only if every change has a known outcome.
    fn holds(&self) -> Option<&Value> {
        self.floor().checked_sub(1).and_then(|at| self.ops[at].value.as_ref())
    }
}

/// The requests of all clients, and their responses.
#[derive(Debug, Default)]
struct Journal {
    keys: BTreeMap<String, History>,
    /// The time at which each change was acknowledged.
    acknowledged: Vec<Instant>,
    /// The errors of all requests.
    errors: Vec<String>,
}

/// A workload that runs until [`finish`](Self::finish) is called.
pub(crate) struct Load {
    journal: Rc<RefCell<Journal>>,
    client: Client,
    stop: Rc<Cell<bool>>,
    workers: Vec<JoinHandle<()>>,
}

impl Load {
    /// Starts writing and reading. `timeout` is the deadline of each request.
    pub(crate) fn start(client: Client, timeout: Duration) -> Self {
        let journal = Rc::new(RefCell::new(Journal::default()));
        let stop = Rc::new(Cell::new(false));
        let worker = || Worker {
            journal: Rc::clone(&journal),
            client: client.clone(),
            stop: Rc::clone(&stop),
            timeout,
        };
        let writers = (0..WRITERS).map(|n| tokio::task::spawn_local(worker().write(n)));
        let readers = (0..READERS).map(|n| tokio::task::spawn_local(worker().read(n)));
        let workers = writers.chain(readers).collect();
        Self { journal, client, stop, workers }
    }

    /// The number of acknowledged changes.
    pub(crate) fn acknowledged(&self) -> usize {
        self.journal.borrow().acknowledged.len()
    }

    /// Waits until `more` changes have been acknowledged.
    pub(crate) async fn progress(&self, more: usize) {
        let wanted = self.acknowledged() + more;
        quorate_harness::until(&format!("{more} more changes are acknowledged"), async || {
            self.check_workers();
            let now = self.acknowledged();
            if now >= wanted { Ok(()) } else { Err(format!("{now} of {wanted}")) }
        })
        .await;
    }

    /// A sample of the keys that are written only once, from oldest to newest.
    pub(crate) fn sample(&self) -> BTreeMap<String, Option<Value>> {
        let journal = self.journal.borrow();
        let settled = journal.keys.iter().filter(|(key, history)| {
            key.starts_with('n')
                && matches!(history.ops[..], [Op { outcome: Outcome::Applied(_), .. }])
        });
        let all: Vec<_> = settled.collect();
        let every = (all.len() / SAMPLE).max(1);
        let some = all.into_iter().step_by(every);
        some.map(|(key, history)| (key.clone(), history.holds().cloned())).collect()
    }

    pub(crate) fn errors(&self) -> Vec<String> {
        self.journal.borrow().errors.clone()
    }

    /// The longest time without an acknowledged change since `from`.
    pub(crate) fn longest_gap(&self, from: Instant) -> Duration {
        let journal = self.journal.borrow();
        let after = journal.acknowledged.iter().copied().filter(|at| *at >= from);
        let times: Vec<_> = std::iter::once(from).chain(after).collect();
        times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// Reads every key from a majority, and checks the answers.
    pub(crate) async fn check_all_keys(&self) {
        self.check_workers();
        let keys: Vec<_> = self.journal.borrow().keys.keys().cloned().collect();
        assert!(!keys.is_empty());
        let checker = Worker {
            journal: Rc::clone(&self.journal),
            client: self.client.clone(),
            stop: Rc::clone(&self.stop),
            timeout: SHORT_TIMEOUT,
        };
        let checks = (0..CHECKS_AT_ONCE).map(|n| {
            let checker = checker.clone();
            let keys = keys.clone();
            tokio::task::spawn_local(async move {
                for key in keys.iter().skip(n).step_by(CHECKS_AT_ONCE) {
                    checker.check(key).await.unwrap();
                }
            })
        });
        for check in checks.collect::<Vec<_>>() {
            check.await.unwrap();
        }
    }

    /// Stops the load once every change has a known outcome, and checks all keys. Returns their values.
    pub(crate) async fn finish(mut self) -> BTreeMap<String, Option<Value>> {
        self.stop.set(true);
        for worker in self.workers.drain(..) {
            tokio::time::timeout(SHORT_TIMEOUT, worker)
                .await
                .expect("every change completes")
                .unwrap();
        }
        self.check_all_keys().await;
        let journal = self.journal.borrow();
        journal.keys.iter().map(|(key, history)| (key.clone(), history.holds().cloned())).collect()
    }

    /// Asserts that no request has failed, and then calls `finish`.
    pub(crate) async fn finish_without_error(self) -> BTreeMap<String, Option<Value>> {
        assert_eq!(self.errors(), [""; 0], "no request may fail");
        self.finish().await
    }

    fn check_workers(&self) {
        let panicked = self.workers.iter().any(JoinHandle::is_finished);
        assert!(self.stop.get() || !panicked, "a client of the load got a wrong answer");
    }
}

/// One client of the load.
#[derive(Clone)]
struct Worker {
    journal: Rc<RefCell<Journal>>,
    client: Client,
    stop: Rc<Cell<bool>>,
    timeout: Duration,
}

impl Worker {
    async fn write(self, me: usize) {
        let mut n = 0;
        while !self.stop.get() {
            n += 1;
            let numbered = format!("n{me}-{n}");
            self.change(&numbered, Some(numbered.as_str().into())).await;
            let reused = format!("k{me}-{}", n % KEYS_EACH);
            let value = (n % 4 != 3).then(|| format!("{reused} for the {n}th time").into());
            self.change(&reused, value).await;
            if n % 3 == 0 {
                self.note(self.check(&reused).await);
            }
        }
    }

    async fn read(self, me: usize) {
        let mut n = me;
        while !self.stop.get() {
            n += 1;
            let key = format!("k{}-{}", n % WRITERS, n / WRITERS % KEYS_EACH);
            self.note(self.check(&key).await);
        }
    }

    fn note<T>(&self, outcome: Result<T, Error>) {
        if let Err(error) = outcome {
            self.journal.borrow_mut().errors.push(error.to_string());
        }
    }

    /// Changes a key, and retries until the outcome is known.
    async fn change(&self, key: &str, value: Option<Value>) {
        let (at, found) = {
            let mut journal = self.journal.borrow_mut();
            let history = journal.keys.entry(key.to_owned()).or_default();
            let found = value.is_some() || history.holds().is_some();
            history.ops.push(Op { value: value.clone(), outcome: Outcome::Open });
            (history.ops.len() - 1, found)
        };
        let mut options = ChangeOptions::default().timeout(self.timeout);
        let outcome = loop {
            match self.send(key, value.clone(), options.clone()).await {
                Ok(changed) => {
                    assert_eq!(
                        changed.result.deleted() > 0 || value.is_some(),
                        found,
                        "whether {key} existed before {changed:?}"
                    );
                    break Outcome::Applied(changed.result.revision);
                }
                Err(Error::Unavailable { why }) => {
                    self.journal.borrow_mut().errors.push(format!("unavailable: {why}"));
                    break Outcome::Never;
                }
                Err(Error::Unknown { token, why }) => {
                    self.journal.borrow_mut().errors.push(format!("unknown: {why}"));
                    options = options.again(token);
                }
                Err(error) => panic!("{key}: {error}"),
            }
        };
        let mut journal = self.journal.borrow_mut();
        let history = journal.keys.get_mut(key).unwrap();
        history.ops[at].outcome = outcome;
        if outcome == Outcome::Never {
            assert!(history.seen <= at, "a read of {key} saw a change that was not applied");
        } else {
            journal.acknowledged.push(Instant::now());
        }
    }

    async fn send(
        &self,
        key: &str,
        value: Option<Value>,
        options: ChangeOptions,
    ) -> Result<Committed, Error> {
        match value {
            Some(value) => self.client.router().txn_with(Txn::put(key, value), options).await,
            None => self.client.router().txn_with(Txn::delete(key), options).await,
        }
    }

    /// Reads a key from a majority. Panics if the answer is wrong.
    async fn check(&self, key: &str) -> Result<(), Error> {
        let floor = self.journal.borrow().keys.get(key).map_or(0, History::floor);
        let options = ReadOptions::default().timeout(self.timeout);
        let found = self.client.router().query(Txn::get(key), options).await?;
        let revision = found.result.item().map(|item| item.modified).unwrap_or_default();
        let reading = Reading { value: found.value().cloned(), revision };
        let mut journal = self.journal.borrow_mut();
        let history = journal.keys.entry(key.to_owned()).or_default();
        let Some(place) = history.place(floor, &reading) else {
            let may = &history.ops[floor.saturating_sub(1)..];
            panic!("{key} was read as {reading:?}; allowed (from {floor}) is {may:?}");
        };
        history.seen = history.seen.max(place);
        Ok(())
    }
}

/// The answer to a read of one key. The revision is zero if there is no such key.
#[derive(Debug)]
struct Reading {
    value: Option<Value>,
    revision: Revision,
}

pub(crate) async fn token(client: &Client) -> Token {
    client.router().token(SHORT_TIMEOUT).await.unwrap()
}

mod tests {

    use super::*;

    fn op(value: Option<&str>, outcome: Outcome) -> Op {
        Op { value: value.map(Value::from), outcome }
    }

    fn applied(index: u64) -> Outcome {
        Outcome::Applied(Revision(index))
    }

    fn reading(value: Option<&str>, index: u64) -> Reading {
        let revision = Revision(if value.is_some() { index } else { 0 });
        Reading { value: value.map(Value::from), revision }
    }

    #[test]
    fn a_history_accepts_exactly_the_linearizable_reads() {
        let mut history = History::default();
        assert_eq!((history.floor(), history.place(0, &reading(None, 0))), (0, Some(0)));
        assert_eq!(history.place(0, &reading(Some("a"), 2)), None, "never written");
        history.ops.push(op(Some("a"), applied(2)));
        history.ops.push(op(Some("b"), Outcome::Never));
        history.ops.push(op(Some("c"), Outcome::Open));
        assert_eq!((history.floor(), history.holds()), (1, Some(&"a".into())));
        assert_eq!(history.place(1, &reading(None, 0)), None, "an acknowledged write is lost");
        assert_eq!(history.place(1, &reading(Some("a"), 3)), None, "wrong revision");
        assert_eq!(history.place(1, &reading(Some("b"), 3)), None, "certainly not applied");
        assert_eq!(history.place(1, &reading(Some("a"), 2)), Some(1));
        assert_eq!(history.place(1, &reading(Some("c"), 4)), Some(3), "perhaps applied");
        history.seen = 3;
        let floor = history.floor();
        assert_eq!(history.place(floor, &reading(Some("a"), 2)), None, "a read goes back");
        history.ops[2].outcome = applied(4);
        history.ops.push(op(None, applied(5)));
        let floor = history.floor();
        assert_eq!(history.place(floor, &reading(Some("c"), 4)), None, "stale");
        assert_eq!((history.place(floor, &reading(None, 0)), history.holds()), (Some(4), None));
    }
}
