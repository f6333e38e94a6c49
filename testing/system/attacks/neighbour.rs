//! Bob, the well-behaved user. He uses the attacked port, or the node's port if he cannot hold a lock through it.

use std::cell::{Cell, RefCell};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorate_client::router::command::{Command, Operation, Put, Txn};
use quorate_client::router::{ChangeOptions, Leases};
use quorate_client::{Client, LeaseId};
use quorate_harness::attacks::client::{FRIEND, HttpClient, Outcome, connect};
use quorate_harness::attacks::machine::PASSWORD;
use quorate_harness::{SHORT_TIMEOUT, connect_as};
use quorate_protocol::rpc::kv::{KvRequest, KvResponse};
use quorate_protocol::time::Millis;
use quorate_transport::{Hello, KnownCluster, Service};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{interval, sleep, timeout};

use crate::ports::mqtt_connect;
use crate::target::{Port, Target};

const WRITE_INTERVAL: Duration = Duration::from_millis(20);
const LOCK_TTL: Duration = Duration::from_secs(3);

/// The address of the distant client. Some attackers share the address of Bob's other programs.
const DISTANT: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 3);

/// The time for which a distant client's connection stays silent: two round trips of 200 ms.
const DISTANT_DELAY: Duration = Duration::from_millis(400);

#[derive(Default)]
pub(crate) struct Report {
    /// The latency of each write, from when it was due. Sorted.
    pub(crate) writes: Vec<Duration>,
    pub(crate) errors: Vec<String>,
    pub(crate) has_kept_lock: bool,
}

/// Until `end` completes, Bob writes a small value every 20 ms and renews a lock every second. A distant program of his
/// also connects every second, and a load balancer checks the machine's health.
pub(crate) async fn work(target: &Target, end: impl Future<Output = ()>) -> Report {
    let client = connect_as([&target.server], target.bob.clone()).await.unwrap();
    let web = match target.port.api() {
        Some(api) => Some((
            api,
            HttpClient::open(&target.address, FRIEND, target.port.version()).await.unwrap(),
        )),
        None => None,
    };
    let (lease, key) = take_lock(&client).await;
    let report = RefCell::new(Report::default());
    let is_over = Cell::new(false);
    let note = |what: &str, outcome: Outcome<()>| {
        report.borrow_mut().errors.extend(outcome.err().map(|why| format!("{what}: {why}")));
    };
    let token = &target.bob_token;
    let write = async |due: Instant| {
        let written = match (&web, &target.ledger) {
            (Some((api, web)), _) => in_time(web.succeed(api.write(token, "app/bob", b"v"))).await,
            (None, Some((_, ledger))) => {
                let options = quorate_ledger::Options::strong(SHORT_TIMEOUT);
                in_time(async { Ok(ledger.write("app/bob", "v", options).await?) }).await
            }
            (None, None) => in_time(async { Ok(client.write("app/bob", "v").await?) }).await,
        };
        report.borrow_mut().writes.push(due.elapsed());
        note("write", written);
    };
    let renew = async |_| match &web {
        Some((api, web)) => {
            note("renewal", in_time(web.succeed(api.renew(token, lease.0))).await);
            note("health check", in_time(web.succeed(api.health())).await);
        }
        None => {
            let leases = Leases::new(client.router());
            note(
                "renewal",
                in_time(async { Ok(leases.keep_alive(lease, SHORT_TIMEOUT).await?) }).await,
            );
        }
    };
    let arrive = async |_| note("distant client", in_time(arrive_from_afar(target)).await);
    let second = Duration::from_secs(1);
    tokio::join!(
        repeat(WRITE_INTERVAL, &is_over, write),
        repeat(second, &is_over, renew),
        repeat(second, &is_over, arrive),
        async {
            end.await;
            let has_kept_lock = client.read(key.as_str()).await.is_ok_and(|it| it.is_some());
            report.borrow_mut().has_kept_lock = has_kept_lock;
            is_over.set(true);
        },
    );
    let mut report = report.take();
    report.writes.sort();
    report
}

/// Starts `step` at each interval, whether or not the earlier ones have finished.
async fn repeat(every: Duration, is_over: &Cell<bool>, step: impl AsyncFn(Instant)) {
    let mut ticks = interval(every);
    let mut running = FuturesUnordered::new();
    while !is_over.get() {
        tokio::select! {
            due = ticks.tick() => running.push(step(due.into_std())),
            Some(()) = running.next() => {}
        }
    }
    running.count().await;
}

async fn in_time<T>(request: impl Future<Output = Outcome<T>>) -> Outcome<()> {
    timeout(SHORT_TIMEOUT, request).await?.map(drop)
}

/// A lock is a key with a lease.
async fn take_lock(client: &Client) -> (LeaseId, String) {
    let lease = LeaseId(getrandom::u64().unwrap() >> 12);
    let grant = Command::Grant { lease, ttl: Millis(LOCK_TTL.as_millis() as u64), key: None };
    client.router().command(grant, ChangeOptions::default()).await.unwrap();
    let key = format!("app/lock/{:016x}", lease.0);
    let put = Put::of(key.as_str().into(), "".into()).with_lease(lease);
    client.router().txn(Txn::of([Operation::Put(put)])).await.unwrap();
    (lease, key)
}

/// Logs in on a new connection, whose first bytes arrive late.
async fn arrive_from_afar(target: &Target) -> Outcome<()> {
    let near = TcpListener::bind("127.0.0.1:0").await?;
    let address = near.local_addr()?.to_string();
    let network = async {
        let (mut client, _) = near.accept().await?;
        let mut machine = connect(&target.address, DISTANT).await?;
        sleep(DISTANT_DELAY).await;
        let _ = tokio::io::copy_bidirectional(&mut client, &mut machine).await;
        drop(client);
        std::future::pending().await
    };
    let log_in = async {
        let service = match target.port {
            Port::Direct(api) | Port::Caddy(api) => {
                let web = HttpClient::open(&address, FRIEND, target.port.version()).await?;
                return web.succeed(api.write(&target.bob_token, "app/afar", b"v")).await.map(drop);
            }
            Port::Mqtt => {
                let mut stream = connect(&address, FRIEND).await?;
                stream.write_all(&mqtt_connect("bob", PASSWORD)).await?;
                let answer = stream.read_u32().await?;
                return if answer == 0x2002_0000 {
                    Ok(())
                } else {
                    Err(format!("{answer:x}").into())
                };
            }
            Port::Server => Service::Registry,
            Port::Node => Service::Kv,
            Port::Ledger => Service::Extension,
        };
        let bob = target.ledger.as_ref().map_or(&target.bob, |(bob, _)| bob);
        let known = KnownCluster::with_credentials(bob.clone());
        let hello = Hello::new(service, Default::default());
        quorate_transport::connect::<KvRequest, KvResponse>(&address, hello, &known, SHORT_TIMEOUT)
            .await?;
        Ok(())
    };
    tokio::select! {
        failed = network => failed,
        outcome = log_in => outcome,
    }
}
