//! The transport over real sockets.

#![allow(clippy::unwrap_used, reason = "test helpers may panic, like tests")]

use std::time::Duration;

use bytes::Bytes;
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_protocol::since::PROTOCOL_VERSION;
use quorate_transport::admission::limits::TableLimits;
use quorate_transport::{
    CallError, ConnectError, Hello, KnownCluster, Link, Listener, Responder, Service, Traced,
    connect, serve_channel,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

/// The service for these tests.
mod service {
    use bytes::Bytes;

    #[tarpc::service]
    pub(crate) trait Probe {
        async fn probe(number: u64, body: Bytes) -> u64;
    }
}
use service::{ProbeRequest, ProbeResponse};

impl Traced for ProbeRequest {}
impl Traced for ProbeResponse {}

type Inbox = mpsc::UnboundedReceiver<(u64, Responder<ProbeResponse>)>;

/// The timeout for every condition, long enough for slow machines.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The disk of the test processes.
const DISK_ID: DiskId = DiskId(3);

/// The number of handshakes, and of connections, that a test process accepts.
const ROOM: usize = 100;

/// An acceptor that hands every request to the test.
struct Process {
    address: String,
    inbox: Inbox,
    /// The reasons why connections ended or were refused.
    ends: mpsc::UnboundedReceiver<String>,
    task: JoinHandle<()>,
}

impl Process {
    async fn start(address: &str) -> Self {
        Self::start_with(address, DISK_ID).await
    }

    async fn start_with(address: &str, disk_id: DiskId) -> Self {
        let cluster = KnownCluster::new(ClusterId(1));
        let port = TcpListener::bind(address).await.unwrap();
        let mut listener = Listener::from_tcp(port, Service::OF_NODE, cluster, disk_id)
            .with_limits(TableLimits::new(ROOM, ROOM));
        let address = listener.local_address().unwrap().to_string();
        let (into_inbox, inbox) = mpsc::unbounded_channel();
        let (into_ends, ends) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            // Ends all connections when this task ends.
            let mut connections = JoinSet::new();
            loop {
                let into_inbox = into_inbox.clone();
                let into_ends = into_ends.clone();
                match listener.accept().await {
                    Ok(accepted) => connections.spawn(async move {
                        let connection = accepted.into_connection();
                        let outcome = serve_channel(connection, |request, responder| {
                            let ProbeRequest::Probe { number, .. } = request;
                            let _ = into_inbox.send((number, responder));
                        });
                        let _ = into_ends.send(format!("{:?}", outcome.await));
                    }),
                    Err(error) => connections.spawn(async move {
                        let _ = into_ends.send(error.to_string());
                    }),
                };
            }
        });
        Self { address, inbox, ends, task }
    }

    async fn next(&mut self) -> (u64, Responder<ProbeResponse>) {
        within(self.inbox.recv()).await.expect("the process runs")
    }

    async fn next_end(&mut self) -> String {
        within(self.ends.recv()).await.expect("the process runs")
    }

    /// Ends all connections and closes the port.
    async fn stop(self) -> String {
        self.task.abort();
        let _ = self.task.await;
        self.address
    }

    /// Makes a call over `link`, and checks that this process receives it and that the caller gets the response.
    async fn answers(&mut self, link: &Link<ProbeRequest, ProbeResponse>, number: u64) {
        let answering = async {
            let (number, responder) = self.next().await;
            responder.send(ProbeResponse::Probe(number));
        };
        let (outcome, ()) = tokio::join!(call(link, number), answering);
        assert_eq!(outcome, Ok(number));
    }

    /// Answers every request with its own number from now on.
    fn echo(mut self) -> JoinHandle<()> {
        tokio::spawn(async move {
            while let Some((number, responder)) = self.inbox.recv().await {
                responder.send(ProbeResponse::Probe(number));
            }
        })
    }
}

async fn within<T>(condition: impl Future<Output = T>) -> T {
    tokio::time::timeout(TEST_TIMEOUT, condition).await.expect("the condition holds in time")
}

fn link(address: &str) -> Link<ProbeRequest, ProbeResponse> {
    Link::new(address, Service::Kv, KnownCluster::new(ClusterId(1)))
}

