//! A proxy between all hosts. It can delay and lose data, reset connections, and leave them half open.
//!
//! The proxy runs in the hub and accepts the connections to all advertised addresses. The processes listen on hidden
//! addresses, which only the proxy connects to (see [`hosts`](super::hosts)). The proxy therefore sees all traffic, and
//! identifies both ends of a connection by its source and destination addresses.
//!
//! Each direction between two hosts has its own [`Faults`]. The proxy imitates TCP over a bad network. A lost chunk
//! delays all later chunks until it is retransmitted, and many losses in a row reset the connection. A dead link holds
//! all data until it is repaired. A connection can also become *half open*, and then stays half open after the link is
//! repaired: see [`State`].

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::Duration;

use quorate_protocol::seeded::SeededRng;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::address::{HIDDEN, HUB, Host, PORT};

/// Data is delayed and lost in chunks of at most this size.
const CHUNK_BYTES_MAX: usize = 16 << 10;

/// The maximum number of chunks in flight in one direction of a connection. Beyond that, the sender waits.
const CHUNKS_MAX: usize = 128;

/// The delay of the first retransmission. It doubles with each further loss, as in TCP.
const RETRANSMIT_MS: u64 = 200;

/// A connection is reset after this many losses of one chunk.
const LOSSES_MAX: u32 = 6;

/// The faults in one direction between two hosts. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    pub(crate) delay_ms: u64,
    /// The maximum random addition to the delay. Chunks are never reordered.
    pub(crate) jitter_ms: u64,
    /// The rate per thousand at which chunks are lost.
    pub(crate) lost_per_mille: u64,
    /// The rate per thousand at which a chunk resets its connection at both ends.
    pub(crate) reset_per_mille: u64,
    /// If set, all traffic is held until the link is repaired.
    pub(crate) is_dead: bool,
}

/// The faults of each link. A key is a pair of the sending host and the receiving host.
type Links = BTreeMap<(Host, Host), Faults>;

/// The state of one connection. Repairing a link does not change this state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Healthy,
    /// The end at this host is reset. The other end is not notified, and all data that it sends is discarded.
    LostAt(Host),
    /// Nothing from this host arrives any more, not even a close. The opposite direction works.
    Muted(Host),
}

/// The proxy, which runs on its own thread. Dropping it stops the thread and closes all connections.
#[derive(Debug)]
pub(crate) struct Proxy {
    shared: Arc<Shared>,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// Shared between the proxy's thread and the test.
#[derive(Debug)]
struct Shared {
    links: watch::Sender<Links>,
    connections: Mutex<Connections>,
}

#[derive(Debug, Default)]
struct Connections {
    count: u64,
    open: BTreeMap<u64, Open>,
}

#[derive(Debug)]
struct Open {
    caller: Host,
    called: Host,
    state: watch::Sender<State>,
}

impl Proxy {
    /// Listens in the network namespace of the calling thread.
    pub(crate) fn start() -> io::Result<Self> {
        let listener = std::net::TcpListener::bind((Ipv4Addr::UNSPECIFIED, PORT))?;
        listener.set_nonblocking(true)?;
        let links = watch::Sender::default();
        let connections = Mutex::default();
        let shared = Arc::new(Shared { links, connections });
        let (stop, stopped) = oneshot::channel();
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new().name("proxy".to_owned()).spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let tasks = tokio::task::LocalSet::new();
            tasks.block_on(&runtime.unwrap(), async {
                tokio::select! {
                    () = accept(TcpListener::from_std(listener).unwrap(), theirs) => {}
                    _ = stopped => {}
                }
            });
        })?;
        Ok(Self { shared, stop: Some(stop), thread: Some(thread) })
    }

    /// Sets the faults from one host to another.
    pub(crate) fn set(&self, from: Host, to: Host, faults: Faults) {
        self.shared.links.send_modify(|links| _ = links.insert((from, to), faults));
    }

    /// Repairs all links. Half-open connections stay half open.
    pub(crate) fn heal(&self) {
        self.shared.links.send_modify(BTreeMap::clear);
    }

    /// Makes all healthy connections between two hosts half open: resets their ends at host `lost` without notifying
    /// host `other`. Returns the number of affected connections. New connections are not affected.
    pub(crate) fn lose_ends(&self, lost: Host, other: Host) -> usize {
        self.shared.set_states(lost, other, State::LostAt(lost))
    }

    /// Discards all traffic from one host to another, but only on connections that are open now. Returns the number of
    /// affected connections.
    pub(crate) fn mute(&self, from: Host, to: Host) -> usize {
        self.shared.set_states(from, to, State::Muted(from))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        drop(self.stop.take());
        let ended = self.thread.take().map(JoinHandle::join);
        let panicked = ended.is_some_and(|ended| ended.is_err());
        assert!(!panicked || std::thread::panicking(), "the proxy panicked");
    }
}

