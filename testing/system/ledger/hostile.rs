//! A hostile machine on real sockets. It has the key and the address of a member, and speaks the transport's protocol
//! itself. The tests and the benchmark `hostile` both use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use futures::future::join_all;
use futures::{SinkExt as _, StreamExt as _};
use quorate_ledger::format::{
    AdminAction, Administrators, Amendments, Ask, Block, Body, Certificate, Decided, Gossip,
    Height, Member, Message, Motion, Proposal, Reply, Request, Seat, Signature, SignedMotion, Vote,
    VoteKind,
};
use quorate_ledger::state::{Limits, State};
use quorate_ledger::{Ledger, LedgerFile, SecretKey};
use quorate_protocol::access::Principal;
use quorate_protocol::ids::{ClusterId, DiskId};
use quorate_transport::dial::connect;
use quorate_transport::wire::connection::{ClientConnection, ServerConnection};
use quorate_transport::wire::hello::Hello;
use quorate_transport::wire::{self, Call};
use quorate_transport::{Credentials, KnownCluster, Listener, Service, Traced};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// The request and the response of the ledger's only RPC.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Rpc<T> {
    Ask(T),
}

impl<T> Traced for Rpc<T> {}

pub(crate) type Dialed = ClientConnection<Rpc<Ask>, Rpc<Reply>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attack {
    /// Streams replies that nobody has asked for, each with 256 amendments of another ledger.
    UnrequestedReplies,
    /// Answers every call with 28 MiB of blocks.
    OversizedReplies,
    /// Claims to be ahead, and answers with the largest reply that is allowed.
    ExpensiveReplies,
    /// Claims to be ahead, and never reads a call.
    SlowReplies,
    OversizedMessages,
    /// Sends proposals of 4 MiB, forged votes and forged requests.
    ExpensiveMessages,
    /// Asks for blocks and for the status, as fast as the machines answer.
    ExpensiveCalls,
    /// Asks for blocks, and never reads a reply.
    SlowCalls,
}

impl Attack {
    pub(crate) const ALL: [Self; 8] = [
        Self::UnrequestedReplies,
        Self::OversizedReplies,
        Self::ExpensiveReplies,
        Self::SlowReplies,
        Self::OversizedMessages,
        Self::ExpensiveMessages,
        Self::ExpensiveCalls,
        Self::SlowCalls,
    ];
}

/// A running attack, which stops when this value is dropped.
pub(crate) struct Hostile {
    attacker: Arc<Attacker>,
    running: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
}

struct Attacker {
    file: LedgerFile,
    key: SecretKey,
    attack: Attack,
    /// The block that the honest machines are deciding.
    height: AtomicU64,
    frames: AtomicU64,
    hang_ups: AtomicU64,
    /// A forged request of 2 MiB.
    request: Request,
    amendments: Amendments,
}

impl Hostile {
    pub(crate) fn start(file: LedgerFile, key: SecretKey, attack: Attack) -> Self {
        let anchor = State::new(&file, Limits::REAL).tip();
        let actions = vec![0; (2 << 20) - 1_024].into();
        let body = Body { writer: key.public(), since: Height(0), anchor, nonce: 0, actions };
        let request = Request::try_from((body, Signature([1; 64]))).unwrap();
        let amendments = foreign_amendments(&file);
        let [height, frames, hang_ups] = Default::default();
        let attacker =
            Arc::new(Attacker { file, key, attack, height, frames, hang_ups, request, amendments });
        let (stop, stopped) = oneshot::channel();
        let own = Arc::clone(&attacker);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = own.run() => {}
                }
            });
        });
        Self { attacker, running: Some((stop, thread)) }
    }

    /// Returns whether the attack has reached the honest machines several times.
    pub(crate) fn is_under_way(&self) -> bool {
        self.attacker.frames.load(Relaxed) + self.hang_ups() >= 9
    }

    /// Returns the number of connections that the honest machines have closed.
    pub(crate) fn hang_ups(&self) -> u64 {
        self.attacker.hang_ups.load(Relaxed)
    }
}

impl Drop for Hostile {
    fn drop(&mut self) {
        let (stop, thread) = self.running.take().unwrap();
        drop(stop);
        thread.join().unwrap();
    }
}

/// Returns the longest valid list of amendments for a ledger that only the attacker administers.
fn foreign_amendments(real: &LedgerFile) -> Amendments {
    let key = SecretKey::generate();
    let mut setup = real.setup_after(&AdminAction::Cancel).unwrap();
    setup.administrators = Administrators::only(key.public());
    let mut file = LedgerFile::found("foreign", setup).unwrap();
    for _ in 0..256 {
        let action = AdminAction::SetAdministrators(Administrators::only(key.public()));
        let motion = Motion { file: file.digest(), after: file.digest(), action };
        let signed = SignedMotion::new(motion).approved_by(file.id(), &key);
        file = file.with(signed).unwrap();
    }
    file.amendments().clone()
}

fn credentials(file: &LedgerFile, key: &SecretKey, peer: Option<&Member>) -> KnownCluster {
    let hex = key.to_text().split_whitespace().last().unwrap().to_owned();
    let seed = std::array::from_fn(|at| u8::from_str_radix(&hex[2 * at..][..2], 16).unwrap());
    let tls = quorate_ledger::pinned::tls(&seed, peer.map(|it| it.key.0), |_| Principal::Machine);
    let known =
        KnownCluster::with_credentials(Credentials { tls: Some(tls), ..Default::default() });
    known.set_id(ClusterId(file.id().short()));
    known
}

