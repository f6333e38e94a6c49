//! The "limit" benchmark: the lowest latency that the kernel and disk allow for a write that is durable on a majority.
//!
//! The limit is the time of a TCP round trip from client to coordinator, plus the slower of two steps. The first step
//! is the coordinator's own write: an fdatasync of a preallocated file. The second is a round trip to a peer that
//! performs the same fdatasync before it responds. Each step is measured in isolation, with blocking I/O.
//!
//! In practice these steps compete for one machine. Two further measurements therefore use three minimal processes that
//! only replicate a write (`lead`). In the first, a member blocks while it syncs. In the second, each member has a log
//! thread (`follow`), which a real node needs in order to respond while its disk hangs.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;

use crate::data::VALUE_BYTES;
use crate::load::histogram;
use crate::pace::nanos;
use crate::processes::Processes;
use crate::testbed::{Testbed, free_ports};

/// The subcommand of this program that runs [`peer`].
pub(crate) const PEER: &str = "peer";

/// The length of the preallocated file. Appends start again from its beginning when it is full.
const FILE_BYTES: u64 = 8 << 20;

/// The length of an append: a value and some overhead.
const RECORD_BYTES: usize = 512;

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The median latencies of one round, in microseconds.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Limit {
    pub(crate) round: u32,
    pub(crate) echo_us: f64,
    pub(crate) fdatasync_us: f64,
    pub(crate) peer_us: f64,
    /// The latency of a write that three minimal processes replicate.
    pub(crate) bare_us: f64,
    /// The latency of the same replicated write when each log has its own thread.
    pub(crate) threaded_us: f64,
}

impl Limit {
    pub(crate) fn total_us(&self) -> f64 {
        self.echo_us + self.fdatasync_us.max(self.peer_us)
    }
}

/// Runs each measurement for one window.
pub(crate) fn measure(testbed: &Testbed, round: u32, window: Duration) -> Result<Limit> {
    let dir = testbed.empty_dir("limit")?;
    let ports = free_ports(8)?;
    let this = std::env::current_exe()?;
    let mut peers = Processes::new(testbed);
    let command = |port: u16| vec![PEER.to_owned(), port.to_string()];
    peers.start(&this, &command(ports[0]), &dir)?;
    let mut durable = command(ports[1]);
    durable.push(dir.join("peer").display().to_string());
    peers.start(&this, &durable, &dir)?;
    for (trio, threads) in [(&ports[2..5], false), (&ports[5..8], true)] {
        for (port, members) in [(trio[0], &[][..]), (trio[1], &[]), (trio[2], &trio[..2])] {
            let mut args = command(port);
            args.push(dir.join(format!("bare-{port}")).display().to_string());
            args.extend(members.iter().map(|member| format!("--member={member}")));
            args.extend(threads.then(|| "--log-thread".to_owned()));
            peers.start(&this, &args, &dir)?;
        }
    }

    let mut echo = dial(ports[0])?;
    let mut synced = dial(ports[1])?;
    let mut log = Log::create(&dir.join("own"))?;
    let echo = repeat(window, || round_trip(&mut echo))?;
    let fdatasync = repeat(window, || log.append())?;
    let peer = repeat(window, || round_trip(&mut synced))?;
    let mut bare = dial(ports[4])?;
    let mut threaded = dial(ports[7])?;
    let bare = repeat(window, || round_trip(&mut bare))?;
    let threaded = repeat(window, || round_trip(&mut threaded))?;
    let median = |times: &Histogram<u64>| times.value_at_quantile(0.5) as f64 / 1_000.0;
    let echo_us = median(&echo);
    let fdatasync_us = median(&fdatasync);
    let peer_us = median(&peer);
    let bare_us = median(&bare);
    let threaded_us = median(&threaded);
    Ok(Limit { round, echo_us, fdatasync_us, peer_us, bare_us, threaded_us })
}

/// Echoes the messages of one connection, and returns when it closes. With `file`, each message is synced to disk
/// before the response. With `members`, it is synced on two of the three processes.
pub(crate) fn peer(
    port: u16,
    file: Option<PathBuf>,
    members: &[u16],
    log_thread: bool,
) -> Result<()> {
    let mut log = file.map(|path| Log::create(&path)).transpose()?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    let members: Vec<_> = members.iter().map(|port| dial(*port)).collect::<Result<_>>()?;
    let (mut stream, _) = listener.accept()?;
    stream.set_nodelay(true)?;
    if let Some(log) = log.take_if(|_| log_thread || !members.is_empty()) {
        return match &members[..] {
            [one, other] => lead(stream, log, one.try_clone()?, other.try_clone()?),
            _ => follow(stream, log),
        };
    }
    let mut message = [0; VALUE_BYTES];
    while stream.read_exact(&mut message).is_ok() {
        if let Some(log) = &mut log {
            log.append()?;
        }
        stream.write_all(&message)?;
    }
    Ok(())
}

