//! Hostile peers attack every service on every port while the cluster is under load. All processes must keep running,
//! memory use must stay bounded, and no client must get an error.
//!
//! The attackers send raw bytes, which the client library could not produce. Some are disconnected at once; the others
//! keep their connections open during the whole attack.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use quorate_client::router::{Level, Listing, ReadOptions};
use quorate_client::{DEFAULT_TIMEOUT, Error};
use quorate_harness::{TIMEOUT, rss_anon_bytes};
use quorate_protocol::command::{
    CommandError, Compare, Get, OPERATIONS_MAX, Operation, Put, Range, Relation, SCANNED_BYTES_MAX,
    Target, Txn,
};
use quorate_protocol::record::Value;
use quorate_protocol::rpc::kv::{KvRequest, Read};
use quorate_protocol::rpc::registry::RegistryRequest;
use quorate_protocol::since::PROTOCOL_VERSION;
use quorate_transport::admission::limits::CONNECTION_BYTES_MAX;
use quorate_transport::wire::hello::HELLO_BYTES;
use quorate_transport::{FRAME_BYTES_MAX, Service};
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::{JoinHandle, JoinSet};

use super::fixture::Cluster;
use super::load::{Load, SOME};
use super::refusals::{expect_close, hello};
use crate::block_on;

/// The maximum growth of a process's memory during the attack. The limit leaves space for partly received large frames,
/// for unread responses, and for normal operation.
const GROWTH_BYTES_MAX: u64 = 256 << 20;

/// The number of connections that send only a hello, per process and for each of two services. It is below the
/// connection limit, since the cluster needs connections too.
const IDLE: usize = 100;

/// The number of connections to each process that send nothing at all.
const SILENT: usize = 150;

/// The size of the value that attackers request without reading the responses.
const VALUE_BYTES: usize = 1 << 20;

/// The number of responses that are requested but never read.
const ANSWERS: u64 = 4_000;

/// The number of requests with the largest possible deadline.
const ENDLESS: u64 = 500;

/// The interval between two bytes of a slow sender. Sending `DRIPS` bytes takes longer than the timeout of a hello.
const DRIP_EVERY: Duration = Duration::from_secs(1);
const DRIPS: usize = 5;

/// Samples the memory of all processes, and keeps the maximum of each.
struct Memory {
    most: Rc<RefCell<BTreeMap<String, u64>>>,
    task: JoinHandle<()>,
}