impl Shared {
    fn connections(&self) -> MutexGuard<'_, Connections> {
        self.connections.lock().expect("no thread panics while it holds the lock")
    }

    /// Sets the state of all healthy connections between two hosts. Returns the number of affected connections.
    fn set_states(&self, one: Host, other: Host, state: State) -> usize {
        let connections = self.connections();
        let between = connections.open.values().filter(|open| {
            let ends = (open.caller, open.called);
            ends == (one, other) || ends == (other, one)
        });
        let found: Vec<_> = between.filter(|open| *open.state.borrow() == State::Healthy).collect();
        found.iter().for_each(|open| _ = open.state.send_replace(state));
        found.len()
    }
}

async fn accept(listener: TcpListener, shared: Arc<Shared>) {
    loop {
        let (near, peer) = listener.accept().await.expect("a proxy can accept");
        let Ok(called) = near.local_addr() else { continue };
        let caller = caller_at(peer);
        let called = called_at(called);
        let (state, states) = watch::channel(State::Healthy);
        let mut connections = shared.connections();
        connections.count += 1;
        let number = connections.count;
        connections.open.insert(number, Open { caller, called, state });
        drop(connections);
        let shared = Arc::clone(&shared);
        tokio::task::spawn_local(async move {
            forward(near, (caller, called), number, states, &shared).await;
            shared.connections().open.remove(&number);
        });
    }
}

/// Forwards one connection until it ends.
async fn forward(
    near: TcpStream,
    (caller, called): (Host, Host),
    number: u64,
    mut states: watch::Receiver<State>,
    shared: &Shared,
) {
    let direction = |from, to, seed| Direction {
        ends: (from, to),
        links: shared.links.subscribe(),
        rng: SeededRng::new(seed),
        due: Instant::now(),
        is_muted: Rc::default(),
    };
    let mut there = direction(caller, called, 2 * number);
    let mut back = direction(called, caller, 2 * number + 1);
    // The handshake needs one packet in each direction.
    for direction in [&mut there, &mut back] {
        if !direction.pass_packet().await {
            return reset(near);
        }
    }
    let Ok(far) = TcpStream::connect((called.hidden_ip(), PORT)).await else {
        return reset(near);
    };
    if near.set_nodelay(true).is_err() || far.set_nodelay(true).is_err() {
        return;
    }
    let muted = [(caller, Rc::clone(&there.is_muted)), (called, Rc::clone(&back.is_muted))];
    let state = {
        let mut there = Box::pin(there.run(&near, &far));
        let mut back = Box::pin(back.run(&far, &near));
        let mut there_ended = false;
        let mut back_ended = false;
        loop {
            tokio::select! {
                end = &mut there, if !there_ended => match end {
                    End::Closed => there_ended = true,
                    End::Broken => break *states.borrow(),
                },
                end = &mut back, if !back_ended => match end {
                    End::Closed => back_ended = true,
                    End::Broken => break *states.borrow(),
                },
                Ok(()) = states.changed() => match *states.borrow_and_update() {
                    State::Muted(host) => {
                        let ends = muted.iter().filter(|(end, _)| *end == host);
                        ends.for_each(|(_, is_muted)| is_muted.set(true));
                    }
                    state => break state,
                }
            }
            if there_ended && back_ended {
                return;
            }
        }
    };
    match state {
        State::Healthy => {
            reset(near);
            reset(far);
        }
        State::LostAt(host) | State::Muted(host) => {
            let (lost, kept) = if host == caller { (near, far) } else { (far, near) };
            reset(lost);
            discard_input(kept).await;
        }
    }
}

/// The way in which one direction of a connection ended.
enum End {
    /// The sender closed the connection, and the receiver was notified.
    Closed,
    /// The sender reset the connection, or too many packets were lost.
    Broken,
}

enum Chunk {
    Bytes(Vec<u8>),
    Close,
    Reset,
}

/// One direction of one connection.
struct Direction {
    ends: (Host, Host),
    links: watch::Receiver<Links>,
    rng: SeededRng,
    /// The arrival time of the last chunk. Later chunks must not overtake it.
    due: Instant,
    is_muted: Rc<Cell<bool>>,
}

impl Direction {
    fn faults(&self) -> Faults {
        self.links.borrow().get(&self.ends).copied().unwrap_or_default()
    }

    /// Returns the arrival time of a chunk sent now, or `None` if the chunk resets the connection.
    fn send(&mut self) -> Option<Instant> {
        let faults = self.faults();
        if self.rng.below(1_000) < faults.reset_per_mille {
            return None;
        }
        let mut delay_ms = faults.delay_ms + self.rng.below(faults.jitter_ms + 1);
        let mut losses = 0;
        while self.rng.below(1_000) < faults.lost_per_mille {
            delay_ms += RETRANSMIT_MS << losses;
            losses += 1;
            if losses == LOSSES_MAX {
                return None;
            }
        }
        self.due = self.due.max(Instant::now() + Duration::from_millis(delay_ms));
        Some(self.due)
    }

