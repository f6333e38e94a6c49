//! Tests that a bank spread over three shards keeps its total balance, while coordinators and clients are killed and
//! accounts move between shards.
//!
//! `QUORATE_ACTS` is the number of kills of each kind, and `QUORATE_SEED` chooses the moves.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_admin::backup::BackupReader;
use quorate_client::router::command::{
    CommandError, Get, Item, Operation, OperationResult, Range, Txn,
};
use quorate_client::router::{Changes, Cut, Listing, ReadOptions, ShardId};
use quorate_client::{Client, Error, Key, Transaction, Value};
use quorate_harness::{Process, TIMEOUT, wait_until};
use quorate_protocol::rpc::shard_recovery::ShardStatus;
use quorate_protocol::seeded::SeededRng;
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, Operator};

/// The accounts are those of `quorate bench --workload transfer`, so that a client can be a process.
const ACCOUNTS: u64 = 12;
const OPENING_BALANCE: i64 = 1_000;

/// The key in which the teller counts its transfers. Each transfer increments it in the same transaction.
const RECEIPTS: &str = "receipts";

/// The delay between two requests of one actor. Without it, a reader that uses a transaction closure would almost
/// always hit a conflict.
const PACE: Duration = Duration::from_millis(60);

fn account(number: u64) -> Key {
    let side = if number < ACCOUNTS / 2 { "a" } else { "b" };
    format!("bench/{side}/{:08}", number % (ACCOUNTS / 2)).into()
}

/// The accounts from `first` to `last`.
fn accounts(first: u64, last: u64) -> Range {
    Range::Span(account(first), Some(account(last).successor()))
}

fn all_accounts() -> Range {
    accounts(0, ACCOUNTS - 1)
}