impl Memory {
    fn watch(pids: BTreeMap<String, u32>) -> Self {
        let most: Rc<RefCell<BTreeMap<String, u64>>> = Rc::default();
        let kept = Rc::clone(&most);
        let task = tokio::task::spawn_local(async move {
            loop {
                for (name, pid) in &pids {
                    let mut kept = kept.borrow_mut();
                    let most = kept.entry(name.clone()).or_default();
                    *most = rss_anon_bytes(*pid).max(*most);
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        Self { most, task }
    }

    /// Stops sampling. Returns the maxima.
    fn most(self) -> BTreeMap<String, u64> {
        self.task.abort();
        self.most.take()
    }
}

/// The frame of a request with any deadline.
fn request(id: u64, deadline_ms: u32, body: &impl Serialize) -> Vec<u8> {
    // `wire::Call::Request`, field by field.
    framed(&postcard::to_vec(&(0_u8, id, deadline_ms, body)).unwrap())
}

fn framed(payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len() + 1).unwrap();
    [&length.to_le_bytes()[..], &[0], payload].concat()
}

/// Opens a connection with an accepted hello. Peer services require the cluster id and the disk id, which an attacker
/// can read from the first rejection.
async fn welcome(address: &str, service: Service) -> TcpStream {
    let mut said = hello(PROTOCOL_VERSION, service as u8);
    for _ in 0..2 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(&said).await.unwrap();
        let mut answer = [0; HELLO_BYTES];
        stream.read_exact(&mut answer).await.unwrap();
        if answer[11] == 0 {
            return stream;
        }
        said[16..].copy_from_slice(&answer[16..]);
    }
    panic!("{address} refuses a connection for {service}");
}

/// The connections that are kept open.
#[derive(Default)]
struct Attack {
    held: RefCell<Vec<TcpStream>>,
    /// The number of requests with the largest deadline that got a response.
    answered: Cell<u64>,
}

impl Attack {
    fn hold(&self, stream: TcpStream) {
        self.held.borrow_mut().push(stream);
    }

    /// Opens idle connections and half-sent frames to a process with these services.
    async fn begin(&self, address: &str, services: &[Service]) {
        for _ in 0..IDLE {
            for service in [services[0], *services.last().unwrap()] {
                self.hold(welcome(address, service).await);
            }
        }
        for service in services {
            // Announce the largest frame, and send half of it.
            let mut stream = welcome(address, *service).await;
            let claim = u32::try_from(FRAME_BYTES_MAX).unwrap().to_le_bytes();
            stream.write_all(&claim).await.unwrap();
            stream.write_all(&vec![0; FRAME_BYTES_MAX / 2]).await.unwrap();
            self.hold(stream);
        }
    }

    /// Opens connections that send nothing. Other new connections may have to wait until these time out.
    async fn says_nothing(&self, address: &str) {
        for _ in 0..SILENT {
            self.hold(TcpStream::connect(address).await.unwrap());
        }
    }

    /// Requests large responses and reads none of them.
    async fn never_reads(&self, address: &str, service: Service, body: &impl Serialize) {
        let mut stream = welcome(address, service).await;
        let frames: Vec<u8> = (1..=ANSWERS).flat_map(|id| request(id, 60_000, body)).collect();
        stream.write_all(&frames).await.unwrap();
        self.hold(stream);
    }

    /// Sends requests with huge deadlines. A request with the largest valid deadline gets a response. A larger value
    /// makes the frame invalid.
    async fn endless_deadlines(&self, address: &str, service: Service, body: &impl Serialize) {
        let mut stream = welcome(address, service).await;
        for id in 1..=ENDLESS {
            stream.write_all(&request(id, u32::MAX, body)).await.unwrap();
            let length = stream.read_u32_le().await.unwrap();
            stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
            self.answered.set(self.answered.get() + 1);
        }
        let beyond = postcard::to_vec(&(0_u8, 1_u64, u64::MAX, body)).unwrap();
        let beyond = [&hello(PROTOCOL_VERSION, service as u8)[..], &framed(&beyond)].concat();
        expect_close(address, "a deadline over 32 bits", &beyond).await;
    }
}

/// Sends a hello byte by byte until it times out, and a frame byte by byte on another connection.
async fn sends_slowly(address: &str, service: Service) {
    let mut at_hello = TcpStream::connect(address).await.unwrap();
    let mut within_frame = welcome(address, service).await;
    let mut drip = tokio::time::interval(DRIP_EVERY);
    let said = hello(PROTOCOL_VERSION, service as u8);
    let frame = framed(&[0; 1_000]);
    for (of_hello, of_frame) in said.iter().zip(&frame).take(DRIPS) {
        drip.tick().await;
        // The server closes this connection before the hello is complete.
        let _ = at_hello.write_all(&[*of_hello]).await;
        within_frame.write_all(&[*of_frame]).await.unwrap();
    }
    let mut rest = Vec::new();
    let _ = at_hello.read_to_end(&mut rest).await;
    assert!(rest.is_empty(), "{address} answers half a hello");
}

/// Sends noise and frames with a length of four gigabytes.
async fn nonsense(address: &str, services: &[Service]) {
    for round in 0..20_u32 {
        let noise: Vec<u8> =
            (0..2_000_u32).map(|n| ((n + round).wrapping_mul(2_654_435_761) >> 24) as u8).collect();
        expect_close(address, "noise", &noise).await;
        for service in services {
            let welcome = hello(PROTOCOL_VERSION, *service as u8);
            let huge = [&welcome[..], &u32::MAX.to_le_bytes(), &noise].concat();
            expect_close(address, "a frame of four gigabytes", &huge).await;
            let noise = [&welcome[..], &framed(&noise)].concat();
            expect_close(address, "a frame of noise", &noise).await;
        }
    }
}

#[test]
fn hostile_peers_kill_nobody_fill_no_memory_and_disturb_no_client() {
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        client.write("large", Value::from(vec![b'x'; VALUE_BYTES])).await.unwrap();
        let read = |key: &str, level| KvRequest::Read {
            read: Read { level, ..Read::linearizable(Txn::get(key)) },
            user: None,
        };
        let load = Load::start(client, DEFAULT_TIMEOUT);
        load.progress(SOME).await;
        let view = cluster.settled(&cluster.up()).await;
        let pids = cluster.pids();
        let before: BTreeMap<_, _> =
            pids.iter().map(|(name, pid)| (name.clone(), rss_anon_bytes(*pid))).collect();
        let memory = Memory::watch(pids);

        let attack = Attack::default();
        let coordinator = cluster.address(cluster.coordinator().await);
        let follower = cluster.address(cluster.follower().await);
        let server = cluster.server_address.as_str();
        let acknowledged = load.acknowledged();
        let status = KvRequest::Status {};
        let settings = RegistryRequest::Settings {};
        let majority = read("large", Level::Linearizable);
        let stale = read("large", Level::Stale);
        let small = read("small", Level::Linearizable);
        tokio::join!(
            attack.begin(server, Service::OF_SERVER),
            attack.begin(coordinator, Service::OF_NODE),
            attack.begin(follower, Service::OF_NODE),
            nonsense(server, Service::OF_SERVER),
            nonsense(coordinator, Service::OF_NODE),
            nonsense(follower, Service::OF_NODE),
            sends_slowly(server, Service::Registry),
            sends_slowly(coordinator, Service::Kv),
            sends_slowly(follower, Service::Replica),
            attack.endless_deadlines(server, Service::Registry, &settings),
            attack.endless_deadlines(coordinator, Service::Kv, &small),
            attack.endless_deadlines(follower, Service::Kv, &status),
            attack.never_reads(server, Service::Registry, &settings),
            attack.never_reads(coordinator, Service::Kv, &majority),
            attack.never_reads(coordinator, Service::Kv, &stale),
            attack.never_reads(follower, Service::Kv, &stale),
        );
        assert_eq!(attack.answered.get(), 3 * ENDLESS);
        for address in [server, coordinator, follower] {
            attack.says_nothing(address).await;
        }
        load.progress(SOME).await;
        assert!(load.acknowledged() > acknowledged + 2 * SOME);

        // A new client is served during the attack, too.
        cluster.serves().await;
        let most = memory.most();
        eprintln!("memory before {before:?}, at the most {most:?}");
        for (name, most) in most {
            let grown = most.saturating_sub(before[&name]);
            assert!(grown < GROWTH_BYTES_MAX, "{name} grew by {grown} bytes");
        }
        drop(attack);
        assert_eq!(cluster.settled(&cluster.up()).await, view, "no node was evicted");
        load.finish_without_error().await;
        cluster.end();
    });
}