pub(crate) async fn dial(file: &LedgerFile, key: &SecretKey, to: &Member) -> Option<Dialed> {
    let known = credentials(file, key, Some(to));
    let hello = Hello::new(Service::Extension, known.id());
    connect(&to.address, hello, &known, Duration::from_secs(10)).await.ok()
}

pub(crate) fn call(id: u64, ask: Ask) -> Call<Rpc<Ask>> {
    Call::Request { id, deadline_ms: 60_000, body: Rpc::Ask(ask) }
}

impl Attacker {
    async fn run(self: &Arc<Self>) {
        let others = self.file.members().filter(|(_, it)| it.key != self.key.public());
        let dialing = join_all(others.map(|(_, member)| self.keep_calling(member)));
        tokio::join!(self.listen(), self.follow_height(), dialing);
    }

    async fn follow_height(&self) {
        if self.attack != Attack::ExpensiveMessages {
            return;
        }
        let ledger = Ledger::new(self.file.clone(), None);
        loop {
            let vouched = ledger.survey(Duration::from_millis(20)).await.vouched();
            self.height.fetch_max(vouched.map_or(1, |(height, _)| height.0 + 2), Relaxed);
        }
    }

    fn seat(&self) -> Seat {
        self.file.seat_of(&self.key.public()).unwrap()
    }

    fn block(&self, height: Height) -> Block {
        let mut header = State::new(&self.file, Limits::REAL).header(0);
        header.height = height;
        Block::new(header, vec![self.request.clone(); 2])
    }

    fn blocks(&self, height: Height, count: usize) -> Reply {
        let signatures = (1..=3).map(|seat| (Seat(seat), Signature([1; 64]))).collect();
        let precommits = Certificate { round: 0, signatures };
        Reply::Blocks(vec![Decided { block: self.block(height), precommits }; count])
    }

    async fn listen(self: &Arc<Self>) {
        let address = &self.file.member(self.seat()).unwrap().address;
        let port = tokio::net::TcpListener::bind(address).await.unwrap();
        let known = credentials(&self.file, &self.key, None);
        let mut listener =
            Listener::from_tcp(port, &[Service::Extension], known, DiskId::default());
        loop {
            let Ok(accepted) = listener.accept().await else { continue };
            let own = Arc::clone(self);
            tokio::spawn(async move {
                own.answer(accepted.into_connection()).await;
                own.hang_ups.fetch_add(1, Relaxed);
            });
        }
    }

    /// Returns when the peer has closed the connection.
    async fn answer(&self, mut peer: ServerConnection<Rpc<Ask>, Rpc<Reply>>) -> Option<()> {
        let newer_file = || Reply::NewerFile(self.amendments.clone());
        loop {
            let (id, reply) = match self.attack {
                Attack::SlowReplies => std::future::pending().await,
                Attack::UnrequestedReplies => (u64::MAX, newer_file()),
                attack => {
                    let Call::Request { id, body: Rpc::Ask(ask), .. } = peer.next().await?.ok()?;
                    let reply = match (attack, ask) {
                        (Attack::OversizedReplies, _) => self.blocks(Height(1), 7),
                        (Attack::ExpensiveReplies, Ask::Blocks { first, .. }) => {
                            self.blocks(first, 1)
                        }
                        (Attack::ExpensiveReplies, Ask::Submit { .. } | Ask::Query { .. }) => {
                            newer_file()
                        }
                        _ => Reply::Later,
                    };
                    (id, reply)
                }
            };
            peer.send(wire::Reply::Done { id, body: Rpc::Ask(reply) }).await.ok()?;
            tokio::task::yield_now().await;
        }
    }

    async fn keep_calling(&self, member: &Member) {
        loop {
            let Some(connection) = dial(&self.file, &self.key, member).await else { continue };
            let (mut calls, replies) = connection.split();
            let sending = async {
                for id in 0.. {
                    calls.send(call(id, self.next_ask(id).await)).await.ok()?;
                    self.frames.fetch_add(1, Relaxed);
                    tokio::task::yield_now().await;
                }
                Some(())
            };
            tokio::select! {
                _ = sending => {}
                _ = replies.count(), if self.attack != Attack::SlowCalls => {}
            }
            self.hang_ups.fetch_add(1, Relaxed);
        }
    }

    async fn next_ask(&self, number: u64) -> Ask {
        let height = Height(self.height.load(Relaxed));
        let signature = Signature([1; 64]);
        let gossip = match (self.attack, number % 3) {
            (Attack::ExpensiveCalls, 0) => return Ask::Status,
            (Attack::ExpensiveCalls | Attack::SlowCalls, _) => {
                return Ask::Blocks { replacement: None, first: Height(1) };
            }
            (Attack::OversizedMessages, _) => Gossip::Requests(vec![self.request.clone(); 14]),
            (Attack::ExpensiveMessages, 0) => Gossip::Requests(vec![self.request.clone(); 2]),
            (Attack::ExpensiveMessages, 1) => {
                let block = self.block(height);
                Gossip::Proposal(Proposal { block, round: 0, polka_round: None, signature }, None)
            }
            (Attack::ExpensiveMessages, _) => {
                let kind = VoteKind::Prevote;
                let vote = |round| Vote { seat: self.seat(), round, kind, block: None, signature };
                Gossip::Votes((0..64).map(vote).collect(), None)
            }
            _ => {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let gossip = Gossip::Heartbeat { round: 0, proposals: Vec::new() };
                return Ask::Tell(Message { height: Height(u64::MAX), gossip });
            }
        };
        Ask::Tell(Message { height, gossip })
    }
}