    /// Waits while the link is dead.
    async fn alive(links: &mut watch::Receiver<Links>, ends: (Host, Host)) {
        let is_alive = |links: &Links| links.get(&ends).is_none_or(|link| !link.is_dead);
        // Ignore the error, which occurs only when the proxy stops.
        let _ = links.wait_for(is_alive).await;
    }

    /// Waits until a packet without data has arrived. Returns `false` if the packet resets the connection.
    async fn pass_packet(&mut self) -> bool {
        let Some(due) = self.send() else { return false };
        sleep_until(due).await;
        Self::alive(&mut self.links, self.ends).await;
        true
    }

    /// Forwards everything from one end to the other.
    async fn run(mut self, from: &TcpStream, to: &TcpStream) -> End {
        let (sent, arriving) = mpsc::channel(CHUNKS_MAX);
        let links = self.links.clone();
        let ends = self.ends;
        let is_muted = Rc::clone(&self.is_muted);
        let reading = async move {
            let mut buffer = vec![0; CHUNK_BYTES_MAX];
            loop {
                let chunk = match read(from, &mut buffer).await {
                    Ok(0) => Chunk::Close,
                    Ok(read) => Chunk::Bytes(buffer[..read].to_vec()),
                    Err(_) => Chunk::Reset,
                };
                let is_last = !matches!(chunk, Chunk::Bytes(_));
                let Some(due) = self.send() else { return End::Broken };
                // Sending cannot fail, because the receiver outlives this loop.
                let _ = sent.send((due, chunk)).await;
                if is_last {
                    return End::Closed;
                }
            }
        };
        let writing = deliver(to, arriving, links, ends, is_muted);
        let mut reading = std::pin::pin!(reading);
        let mut writing = std::pin::pin!(writing);
        tokio::select! {
            read = &mut reading => match read {
                End::Closed => writing.await,
                End::Broken => End::Broken,
            },
            written = &mut writing => written,
        }
    }
}

/// Writes each chunk when it is due.
async fn deliver(
    to: &TcpStream,
    mut arriving: mpsc::Receiver<(Instant, Chunk)>,
    mut links: watch::Receiver<Links>,
    ends: (Host, Host),
    is_muted: Rc<Cell<bool>>,
) -> End {
    // After a failed write, discard the remaining data. The sender learns of the failure through the opposite direction
    // of the connection, so that direction's delays apply.
    let mut has_failed = false;
    while let Some((due, chunk)) = arriving.recv().await {
        sleep_until(due).await;
        Direction::alive(&mut links, ends).await;
        if is_muted.get() {
            continue;
        }
        match chunk {
            Chunk::Bytes(bytes) => has_failed = has_failed || write(to, &bytes).await.is_err(),
            Chunk::Close => {
                // The connection may be closed already.
                let _ = SockRef::from(to).shutdown(Shutdown::Write);
                return End::Closed;
            }
            Chunk::Reset => return End::Broken,
        }
    }
    // The sender closed the connection while it was muted.
    End::Broken
}

/// Like `tokio::time::sleep_until`, but returns at once if the time has passed. A timer takes at least a millisecond.
async fn sleep_until(due: Instant) {
    if due > Instant::now() {
        tokio::time::sleep_until(due).await;
    }
}

/// Reads until the connection ends, and discards the data.
async fn discard_input(kept: TcpStream) {
    let mut buffer = vec![0; CHUNK_BYTES_MAX];
    while read(&kept, &mut buffer).await.is_ok_and(|read| read > 0) {}
}

async fn read(from: &TcpStream, buffer: &mut [u8]) -> io::Result<usize> {
    loop {
        from.readable().await?;
        match from.try_read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            read => return read,
        }
    }
}

async fn write(to: &TcpStream, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        to.writable().await?;
        match to.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Resets one end of a connection, so that its process notices at once.
fn reset(end: TcpStream) {
    // The connection may be closed already.
    let _ = SockRef::from(&end).set_linger(Some(Duration::ZERO));
    drop(end);
}

/// The host of a source address: a hidden address, or that of a client in the hub.
fn caller_at(address: SocketAddr) -> Host {
    match address.ip() {
        IpAddr::V4(ip) if ip.octets()[..3] == HIDDEN => Host(ip.octets()[3]),
        _ => HUB,
    }
}

/// The host of an advertised address.
fn called_at(address: SocketAddr) -> Host {
    match address.ip() {
        IpAddr::V4(ip) => Host(ip.octets()[3]),
        IpAddr::V6(_) => HUB,
    }
}
