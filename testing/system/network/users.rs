//! Simulated users that exercise every feature of the client library, and record how long each of them had to wait.
//!
//! Each user panics if it sees a violation: a gap in a watch, two holders of a lock, or a key that expires early or
//! late.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use quorate_client::router::command::{Command, Operation, Put, Range, Txn};
use quorate_client::router::{ChangeOptions, Changes, Level, ReadOptions, wait_for_key};
use quorate_client::{Client, Key, LeaseId, Revision, Value};
use quorate_harness::within;
use quorate_protocol::time::Millis;
use tokio::sync::oneshot;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::sleep;

use super::address::Host;
use super::cluster::HEAL_TIMEOUT;

/// The longest time that any kind of request is allowed to stall while one of three machines is unavailable.
const PAUSE_MAX: Duration = Duration::from_millis(2_500);

/// The number of clients that watch, read at any node, and take the lock. Together they are likely to use every node.
const CLIENTS: usize = 4;

/// The pause between two requests of a client.
const THINK: Duration = Duration::from_millis(20);

/// The key that the writer increments.
const COUNTER: &str = "users/counter";

const KEY_TTL: Duration = Duration::from_secs(1);

/// The time of each user's last progress, by kind and number, and the longest pause of each kind of user.
#[derive(Default)]
struct Progress {
    last: BTreeMap<(&'static str, usize), Instant>,
    longest: BTreeMap<&'static str, Duration>,
    /// The time at which a key last expired. `None` until all users have started.
    expired: Option<Instant>,
}

impl Progress {
    fn note_pause(&mut self, kind: &'static str, pause: Duration) {
        let longest = self.longest.entry(kind).or_default();
        *longest = pause.max(*longest);
    }
}

/// The handle through which one user reports its progress.
#[derive(Clone)]
struct Reporter {
    progress: Arc<Mutex<Progress>>,
    user: (&'static str, usize),
}

impl Reporter {
    fn progressed(&self) {
        let mut progress = self.progress.lock().unwrap();
        if let Some(last) = progress.last.insert(self.user, Instant::now()) {
            progress.note_pause(self.user.0, last.elapsed());
        }
    }
}

/// The users, which run on their own thread until this value is dropped.
pub(crate) struct Users {
    progress: Arc<Mutex<Progress>>,
    /// The users' thread. It exits early if a user fails.
    thread: JoinHandle<()>,
    _running: oneshot::Sender<()>,
}

impl Users {
    /// Starts the users on a host. Each has a client of its own, which is given these addresses.
    pub(crate) async fn start(host: Host, addresses: Vec<String>) -> Self {
        let progress = Arc::default();
        let (running, stopped) = oneshot::channel();
        let shared = Arc::clone(&progress);
        let thread = std::thread::spawn(move || {
            host.enter().unwrap();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            LocalSet::new().block_on(&runtime.unwrap(), async {
                let mut users = spawn_all(&addresses, &shared).await;
                tokio::select! {
                    _ = stopped => {}
                    _ = users.join_next() => {}
                }
            });
        });
        let users = Self { progress, thread, _running: running };
        users.progress().await;
        users
    }

    pub(crate) fn forget_pauses(&self) {
        self.progress.lock().unwrap().longest.clear();
    }

    /// Waits long enough for a stuck user to exceed the allowed pause, and then until every user has made progress.
    pub(crate) async fn outlast_longest_pause(&self) {
        sleep(PAUSE_MAX).await;
        self.progress().await;
    }

    /// Checks the longest pause of each kind of user.
    pub(crate) async fn check_pauses(&self, what: &str) {
        self.progress().await;
        let pauses = self.progress.lock().unwrap().longest.clone();
        eprintln!("  {what}: {pauses:.2?}");
        assert!(pauses.values().all(|pause| *pause <= PAUSE_MAX), "a pause is too long");
    }

