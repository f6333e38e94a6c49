//! Runs a machine as a process. The sockets run on the caller's runtime, and the core and the disk run on a dedicated
//! thread.
//!
//! The submodules are:
//! * `records`, `disk`: the machine's files.
//! * `inbox`: decides which caller is served next.
//! * `runner`: the dedicated thread.

mod records;
mod disk;
mod inbox;
mod runner;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use quorate_protocol::access::{Principal, Proof, Serial};
use quorate_protocol::ids::DiskId;
use quorate_protocol::time::Millis;
use quorate_transport::{Accepted, Listener, Service, Tls, serve_channel};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

pub use disk::{DiskError, make_key};
pub use runner::Report;

use crate::core::Config;
use crate::format::{Ask, LedgerFile, PublicKey, Query};
use crate::lies::{Liar, Lie};
use crate::links::{LedgerRequest, Links, known};
use disk::Disk;
use inbox::{Inbox, Queue};
use runner::{Arrival, Runner, Shared};

/// A machine whose directory is open.
#[derive(Debug)]
pub struct Server {
    disk: Disk,
    config: Config,
    shared: Arc<Shared>,
}

impl Server {
    pub fn open(dir: &Path, file: LedgerFile, round_timeout: Millis) -> Result<Self, DiskError> {
        let (disk, key) = Disk::open(dir, &file)?;
        let file = disk.newest_file(file);
        let shared =
            Shared { inbox: Inbox::new(), keys: Default::default(), report: Default::default() };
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
        let tls =
            Tls::with_bare_key(key.seed(), None, Box::new(move |key| principal(&owners, key)));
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
        let mut stop = std::pin::pin!(stop);
        let ended = loop {
            tokio::select! {
                // A rejection affects only one connection, and is recorded in the audit log.
                accepted = listener.accept() => if let Ok(accepted) = accepted {
                    connections.spawn(serve(accepted, Arc::clone(&shared)));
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

fn first_half(key: &[u8; 32]) -> [u8; 16] {
    *key.first_chunk().expect("it has 32 bytes")
}

/// Maps a key to a principal. Each machine and each writer is a separate user with its own resource limits. All unknown
/// keys share one principal, because anybody can generate new keys.
fn principal(shared: &Shared, key: &[u8; 32]) -> Principal {
    let half = first_half(key);
    match queue_of(shared, &half) {
        Queue::Machine(known) | Queue::Writer(known) if known.0 == *key => {
            let name = format!("{known:.32}").parse().expect("hexadecimal digits are a name");
            Principal::user(name, Proof::Certificate(Serial(half)))
        }
        _ => Principal::Stranger,
    }
}

fn queue_of(shared: &Shared, half: &[u8; 16]) -> Queue {
    let keys = shared.keys.read();
    keys.get(half).copied().unwrap_or(Queue::Unauthenticated)
}

async fn serve(accepted: Accepted, shared: Arc<Shared>) {
    let half = match accepted.peer() {
        Principal::User(user) if let Proof::Certificate(Serial(half)) = user.proof => Some(half),
        _ => None,
    };
    let serving =
        serve_channel(accepted.into_connection(), |LedgerRequest::Ask { ask }, responder| {
            let queue = half.map_or(Queue::Unauthenticated, |half| queue_of(&shared, &half));
            let (queue, arrival) = match (queue, ask) {
                (Queue::Machine(from), Ask::Tell(message)) => {
                    (queue, Arrival::Message(from, message, responder))
                }
                (Queue::Machine(key), ask) => (Queue::Writer(key), Arrival::Call(ask, responder)),
                // The caller's key may have been added to the ledger since the caller connected. Close the connection
                // after the reply, so that the key is looked up again when the caller reconnects.
                (_, ask @ Ask::Tell(_))
                | (Queue::Unauthenticated, ask @ Ask::Query { query: Query::Terms(_), .. }) => {
                    (queue, Arrival::LastCall(ask, responder))
                }
                (_, ask) => (queue, Arrival::Call(ask, responder)),
            };
            shared.inbox.push(queue, arrival);
        });
    if let Err(error) = serving.await {
        tracing::debug!(%error, "a connection has failed");
    }
}