fn request(number: u64) -> ProbeRequest {
    ProbeRequest::Probe { number, body: Bytes::from_static(b"body") }
}

async fn call(link: &Link<ProbeRequest, ProbeResponse>, number: u64) -> Result<u64, CallError> {
    link.call(request(number), TEST_TIMEOUT).await.map(|ProbeResponse::Probe(number)| number)
}

/// A raw socket after a valid hello.
async fn raw(address: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut hello = [0; 48];
    hello[..8].copy_from_slice(b"QUORATE\n");
    hello[8..10].copy_from_slice(&PROTOCOL_VERSION.to_le_bytes());
    hello[10] = 6;
    stream.write_all(&hello).await.unwrap();
    stream.read_exact(&mut hello).await.unwrap();
    assert_eq!(hello[11], 0, "welcome");
    stream
}

/// An unused port. It stays reserved while the socket is held, and a test process can still listen there.
fn reserved() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

#[tokio::test]
async fn answers_in_any_order_reach_their_calls() {
    let mut process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let calls: Vec<_> = (0..500)
        .map(|number| {
            let link = link.clone();
            tokio::spawn(async move { call(&link, number).await })
        })
        .collect();
    let mut taken = Vec::new();
    for _ in 0..calls.len() {
        taken.push(process.next().await);
    }
    for (number, responder) in taken.into_iter().rev() {
        responder.send(ProbeResponse::Probe(number * 2));
    }
    for (number, call) in calls.into_iter().enumerate() {
        assert_eq!(within(call).await.unwrap(), Ok(number as u64 * 2));
    }
}

#[tokio::test]
async fn the_next_release_calls_this_one_in_its_version() {
    let process = Process::start("127.0.0.1:0").await;
    let cluster = KnownCluster::new(ClusterId(1));
    let hello = Hello { version: PROTOCOL_VERSION + 1, ..Hello::new(Service::Kv, ClusterId(1)) };
    let dialing =
        connect::<ProbeRequest, ProbeResponse>(&process.address, hello, &cluster, TEST_TIMEOUT);
    assert_eq!(dialing.await.unwrap().peer().version, PROTOCOL_VERSION);
}

#[tokio::test]
async fn a_response_that_is_not_a_frame_fails_its_call() {
    let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let link = link(&port.local_addr().unwrap().to_string());
    let calling = tokio::spawn(async move { [call(&link, 7).await, call(&link, 8).await] });
    let (mut stream, _) = port.accept().await.unwrap();
    let mut hello = [0; 48];
    stream.read_exact(&mut hello).await.unwrap();
    stream.write_all(&hello).await.unwrap();
    // The response to call 0 is 7. The next response is not a valid frame.
    for answer in [&[5, 0, 0, 0, 0, 0, 0, 0, 7][..], &[0xff; 5]] {
        let length = stream.read_u32_le().await.unwrap();
        stream.read_exact(&mut vec![0; length as usize]).await.unwrap();
        stream.write_all(answer).await.unwrap();
    }
    let [answered, failed] = within(calling).await.unwrap();
    assert_eq!(answered, Ok(7));
    let error = failed.unwrap_err().to_string();
    assert!(error.contains("the frame has 4294967295 bytes"), "{error}");
}

#[tokio::test]
async fn a_call_to_an_unused_port_is_not_sent() {
    let (_held, address) = reserved();
    let error = call(&link(&address), 1).await.unwrap_err();
    assert_eq!(error, CallError::NotSent(ConnectError::NoListener { address }));
    assert!(error.is_undelivered());
    assert!(error.to_string().contains("start Quorate there"), "{error}");

    // The last name is too long for DNS, so the test needs no name server.
    for bad in ["nonsense", "127.0.0.1", "127.0.0.1:port", &format!("{}:1", "n".repeat(64))] {
        let error = call(&link(bad), 1).await.unwrap_err();
        let what = matches!(error, CallError::NotSent(ConnectError::BadAddress { .. }));
        assert!(what, "{error}");
    }
}