/// A thread that writes a log.
struct LogThread {
    appends: mpsc::Sender<()>,
    /// Readable when an append is durable.
    appended: UnixStream,
    thread: JoinHandle<Result<()>>,
}

impl LogThread {
    fn start(mut log: Log) -> Result<Self> {
        let (appended, mut synced) = UnixStream::pair()?;
        let (appends, requested) = mpsc::channel();
        let thread = std::thread::spawn(move || -> Result<()> {
            for () in requested {
                log.append()?;
                synced.write_all(&[1])?;
            }
            Ok(())
        });
        Ok(Self { appends, appended, thread })
    }

    fn append(&self) -> Result<()> {
        self.appends.send(()).context("the log failed")
    }

    fn end(self) -> Result<()> {
        drop(self.appends);
        self.thread.join().map_err(|_| anyhow::anyhow!("the log panicked"))?
    }
}

/// Waits until a socket is readable, and returns which ones are.
fn ready<const N: usize>(sockets: [&dyn AsFd; N]) -> Result<[bool; N]> {
    let mut waits = sockets.map(|socket| PollFd::from_borrowed_fd(socket.as_fd(), PollFlags::IN));
    poll(&mut waits, None)?;
    Ok(waits.map(|wait| !wait.revents().is_empty()))
}

/// A member that does not block on its disk: it waits for its socket and its log at once.
fn follow(mut leader: TcpStream, log: Log) -> Result<()> {
    let mut log = LogThread::start(log)?;
    let mut message = [0; VALUE_BYTES];
    loop {
        let [requested, appended] = ready([&leader, &log.appended])?;
        if appended {
            log.appended.read_exact(&mut [0])?;
            leader.write_all(&message)?;
        }
        if requested {
            if leader.read_exact(&mut message).is_err() {
                return log.end();
            }
            log.append()?;
        }
    }
}

/// A minimal coordinator that handles one write at a time. Sends each message to two members and to its own log, and
/// responds when two of the three copies are durable.
fn lead(mut client: TcpStream, log: Log, one: TcpStream, other: TcpStream) -> Result<()> {
    let mut log = LogThread::start(log)?;
    let mut members = [one, other];
    let mut message = [0; VALUE_BYTES];
    let mut done = [0u64; 3];
    let mut writes = 0u64;
    while client.read_exact(&mut message).is_ok() {
        writes += 1;
        log.append()?;
        for member in &mut members {
            member.write_all(&message)?;
        }
        while done.iter().filter(|done| **done >= writes).count() < 2 {
            let ready = ready([&members[0], &members[1], &log.appended])?;
            if ready[2] {
                log.appended.read_exact(&mut [0])?;
                done[2] += 1;
            }
            for at in [0, 1] {
                if ready[at] {
                    members[at].read_exact(&mut message)?;
                    done[at] += 1;
                }
            }
        }
        client.write_all(&message)?;
    }
    log.end()
}

fn dial(port: u16) -> Result<TcpStream> {
    let began = Instant::now();
    loop {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, port)) {
            Ok(stream) => {
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) if began.elapsed() > START_TIMEOUT => {
                return Err(error).context("a peer does not listen");
            }
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

fn round_trip(stream: &mut TcpStream) -> Result<()> {
    let mut message = [7; VALUE_BYTES];
    stream.write_all(&message)?;
    stream.read_exact(&mut message)?;
    Ok(())
}

fn repeat(window: Duration, mut once: impl FnMut() -> Result<()>) -> Result<Histogram<u64>> {
    let mut times = histogram()?;
    let began = Instant::now();
    while began.elapsed() < window {
        let from = Instant::now();
        once()?;
        times.saturating_record(nanos(from.elapsed()));
    }
    Ok(times)
}

struct Log {
    file: File,
    at: u64,
}

impl Log {
    fn create(path: &Path) -> Result<Self> {
        let mut file = File::create(path)?;
        let zeroes = vec![0; 1 << 20];
        for _ in 0..FILE_BYTES >> 20 {
            file.write_all(&zeroes)?;
        }
        file.sync_all()?;
        Ok(Self { file, at: 0 })
    }

    fn append(&mut self) -> Result<()> {
        self.file.write_all_at(&[1; RECORD_BYTES], self.at)?;
        self.file.sync_data()?;
        self.at = (self.at + RECORD_BYTES as u64) % FILE_BYTES;
        Ok(())
    }
}
