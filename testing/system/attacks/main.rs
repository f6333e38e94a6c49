//! A benchmark that measures how much an attack slows down a well-behaved user of the same cluster.
//!
//! ```text
//! cargo build --release -p quorate -p quorate-ledger-cli
//! cargo bench -p quorate-system-tests --bench attacks [-- NAME...]
//! ```
//!
//! Three machines run on loopback, with TLS and users, and with Caddy in front of their HTTP and etcd ports. Bob works
//! (see [`neighbour`]) while Alice, Carol or an unauthenticated client attacks a port of the coordinator's machine, or
//! of a ledger. The table shows Bob's errors and latencies, and the largest memory growth of any machine. The row
//! `delete` is not an attack: root deletes a million keys.
//!
//! The name `container` instead runs one machine in a container with 256 MiB and a half-full store, and attacks all its
//! ports at once. `QUORATE_CONTAINER` has other options for `docker run`; the other names then run in that container.
//! `QUORATE_ATTACK_SECONDS` sets the length of each attack.
//!
//! The benchmark exits with 1 if one of Bob's requests fails, if he loses his lock, or if an attack succeeds.

#![allow(clippy::unwrap_used, reason = "the benchmark panics at the first error")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the benchmark prints its results")]

mod ledger;
mod target;
mod foe;
mod neighbour;
mod ports;
mod store;

use std::process::ExitCode;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, join_all, try_join_all};
use quorate_admin::Operator;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command, Delete, Operation, Range, Txn};
use quorate_client::{Client, LeaseId};
use quorate_harness::attacks::client::{Api, Outcome};
use quorate_harness::{SHORT_TIMEOUT, connect_as};
use quorate_protocol::time::Millis;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};

use self::store::{LARGE_LEASE, fill};
use self::target::{Cluster, Port, Target};

/// The name of an attack, the ports that it applies to, and its code.
type Attack = (&'static str, &'static [Port], Run);
type Run = fn(Target) -> LocalBoxFuture<'static, Outcome<()>>;

const SMALL_CONTAINER: &str = "--memory 256m --memory-swap 256m";

fn main() -> ExitCode {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let names: Vec<_> = std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    if runtime().block_on(run(&names)) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// Runs `step` in an endless loop, `at_once` times concurrently. Each call receives a unique number.
async fn flood(at_once: u64, step: impl AsyncFn(u64)) -> Outcome<()> {
    let lane = async |first: u64| {
        for round in 0..u64::MAX {
            step(first + round * at_once).await;
            sleep(Duration::from_millis(1)).await;
        }
    };
    join_all((0..at_once).map(lane)).await;
    Ok(())
}

/// Returns whether Bob was unharmed.
async fn run(names: &[String]) -> bool {
    let is_named = |name: &str| names.iter().any(|it| it == name);
    let is_chosen = |name: &str| names.is_empty() || is_named(name);
    let container = std::env::var("QUORATE_CONTAINER").ok();
    let container = container.as_deref().or(is_named("container").then_some(SMALL_CONTAINER));
    let cluster = Cluster::start(container).await;
    let root = cluster.machines[0].client("root").await;
    let bob = cluster.machines[0].client("bob").await;
    bob.write("app/large", vec![b'x'; 1 << 20]).await.unwrap();
    let grant = Command::Grant { lease: LARGE_LEASE, ttl: Millis(3_600_000), key: None };
    bob.router().command(grant, ChangeOptions::default()).await.unwrap();
    fill(&root, "app/many/", 100_000, LARGE_LEASE).await;

    println!(
        "| attack | port | writes | errors | lock | p50 ms | p99 ms | longest ms | growth MiB | new views |"
    );
    println!("| --- | --- | ---: | ---: | --- | ---: | ---: | ---: | ---: | ---: |");
    let bench = Bench { cluster: &cluster, root: &root };
    if is_named("container") {
        return bench.all_at_once().await;
    }
    let mut is_unharmed = true;
    let attacks = store::ATTACKS.into_iter().chain(ports::ATTACKS);
    for (name, ports, attack) in attacks.filter(|(name, ..)| is_chosen(name)) {
        for port in ports.iter().filter(|it| container.is_none() || **it != Port::Ledger) {
            let target = cluster.target(*port, &root).await;
            is_unharmed &= bench.measure(name, &target, vec![(attack, target.clone())]).await;
            // The cluster must recover without intervention, and serve the attacker again too.
            cluster.machines[0].client("alice").await.write("app/after", name).await.unwrap();
        }
    }
    if is_chosen("delete") {
        fill(&root, "million/", 1_000_000, LeaseId::NONE).await;
        let target = cluster.target(Port::Node, &root).await;
        let as_root = Target { alice: cluster.machines[0].credentials("root"), ..target.clone() };
        let delete: Run = |it| delete_million(it).boxed_local();
        is_unharmed &= bench.measure("delete", &target, vec![(delete, as_root)]).await;
    }
    is_unharmed
}

async fn delete_million(target: Target) -> Outcome<()> {
    let root = connect_as([&target.server], target.alice).await?;
    sleep(Duration::from_secs(1)).await;
    let delete = Operation::Delete(Delete::of(Range::prefix(&"million/".into())));
    // The request first waits for root's turn, because root has just written all these keys.
    let options = ChangeOptions::default().timeout(Duration::from_secs(60));
    let committed = root.router().txn_with(Txn::of([delete]), options).await?;
    assert_eq!(committed.result.deleted(), 1_000_000);
    std::future::pending().await
}

struct Bench<'a> {
    cluster: &'a Cluster,
    root: &'a Client,
}