#[tokio::test]
async fn an_old_refusal_proves_nothing_to_a_call_that_ran_out_of_time() {
    let (_held, address) = reserved();
    let link = link(&address);
    // The link pauses longer after each refused dial.
    for number in 0..8 {
        let error = call(&link, number).await.unwrap_err();
        assert!(matches!(error, CallError::NotSent(ConnectError::NoListener { .. })), "{error}");
    }
    // The process is running again, but the link is still backing off.
    let _process = Process::start(&address).await.echo();
    let error = link.call(request(9), Duration::from_millis(1)).await.unwrap_err();
    assert!(matches!(error, CallError::NotSent(ConnectError::Failed(_))), "{error}");
    assert!(error.to_string().contains("nothing is listening"), "{error}");
    assert_eq!(call(&link, 10).await, Ok(10));
}

#[tokio::test]
async fn heartbeats_dial_a_dead_process_anew_each_time() {
    let (_held, address) = reserved();
    let cluster = KnownCluster::new(ClusterId(1));
    let link: Link<ProbeRequest, ProbeResponse> =
        Link::to_disk(DISK_ID, &*address, Service::Heartbeat, cluster);
    let begun = std::time::Instant::now();
    for number in 0..25 {
        let error = call(&link, number).await.unwrap_err();
        assert!(matches!(error, CallError::NotSent(ConnectError::NoListener { .. })), "{error}");
    }
    // With the backoff of other links, this would take ten seconds.
    assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
}

#[tokio::test]
async fn another_disk_at_a_members_address_is_not_the_member() {
    let (_held, address) = reserved();
    let mut member = Process::start(&address).await;
    let cluster = KnownCluster::new(ClusterId(1));
    let link: Link<ProbeRequest, ProbeResponse> =
        Link::to_disk(DISK_ID, &*address, Service::Replica, cluster);
    member.answers(&link, 1).await;

    // The process restarts without its data, and joins the cluster as another node.
    member.stop().await;
    let found = DiskId(4);
    let mut other = Process::start_with(&address, found).await;
    let error = loop {
        match call(&link, 2).await.unwrap_err() {
            // The old connection broke.
            CallError::Lost { .. } => {}
            error => break error,
        }
    };
    let expected = ConnectError::OtherDisk { address: address.clone(), expected: DISK_ID, found };
    assert_eq!(error, CallError::Rejected(expected));
    assert!(error.to_string().contains("with its own data directory"), "{error}");
    assert!(other.inbox.try_recv().is_err(), "nothing reached it");
    other.stop().await;

    // When the original member returns, the link connects to it again.
    let _member = Process::start(&address).await.echo();
    assert_eq!(call(&link, 3).await, Ok(3));
}

#[tokio::test]
async fn a_dropped_call_does_not_stop_the_work() {
    let mut process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let responder = {
        let mut dropped = Box::pin(link.call(request(1), TEST_TIMEOUT));
        tokio::select! {
            outcome = &mut dropped => panic!("{outcome:?}"),
            (number, responder) = process.next() => {
                assert_eq!(number, 1);
                responder
            }
        }
    };
    let second = tokio::spawn({
        let link = link.clone();
        async move { call(&link, 2).await }
    });
    let (number, next) = process.next().await;
    assert_eq!(number, 2);
    responder.send(ProbeResponse::Probe(1));
    next.send(ProbeResponse::Probe(2));
    assert_eq!(within(second).await.unwrap(), Ok(2));
}

#[tokio::test]
async fn a_request_dropped_unanswered_may_have_been_done() {
    let mut process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let drops = async { drop(process.next().await) };
    let (outcome, ()) = tokio::join!(call(&link, 1), drops);
    let error = outcome.unwrap_err();
    assert!(matches!(error, CallError::Lost { .. }) && !error.is_undelivered(), "{error}");
}

#[tokio::test]
async fn a_request_over_the_bound_is_refused_and_the_connection_goes_on() {
    let process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let running = process.echo();
    let body = Bytes::from(vec![0; quorate_transport::FRAME_BYTES_MAX]);
    let error = link.call(ProbeRequest::Probe { number: 1, body }, TEST_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, CallError::Unsendable(_)) && error.is_undelivered(), "{error}");
    assert_eq!(call(&link, 2).await, Ok(2));
    running.abort();
}

