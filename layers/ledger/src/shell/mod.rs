//! Runs a machine as a process. The sockets run on the caller's runtime, and the core and the disk run on a dedicated
//! thread.
//!
//! The submodules are:
//! * `records`, `votes`, `disk`: the machine's files.
//! * `inbox`: decides which caller is served next.
//! * `runner`: the dedicated thread.

mod records;
mod votes;
mod disk;
mod inbox;
mod runner;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_protocol::access::{Principal, Proof, Serial};
use quorate_protocol::ids::DiskId;
use quorate_protocol::time::Millis;
use quorate_transport::admission::owner;
use quorate_transport::{Accepted, Listener, Service, serve_channel};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use disk::{DiskError, make_key, replay};
pub use runner::Report;

use crate::core::Config;
use crate::format::{Ask, LedgerFile, PublicKey, Query};
use crate::lies::{Liar, Lie};
use crate::links::{ASK_BYTES_MAX, LedgerRequest, Links, known};
use crate::pinned;
use disk::Disk;
use inbox::{InboundConnection, Inbox, Queue};
use runner::{Arrival, Runner, RunnerState, WaitingCall};

/// The time that is charged to another machine if its connection fails, as it does after an invalid frame.
const FAILED_CONNECTION_COST: Duration = Duration::from_millis(10);

/// A machine whose directory is open.
#[derive(Debug)]
pub struct Server {
    disk: Disk,
    config: Config,
    shared: Arc<RunnerState>,
}

impl Server {
    pub fn open(dir: &Path, file: LedgerFile, round_timeout: Millis) -> Result<Self, DiskError> {
        let (disk, key) = Disk::open(dir, &file)?;
        let file = disk.newest_file(file);
        let shared = RunnerState {
            inbox: Inbox::new(),
            keys: Default::default(),
            report: Default::default(),
        };
        Ok(Self { disk, config: Config { key, file, round_timeout }, shared: Arc::new(shared) })
    }

    #[must_use]
    pub fn key(&self) -> PublicKey {
        self.config.key.public()
    }

    /// Returns the newest ledger file that the machine knew at startup.
    #[must_use]
    pub fn file(&self) -> &LedgerFile {
        &self.config.file
    }

    /// Returns a function that reports the machine's current status whenever it is called.
    pub fn reporter(&self) -> impl Fn() -> Report + Clone + Send + use<> {
        let shared = Arc::clone(&self.shared);
        move || shared.report.lock().clone()
    }

    /// Serves until `stop` completes. If `lie` is given, a [`Liar`] wraps the machine.
    ///
    /// # Errors
    /// Fails if the disk fails. The machine must then stop, because it would no longer know what it has signed.
    pub async fn run(
        self,
        port: TcpListener,
        lie: Option<Lie>,
        stop: impl Future<Output = ()>,
    ) -> io::Result<()> {
        let Self { disk, config, shared } = self;
        let ledger = *config.file.id();
        let key = config.key.clone();
        let owners = Arc::clone(&shared);
        let tls = pinned::tls(key.seed(), None, move |key| principal(&owners, key));
        let mut listener =
            Listener::from_tcp(port, &[Service::Extension], known(&ledger, tls), DiskId::default());
        let runner = Runner {
            shared: Arc::clone(&shared),
            config,
            disk,
            liar: lie.map(|lie| Liar::new(lie, key.clone(), getrandom::u64().unwrap_or(0))),
            links: Links::new(ledger, key),
            runtime: tokio::runtime::Handle::current(),
            started: Instant::now(),
            sends: BTreeMap::new(),
            calls: BTreeMap::new(),
            last_call: 0,
        };
        let mut thread = tokio::task::spawn_blocking(|| runner.run());
        let mut connections = JoinSet::new();
        let mut last_connection = 0;
        let mut stop = std::pin::pin!(stop);
        let ended = loop {
            tokio::select! {
                // A rejection affects only one connection, and is recorded in the audit log.
                accepted = listener.accept() => if let Ok(accepted) = accepted {
                    last_connection += 1;
                    connections.spawn(serve(accepted, last_connection, Arc::clone(&shared)));
                },
                Some(_) = connections.join_next() => {}
                ended = &mut thread => break ended,
                () = &mut stop => {
                    shared.inbox.close();
                    break thread.await;
                }
            }
        };
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic.into_panic()))
    }
}