impl Bench<'_> {
    /// Fills half of the store, and then runs each attack on the ports against each of its ports at once.
    async fn all_at_once(&self) -> bool {
        let node = &self.cluster.machines[0].node;
        for number in 0.. {
            let status =
                Operator::new(self.root.router()).status_of(node, SHORT_TIMEOUT).await.unwrap();
            if 2 * status.live_bytes >= status.state_bytes_max {
                break;
            }
            self.root.write(format!("ballast/{number}"), vec![b'x'; 500_000]).await.unwrap();
        }
        let mut attacks = Vec::new();
        for (_, ports, attack) in ports::ATTACKS {
            for port in ports.iter().filter(|it| !matches!(it, Port::Caddy(_) | Port::Ledger)) {
                // Bob's account is too small here for uploads on two ports, so Carol makes them.
                let target = self.cluster.target(*port, self.root).await;
                attacks.push((attack, Target { bob_token: target.carol_token.clone(), ..target }));
            }
        }
        let target = self.cluster.target(Port::Direct(Api::Http), self.root).await;
        let is_unharmed = self.measure("all at once", &target, attacks).await;
        eprintln!("the machine uses {} MiB afterwards", self.cluster.memory()()[0] >> 20);
        is_unharmed
    }

    /// Lets Bob work during these attacks, and prints a table row. Returns whether he was unharmed.
    async fn measure(&self, name: &str, target: &Target, attacks: Vec<(Run, Target)>) -> bool {
        let seconds = std::env::var("QUORATE_ATTACK_SECONDS").map_or(20, |it| it.parse().unwrap());
        let epoch = async || {
            let status =
                Operator::new(self.root.router()).status_of(&target.node, SHORT_TIMEOUT).await;
            status.unwrap().view.unwrap().epoch.0
        };
        let epoch_before = epoch().await;
        let memory = self.cluster.memory();
        let before = memory();
        let mut growth = 0;
        let mut breach = None;
        let attacking = async {
            let attacker = std::thread::spawn(move || {
                // Simultaneous attacks from one address evict each other's connections. They then start again.
                let restarts = attacks.len() > 1;
                let all = try_join_all(attacks.into_iter().map(async |(run, target)| {
                    loop {
                        let ended = run(target.clone()).await;
                        if !restarts || ended.is_ok() {
                            return ended;
                        }
                        sleep(Duration::from_millis(200)).await;
                    }
                }));
                runtime().block_on(async { timeout(Duration::from_secs(seconds), all).await }).ok()
            });
            while !attacker.is_finished() {
                let grown =
                    memory().into_iter().zip(&before).map(|(now, it)| now.saturating_sub(*it));
                growth = grown.fold(growth, u64::max);
                sleep(Duration::from_millis(100)).await;
            }
            breach = attacker.join().unwrap().map(|ended| format!("the attack ended: {ended:?}"));
        };
        let neighbour::Report { writes, errors, has_kept_lock } =
            neighbour::work(target, attacking).await;
        let [p50, p99, longest] =
            [50, 99, 100].map(|percent| writes[(writes.len() - 1) * percent / 100].as_millis());
        let lock = if has_kept_lock { "kept" } else { "LOST" };
        let views = epoch().await - epoch_before;
        println!(
            "| {name} | {} | {} | {} | {lock} | {p50} | {p99} | {longest} | {} | {views} |",
            target.port.name(),
            writes.len(),
            errors.len(),
            growth >> 20
        );
        breach.iter().chain(errors.iter().take(3)).for_each(|why| eprintln!("{why:.300}"));
        errors.is_empty() && has_kept_lock && breach.is_none()
    }
}