#[test]
fn answers_beyond_the_queue_of_a_connection_all_arrive() {
    /// The number of parallel reads. Their responses total several times the size of a connection's queue.
    const READS: usize = 4 * CONNECTION_BYTES_MAX / VALUE_BYTES;
    const KEYS: usize = 8;
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let value =
            |n: usize| Value::from(vec![b'a' + u8::try_from(n % KEYS).unwrap(); VALUE_BYTES]);
        for n in 0..KEYS {
            client.write(format!("large-{n}"), value(n)).await.unwrap();
        }
        for level in [Level::Linearizable, Level::Stale] {
            let reads = (0..READS).map(|n| {
                let client = client.clone();
                let options = ReadOptions::default().level(level);
                tokio::task::spawn_local(async move {
                    let reading = client
                        .router()
                        .query(Txn::get(format!("large-{}", n % KEYS)), options)
                        .await;
                    assert!(
                        reading.unwrap().value().cloned() == Some(value(n)),
                        "read {n} got another value"
                    );
                })
            });
            for read in reads.collect::<Vec<_>>() {
                read.await.unwrap();
            }
        }
        cluster.end();
    });
}

/// Returns conditions that are true, and that make a node hash every record `times` times.
fn hashes_everything(times: usize) -> Vec<Compare> {
    let range = Range::all();
    let relation = Relation::Greater;
    let target = Target::Changes(0);
    vec![Compare { range, relation, target }; times]
}