/// Maps a key to a principal. Each machine and each writer is a separate user with its own resource limits. All unknown
/// keys share one principal, because anybody can generate new keys.
///
/// The user's name holds the first half of the key, and its serial the second: see [`key_of`].
fn principal(shared: &RunnerState, key: &[u8; 32]) -> Principal {
    let key = PublicKey(*key);
    if shared.queue_of(Some(&key)) == Queue::Unauthenticated {
        return Principal::Unauthenticated;
    }
    let name = format!("{key:.32}").parse().expect("hexadecimal digits are a name");
    let serial = Serial(*key.0.last_chunk().expect("it has 32 bytes"));
    Principal::user(name, Proof::Certificate(serial))
}

fn key_of(principal: &Principal) -> Option<PublicKey> {
    let Principal::User(user) = principal else { return None };
    let Proof::Certificate(Serial(second)) = user.proof else { return None };
    let first = u128::from_str_radix(user.name.as_str(), 16).ok()?.to_be_bytes();
    [first, second].concat().try_into().ok().map(PublicKey)
}

async fn serve(accepted: Accepted, connection: u64, shared: Arc<RunnerState>) {
    let key = key_of(accepted.peer());
    let source = InboundConnection {
        address: Some(owner::SourceAddress::of(accepted.origin().ip())),
        connection,
    };
    let machine = Some(shared.queue_of(key.as_ref())).filter(|it| matches!(it, Queue::Machine(_)));
    // A machine must not escape its time budget by reconnecting.
    while let Some(end) = machine.and_then(|queue| shared.inbox.rests_until(queue)) {
        tokio::time::sleep_until(end.into()).await;
    }
    let mut connection = accepted.into_connection();
    if key.is_some() {
        connection.limit_frames(ASK_BYTES_MAX);
    }
    let serving = serve_channel(connection, |LedgerRequest::Ask { ask }, responder| {
        let queue = match shared.queue_of(key.as_ref()) {
            Queue::Machine(key) if !matches!(ask, Ask::Tell(_)) => Queue::MachineCalls(key),
            queue => queue,
        };
        let arrival = match (queue, ask) {
            (Queue::Machine(from), Ask::Tell(message)) => {
                Arrival::Message(from, message, responder)
            }
            (_, ask) => {
                // The caller's key may have been added to the ledger since the caller connected. Close the connection
                // after the reply, so that the key is looked up again when the caller reconnects.
                let asks_for_terms = matches!(ask, Ask::Query { query: Query::Terms(_), .. });
                let is_last = matches!(ask, Ask::Tell(_)) || (key.is_none() && asks_for_terms);
                Arrival::Call(key, ask, WaitingCall { queue, responder, is_last })
            }
        };
        shared.inbox.push(queue, source, arrival);
    });
    if let Err(error) = serving.await {
        tracing::debug!(%error, "a connection has failed");
        machine.into_iter().for_each(|queue| shared.inbox.charge(queue, FAILED_CONNECTION_COST));
    }
    shared.inbox.forget(source);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_share_their_first_half_are_different_callers() {
        let machine = PublicKey([7; 32]);
        let writer = PublicKey(std::array::from_fn(|at| if at < 16 { 7 } else { 8 }));
        let unknown = PublicKey(std::array::from_fn(|at| if at < 16 { 7 } else { 9 }));
        let keys = [(machine, Queue::Machine(machine)), (writer, Queue::Writer(writer))];
        let keys = parking_lot::RwLock::new(keys.into());
        let shared = RunnerState { inbox: Inbox::new(), keys, report: Default::default() };
        let queue = |key: PublicKey| shared.queue_of(key_of(&principal(&shared, &key.0)).as_ref());
        assert_eq!(queue(machine), Queue::Machine(machine));
        assert_eq!(queue(writer), Queue::Writer(writer));
        assert_eq!(queue(unknown), Queue::Unauthenticated);
    }
}
