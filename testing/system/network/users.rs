//! Programs that use everything the client library offers, and note how long each of them had to wait.
//!
//! Each panics if it sees something that must never happen: a gap in a watch, two holders of a lock, or a key that
//! expires early or late.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use quorate_client::command::{Command, Operation, Put, Range, Txn};
use quorate_client::{ChangeOptions, Client, Key, LeaseId, Level, ReadOptions, Revision, Value};
use quorate_harness::within;
use quorate_protocol::time::Millis;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::cluster::{Cluster, HEAL_TIMEOUT};

/// How many clients watch, read at any node, and take the lock. Together they are likely to use every node.
const CLIENTS: usize = 4;

/// The pause between two requests of a client.
const THINK: Duration = Duration::from_millis(20);

/// The key that the writer counts up.
const COUNTER: &str = "users/counter";

const KEY_TTL: Duration = Duration::from_secs(1);

/// When each user, by its kind and number, last made progress, and the longest pause of each kind.
#[derive(Default)]
struct Progress {
    last: BTreeMap<(&'static str, usize), Instant>,
    longest: BTreeMap<&'static str, Duration>,
}

impl Progress {
    fn note_pause(&mut self, kind: &'static str, pause: Duration) {
        let longest = self.longest.entry(kind).or_default();
        *longest = pause.max(*longest);
    }
}

/// One user's way to report.
#[derive(Clone)]
struct Reporter {
    progress: Rc<RefCell<Progress>>,
    user: (&'static str, usize),
}

impl Reporter {
    fn progressed(&self) {
        let mut progress = self.progress.borrow_mut();
        if let Some(last) = progress.last.insert(self.user, Instant::now()) {
            progress.note_pause(self.user.0, last.elapsed());
        }
    }
}

/// Runs until [`finish`](Self::finish) is called.
pub(crate) struct Users {
    progress: Rc<RefCell<Progress>>,
    tasks: Vec<JoinHandle<()>>,
    /// When a key last expired.
    expired: Rc<Cell<Instant>>,
}

impl Users {
    pub(crate) async fn start(cluster: &Cluster) -> Self {
        let expired = Rc::new(Cell::new(Instant::now()));
        let mut users = Self { progress: Rc::default(), tasks: Vec::new(), expired };
        let writer = cluster.client().await;
        let first = writer.write(COUNTER, "0").await.unwrap().revision;
        users.spawn(write(writer, users.reporter("write", 0)));
        users.spawn(read(cluster.client().await, Level::Majority, users.reporter("read", 0)));
        users.spawn(expire(cluster.client().await, users.progress.clone(), users.expired.clone()));
        let holder = Rc::default();
        for n in 0..CLIENTS {
            users.spawn(read(cluster.client().await, Level::Nearby, users.reporter("nearby", n)));
            users.spawn(read(cluster.client().await, Level::Weak, users.reporter("weak", n)));
            users.spawn(watch(cluster.client().await, first, users.reporter("watch", n)));
            // One reporter for all: the pause is that between any two holders.
            users.spawn(lock(
                cluster.client().await,
                Rc::clone(&holder),
                users.reporter("lock", 0),
            ));
        }
        users.progress().await;
        users
    }

    fn reporter(&self, kind: &'static str, number: usize) -> Reporter {
        let reporter = Reporter { progress: self.progress.clone(), user: (kind, number) };
        reporter.progressed();
        reporter
    }

    fn spawn(&mut self, user: impl Future<Output = ()> + 'static) {
        self.tasks.push(tokio::task::spawn_local(user));
    }

    /// Waits until every user has made progress.
    pub(crate) async fn progress(&self) {
        let begun = Instant::now();
        within(HEAL_TIMEOUT, "every user makes progress", async || {
            assert!(!self.tasks.iter().any(JoinHandle::is_finished), "a user has failed");
            let progress = self.progress.borrow();
            match progress.last.iter().find(|(_, last)| **last < begun) {
                Some((user, _)) => Err(format!("{user:?} waits")),
                None if self.expired.get() < begun => Err("no key expires".to_owned()),
                None => Ok(()),
            }
        })
        .await;
    }

    /// The longest pause of each kind of user.
    pub(crate) fn pauses(&self) -> BTreeMap<&'static str, Duration> {
        self.progress.borrow().longest.clone()
    }

    pub(crate) fn forget_pauses(&self) {
        self.progress.borrow_mut().longest.clear();
    }

    pub(crate) fn finish(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

fn number(value: &Value) -> u64 {
    value.as_str().unwrap().parse().unwrap()
}

async fn write(client: Client, reporter: Reporter) {
    for count in 1u64.. {
        client.write(COUNTER, count.to_string()).await.unwrap();
        reporter.progressed();
        sleep(THINK).await;
    }
}

/// Only a new value is progress: a node that was cut off still answers weak reads.
async fn read(client: Client, level: Level, reporter: Reporter) {
    let mut newest = 0;
    loop {
        let reading = client.read_with(COUNTER, ReadOptions::default().level(level)).await.unwrap();
        // At the very beginning, a node may not have the key yet.
        let count = reading.value.as_ref().map(number);
        assert!(count.is_some() || (level == Level::Weak && newest == 0), "the key is missing");
        let count = count.unwrap_or(0);
        assert!(count >= newest || level == Level::Weak, "{count} was read after {newest}");
        if count > newest {
            newest = count;
            reporter.progressed();
        }
        sleep(THINK).await;
    }
}

async fn watch(client: Client, after: Revision, reporter: Reporter) {
    let mut changes = client.changes(Range::Key(COUNTER.into()), after);
    let mut last = 0;
    loop {
        for change in changes.next().await.unwrap() {
            last += 1;
            assert_eq!(
                number(&change.item.unwrap().value),
                last,
                "a change is missing or repeated"
            );
        }
        reporter.progressed();
    }
}

/// `holder` has the last token, and whether that lock is still held.
async fn lock(client: Client, holder: Rc<Cell<(Revision, bool)>>, reporter: Reporter) {
    loop {
        let mut lock = client.lock("users/lock", Duration::from_secs(10)).await.unwrap();
        let (token, is_held) = holder.replace((lock.token(), true));
        assert!(!is_held && token < lock.token(), "the lock has two holders");
        reporter.progressed();
        tokio::select! {
            () = sleep(THINK) => {}
            loss = lock.lost_within(Duration::ZERO) => panic!("the lock is lost: {loss:?}"),
        }
        holder.set((lock.token(), false));
        lock.unlock().await.unwrap();
    }
}

/// Writes keys that expire. The pause is how much longer one lives than it may: a new coordinator gives it its full time
/// once more.
async fn expire(client: Client, progress: Rc<RefCell<Progress>>, expired: Rc<Cell<Instant>>) {
    let key = Key::from("users/expiring");
    for lease in (1..).map(LeaseId) {
        let asked = Instant::now();
        let grant = Command::Grant { lease, ttl: Millis(KEY_TTL.as_millis() as u64), key: None };
        client.command(grant, ChangeOptions::default()).await.unwrap();
        let granted = Instant::now();
        let put = Put { lease: Some(lease), ..Put::of(key.clone(), "here".into()) };
        // The lease may end first, if this write has to wait.
        if client.txn(Txn::of([Operation::Put(put)])).await.is_ok() {
            client.wait_for_key(&key, |item| item.is_none().then_some(())).await.unwrap();
        }
        assert!(asked.elapsed() >= KEY_TTL, "a key expired early");
        progress.borrow_mut().note_pause("expiry", granted.elapsed().saturating_sub(KEY_TTL * 2));
        expired.set(Instant::now());
    }
}