/// Each of these requests is short but expensive. Without a limit, each kind would block a node for seconds.
#[test]
fn costly_requests_stop_no_heartbeat() {
    const KEYS: usize = 80;
    block_on(async {
        let cluster = Cluster::start(3).await;
        let client = cluster.client().await;
        let keys = || (0..KEYS).map(|n| format!("large-{n}"));
        for key in keys() {
            client.write(key, Value::from(vec![b'x'; VALUE_BYTES])).await.unwrap();
        }
        let view = cluster.settled(&cluster.up()).await;

        // A single transaction that is too expensive fails, in the same way on every node.
        let compares = hashes_everything(OPERATIONS_MAX - 1);
        let failed = client.router().txn(Txn { compares, ..Txn::put("small", "1") }).await;
        assert!(matches!(failed, Err(Error::Failed(CommandError::TooLarge))), "{failed:?}");
        let keys_only = Get { keys_only: true, ..Get::of(Range::all()) };
        let times = SCANNED_BYTES_MAX as usize / (KEYS * VALUE_BYTES) + 1;
        let gets = Txn::of(vec![Operation::Get(keys_only.clone()); times]);
        let failed = client.router().query(gets, ReadOptions::default()).await;
        assert!(matches!(failed, Err(Error::Failed(CommandError::TooLarge))), "{failed:?}");

        // Listing the same keys succeeds, because the pages are cut short.
        let mut listing = Listing::new(client.router(), keys_only, ReadOptions::default());
        let first = listing.next().await.unwrap().unwrap_or_default().len();
        assert!(first < KEYS, "the first page has all keys");
        assert_eq!(first + listing.all().await.unwrap().len(), KEYS);

        // Many concurrent reads are served as far as their timeout permits.
        for (level, nearby) in
            [(Level::Linearizable, false), (Level::Linearizable, true), (Level::Stale, true)]
        {
            let mut reads = JoinSet::new();
            for _ in 0..500 {
                let client = client.clone();
                let txn = Txn { compares: hashes_everything(2), ..Txn::get("small") };
                let options = ReadOptions::default()
                    .level(level)
                    .nearby(nearby)
                    .timeout(Duration::from_secs(2));
                reads.spawn_local(async move { client.router().query(txn, options).await });
            }
            assert!(reads.join_all().await.iter().any(Result::is_ok), "no {level:?} read succeeds");
        }
        assert_eq!(cluster.settled(&cluster.up()).await, view, "no node was evicted");

        // Many concurrent changes are all applied. Each change takes less than one time slice. In this test the nodes
        // share the processors, so a node can fall seconds behind. The last change waits until each node has hashed
        // 4 GiB, which takes longer than the default timeout on a slow computer.
        let mut changes = JoinSet::new();
        for _ in 0..100 {
            let client = client.with_timeout(TIMEOUT);
            let keep = |key: String| Put::touch(key.into());
            let puts: Vec<_> = keys().take(KEYS / 2).map(keep).map(Operation::Put).collect();
            changes.spawn_local(async move { client.router().txn(Txn::of(puts)).await.unwrap() });
        }
        changes.join_all().await;

        for node in cluster.up() {
            let log = cluster.log(node);
            assert!(!log.contains("main loop is stalled") && !log.contains("is silent"), "{node}");
        }
        assert_eq!(cluster.settled(&cluster.up()).await, view, "no node was evicted");
        cluster.end();
    });
}