fn number(value: &Value) -> i64 {
    value.as_str().unwrap().parse().unwrap()
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[derive(Clone, Copy, Debug)]
enum Reader {
    Range,
    Closure,
    /// A transaction closure that fails, and returns the values that it read in its error.
    FailingClosure,
    List,
    Backup,
}

#[derive(Clone, Copy, Debug)]
enum Actor {
    Teller,
    Mover,
    Reader(Reader),
}

const ACTORS: [Actor; 7] = [
    Actor::Teller,
    Actor::Mover,
    Actor::Reader(Reader::Range),
    Actor::Reader(Reader::Closure),
    Actor::Reader(Reader::FailingClosure),
    Actor::Reader(Reader::List),
    Actor::Reader(Reader::Backup),
];

enum Ended {
    Saw(Vec<i64>),
    Failed(Error),
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

async fn read_halves(transaction: Transaction) -> Result<Vec<i64>, Error> {
    let mut items = transaction.list(accounts(0, ACCOUNTS / 2 - 1).into()).await?;
    items.extend(transaction.list(accounts(ACCOUNTS / 2, ACCOUNTS - 1).into()).await?);
    Ok(items.iter().map(|(_, value)| number(value)).collect())
}

impl Reader {
    async fn balances(self, client: &Client) -> Result<Vec<i64>, Error> {
        let all = Get::of(all_accounts());
        let options = ReadOptions::default();
        let items = match self {
            Self::Range => {
                let mut found =
                    client.router().query(Txn::of([Operation::Get(all)]), options).await?;
                let Some(OperationResult::Get(got)) = found.result.results.pop() else {
                    panic!("{found:?}")
                };
                got.items
            }
            Self::Closure => return client.transaction(read_halves).await,
            Self::FailingClosure => {
                let fail = |it| async move { Err::<(), _>(Ended::Saw(read_halves(it).await?)) };
                match client.transaction(fail).await.unwrap_err() {
                    Ended::Saw(balances) => return Ok(balances),
                    Ended::Failed(error) => return Err(error),
                }
            }
            // Use a page size that fits about two accounts.
            Self::List => {
                Listing::new(client.router(), Get { bytes_max: Some(150), ..all }, options)
                    .all()
                    .await?
            }
            Self::Backup => return balances_in_backup(client).await,
        };
        Ok(items.iter().map(|item| number(&item.value)).collect())
    }
}

async fn balances_in_backup(client: &Client) -> Result<Vec<i64>, Error> {
    let mut backup = quorate_admin::backup::Backup::new(
        client.router(),
        Range::all(),
        None,
        ReadOptions::default(),
    );
    let mut bytes = Vec::new();
    while let Some(lines) = backup.next().await? {
        bytes.extend(lines);
    }
    let mut reader = BackupReader::new(&bytes[..]);
    let puts = std::iter::from_fn(|| reader.next_key().unwrap());
    let accounts = puts.filter(|put| all_accounts().contains(&put.item.key));
    Ok(accounts.map(|put| number(&put.item.value)).collect())
}

#[track_caller]
fn check_total(reader: Reader, balances: &[i64]) {
    let expected = (ACCOUNTS as usize, ACCOUNTS as i64 * OPENING_BALANCE);
    assert_eq!((balances.len(), balances.iter().sum()), expected, "{reader:?} saw {balances:?}");
}

/// Pays from one account into two others, so it may span all three shards.
async fn transfer(client: &Client, random: &mut SeededRng) -> Result<(), Error> {
    let first = random.below(ACCOUNTS);
    let amount = 1 + random.below(50) as i64;
    let other = |step| account((first + step) % ACCOUNTS);
    let changes =
        &[(other(0), -2 * amount), (other(4), amount), (other(8), amount), (RECEIPTS.into(), 1)];
    let run = |transaction: Transaction| async move {
        for (key, change) in changes {
            let before = transaction.read(key.clone()).await?.expect("no key is ever missing");
            transaction.write(key.clone(), (number(&before) + change).to_string());
        }
        Ok::<_, Error>(())
    };
    client.transaction(run).await
}

/// The state that the actors share.
#[derive(Default)]
struct Scene {
    is_over: AtomicBool,
    /// The number of successes of each actor.
    done: [AtomicU64; ACTORS.len()],
    /// The transfers of the teller that may or may not have been applied.
    unknown: AtomicU64,
    /// How far the watch has come.
    watched: Mutex<Cut>,
}

impl Scene {
    async fn play(&self, index: usize, client: &Client, operator: &Operator, seed: u64) {
        let actor = ACTORS[index];
        let mut random = SeededRng::new(seed + index as u64);
        while !self.is_over.load(Ordering::Relaxed) {
            let outcome = match actor {
                Actor::Teller => transfer(client, &mut random).await,
                Actor::Mover => {
                    let first = random.below(ACCOUNTS - 2);
                    let range = accounts(first, first + random.below(3));
                    let to = 1 + random.below(3) as u32;
                    operator.move_range(&range, to).await.unwrap();
                    sleep(3 * PACE).await;
                    self.wait_for_watch(&range, ShardId(to)).await;
                    Ok(())
                }
                Actor::Reader(reader) => {
                    reader.balances(client).await.map(|balances| check_total(reader, &balances))
                }
            };
            match (outcome, actor) {
                (Ok(()), _) => drop(self.done[index].fetch_add(1, Ordering::Relaxed)),
                (Err(Error::Unavailable { .. }), _) => {}
                (Err(Error::Unknown { .. }), Actor::Teller) => {
                    self.unknown.fetch_add(1, Ordering::Relaxed);
                }
                // This error is expected if an account leaves a shard and returns between two pages.
                (
                    Err(Error::Failed(CommandError::Compacted { .. })),
                    Actor::Reader(Reader::List | Reader::Backup),
                ) => {}
                (Err(error), _) => panic!("{actor:?}: {error:?}"),
            }
            sleep(PACE).await;
        }
    }

    /// Waits until the watch has followed a range to a shard. The watch would end with `Compacted` if a later move
    /// brought the range back to a shard at which the watch still reads it.
    async fn wait_for_watch(&self, range: &Range, to: ShardId) {
        let has_followed = || self.watched.lock().within(range).0.iter().all(|it| it.1 == to);
        while !has_followed() && !self.is_over.load(Ordering::Relaxed) {
            sleep(PACE).await;
        }
    }

    fn counts(&self) -> Vec<u64> {
        self.done.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    /// Waits until each actor has succeeded once more.
    fn wait_for_all(&self, threads: &[ScopedJoinHandle<'_, ()>]) {
        for (index, before) in self.counts().into_iter().enumerate() {
            wait_until(&format!("{:?} continues", ACTORS[index]), || {
                assert!(!threads.iter().any(ScopedJoinHandle::is_finished), "an actor has failed");
                self.counts()[index] > before
            });
        }
    }
}

/// Stops the actors, also after a panic.
struct StopGuard<'a>(&'a Scene);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

/// A process that transfers as fast as it can. It is killed when dropped, most likely in the middle of a commit.
struct Customer(Process);

impl Customer {
    /// Starts the process, and waits until it has committed some transfers.
    fn start(cluster: &Cluster, scene: &Scene, client: &Client) -> Self {
        let keys = ACCOUNTS.to_string();
        let args = ["bench", "--workload", "transfer", "--keys", &keys, "--clients", "2"];
        // Each transfer of the customer changes two accounts, and each transfer of the teller changes three.
        let changes = || {
            let listing =
                Listing::new(client.router(), Get::of(all_accounts()), ReadOptions::default());
            let all: u64 = cluster.block_on(listing.all()).ok()?.iter().map(|it| it.changes).sum();
            all.checked_sub(3 * scene.counts()[0])
        };
        let mut before = None;
        let mut command = cluster.command(&args);
        command.args(["--duration", "1h"]).stderr(Stdio::inherit());
        let mut customer = Self(Process::spawn(&mut command));
        wait_until("the customer transfers", || {
            assert_eq!(customer.0.exit(), None);
            changes().is_some_and(|now| now >= *before.get_or_insert(now) + 8)
        });
        customer
    }
}

/// Applies a watch's changes to a copy of the accounts until the copy equals `last`. The watch must deliver each change
/// of each account once, and in order.
async fn follow(
    scene: &Scene,
    mut changes: Changes,
    first: Vec<Item>,
    last: impl Future<Output = Vec<Item>>,
) {
    let by_key = |items: Vec<Item>| -> BTreeMap<_, _> {
        items.into_iter().map(|item| (item.key.clone(), item)).collect()
    };
    let mut copy = by_key(first);
    let mut last = std::pin::pin!(last);
    let mut goal = None;
    while goal.as_ref() != Some(&copy) {
        *scene.watched.lock() = changes.cut();
        tokio::select! {
            items = &mut last, if goal.is_none() => goal = Some(by_key(items)),
            next = timeout(TIMEOUT, changes.next()) => {
                for change in next.expect("the watch continues").unwrap() {
                    let before = &copy[&change.key];
                    let item = change.item.unwrap();
                    let is_next = item.changes == before.changes + 1;
                    assert!(is_next && item.modified > before.modified, "{before:?}, {item:?}");
                    copy.insert(change.key, item);
                }
            }
        }
    }
}

fn open_bank() -> Cluster {
    let cluster = Cluster::start(3, 3);
    let client = cluster.client(1);
    cluster.block_on(async {
        for key in (0..ACCOUNTS).map(account) {
            client.write(key, OPENING_BALANCE.to_string()).await.unwrap();
        }
        client.write(RECEIPTS, "0").await.unwrap();
        cluster.operator.move_range(&accounts(4, 7), 2).await.unwrap();
        cluster.operator.move_range(&accounts(8, 11), 3).await.unwrap();
    });
    cluster
}

/// Checks that no lock remains, that each account has one owner, and that each transfer of the teller was applied at
/// most once.
async fn audit(operator: &Operator, client: &Client, scene: &Scene) -> Vec<Item> {
    let mut owned = Vec::new();
    for shard in 1..=3 {
        let is_idle = |it: &ShardStatus| {
            it.prepared.is_empty()
                && it.decisions == 0
                && it.order.is_none()
                && it.outgoing.is_none()
        };
        owned.extend(operator.wait_for(shard, "nothing is under way", is_idle).await.owned);
    }
    for key in (0..ACCOUNTS).map(account) {
        assert_eq!(owned.iter().filter(|range| range.contains(&key)).count(), 1, "{owned:?}");
    }
    check_total(Reader::Range, &Reader::Range.balances(client).await.unwrap());
    let receipts = number(&client.read(RECEIPTS).await.unwrap().unwrap()) as u64;
    let done = scene.counts()[0];
    let unknown = scene.unknown.load(Ordering::Relaxed);
    assert!((done..=done + unknown).contains(&receipts), "{receipts} for {done} + {unknown}");
    Listing::new(client.router(), Get::of(all_accounts()), ReadOptions::default())
        .all()
        .await
        .unwrap()
}

#[test]
fn a_bank_keeps_its_total_while_processes_die_and_accounts_move() {
    let acts = variable("QUORATE_ACTS", 2);
    let seed = variable("QUORATE_SEED", 1);
    eprintln!("QUORATE_ACTS={acts} QUORATE_SEED={seed}");
    let mut cluster = open_bank();
    let scene = &Scene::default();
    let runtime = &cluster.runtime.clone();
    let operator = &cluster.operator.clone();
    let client = cluster.client(1);
    let mut listing =
        Listing::new(client.router(), Get::of(all_accounts()), ReadOptions::default());
    let mut first = Vec::new();
    while let Some(page) = runtime.block_on(listing.next()).unwrap() {
        first.extend(page);
    }
    std::thread::scope(|scope| {
        let stop = StopGuard(scene);
        let (tell_last, last) = tokio::sync::oneshot::channel();
        let changes = listing.changes().unwrap();
        let watch =
            move || runtime.block_on(follow(scene, changes, first, async { last.await.unwrap() }));
        let mut threads = vec![scope.spawn(watch)];
        for index in 0..ACTORS.len() {
            let client = cluster.client(1 + index as u32 % 3);
            let play = move || runtime.block_on(scene.play(index, &client, operator, seed));
            threads.push(scope.spawn(play));
        }
        for act in 0..acts {
            let shard = 1 + ((seed + act + 2) % 3) as u32;
            let machine = cluster.coordinator(shard);
            let customer = Customer::start(&cluster, scene, &client);
            cluster.fleet_mut(shard).kill(machine);
            drop(customer);
            scene.wait_for_all(&threads);
            cluster.start_machine(shard, machine, &[]);
            cluster.wait_whole(shard);
        }
        drop(stop);
        threads.drain(1..).for_each(|actor| actor.join().unwrap());
        tell_last.send(runtime.block_on(audit(operator, &client, scene))).unwrap();
    });
    eprintln!("succeeded: {:?}", ACTORS.iter().zip(scene.counts()).collect::<Vec<_>>());
}
