//! A benchmark that measures how much an attack slows down a well-behaved user of the same cluster.
//!
//! ```text
//! cargo build --release && cargo bench -p quorate-system-tests --bench attacks [-- NAME...]
//! ```
//!
//! Three machines run on loopback, with TLS and users. Bob writes a small value every 10 ms, while Alice, Carol or an
//! unauthenticated client attacks the coordinator's machine. The table shows Bob's errors and latencies, and the
//! largest memory growth of any machine. The last row is not an attack: root deletes a million keys.

#![allow(clippy::unwrap_used, reason = "the benchmark panics at the first error")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the benchmark prints its results")]

mod attackers;

use std::time::{Duration, Instant};

use quorate_admin::Operator;
use quorate_client::router::ChangeOptions;
use quorate_client::router::command::{Command, Delete, Operation, Range, Txn};
use quorate_client::{Client, LeaseId};
use quorate_harness::attacks::machine::{Machine, PASSWORD};
use quorate_harness::attacks::web;
use quorate_harness::{SHORT_TIMEOUT, rss_anon_bytes};
use quorate_protocol::rpc::kv::Role;
use quorate_protocol::time::Millis;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};

use self::attackers::{ATTACKS, AttackTarget, LARGE_LEASE, fill};

const ATTACK_LASTS: Duration = Duration::from_secs(30);
const WRITE_INTERVAL: Duration = Duration::from_millis(10);

fn main() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let names: Vec<_> = std::env::args().skip(1).filter(|it| !it.starts_with('-')).collect();
    runtime().block_on(run(|name| names.is_empty() || names.iter().any(|it| it == name)));
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

async fn run(is_chosen: impl Fn(&str) -> bool) {
    let machines = start().await;
    let root = machines[0].client("root").await;
    let bob = machines[0].client("bob").await;
    bob.write("app/large", vec![b'x'; 1 << 20]).await.unwrap();
    let grant = Command::Grant { lease: LARGE_LEASE, ttl: Millis(3_600_000), key: None };
    bob.router().command(grant, ChangeOptions::default()).await.unwrap();
    fill(&root, "app/many/", 100_000, LARGE_LEASE).await;

    println!(
        "| attack | writes | errors | p50 ms | p99 ms | longest ms | growth MiB | new views |"
    );
    println!("| --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |");
    for (name, attack) in ATTACKS.into_iter().filter(|(name, _)| is_chosen(name)) {
        let target = target(&machines, &root).await;
        let attacker = std::thread::spawn(move || {
            let attack = async { tokio::time::timeout(ATTACK_LASTS, attack(target)).await };
            runtime().block_on(attack).expect_err("an attack does not end by itself");
        });
        measure(name, &machines, &bob, || attacker.is_finished()).await;
        attacker.join().unwrap();
        // The cluster must recover without intervention, and serve the attacker again too.
        machines[0].client("alice").await.write("app/after", name).await.unwrap();
    }
    if is_chosen("delete") {
        fill(&root, "million/", 1_000_000, LeaseId::NONE).await;
        let delete = Operation::Delete(Delete::of(Range::prefix(&"million/".into())));
        let deleting = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(
                root.router().txn(Txn::of([delete])).await.unwrap().result.deleted(),
                1_000_000
            );
            tokio::time::sleep(Duration::from_secs(3)).await;
        });
        measure("delete", &machines, &bob, || deleting.is_finished()).await;
        deleting.await.unwrap();
    }
}

async fn start() -> [Machine; 3] {
    let mut machines = Machine::with_tls(["first", "second", "third"]);
    let cluster = machines.each_ref().map(|it| it.server.as_str()).join(",");
    for machine in &mut machines {
        machine.start(&cluster, &[]).await;
    }
    for machine in &machines {
        machine.ready().await;
    }
    machines[0].add_users(&["--certificate"]);
    machines[0].run_ok("root", &["user", "add", "carol"]);
    machines[0].run_ok("root", &["user", "grant", "carol", "app"]);
    machines
}

/// Returns the coordinator's machine as the attack target.
async fn target(machines: &[Machine], root: &Client) -> AttackTarget {
    for machine in machines {
        if Operator::new(root.router()).status_of(&machine.node, SHORT_TIMEOUT).await.unwrap().role
            == Role::Coordinator
        {
            return AttackTarget {
                server: machine.server.clone(),
                node: machine.node.clone(),
                http: machine.http.clone(),
                etcd: machine.etcd.clone(),
                alice: machine.credentials("alice"),
                carol: web::token(&machine.etcd, "carol", PASSWORD),
            };
        }
    }
    panic!("no machine coordinates");
}

/// Lets Bob write until the attack is over, and prints a table row. The latency of a late write counts from when it was
/// due.
async fn measure(name: &str, machines: &[Machine], bob: &Client, is_over: impl Fn() -> bool) {
    let memory = || machines.iter().map(|machine| rss_anon_bytes(machine.pid()));
    let before: Vec<_> = memory().collect();
    let epoch = async || {
        let status = Operator::new(bob.router()).status_of(&machines[0].node, SHORT_TIMEOUT).await;
        status.unwrap().view.unwrap().epoch.0
    };
    let epoch_before = epoch().await;
    let mut writes = tokio::task::JoinSet::new();
    let mut growth = 0;
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    while !is_over() {
        let due: Instant = ticks.tick().await.into_std();
        let bob = bob.clone();
        writes.spawn(async move { (bob.write("app/bob", "v").await.is_err(), due.elapsed()) });
        if writes.len() % 10 == 0 {
            let grown = memory().zip(&before).map(|(now, before)| now.saturating_sub(*before));
            growth = grown.fold(growth, u64::max);
        }
    }
    let mut writes = writes.join_all().await;
    writes.sort_by_key(|(_, took)| *took);
    let errors = writes.iter().filter(|(failed, _)| *failed).count();
    let [p50, p99, longest] =
        [50, 99, 100].map(|percent| writes[(writes.len() - 1) * percent / 100].1.as_millis());
    let count = writes.len();
    let growth = growth >> 20;
    let views = epoch().await - epoch_before;
    println!("| {name} | {count} | {errors} | {p50} | {p99} | {longest} | {growth} | {views} |");
}