#[tokio::test]
async fn a_link_finds_a_process_that_was_restarted() {
    let (_held, address) = reserved();
    let mut process = Process::start(&address).await;
    let link = link(&process.address);
    for _ in 0..3 {
        // A call in flight fails when the process stops, and is not sent again.
        let under_way = tokio::spawn({
            let link = link.clone();
            async move { call(&link, 1).await }
        });
        let _unanswered = process.next().await;
        let address = process.stop().await;
        let error = within(under_way).await.unwrap().unwrap_err();
        assert!(matches!(error, CallError::Lost { .. }), "{error}");

        // While the process is down, calls are not sent.
        let error = call(&link, 2).await.unwrap_err();
        assert!(error.is_undelivered(), "{error}");

        process = Process::start(&address).await;
        process.answers(&link, 3).await;
    }
}

#[tokio::test]
async fn a_peer_that_fell_silent_is_dialed_anew() {
    let mut process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let timeout = Duration::from_millis(20);
    let mut held = Vec::new();
    // The calls that have waited for the connection say nothing about it.
    while held.is_empty() || link.abandoned_connections().dead == 0 {
        assert!(held.len() < 10, "the link keeps a silent connection");
        let error = link.call(request(1), timeout).await.unwrap_err();
        assert!(matches!(error, CallError::TimedOut { .. } | CallError::NotSent(_)), "{error}");
        held.extend(process.inbox.try_recv().ok());
    }
    // The link dials again for the next call. The first connection ends once no call waits for it.
    let answers = async {
        loop {
            let (number, responder) = process.next().await;
            if number == 2 {
                return responder.send(ProbeResponse::Probe(2));
            }
        }
    };
    let (outcome, ()) = tokio::join!(call(&link, 2), answers);
    assert_eq!(outcome, Ok(2));
    drop(held);
    assert_eq!(process.next_end().await, "Ok(())");
}

#[tokio::test]
async fn a_full_port_refuses_a_new_client_until_another_has_left() {
    let process = Process::start("127.0.0.1:0").await;
    let address = process.address.clone();
    let running = process.echo();
    let mut crowd = Vec::new();
    for _ in 0..ROOM {
        crowd.push(link(&address));
        assert_eq!(call(crowd.last().unwrap(), 1).await, Ok(1));
    }
    let refusal = call(&link(&address), 2).await.unwrap_err();
    assert!(refusal.to_string().contains("too many connections"), "{refusal}");
    assert_eq!(call(&crowd[0], 3).await, Ok(3));
    crowd.pop();
    within(async { while call(&link(&address), 4).await.is_err() {} }).await;
    running.abort();
}

#[tokio::test]
async fn a_flood_from_one_address_evicts_no_handshake_of_another() {
    let process = Process::start("127.0.0.1:0").await;
    let mut slow = TcpStream::connect(&process.address).await.unwrap();
    let began = std::time::Instant::now();
    let mut idle = Vec::new();
    for _ in 0..ROOM + 10 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 2], 0).into()).unwrap();
        idle.push(socket.connect(process.address.parse().unwrap()).await.unwrap());
    }
    assert!(matches!(within(idle[0].read(&mut [0])).await, Ok(0) | Err(_)));
    slow.write_all(&Hello::new(Service::Kv, ClusterId(1)).to_bytes()).await.unwrap();
    let answer = slow.read_u8().await;
    // On a slow machine, the handshake may have timed out.
    assert!(answer.is_ok() || began.elapsed() > Duration::from_secs(3), "{answer:?}");
}

#[tokio::test]
async fn bad_frames_end_their_own_connection_only() {
    let mut process = Process::start("127.0.0.1:0").await;
    let link = link(&process.address);
    let cases: [(&[u8], &str); 4] = [
        (&[0xff, 0xff, 0xff, 0xff, 0], "the frame has 4294967295 bytes"),
        (&[3, 0, 0, 0, 0, 99, 99], "an invalid frame"),
        (&[2, 0, 0, 0, 0x80, 1], "unknown flags"),
        (&[200, 0, 0, 0, 0, 0, 1], "in the middle of a frame"),
    ];
    for (number, (bytes, expected)) in (0..).zip(cases) {
        let mut stream = raw(&process.address).await;
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let end = process.next_end().await;
        assert!(end.contains(expected), "{end}");
        process.answers(&link, number).await;
    }
}