    /// Waits until every user has made progress.
    async fn progress(&self) {
        let begun = Instant::now();
        within(HEAL_TIMEOUT, "every user makes progress", async || {
            assert!(!self.thread.is_finished(), "a user has failed");
            let progress = self.progress.lock().unwrap();
            match progress.last.iter().find(|(_, last)| **last < begun) {
                Some((user, _)) => Err(format!("{user:?} waits")),
                None if progress.expired < Some(begun) => Err("no key expires".to_owned()),
                None => Ok(()),
            }
        })
        .await;
    }
}

async fn spawn_all(addresses: &[String], progress: &Arc<Mutex<Progress>>) -> JoinSet<()> {
    let client = async || Client::connect(addresses).await.unwrap();
    let reporter = |kind, number| {
        let reporter = Reporter { progress: Arc::clone(progress), user: (kind, number) };
        reporter.progressed();
        reporter
    };
    let mut users = JoinSet::new();
    let writer = client().await;
    let first = writer.write(COUNTER, "0").await.unwrap();
    users.spawn_local(write(writer, reporter("write", 0)));
    users.spawn_local(read(client().await, Level::Linearizable, false, reporter("read", 0)));
    let holder = Rc::default();
    for n in 0..CLIENTS {
        users.spawn_local(read(client().await, Level::Linearizable, true, reporter("nearby", n)));
        users.spawn_local(read(client().await, Level::Stale, true, reporter("stale", n)));
        users.spawn_local(watch(client().await, first, reporter("watch", n)));
        // All lock users share one reporter, so that the measured pause is the time between consecutive lock holders.
        users.spawn_local(lock(client().await, Rc::clone(&holder), reporter("lock", 0)));
    }
    users.spawn_local(expire(client().await, Arc::clone(progress)));
    users
}

fn number(value: &Value) -> u64 {
    value.as_str().unwrap().parse().unwrap()
}

async fn write(client: Client, reporter: Reporter) {
    for count in 1..u64::MAX {
        client.write(COUNTER, count.to_string()).await.unwrap();
        reporter.progressed();
        sleep(THINK).await;
    }
}

/// Reads the counter in a loop. Only a new value counts as progress, because a node that was cut off still serves stale
/// reads.
async fn read(client: Client, level: Level, nearby: bool, reporter: Reporter) {
    let mut newest = 0;
    loop {
        let reading = client
            .router()
            .query(Txn::get(COUNTER), ReadOptions::default().level(level).nearby(nearby))
            .await
            .unwrap();
        // At the very beginning, a node may not have the key yet.
        let count = reading.value().map(number);
        assert!(count.is_some() || (level == Level::Stale && newest == 0), "the key is missing");
        let count = count.unwrap_or(0);
        assert!(count >= newest || level == Level::Stale, "{count} was read after {newest}");
        if count > newest {
            newest = count;
            reporter.progressed();
        }
        sleep(THINK).await;
    }
}

async fn watch(client: Client, after: Revision, reporter: Reporter) {
    let mut changes = Changes::new(client.router(), Range::Key(COUNTER.into()), after);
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

/// Takes and releases the lock in a loop. `holder` contains the fencing token of the last holder, and whether that
/// holder still has the lock.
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

/// Writes keys that expire, and records how long each key survives beyond twice its TTL. Twice the TTL is allowed
/// because a new coordinator restarts the TTL.
async fn expire(client: Client, progress: Arc<Mutex<Progress>>) {
    let key = Key::from("users/expiring");
    for lease in (1..).map(LeaseId) {
        let asked = Instant::now();
        let grant = Command::Grant { lease, ttl: Millis(KEY_TTL.as_millis() as u64), key: None };
        client.router().command(grant, ChangeOptions::default()).await.unwrap();
        let granted = Instant::now();
        let put = Put::of(key.clone(), "here".into()).with_lease(lease);
        // The lease may expire first, if this write has to wait.
        if client.router().txn(Txn::of([Operation::Put(put)])).await.is_ok() {
            wait_for_key(client.router(), &key, |item| item.is_none().then_some(())).await.unwrap();
        }
        assert!(asked.elapsed() >= KEY_TTL, "a key expired early");
        let mut progress = progress.lock().unwrap();
        progress.note_pause("expiry", granted.elapsed().saturating_sub(KEY_TTL * 2));
        progress.expired = Some(Instant::now());
    }
}
